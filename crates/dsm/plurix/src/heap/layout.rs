//! The fixed locations of the heap's metadata.
//!
//! ```text
//!  page  0        superblock; byte 0 is unused, so that no valid pointer is null
//!  page  1        name directory: hash buckets
//!  pages 2..10    task queue: 64 stripes of 512 bytes
//!  pages 10..26   allocator: 64 arenas of 1024 bytes
//!  page  26       allocator: buddy free list heads, one cache line per order
//!  pages 32..     page map: 16 bytes for each page of the heap
//!  then           allocatable pages
//! ```
//!
//! All of this is ordinary transactional data. Allocations are validated like any other write, and
//! a transaction that does not commit leaks nothing.

use plurix_wire::{CACHE_LINE_BYTES, PAGE_BYTES};

/// Offset of the superblock.
pub(crate) const SUPERBLOCK: u64 = 64;
/// Offset of the name directory.
pub(crate) const NAMES: u64 = PAGE_BYTES as u64;
/// Offset of the task queue's stripes.
pub(crate) const TASKS: u64 = 2 * PAGE_BYTES as u64;
/// Size of one task queue stripe, in bytes.
pub(crate) const STRIPE_BYTES: u64 = 512;
/// Number of task queue stripes and of arenas. If there are more stations, they share them.
pub(crate) const STRIPES: usize = 64;
/// Offset of the arenas.
pub(crate) const ARENAS: u64 = 10 * PAGE_BYTES as u64;
/// Size of one arena, in bytes.
pub(crate) const ARENA_BYTES: u64 = 1024;
/// Offset of the buddy allocator's free list heads.
pub(crate) const FREE_LISTS: u64 = 26 * PAGE_BYTES as u64;
/// Distance between free list heads, chosen so that allocations of different orders touch different
/// cache lines.
pub(crate) const FREE_LIST_STRIDE: u64 = CACHE_LINE_BYTES as u64;
/// Offset of the page map.
pub(crate) const PAGE_MAP: u64 = 32 * PAGE_BYTES as u64;
/// Size of a page map entry, in bytes.
pub(crate) const PAGE_ENTRY_BYTES: u64 = 16;

/// The range of allocatable pages, which depends only on the size of the heap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Geometry {
    /// The first page after the page map.
    pub(crate) first: u64,
    /// One past the last page of the heap.
    pub(crate) end: u64,
}

impl Geometry {
    pub(crate) fn of(heap_bytes: u64) -> Self {
        let pages = heap_bytes / PAGE_BYTES as u64;
        let map_pages = (pages * PAGE_ENTRY_BYTES).div_ceil(PAGE_BYTES as u64);
        Self {
            first: PAGE_MAP / PAGE_BYTES as u64 + map_pages,
            end: pages,
        }
    }

    /// Whether all `pages` pages starting at `first` are allocatable.
    pub(crate) fn contains(self, first: u64, pages: u64) -> bool {
        first >= self.first && first <= self.end && pages <= self.end - first
    }

    /// Number of allocatable pages.
    pub(crate) fn pages(self) -> u64 {
        self.end.saturating_sub(self.first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_map_covers_heap_and_precedes_allocatable_pages() {
        for pages in [1, 33, 256, 257, 1 << 20, 1 << 28, 1 << 32] {
            let geometry = Geometry::of(pages * PAGE_BYTES as u64);
            let map_end = PAGE_MAP + pages * PAGE_ENTRY_BYTES;
            assert!(geometry.first * PAGE_BYTES as u64 >= map_end);
            assert!(!geometry.contains(geometry.first - 1, 1));
            assert!(!geometry.contains(geometry.end, 1));
        }
    }
}
