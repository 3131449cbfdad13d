//! Buddy allocator for extents of pages (Knowlton 1965; Knuth, TAOCP 1, 2.5).
//!
//! Free pages are kept as naturally aligned blocks of 2ᵒʳᵈᵉʳ pages, with one free list per order.
//! An extent of any length is taken from the smallest block that fits, and the remainder is
//! returned as smaller blocks. A freed block is coalesced with its buddy if that is free too:
//!
//! ```text
//!   alloc 3 of 8:  [ extent |1|   4   ]        free it:   [ 2 |1|1|   4   ] ──► [       8       ]
//! ```
//!
//! The page map has one entry per page, which describes the block that starts at that page. The
//! entries of a block's other pages are zero. A new heap consists of only a few blocks, so
//! initializing it touches only a few cache lines, regardless of its size.
//!
//! Each free block also records its [dirty range](super::dirty_range): the pages that may be
//! nonzero. The range's end is stored in the entry of the block's first page, and its start in the
//! entry of the second. Pages outside the range need no zeroing. Extents are taken from the front
//! of a block, so most of a heap is never dirtied.

use plurix_wire::PAGE_BYTES;

use super::Allocator;
use super::dirty_range::DirtyRange;
use super::layout::{FREE_LIST_STRIDE, FREE_LISTS, PAGE_ENTRY_BYTES, PAGE_MAP};
use crate::error::{OrCorrupt as _, Result, corrupt_if};
use crate::plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

const LABEL: &str = "list of free pages";
/// The largest order. A block of this order is half of the largest possible heap.
pub(super) const ORDER_MAX: u32 = 31;

/// Values of [`PageEntry::state`]. The state is zero for all but the first page of a free block or
/// an allocated extent.
pub(super) mod state {
    /// The first page of a free block.
    pub(in crate::heap) const FREE: u8 = 1;
    /// The first page of an allocated extent.
    pub(in crate::heap) const EXTENT: u8 = 2;
    /// A slab.
    pub(in crate::heap) const SLAB: u8 = 3;
    /// A page that an arena has reserved for a future slab.
    pub(in crate::heap) const IDLE: u8 = 4;
}

/// The page map's entry for one page.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PageEntry {
    /// See [`state`].
    pub(super) state: u8,
    /// `FREE`: the block's order. `SLAB`: its size class.
    pub(super) kind: u8,
    /// `SLAB`, `IDLE`: the arena.
    pub(super) arena: u16,
    /// `EXTENT`: its length in pages. `FREE`: the end of the block's dirty range. In the entry of a
    /// free block's second page: the start of the dirty range.
    pub(super) pages: u32,
    /// `FREE`: the previous block in the free list, or 0.
    pub(super) previous: u32,
    /// `FREE`, `IDLE`: the next block in the list, or 0.
    pub(super) next: u32,
}

const _: () = assert!(size_of::<PageEntry>() as u64 == PAGE_ENTRY_BYTES);

/// The head of the free list of one order.
#[plain]
pub(super) struct FreeList {
    /// First page of the first block, or 0 if the list is empty.
    pub(super) first: u32,
    _unused: u32,
    pub(super) count: u64,
}

/// A newly allocated extent: its first page, and the pages in it that may be nonzero.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) first: u32,
    pub(super) dirty: DirtyRange,
}

impl Allocator<'_, '_> {
    /// Puts all allocatable pages of a new heap on the free lists.
    pub(super) fn init_free_lists(&mut self) -> Result<()> {
        let mut first = self.geometry.first;
        while first < self.geometry.end {
            let order = block_order(first, self.geometry.end - first);
            self.push(first as u32, order, DirtyRange::NONE)?;
            first += 1 << order;
        }
        Ok(())
    }

    /// Allocates `pages` pages, or returns `None` if no free block is large enough. The caller must
    /// either write the page map entry of the first page or free the pages again.
    pub(super) fn alloc_pages(&mut self, pages: u64) -> Result<Option<Extent>> {
        let smallest = pages.next_power_of_two().trailing_zeros();
        for order in smallest..=ORDER_MAX {
            let first = self.tx.get(free_list(order))?.first;
            if first == 0 {
                continue;
            }
            let dirty = self.unlink(first, order)?;
            let mut at = pages;
            while at < 1 << order {
                let rest = at.trailing_zeros();
                let rest_dirty = dirty.slice(at as u32, 1 << rest);
                self.push(first + at as u32, rest, rest_dirty)?;
                at += 1 << rest;
            }
            let dirty = dirty.slice(0, pages as u32);
            return Ok(Some(Extent { first, dirty }));
        }
        Ok(None)
    }

    /// Frees `pages` pages starting at `first`, and marks them all as dirty.
    pub(super) fn free_pages(&mut self, first: u32, pages: u32) -> Result<()> {
        *self.entry_mut(first)? = PageEntry::default();
        let (mut at, end) = (u64::from(first), u64::from(first) + u64::from(pages));
        while at < end {
            let order = block_order(at, end - at);
            self.free_and_coalesce(at as u32, order, DirtyRange::all(1 << order))?;
            at += 1 << order;
        }
        Ok(())
    }

    #[inline]
    pub(super) fn entry(&self, page: u32) -> Result<&PageEntry> {
        self.tx.get(self.entry_ptr(page)?)
    }

