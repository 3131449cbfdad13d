//! Frees the memory of a node whose host is running out of it.

use super::Cache;
use crate::{Claim, MEMORY, Message, NodeId, PAGE_BYTES, Pages, Request};

impl Cache {
    /// Starts to give up at least `bytes` of the pages that were supplied longest ago. Owned pages
    /// move to a node that has a copy, or else to `target`. Returns the size of the pages.
    pub fn shed(&mut self, bytes: usize, target: Option<NodeId>) -> usize {
        let occupied = self.blocks.iter().filter(|(_, block)| block.valid != 0);
        let mut oldest_first =
            Vec::from_iter(occupied.map(|(number, block)| (block.supplied_at, *number)));
        oldest_first.sort_unstable();

        let time = self.tick();
        let mut size = 0;
        for (_, number) in oldest_first {
            if size >= bytes {
                break;
            }
            size += self.shed_block(number, target, time);
        }
        size
    }

    /// Starts to give up the pages of block `number` at the logical `time`, and returns their size.
    /// Owned pages move to a node that has a copy, or else to `target`.
    fn shed_block(&mut self, number: u64, target: Option<NodeId>, time: u64) -> usize {
        let Some(block) = self.blocks.get_mut(&number) else {
            return 0;
        };
        // The next eviction chooses other blocks, even if this one has not left yet.
        block.supplied_at = time;
        let pages = |mask| Pages {
            block: number,
            mask,
        };

        // A copy is dropped by asking its source to invalidate it.
        for source in &block.sources {
            let copies = source.mask & !block.owned;
            if copies != 0 {
                self.messages
                    .push_back((source.node, Message::Evict(pages(copies))));
            }
        }

        let holders = block.holders.iter().filter(|it| it.node != MEMORY);
        let holders = holders.map(|it| (it.node, it.copies));
        let mut staying = block.owned;
        for (node, accepted) in holders.chain(target.map(|node| (node, !0))) {
            let moved = staying & accepted;
            if moved != 0 {
                self.queue.push(eviction(node, pages(moved)));
                staying &= !moved;
            }
        }
        pages(block.valid & !block.owned).bytes() + pages(block.owned & !staying).bytes()
    }

    /// Starts to move the owned ones among `pages` to `node`.
    pub fn give(&mut self, pages: Pages, node: NodeId) {
        self.queue.push(eviction(node, pages));
    }

    /// Returns whether no request waits at this cache.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty()
    }

    /// Invalidates the copies of `pages` that `holder` wants to drop.
    pub(super) fn on_evict(&mut self, holder: NodeId, pages: Pages) {
        self.invalidate_copies(eviction(self.id, pages), |it| it == holder);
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

/// Makes up a request of `requester` for the ownership of `pages`.
fn eviction(requester: NodeId, pages: Pages) -> Request {
    Request {
        requester,
        pages,
        optional: 0,
        claim: Claim::Write,
        phase: 0,
        age: Request::EVICTION_AGE,
    }
}
