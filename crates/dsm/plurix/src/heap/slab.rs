//! Slab allocator for small blocks (Bonwick 1994). A slab is a page divided into blocks of one size
//! class, and belongs to an arena.
//!
//! ```text
//!  arena (1024 bytes, in cache lines)                slab (one page, in cache lines)
//!   0    counters                                     0    class, arena, used, links,
//!   1    idle pages ──► page ──► page                      allocation bitmap
//!   2..  one list per size class:                     1..  blocks
//!        partial ──► slab ◄──► slab
//! ```
//!
//! A station allocates from its own arena. An arena takes pages from the buddy allocator 16 at a
//! time, so that the page map entries of different arenas do not share cache lines. A freed block
//! returns to its slab, whichever arena owns that slab. The slabs and idle pages of other arenas
//! are used only when memory runs out.

use plurix_wire::mutant::{self, Mutant};
use zerocopy::FromZeros as _;

use super::Allocator;
use super::buddy::{PageEntry, offset_of, state};
use super::layout::{ARENA_BYTES, ARENAS, STRIPES};
use super::size_classes::{CLASS_BYTES, CLASSES, SLAB_HEADER_BYTES, capacity};
use crate::error::{OrCorrupt as _, Result, corrupt, corrupt_if};
use crate::plain;
use crate::ptr::Ptr;

/// Number of pages that an arena takes from the buddy allocator at a time. Their page map entries
/// fill four cache lines.
const SPAN_PAGES: u64 = 16;
/// Maximum number of idle pages per arena. Further pages are returned to the buddy allocator.
const IDLE_PAGES_MAX: u32 = 32;
/// Offset of the idle page list within an arena.
const IDLE: u64 = 64;
/// Offset of the lists of partial slabs within an arena.
const PARTIAL: u64 = 128;
/// Distance between two lists of partial slabs, in bytes.
const PARTIAL_STRIDE: u64 = 32;

const _: () = assert!(PARTIAL + CLASSES as u64 * PARTIAL_STRIDE <= ARENA_BYTES);

/// The pages of an arena that contain no allocated block.
#[plain]
pub(super) struct IdlePages {
    /// First idle page, or 0. Idle pages belong to no slab and are linked through the page map.
    pub(super) first: u32,
    pub(super) count: u32,
    /// Number of empty slabs. An empty slab is retained if it is the only one on its list, so that
    /// repeatedly allocating and freeing one block does not create and destroy a slab each time.
    pub(super) slabs: u32,
}

/// The list of an arena's slabs of one size class that have a free block.
#[plain]
pub(super) struct PartialList {
    /// Page of the first slab, or 0.
    pub(super) first: u32,
}

/// The header of a slab, which is its first cache line.
#[plain]
#[derive(Debug)]
pub(super) struct Slab {
    pub(super) class: u16,
    pub(super) arena: u16,
    /// Number of allocated blocks.
    pub(super) used: u32,
    /// The previous slab in the partial list, or 0. A full slab is not on any list.
    pub(super) previous: u32,
    /// The next slab in the partial list, or 0.
    pub(super) next: u32,
    _unused: [u64; 2],
    /// Bit `i % 64` of word `i / 64` is set while block `i` is allocated.
    pub(super) bitmap: [u64; 4],
}

const _: () = assert!(size_of::<Slab>() == SLAB_HEADER_BYTES);

impl Allocator<'_, '_> {
    /// Allocates a block of `class`. Returns `None` if the heap is full.
    pub(super) fn alloc_block(&mut self, class: usize) -> Result<Option<u64>> {
        let own = self.arena();
        let page = match self.tx.get(partial(own, class))?.first {
            0 => match self.new_slab(own, class)? {
                None => self.scavenge(own, class)?,
                created => created,
            },
            first => Some(first),
        };
        let block = page.map(|page| self.alloc_from_slab(page, class));
        block.transpose()
    }

    /// Frees block `index` of the slab at `page`. Returns false if the block is not allocated.
    pub(super) fn free_block(&mut self, page: u32, class: usize, index: usize) -> Result<bool> {
        let slab = self.slab_mut(page, class)?;
        let (word, bit) = (index / 64, 1 << (index % 64));
        if slab.bitmap[word] & bit == 0 {
            return Ok(false);
        }
        slab.bitmap[word] &= !bit;
        slab.used = slab.used.checked_sub(1).or_corrupt("slab")?;
        let (used, arena) = (slab.used as usize, usize::from(slab.arena));
        if used + 1 == capacity(class) {
            self.retire_empty(arena, class)?;
            self.link(page, arena, class)?;
        }
        if used == 0 {
            self.on_slab_empty(page, arena, class)?;
        }
        Ok(true)
    }