    #[inline]
    pub(super) fn entry_mut(&mut self, page: u32) -> Result<&mut PageEntry> {
        self.tx.get_mut(self.entry_ptr(page)?)
    }

    #[inline]
    fn entry_ptr(&self, page: u32) -> Result<Ptr<PageEntry>> {
        corrupt_if(!self.geometry.contains(u64::from(page), 1), "list of pages")?;
        Ok(entry_at(page))
    }

    /// Frees one block, repeatedly coalescing it with its buddy while the buddy is free.
    fn free_and_coalesce(
        &mut self,
        mut page: u32,
        mut order: u32,
        mut dirty: DirtyRange,
    ) -> Result<()> {
        while order < ORDER_MAX {
            let pages = 1 << order;
            let buddy = page ^ pages;
            if !self.geometry.contains(u64::from(buddy), u64::from(pages))
                || !self.entry(buddy)?.is_free(order)
            {
                break;
            }
            let buddy_dirty = self.unlink(buddy, order)?;
            dirty = if page < buddy {
                dirty.join(buddy_dirty, pages)
            } else {
                buddy_dirty.join(dirty, pages)
            };
            page = page.min(buddy);
            order += 1;
        }
        self.push(page, order, dirty)
    }

    /// Pushes a block onto the free list of its order.
    fn push(&mut self, page: u32, order: u32, dirty: DirtyRange) -> Result<()> {
        let list = self.tx.get_mut(free_list(order))?;
        let next = list.first;
        list.first = page;
        list.count = list.count.wrapping_add(1);
        if next != 0 {
            let entry = self.entry_mut(next)?;
            corrupt_if(!entry.is_free(order) || entry.previous != 0, LABEL)?;
            entry.previous = page;
        }
        *self.entry_mut(page)? = PageEntry {
            state: state::FREE,
            kind: order as u8,
            next,
            ..PageEntry::default()
        };
        self.set_dirty_range(page, order, dirty)
    }

    /// Removes a block from its free list and returns its dirty range.
    fn unlink(&mut self, page: u32, order: u32) -> Result<DirtyRange> {
        let pages = 1u32 << order;
        let entry = *self.entry(page)?;
        let is_in_bounds = self.geometry.contains(u64::from(page), u64::from(pages));
        corrupt_if(!entry.is_free(order) || !is_in_bounds, LABEL)?;
        corrupt_if(!page.is_multiple_of(pages), LABEL)?;
        let dirty = dirty_range_of(self.tx, page, order)?;
        if entry.next != 0 {
            let next = self.entry_mut(entry.next)?;
            corrupt_if(!next.is_free(order) || next.previous != page, LABEL)?;
            next.previous = entry.previous;
        }
        if entry.previous != 0 {
            let previous = self.entry_mut(entry.previous)?;
            corrupt_if(!previous.is_free(order) || previous.next != page, LABEL)?;
            previous.next = entry.next;
        }
        let list = self.tx.get_mut(free_list(order))?;
        if entry.previous == 0 {
            corrupt_if(list.first != page, LABEL)?;
            list.first = entry.next;
        }
        list.count = list.count.checked_sub(1).or_corrupt(LABEL)?;
        self.set_dirty_range(page, order, DirtyRange::NONE)?;
        *self.entry_mut(page)? = PageEntry::default();
        Ok(dirty)
    }

    /// Stores the dirty range of the free block of `order` at `page`, in the page map entries of
    /// the block's first two pages. Those entries share a cache line.
    pub(super) fn set_dirty_range(
        &mut self,
        page: u32,
        order: u32,
        dirty: DirtyRange,
    ) -> Result<()> {
        self.entry_mut(page)?.pages = dirty.to;
        if order > 0 {
            self.entry_mut(page + 1)?.pages = dirty.from;
        }
        Ok(())
    }
}

/// Returns the dirty range of the free block of `order` at `page`.
pub(super) fn dirty_range_of(tx: &Transaction<'_>, page: u32, order: u32) -> Result<DirtyRange> {
    let to = tx.get(entry_at(page))?.pages;
    let from = match order {
        0 => 0,
        _ => tx.get(entry_at(page + 1))?.pages,
    };
    corrupt_if(from > to || to > 1 << order, LABEL)?;
    Ok(DirtyRange { from, to })
}

impl PageEntry {
    /// Whether a free block of `order` starts at this page.
    pub(super) fn is_free(&self, order: u32) -> bool {
        self.state == state::FREE && u32::from(self.kind) == order
    }
}

/// Pointer to the head of the free list of `order`.
pub(super) fn free_list(order: u32) -> Ptr<FreeList> {
    Ptr::at(FREE_LISTS + u64::from(order) * FREE_LIST_STRIDE)
}

/// Pointer to the page map entry of `page`.
pub(super) fn entry_at(page: u32) -> Ptr<PageEntry> {
    Ptr::at(PAGE_MAP + u64::from(page) * PAGE_ENTRY_BYTES)
}

#[inline]
pub(super) fn offset_of(page: u32) -> u64 {
    u64::from(page) * PAGE_BYTES as u64
}

/// Order of the largest aligned block that begins at `page` and has at most `pages` pages.
fn block_order(page: u64, pages: u64) -> u32 {
    page.trailing_zeros().min(pages.ilog2())
}
