//! Allocating and freeing, as programs see it.

use plurix_wire::PAGE_BYTES;

use super::Allocator;
use super::buddy::{Extent, PageEntry, offset_of, state};
use super::size_classes::{AllocRequest, CLASS_BYTES, SLAB_HEADER_BYTES, capacity};
use crate::error::{ErrorKind, Result, corrupt};
use crate::plain::Plain;
use crate::ptr::{Pointee, Ptr};
use crate::transaction::Transaction;

/// A block just allocated.
#[derive(Debug, Clone, Copy)]
enum Block {
    /// One of a slab, at this offset.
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
    /// Puts `value` into the heap. It stays until it is [freed](Self::free), and can be reached
    /// by whoever finds a pointer to it, for instance from a [root](Self::set_root).
    ///
    /// # Errors
    /// [`ErrorKind::OutOfMemory`] if there is no room; the transaction can go on.
    pub fn alloc<T: Plain>(&mut self, value: T) -> Result<Ptr<T>> {
        let ptr = Ptr::at(self.allocate(request_for::<T>(1)?)?.offset());
        self.set(ptr, value)?;
        Ok(ptr)
    }

    /// Makes a slice of `count` zeros, of any length. Large slices are zero without being written
    /// unless their memory was used before. Then a few MiB are zeroed here, and count among what the
    /// transaction changes; for more than that the transaction runs again, after transactions of
    /// their own have zeroed the free memory. They cannot do so with what this transaction frees
    /// itself: free a large slice in one transaction and make the next in another.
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

    /// Makes a slice of `count` values, at least one, that are whatever lay there before: for who writes
    /// each of them before reading it.
    pub(crate) fn alloc_slice_uninit<T: Plain>(&mut self, count: usize) -> Result<Ptr<[T]>> {
        let ptr = self.reserve_slice(count)?;
        self.prefetch(ptr);
        Ok(ptr)
    }

    /// Allocates `count` values with unspecified contents, without touching their pages. Write each
    /// value before reading it, or zero them with [`Station::discard`](crate::Station::discard).
    ///
    /// # Errors
    /// [`ErrorKind::OutOfMemory`] if there is no room; the transaction can continue.
    pub fn reserve_slice<T: Plain>(&mut self, count: usize) -> Result<Ptr<[T]>> {
        if count == 0 {
            return Ok(empty_slice());
        }
        let block = self.allocate(request_for::<T>(count)?)?;
        Ok(Ptr::slice_at(block.offset(), count as u64))
    }

    /// Puts a copy of `values` into the heap.
    pub fn alloc_slice_from<T: Plain>(&mut self, values: &[T]) -> Result<Ptr<[T]>> {
        if values.is_empty() {
            return Ok(empty_slice());
        }
        let ptr = self.alloc_slice_uninit(values.len())?;
        self.set_slice(ptr, values)?;
        Ok(ptr)
    }

    /// Frees a value or a whole slice. Pointers to it must not be used any more: what they then
    /// lead to is whatever lies there. A slice without values may be freed any number of times.
    ///
    /// # Errors
    /// [`ErrorKind::Null`]; [`ErrorKind::InvalidFree`] if no block of this size begins there, above
    /// all because it was freed before.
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
    /// Allocates a block of `shape`; `None` if there is no room.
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

    /// Frees the block of `shape` at `offset`; false if there is none.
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
            if !self.geometry.contains(u64::from(page), pages) {
                return Err(corrupt("page map"));
            }
            self.free_pages(page, entry.pages)?;
            (true, offset_of(entry.pages) as i64)
        };
        if released {
            self.count(-1, -bytes)?;
        }
        Ok(released)
    }

    /// Takes pages for a large block; `None` if there is no room.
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

/// The shape of `count` values.
fn request_for<T: Plain>(count: usize) -> Result<AllocRequest> {
    const { assert!(size_of::<T>() > 0, "a value in the heap has bytes") };
    let bytes = (count as u64).checked_mul(size_of::<T>() as u64);
    let bytes = bytes.ok_or(ErrorKind::OutOfMemory { bytes: u64::MAX })?;
    let align = align_of::<T>();
    Ok(AllocRequest { bytes, align })
}

/// A slice without values takes no room, but its pointer is not null.
fn empty_slice<T: Plain>() -> Ptr<[T]> {
    Ptr::slice_at(PAGE_BYTES as u64, 0)
}
