//! The public allocation API, and its dispatch to the slab and buddy allocators.

use plurix_wire::PAGE_BYTES;

use super::Allocator;
use super::buddy::{Extent, PageEntry, offset_of, state};
use super::size_classes::{AllocRequest, CLASS_BYTES, SLAB_HEADER_BYTES, capacity};
use crate::error::{ErrorKind, Result, corrupt_if};
use crate::plain::Plain;
use crate::ptr::{Pointee, Ptr};
use crate::transaction::Transaction;

#[derive(Debug, Clone, Copy)]
enum Block {
    /// A slab block at this heap offset.
    Small(u64),
    Extent(Extent),
}

impl Block {
    fn offset(self) -> u64 {
        match self {
            Self::Small(offset) => offset,
            Self::Extent(extent) => offset_of(extent.first),
        }
    }
}

impl Transaction<'_> {
    /// Allocates `value` in the heap. It remains until it is [freed](Self::free), and any station
    /// that has a pointer to it can access it, for example through a [root](Self::set_root).
    ///
    /// # Errors
    /// [`ErrorKind::OutOfMemory`] if the heap is full. The transaction can continue.
    pub fn alloc<T: Plain>(&mut self, value: T) -> Result<Ptr<T>> {
        let ptr = Ptr::at(self.allocate(request_for::<T>(1)?)?.offset());
        self.set(ptr, value)?;
        Ok(ptr)
    }

    /// Allocates a zeroed slice of `count` elements, of any size.
    ///
    /// Pages that were never used are already zero and are not written. This transaction zeroes up
    /// to a few MiB of reused pages itself, which counts toward its commit size. For more, the
    /// library zeroes the free pages in separate transactions and then restarts this one. That
    /// cannot work for pages that this same transaction has freed, so free a large slice in one
    /// transaction and allocate the next in another.
    pub fn alloc_slice<T: Plain>(&mut self, count: usize) -> Result<Ptr<[T]>> {
        if count == 0 {
            return Ok(empty_slice());
        }
        let request = request_for::<T>(count)?;
        let block = self.allocate(request)?;
        match block {
            Block::Small(offset) => self.zero(offset, request.bytes)?,
            Block::Extent(extent) => self.zero_extent(extent, request.bytes)?,
        }
        Ok(Ptr::slice_at(block.offset(), count as u64))
    }

    /// Allocates `count` elements with unspecified contents and prefetches their pages. The caller
    /// must write each element before reading it.
    pub(crate) fn alloc_slice_uninit<T: Plain>(&mut self, count: usize) -> Result<Ptr<[T]>> {
        let ptr = self.reserve_slice(count)?;
        self.prefetch(ptr);
        Ok(ptr)
    }

    /// Allocates `count` elements with unspecified contents, without touching their pages. Write
    /// each element before reading it, or zero them with
    /// [`Station::discard`](crate::Station::discard).
    ///
    /// # Errors
    /// [`ErrorKind::OutOfMemory`] if the heap is full. The transaction can continue.
    pub fn reserve_slice<T: Plain>(&mut self, count: usize) -> Result<Ptr<[T]>> {
        if count == 0 {
            return Ok(empty_slice());
        }
        let block = self.allocate(request_for::<T>(count)?)?;
        Ok(Ptr::slice_at(block.offset(), count as u64))
    }

    /// Allocates a copy of `values` in the heap.
    pub fn alloc_slice_from<T: Plain>(&mut self, values: &[T]) -> Result<Ptr<[T]>> {
        let ptr = self.alloc_slice_uninit(values.len())?;
        self.set_slice(ptr, values)?;
        Ok(ptr)
    }

    /// Frees a value or an entire slice. Remaining pointers to it must not be used, because the
    /// memory may be reused. Freeing an empty slice does nothing.
    ///
    /// # Errors
    /// [`ErrorKind::Null`] for a null pointer. [`ErrorKind::InvalidFree`] if no allocated block of
    /// this size starts at `ptr`, usually because of a double free.
    pub fn free<T: Pointee + ?Sized>(&mut self, ptr: Ptr<T>) -> Result<()> {
        let offset = ptr.offset();
        let invalid = |bytes| ErrorKind::InvalidFree { offset, bytes };
        let bytes = T::bytes(ptr.repr()).ok_or_else(|| invalid(u64::MAX))?;
        if bytes == 0 {
            return Ok(());
        }
        if ptr.is_null() {
            return Err(ErrorKind::Null.into());
        }
        self.free_untyped(offset, bytes, T::ALIGN)
    }

    /// Frees a value whose type is known only by its size and alignment, in bytes.
    pub(crate) fn free_untyped(&mut self, offset: u64, bytes: u64, align: usize) -> Result<()> {
        if Allocator::new(self).release(offset, AllocRequest { bytes, align })? {
            Ok(())
        } else {
            Err(ErrorKind::InvalidFree { offset, bytes }.into())
        }
    }

    fn allocate(&mut self, request: AllocRequest) -> Result<Block> {
        let bytes = request.bytes;
        let block = Allocator::new(self).allocate(request)?;
        block.ok_or_else(|| ErrorKind::OutOfMemory { bytes }.into())
    }
}