    /// Returns the idle pages and empty slabs of all arenas to the buddy allocator. Returns whether
    /// there were any.
    pub(super) fn reclaim(&mut self) -> Result<bool> {
        let mut any = false;
        for arena in 0..STRIPES {
            if self.tx.get(idle(arena))?.slabs > 0 {
                for class in 0..CLASSES {
                    self.retire_empty(arena, class)?;
                }
            }
            while let Some(page) = self.pop_idle(arena)? {
                self.free_pages(page, 1)?;
                any = true;
            }
        }
        Ok(any)
    }

    #[inline]
    pub(super) fn arena(&self) -> usize {
        self.tx.start.arena % STRIPES
    }

    /// Allocates the first free block of the slab at `page`.
    #[inline]
    fn alloc_from_slab(&mut self, page: u32, class: usize) -> Result<u64> {
        let capacity = capacity(class);
        let slab = self.slab_mut(page, class)?;
        let free = slab.bitmap.iter().position(|&word| word != u64::MAX);
        let word = free.or_corrupt("slab")?;
        let index = word * 64 + slab.bitmap[word].trailing_ones() as usize;
        corrupt_if(index >= capacity || slab.used as usize >= capacity, "slab")?;
        if !mutant::triggers(Mutant::DoubleAlloc) {
            slab.bitmap[word] |= 1 << (index % 64);
        }
        slab.used += 1;
        let (used, arena) = (slab.used as usize, usize::from(slab.arena));
        if used == 1 {
            self.count_empty(arena, -1)?;
        }
        if used == capacity {
            self.unlink_slab(page, arena, class)?;
        }
        let at = SLAB_HEADER_BYTES + index * usize::from(CLASS_BYTES[class]);
        Ok(offset_of(page) + at as u64)
    }

    /// Turns an idle page of `arena` into a slab, first refilling the idle list if it is empty.
    /// Returns `None` if no pages are left.
    fn new_slab(&mut self, arena: usize, class: usize) -> Result<Option<u32>> {
        let mut page = self.pop_idle(arena)?;
        if page.is_none() {
            for pages in [SPAN_PAGES, 1] {
                if let Some(extent) = self.alloc_pages(pages)? {
                    // Push in reverse, so that the pages are used in ascending order.
                    for page in (extent.first..extent.first + pages as u32).rev() {
                        self.push_idle(page, arena)?;
                    }
                    page = self.pop_idle(arena)?;
                    break;
                }
            }
        }
        let Some(page) = page else { return Ok(None) };
        *self.entry_mut(page)? = PageEntry {
            state: state::SLAB,
            kind: class as u8,
            arena: arena as u16,
            ..PageEntry::default()
        };
        let mut slab = Slab::new_zeroed();
        (slab.class, slab.arena) = (class as u16, arena as u16);
        // Write the slab header without reading it. Two stations that take the same page already
        // conflict on its page map entry.
        self.tx.set(Ptr::at(offset_of(page)), slab)?;
        self.link(page, arena, class)?;
        self.count_empty(arena, 1)?;
        Ok(Some(page))
    }

    /// Finds a slab with a free block in other arenas. This is a last resort, because it conflicts
    /// with the stations that allocate there.
    #[cold]
    fn scavenge(&mut self, own: usize, class: usize) -> Result<Option<u32>> {
        for arena in 0..STRIPES {
            let page = self.tx.get(partial(arena, class))?.first;
            if page != 0 {
                return Ok(Some(page));
            }
        }
        if self.reclaim()? {
            return self.new_slab(own, class);
        }
        Ok(None)
    }

    /// Retires the newly empty slab at `page`, unless it is the only slab on its list.
    fn on_slab_empty(&mut self, page: u32, arena: usize, class: usize) -> Result<()> {
        let slab = self.slab_mut(page, class)?;
        if slab.previous == 0 && slab.next == 0 {
            return self.count_empty(arena, 1);
        }
        self.retire(page, arena, class)
    }

