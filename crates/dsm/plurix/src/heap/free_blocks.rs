//! Finds the free memory that may still occupy space on the page servers.

use plurix_wire::PageNumber;
use plurix_wire::message::PageRange;

use super::buddy::{ORDER_MAX, dirty_range_of, entry_at, free_list};
use crate::error::Result;
use crate::transaction::Transaction;

/// Blocks of a lower order, below 64 KiB, are not worth a request each.
const ORDER_MIN: u32 = 4;
/// Maximum number of blocks that one search examines.
const BLOCKS_MAX: usize = 256;

/// A block of the buddy allocator that was free when it was found.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FreeBlock {
    first: u32,
    order: u32,
    /// The pages of the block that may be nonzero.
    pub(crate) dirty: PageRange,
}

impl FreeBlock {
    /// Returns whether the whole block is free in the snapshot of `tx`.
    pub(crate) fn is_free(&self, tx: &Transaction<'_>) -> Result<bool> {
        Ok(tx.get(entry_at(self.first))?.is_free(self.order))
    }
}

/// Returns the largest free blocks that have been in use, in descending order of size.
pub(crate) fn dirty_free_blocks(tx: &Transaction<'_>) -> Result<Vec<FreeBlock>> {
    let mut blocks = Vec::new();
    for order in (ORDER_MIN..=ORDER_MAX).rev() {
        let mut first = tx.get(free_list(order))?.first;
        while first != 0 && blocks.len() < BLOCKS_MAX {
            let dirty = dirty_range_of(tx, first, order)?;
            let dirty = PageRange::new(PageNumber(first.saturating_add(dirty.from)), dirty.pages());
            blocks.push(FreeBlock {
                first,
                order,
                dirty,
            });
            first = tx.get(entry_at(first))?.next;
        }
    }
    blocks.retain(|block| block.dirty.count > 0);
    Ok(blocks)
}
