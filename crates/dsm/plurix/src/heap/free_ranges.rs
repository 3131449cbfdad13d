//! Finds the free memory that may still occupy space on the page servers.

use std::cmp::Reverse;

use plurix_wire::PageNumber;
use plurix_wire::message::PageRange;

use super::buddy::{ORDER_MAX, dirty_range_of, entry_at, free_list};
use super::dirty_range::DirtyRange;
use crate::error::Result;
use crate::transaction::Transaction;

/// Maximum number of blocks that one search examines, starting with the largest.
const BLOCKS_MAX: usize = 8192;
/// Shorter ranges are not worth a request each.
const RANGE_PAGES_MIN: u32 = 4;
/// Maximum number of ranges that one search returns.
const RANGES_MAX: usize = 256;

/// A free block of the buddy allocator.
#[derive(Debug, Clone, Copy)]
struct Block {
    first: u32,
    order: u32,
    dirty: DirtyRange,
}

impl Block {
    fn precedes(&self, next: &Self) -> bool {
        u64::from(self.first) + (1 << self.order) == u64::from(next.first)
    }
}

/// Adjacent blocks that were free when they were found.
#[derive(Debug)]
pub(crate) struct FreeRange {
    blocks: Vec<Block>,
    /// The part of the blocks that may be nonzero.
    pub(crate) dirty: PageRange,
}

impl FreeRange {
    /// Returns `None` if the `blocks` have too few dirty pages.
    fn new(blocks: &[Block]) -> Option<Self> {
        let (first, last) = (blocks.first()?, blocks.last()?);
        let start = first.first.checked_add(first.dirty.from)?;
        let count = last.first.checked_add(last.dirty.to)?.checked_sub(start)?;
        (count >= RANGE_PAGES_MIN).then(|| Self {
            blocks: blocks.to_vec(),
            dirty: PageRange::new(PageNumber(start), count),
        })
    }

    /// Returns whether all blocks are free in the snapshot of `tx`.
    pub(crate) fn is_free(&self, tx: &Transaction<'_>) -> Result<bool> {
        for block in &self.blocks {
            if !tx.get(entry_at(block.first))?.is_free(block.order) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns the longest ranges of free pages that have been in use.
pub(crate) fn dirty_free_ranges(tx: &Transaction<'_>) -> Result<Vec<FreeRange>> {
    let mut blocks = free_blocks(tx)?;
    blocks.retain(|block| block.dirty.pages() > 0);
    blocks.sort_unstable_by_key(|block| block.first);
    // The gap between two allocated pages consists of blocks of several sizes.
    let mut ranges = Vec::from_iter(blocks.chunk_by(Block::precedes).filter_map(FreeRange::new));
    ranges.sort_unstable_by_key(|range| Reverse(range.dirty.count));
    ranges.truncate(RANGES_MAX);
    Ok(ranges)
}

fn free_blocks(tx: &Transaction<'_>) -> Result<Vec<Block>> {
    let mut blocks = Vec::new();
    for order in (0..=ORDER_MAX).rev() {
        let mut first = tx.get(free_list(order))?.first;
        while first != 0 && blocks.len() < BLOCKS_MAX {
            let dirty = dirty_range_of(tx, first, order)?;
            blocks.push(Block {
                first,
                order,
                dirty,
            });
            first = tx.get(entry_at(first))?.next;
        }
    }
    Ok(blocks)
}
