//! Zeroing what was written before, within what one commit can carry.
//!
//! A slice of zeros may lie where something else lay. A little is zeroed by the transaction that
//! allocates it. More than that is zeroed beforehand: the attempt is given up, the pages are zeroed
//! piece by piece while they are still free, each piece by a transaction of its own, and then the
//! program's transaction runs again:
//!
//! ```text
//!   free block          written                    attempt: 20 MiB of zeros? give up
//!   [..................xxxxxxxxxxxxxxx.......]
//!   [..................xxxxxxxxxx............]     commit: a piece is zero, the block says so
//!   [..................xxxxx.................]     commit
//!   [........................................]     commit, then the attempt is made again
//! ```
//!
//! The block is on its list all the time. So nothing is lost when a station dies half-way, what it
//! did serves the next one, and another station may take the block at any moment: whoever commits
//! first wins, as always.

use plurix_wire::message::PageRange;
use plurix_wire::{PAGE_BYTES, PageNumber};

use super::Allocator;
use super::buddy::{Extent, ORDER_MAX, dirty_range_of, offset_of};
use super::dirty_range::DirtyRange;
use crate::error::Result;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// What a transaction zeroes of runs itself; the rest of a commit is for what the program writes.
pub(crate) const INLINE_ZEROING_BYTES_MAX: u64 = 8 << 20;
/// Pages that one transaction zeroes beforehand: few enough not to hold up the commits of others.
const CHUNK_PAGES: u32 = (4 << 20) / PAGE_BYTES as u32;

static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// Zeroes some of `pages_to_zero`, pages that may have been written, if they are free; returns whether there was
/// anything to do.
pub(crate) fn zero_fill(tx: &mut Transaction<'_>, pages_to_zero: PageRange) -> Result<bool> {
    let mut allocator = Allocator::new(tx);
    let Some((block, order)) = allocator.free_block_containing(pages_to_zero.first.0)? else {
        return Ok(false);
    };
    let from = pages_to_zero.first.0 - block;
    let wanted = DirtyRange {
        from,
        to: from + pages_to_zero.count,
    };
    let dirty = dirty_range_of(allocator.tx, block, order)?;
    let Some((chunk, rest)) = dirty.next_chunk(wanted, CHUNK_PAGES) else {
        return Ok(false);
    };
    let bytes = offset_of(chunk.pages());
    let start = offset_of(block + chunk.from);
    allocator.tx.zero_pages(start, bytes)?;
    allocator.set_dirty_range(block, order, rest)?;
    Ok(true)
}

impl Transaction<'_> {
    /// Makes the first `bytes` bytes of the run just `extent` zero, or gives the attempt up so that
    /// they are zeroed before the next one.
    pub(super) fn zero_extent(&mut self, extent: Extent, bytes: u64) -> Result<()> {
        let first = extent.first + extent.dirty.from;
        let start = offset_of(first);
        let end = offset_of(extent.first + extent.dirty.to).min(offset_of(extent.first) + bytes);
        let dirty_bytes = end.saturating_sub(start);
        if dirty_bytes > self.zeroing_budget {
            let pages = extent.dirty.pages();
            return Err(self.restart_for_zeroing(PageRange::new(PageNumber(first), pages)));
        }
        self.zeroing_budget -= dirty_bytes;
        self.zero_pages(start, dirty_bytes)
    }

    /// Makes `bytes` bytes from `offset` on zero, whatever is there.
    pub(super) fn zero(&mut self, offset: u64, bytes: u64) -> Result<()> {
        let zeros = &ZEROS[..bytes as usize];
        self.set_slice(Ptr::slice_at(offset, bytes), zeros)
    }

    /// As [`zero`](Self::zero), of any length and page by page: a page that is zero is left alone.
    /// Most of a large block may never have been written, nobody keeps account of that.
    fn zero_pages(&mut self, mut offset: u64, bytes: u64) -> Result<()> {
        self.prefetch(Ptr::<[u8]>::slice_at(offset, bytes));
        let end = offset + bytes;
        while offset < end {
            let count = (end - offset).min(PAGE_BYTES as u64);
            if self.get(Ptr::<[u8]>::slice_at(offset, count))? != &ZEROS[..count as usize] {
                self.zero(offset, count)?;
            }
            offset += count;
        }
        Ok(())
    }
}

impl Allocator<'_, '_> {
    /// The free block that `page` lies in, and its order.
    fn free_block_containing(&self, page: u32) -> Result<Option<(u32, u32)>> {
        for order in 0..=ORDER_MAX {
            let block = page & !((1 << order) - 1);
            if !self.geometry.contains(u64::from(block), 1 << order) {
                break;
            }
            if self.entry(block)?.is_free(order) {
                return Ok(Some((block, order)));
            }
        }
        Ok(None)
    }
}