    /// Retires the empty slab on a partial list, if there is one, which releases its page.
    fn retire_empty(&mut self, arena: usize, class: usize) -> Result<()> {
        let page = self.tx.get(partial(arena, class))?.first;
        if page != 0 && self.slab_mut(page, class)?.used == 0 {
            self.count_empty(arena, -1)?;
            self.retire(page, arena, class)?;
        }
        Ok(())
    }

    fn retire(&mut self, page: u32, arena: usize, class: usize) -> Result<()> {
        self.unlink_slab(page, arena, class)?;
        if self.tx.get(idle(arena))?.count < IDLE_PAGES_MAX {
            self.push_idle(page, arena)
        } else {
            self.free_pages(page, 1)
        }
    }

    fn push_idle(&mut self, page: u32, arena: usize) -> Result<()> {
        let list = self.tx.get_mut(idle(arena))?;
        let next = list.first;
        list.first = page;
        list.count = list.count.wrapping_add(1);
        *self.entry_mut(page)? = PageEntry {
            state: state::IDLE,
            arena: arena as u16,
            next,
            ..PageEntry::default()
        };
        Ok(())
    }

    fn pop_idle(&mut self, arena: usize) -> Result<Option<u32>> {
        let page = self.tx.get(idle(arena))?.first;
        if page == 0 {
            return Ok(None);
        }
        let entry = *self.entry(page)?;
        let list = self.tx.get_mut(idle(arena))?;
        if entry.state != state::IDLE || usize::from(entry.arena) != arena || list.count == 0 {
            return Err(corrupt("list of idle pages"));
        }
        list.first = entry.next;
        list.count -= 1;
        Ok(Some(page))
    }

    fn count_empty(&mut self, arena: usize, change: i32) -> Result<()> {
        let idle = self.tx.get_mut(idle(arena))?;
        let slabs = idle.slabs.checked_add_signed(change);
        idle.slabs = slabs.or_corrupt("list of slabs")?;
        Ok(())
    }

    /// Pushes the unlinked slab at `page` onto the front of its partial list.
    fn link(&mut self, page: u32, arena: usize, class: usize) -> Result<()> {
        let list = self.tx.get_mut(partial(arena, class))?;
        let next = std::mem::replace(&mut list.first, page);
        if next != 0 {
            self.slab_mut(next, class)?.previous = page;
        }
        let slab = self.slab_mut(page, class)?;
        (slab.previous, slab.next) = (0, next);
        Ok(())
    }

    fn unlink_slab(&mut self, page: u32, arena: usize, class: usize) -> Result<()> {
        let what = "list of slabs";
        let slab = self.slab_mut(page, class)?;
        let (previous, next) = (slab.previous, slab.next);
        (slab.previous, slab.next) = (0, 0);
        if next != 0 {
            let slab = self.slab_mut(next, class)?;
            corrupt_if(slab.previous != page, what)?;
            slab.previous = previous;
        }
        if previous != 0 {
            let slab = self.slab_mut(previous, class)?;
            corrupt_if(slab.next != page, what)?;
            slab.next = next;
        } else {
            let list = self.tx.get_mut(partial(arena, class))?;
            corrupt_if(list.first != page, what)?;
            list.first = next;
        }
        Ok(())
    }

    /// Returns the header of the slab at `page`, after checking that both the page map and the
    /// header identify it as a slab of `class`.
    #[inline]
    fn slab_mut(&mut self, page: u32, class: usize) -> Result<&mut Slab> {
        let entry = self.entry(page)?;
        let (is_in_map, arena) = (entry.state == state::SLAB, entry.arena);
        let is_in_map = is_in_map && usize::from(entry.kind) == class;
        let slab = self.tx.get_mut(Ptr::<Slab>::at(offset_of(page)))?;
        let is_consistent = usize::from(slab.class) == class && slab.arena == arena;
        let is_valid = is_in_map && is_consistent && usize::from(arena) < STRIPES;
        corrupt_if(!is_valid, "slab")?;
        Ok(slab)
    }
}

/// Pointer to the idle page list of `arena`.
pub(super) fn idle(arena: usize) -> Ptr<IdlePages> {
    Ptr::at(ARENAS + arena as u64 * ARENA_BYTES + IDLE)
}

/// Pointer to the list of partial slabs of `class` in `arena`.
pub(super) fn partial(arena: usize, class: usize) -> Ptr<PartialList> {
    let list = PARTIAL + class as u64 * PARTIAL_STRIDE;
    Ptr::at(ARENAS + arena as u64 * ARENA_BYTES + list)
}