impl Allocator<'_, '_> {
    /// Allocates a block for `request`. Returns `None` if the heap is full.
    fn allocate(&mut self, request: AllocRequest) -> Result<Option<Block>> {
        let (block, bytes) = if let Some(class) = request.class() {
            let block = self.alloc_block(class)?.map(Block::Small);
            (block, i64::from(CLASS_BYTES[class]))
        } else {
            let pages = request.pages();
            let block = self.alloc_extent(pages)?.map(Block::Extent);
            (block, offset_of(pages as u32) as i64)
        };
        if block.is_some() {
            self.count(1, bytes)?;
        }
        Ok(block)
    }

    /// Frees the block at `offset` that was allocated for `request`. Returns false if there is no
    /// such block.
    fn release(&mut self, offset: u64, request: AllocRequest) -> Result<bool> {
        let page = offset / PAGE_BYTES as u64;
        if !self.geometry.contains(page, 1) {
            return Ok(false);
        }
        let (page, within) = (page as u32, (offset % PAGE_BYTES as u64) as usize);
        let entry = *self.entry(page)?;
        let (released, bytes) = if let Some(class) = request.class() {
            let bytes = usize::from(CLASS_BYTES[class]);
            if entry.state != state::SLAB || usize::from(entry.kind) != class {
                return Ok(false);
            }
            let Some(at) = within.checked_sub(SLAB_HEADER_BYTES) else {
                return Ok(false);
            };
            if !at.is_multiple_of(bytes) || at / bytes >= capacity(class) {
                return Ok(false);
            }
            (self.free_block(page, class, at / bytes)?, bytes as i64)
        } else {
            let pages = request.pages();
            let whole = within == 0 && u64::from(entry.pages) == pages;
            if entry.state != state::EXTENT || !whole {
                return Ok(false);
            }
            corrupt_if(!self.geometry.contains(u64::from(page), pages), "page map")?;
            self.free_pages(page, entry.pages)?;
            (true, offset_of(entry.pages) as i64)
        };
        if released {
            self.count(-1, -bytes)?;
        }
        Ok(released)
    }

    /// Allocates the pages of a large block. Returns `None` if the heap is full.
    fn alloc_extent(&mut self, pages: u64) -> Result<Option<Extent>> {
        if pages > self.geometry.pages() {
            return Ok(None);
        }
        let mut extent = self.alloc_pages(pages)?;
        if extent.is_none() && self.reclaim()? {
            extent = self.alloc_pages(pages)?;
        }
        if let Some(extent) = extent {
            *self.entry_mut(extent.first)? = PageEntry {
                state: state::EXTENT,
                pages: pages as u32,
                ..PageEntry::default()
            };
        }
        Ok(extent)
    }
}

/// The size and alignment of `count` values of `T`.
fn request_for<T: Plain>(count: usize) -> Result<AllocRequest> {
    const {
        assert!(
            size_of::<T>() > 0,
            "zero-sized types cannot be allocated in the heap"
        )
    };
    let bytes = (count as u64).checked_mul(size_of::<T>() as u64);
    let bytes = bytes.ok_or(ErrorKind::OutOfMemory { bytes: u64::MAX })?;
    let align = align_of::<T>();
    Ok(AllocRequest { bytes, align })
}

/// Returns a non-null pointer to an empty slice, which needs no memory.
fn empty_slice<T: Plain>() -> Ptr<[T]> {
    Ptr::slice_at(PAGE_BYTES as u64, 0)
}
