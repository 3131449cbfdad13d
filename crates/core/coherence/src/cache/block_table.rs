//! All blocks that a cache has touched.
//!
//! A *block* is 64 consecutive pages, and a *mask* has one bit for each of them, with the lowest
//! page in the lowest bit. A *phase* is the interval between two barriers of the program.

use std::collections::BTreeMap;
use std::ops::Range;

use super::block::{Block, LatestFault};
use crate::{Access, BLOCK_BYTES, NodeId, Pages, Phase};

/// How the faults of the current phase move through a block.
#[derive(Debug, Clone, Copy)]
pub(super) enum Sweep {
    Ascending,
    Descending,
    /// This is the block's first fault, and the block below has had one.
    EnteringFromBelow,
}

#[derive(Debug, Default)]
pub(super) struct BlockTable {
    /// The id of the cache, which decides the initial state of a block.
    node: NodeId,
    pub(super) by_number: BTreeMap<u64, Block>,
}

impl BlockTable {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            by_number: BTreeMap::new(),
        }
    }

    /// Returns the state of the block of `pages`, which is created at its first use.
    pub(super) fn of(&mut self, pages: Pages) -> &mut Block {
        let node = self.node;
        self.by_number
            .entry(pages.block)
            .or_insert_with(|| Block::new(node))
    }

    /// Iterates over the blocks that overlap the address `range`, each with its pages in `range`.
    pub(super) fn overlapping(&self, range: Range<u64>) -> impl Iterator<Item = (Pages, &Block)> {
        let numbers = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        self.by_number
            .range(numbers)
            .map(move |(number, block)| (Pages::within(*number, &range), block))
    }

    /// Stores `page` as the latest one in its block that has faulted for `access`. Returns the
    /// direction in which the threads seem to sweep over memory, or `None` if neither this block
    /// nor the one below has had such a fault in the current `phase`.
    pub(super) fn track_sweep(
        &mut self,
        page: Pages,
        access: Access,
        phase: Phase,
    ) -> Option<Sweep> {
        let block_below = self.by_number.get(&page.block.wrapping_sub(1));
        let has_faulted_below =
            block_below.is_some_and(|block| block.latest_fault[access].phase == phase);

        let latest = &mut self.of(page).latest_fault[access];
        let previous = *latest;
        *latest = LatestFault {
            phase,
            page: page.mask,
        };

        let is_first_in_block = previous.phase != phase;
        if is_first_in_block {
            return has_faulted_below.then_some(Sweep::EnteringFromBelow);
        }

        // Each mask has one bit, so a larger mask is a higher page.
        if previous.page > page.mask {
            Some(Sweep::Descending)
        } else {
            Some(Sweep::Ascending)
        }
    }

    /// Returns the number of consecutive pages directly below `page` that already permit `access`,
    /// up to 64. An ascending sweep passes such pages without a fault, so the sequential prefetcher
    /// needs this number to recognize that a fault on `page` continues the sweep.
    pub(super) fn cached_pages_below(&self, page: Pages, access: Access) -> u32 {
        let permitted = |number| {
            let block = self.by_number.get(&number);
            u128::from(block.map_or(0, |it| it.permitted(access)))
        };

        // One bit for each of 128 pages: the block of `page` in the upper half, and the preceding
        // block in the lower half.
        let two_blocks = permitted(page.block) << u64::BITS | permitted(page.block.wrapping_sub(1));

        // Shifting by the index of `page` in its block leaves the 64 pages below `page`, with the
        // nearest one in the highest bit.
        let pages_below = (two_blocks >> page.mask.trailing_zeros()) as u64;
        pages_below.leading_ones()
    }
}
