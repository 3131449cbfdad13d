//! Zeroing of reused pages without exceeding the commit size limit.
//!
//! A zeroed slice may be allocated in memory that was used before. The allocating transaction
//! zeroes small amounts itself. For larger amounts, the attempt is aborted, the pages are zeroed
//! while they are still free, one chunk per transaction, and then the program's transaction
//! restarts:
//!
//! ```text
//!   free block          dirty                      attempt needs 20 MiB of zeros: abort
//!   [..................xxxxxxxxxxxxxxx.......]
//!   [..................xxxxxxxxxx............]     commit: one chunk zeroed, dirty range shrinks
//!   [..................xxxxx.................]     commit
//!   [........................................]     commit, then restart the attempt
//! ```
//!
//! The block stays on its free list throughout. A station failure therefore leaks nothing, and the
//! next station benefits from the partial work. Another station may allocate the block at any time;
//! as usual, the first commit wins.

use plurix_wire::message::PageRange;
use plurix_wire::{PAGE_BYTES, PageNumber};

use super::Allocator;
use super::buddy::{Extent, ORDER_MAX, dirty_range_of, offset_of};
use super::dirty_range::DirtyRange;
use crate::error::Result;
use crate::ptr::Ptr;
use crate::transaction::{Retry, Transaction};

/// Maximum number of bytes of extents that a transaction zeroes itself. The rest of the commit size
/// limit is left for the program's writes.
pub(crate) const INLINE_ZEROING_BYTES_MAX: u64 = 8 << 20;
/// Number of pages zeroed per helper transaction, small enough not to delay other commits.
const CHUNK_PAGES: u32 = (4 << 20) / PAGE_BYTES as u32;

static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// Zeroes one chunk of the free block that contains `pages_to_zero`. Returns false if those pages
/// are already clean or are not free.
pub(crate) fn zero_fill(tx: &mut Transaction<'_>, pages_to_zero: PageRange) -> Result<bool> {
    let mut allocator = Allocator::new(tx);
    let Some((block, order)) = allocator.free_block_containing(pages_to_zero.first.0)? else {
        return Ok(false);
    };
    let from = pages_to_zero.first.0 - block;
    let to = from + pages_to_zero.count;
    let wanted = DirtyRange { from, to };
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
    /// Zeroes the first `bytes` bytes of a newly allocated extent. If that is too much for this
    /// transaction, aborts the attempt so that the pages are zeroed before the next one.
    pub(super) fn zero_extent(&mut self, extent: Extent, bytes: u64) -> Result<()> {
        let first = extent.first + extent.dirty.from;
        let start = offset_of(first);
        let end = offset_of(extent.first + extent.dirty.to).min(offset_of(extent.first) + bytes);
        let dirty_bytes = end.saturating_sub(start);
        if dirty_bytes > self.zeroing_budget {
            let dirty = PageRange::new(PageNumber(first), extent.dirty.pages());
            return Err(self.poisoned(Retry::NeedsZeroing(dirty)));
        }
        self.zeroing_budget -= dirty_bytes;
        self.zero_pages(start, dirty_bytes)
    }

    /// Zeroes up to one page of bytes at `offset` with a blind write.
    pub(super) fn zero(&mut self, offset: u64, bytes: u64) -> Result<()> {
        let zeros = &ZEROS[..bytes as usize];
        self.set_slice(Ptr::slice_at(offset, bytes), zeros)
    }

    /// Zeroes a range of any length, skipping pages that are already zero. The dirty range is
    /// conservative, so most of a large block may never have been written.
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
    /// Returns the first page and the order of the free block that contains `page`.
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
