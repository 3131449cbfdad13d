//! Frees the memory of a node whose host is running out of it.
//!
//! A *block* is 64 consecutive pages. A `u64` *mask* has one bit for each page of a block, and
//! `pages.with(mask)` selects other pages of the same block. A block's `holders` are the caches
//! that have copies from this one, and its `sources` are those from which this one has copies.
//! `MEMORY` is the id of the original process's address space, which acts as a cache without
//! threads.

use super::{ALL_PAGES, Cache};
use crate::{Claim, MEMORY, Message, NodeId, PAGE_BYTES, Pages, Request};

impl Cache {
    /// Starts to evict at least `bytes` of cached pages, to free memory on this host. The 64-page
    /// blocks that were received longest ago go first. Owned pages move to a node that has a copy,
    /// or else to `target`, and stay if there is neither.
    ///
    /// Returns the size of the pages that will leave, which is less than `bytes` if no more can.
    pub fn shed(&mut self, bytes: usize, target: Option<NodeId>) -> usize {
        let occupied = self
            .blocks
            .by_number
            .iter()
            .filter(|(_, block)| block.valid != 0);
        let mut oldest_first =
            Vec::from_iter(occupied.map(|(number, block)| (block.supplied_at, *number)));
        oldest_first.sort_unstable();

        let logical_time = self.clock.tick();
        let mut leaving_bytes = 0;
        for (_, number) in oldest_first {
            if leaving_bytes >= bytes {
                break;
            }
            leaving_bytes += self.evict_block(number, target, logical_time);
        }
        leaving_bytes
    }

    /// Starts to evict the pages of the 64-page block `number`, to free memory, and returns the
    /// size in bytes of those that will leave. `time` is the current Lamport time.
    fn evict_block(&mut self, number: u64, target: Option<NodeId>, time: u64) -> usize {
        let Some(block) = self.blocks.by_number.get_mut(&number) else {
            return 0;
        };

        // Make the block look recently received, so that the next eviction chooses other blocks
        // even if this one has not left yet.
        block.supplied_at = time;

        let dropped = self.evict_copies(number);
        let moved = self.evict_owned_pages(number, target);
        let leaving = Pages {
            block: number,
            mask: dropped | moved,
        };
        leaving.bytes()
    }

    /// Starts to drop the read-only copies in the block `number`, and returns their mask.
    fn evict_copies(&mut self, number: u64) -> u64 {
        let block = &self.blocks.by_number[&number];
        let pages = |mask| Pages {
            block: number,
            mask,
        };

        // The cache that has supplied a copy (its source) tracks that copy, so the copy is dropped
        // by asking the source to invalidate it.
        for source in &block.sources {
            let copies = source.mask & !block.owned;
            if copies != 0 {
                self.messages
                    .push_back((source.node, Message::Evict(pages(copies))));
            }
        }
        block.valid & !block.owned
    }

    /// Starts to move the owned pages of the block `number`, which must not be lost, to a node that
    /// has a copy, or else to `target`. Returns the mask of the pages that will move.
    fn evict_owned_pages(&mut self, number: u64, target: Option<NodeId>) -> u64 {
        let block = &self.blocks.by_number[&number];
        let pages = |mask| Pages {
            block: number,
            mask,
        };

        // Each candidate is a node, with the mask of the pages that it can take over. Nodes that
        // have copies come first, because they need no contents.
        let nodes_with_copies = block
            .holders
            .iter()
            .filter(|holder| holder.node != MEMORY)
            .map(|holder| (holder.node, holder.copies));
        let fallback = target.map(|node| (node, ALL_PAGES));

        // A write request in a node's name moves the pages there when this cache serves it.
        let mut moved = 0;
        for (node, acceptable) in nodes_with_copies.chain(fallback) {
            let for_node = block.owned & acceptable & !moved;
            if for_node != 0 {
                self.queue.push(eviction_request(node, pages(for_node)));
                moved |= for_node;
            }
        }
        moved
    }

    /// Starts to move the owned ones among `pages` to `node`.
    pub fn give_away(&mut self, pages: Pages, node: NodeId) {
        self.queue.push(eviction_request(node, pages));
    }

    /// Returns whether no request waits at this cache.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty()
    }

    /// Invalidates the copies of `pages` that `holder` wants to drop.
    pub(super) fn on_evict(&mut self, holder: NodeId, pages: Pages) {
        self.invalidate_copies(eviction_request(self.id, pages), |it| it == holder);
    }

    /// Returns the size of the pages that memory lacks, in bytes.
    #[must_use]
    pub fn absent_bytes(&self) -> u64 {
        self.gained_pages.min(0).unsigned_abs() * PAGE_BYTES
    }

    /// Returns the size of the valid pages of a node, in bytes.
    #[must_use]
    pub fn resident_bytes(&self) -> u64 {
        self.gained_pages.max(0).unsigned_abs() * PAGE_BYTES
    }
}

/// Returns a write request that this cache makes up on behalf of `requester`. Serving it moves the
/// ownership of `pages` to `requester`, and thereby frees their memory here.
fn eviction_request(requester: NodeId, pages: Pages) -> Request {
    Request {
        requester,
        pages,
        optional: 0,
        claim: Claim::Write,
        // Phase zero has always begun, so the request does not wait for a barrier.
        phase: 0,
        delay: 0,
        // This reserved value marks the request as an eviction.
        age: Request::EVICTION_AGE,
    }
}
