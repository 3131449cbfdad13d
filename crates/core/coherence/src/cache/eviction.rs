//! Frees the memory of a node whose host is running out of it.

use super::Cache;
use crate::{Claim, MEMORY, Message, NodeId, PAGE_BYTES, Pages, Request};

/// The [age](Request::age) of the requests that an eviction makes up. No other request has it.
pub(super) const EVICTION_AGE: u64 = 1;

impl Cache {
    /// Starts to give up at least `bytes` of the pages that were supplied longest ago. Owned pages
    /// move to a node that has a copy, or else to `target`. Returns the size of the pages.
    pub fn shed(&mut self, bytes: usize, target: Option<NodeId>) -> usize {
        let blocks = self.blocks.iter().filter(|it| it.1.valid != 0);
        let mut oldest = Vec::from_iter(blocks.map(|(number, it)| (it.supplied_at, *number)));
        oldest.sort_unstable();
        let (mut size, time) = (0, self.tick());
        for (_, number) in oldest {
            let Some(block) = self.blocks.get_mut(&number).filter(|_| size < bytes) else {
                break;
            };
            // The next call chooses other blocks, even if these have not left yet.
            block.supplied_at = time;
            let pages = |mask| Pages {
                block: number,
                mask,
            };
            size += pages(block.valid & !block.owned).bytes();
            for (source, mask) in &block.sources {
                let copies = pages(mask & !block.owned);
                (self.messages)
                    .extend((copies.mask != 0).then_some((*source, Message::Evict(copies))));
            }
            let holders = block.holders.iter().filter(|it| it.node != MEMORY);
            let holders = holders.map(|it| (it.node, it.copies));
            let mut rest = block.owned;
            for (node, mask) in holders.chain(target.map(|it| (it, !0))) {
                let moved = pages(rest & mask);
                (size, rest) = (size + moved.bytes(), rest & !mask);
                self.queue
                    .extend((moved.mask != 0).then(|| eviction(node, moved)));
            }
        }
        size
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

fn eviction(requester: NodeId, pages: Pages) -> Request {
    Request {
        requester,
        pages,
        optional: 0,
        claim: Claim::Write,
        phase: 0,
        age: EVICTION_AGE,
    }
}
