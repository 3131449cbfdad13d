//! Heap consistency checker. One read-only transaction walks the page map, all slabs, all lists and
//! the name directory, and cross-checks them.

use plurix_wire::PAGE_BYTES;
use serde::Serialize;

use super::buddy::{ORDER_MAX, PageEntry, dirty_range_of, entry_at, free_list, offset_of, state};
use super::layout::{Geometry, STRIPES};
use super::roots;
use super::size_classes::{CLASS_BYTES, CLASSES, capacity};
use super::slab::{Slab, idle, partial};
use super::usage::{Usage, usage};
use crate::error::{OrCorrupt as _, Result, corrupt, corrupt_if};
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

const ENTRIES_PER_PAGE: u64 = PAGE_BYTES as u64 / size_of::<PageEntry>() as u64;

/// Statistics from a successful [`Station::check_heap`](crate::Station::check_heap).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct HeapReport {
    /// Heap usage, verified against the blocks that the check found.
    pub usage: Usage,
    /// Number of slabs, which are pages divided into small blocks.
    pub slabs: u64,
    /// Number of large blocks, each an extent of whole pages.
    pub extents: u64,
    /// Number of free blocks in the buddy allocator.
    pub free_blocks: u64,
    /// Number of roots in the name directory.
    pub roots: u64,
}

pub(crate) fn check(tx: &Transaction<'_>) -> Result<HeapReport> {
    let mut inventory = Inventory::from_page_map(tx)?;
    inventory.compare_lists(tx)?;
    inventory.report(tx)
}

/// The state of the heap according to the page map and the slab headers.
#[derive(Default)]
struct Inventory {
    /// (order, page) of each free block.
    free: Vec<(u32, u32)>,
    /// (arena, page) of each idle page.
    idle: Vec<(usize, u32)>,
    /// (arena, class, page) of each slab that has a free block.
    partial: Vec<(usize, usize, u32)>,
    /// Number of empty slabs in each arena.
    empty: Vec<u32>,
    free_pages: u64,
    blocks: u64,
    bytes: u64,
    slabs: u64,
    extents: u64,
}

impl Inventory {
    /// Walks the entire page map, so that every page is counted exactly once.
    fn from_page_map(tx: &Transaction<'_>) -> Result<Self> {
        let geometry = Geometry::of(tx.pages.len());
        let mut inventory = Self {
            empty: vec![0; STRIPES],
            ..Self::default()
        };
        let mut page = geometry.first;
        while page < geometry.end {
            let entry = *tx.get(entry_at(page as u32))?;
            let pages = inventory.add(tx, page as u32, &entry)?;
            corrupt_if(!geometry.contains(page, pages), "page map")?;
            page += pages;
        }
        Ok(inventory)
    }

    /// Records the block that starts at `page` and returns its length in pages.
    fn add(&mut self, tx: &Transaction<'_>, page: u32, entry: &PageEntry) -> Result<u64> {
        match entry.state {
            state::FREE => self.add_free(tx, page, entry),
            state::EXTENT => {
                let pages = u64::from(entry.pages);
                check_extent_interior(tx, page, pages)?;
                self.extents += 1;
                self.blocks += 1;
                self.bytes += offset_of(entry.pages);
                Ok(pages)
            }
            state::SLAB => self.add_slab(tx, page, entry).map(|()| 1),
            state::IDLE => {
                self.idle.push((arena_of(entry)?, page));
                self.free_pages += 1;
                Ok(1)
            }
            _ => Err(corrupt("page map")),
        }
    }

    fn add_free(&mut self, tx: &Transaction<'_>, page: u32, entry: &PageEntry) -> Result<u64> {
        let order = u32::from(entry.kind);
        let is_aligned = order <= ORDER_MAX && page.is_multiple_of(1 << order);
        corrupt_if(!is_aligned, "page map")?;
        dirty_range_of(tx, page, order)?;
        let pages = 1 << order;
        let geometry = Geometry::of(tx.pages.len());
        let buddy = page ^ (1 << order);
        if order < ORDER_MAX
            && geometry.contains(u64::from(buddy), pages)
            && tx.get(entry_at(buddy))?.is_free(order)
        {
            return Err(corrupt("page map")); // Free buddies must have been coalesced.
        }
        self.free.push((order, page));
        self.free_pages += pages;
        Ok(pages)
    }

    fn add_slab(&mut self, tx: &Transaction<'_>, page: u32, entry: &PageEntry) -> Result<()> {
        let (arena, class) = (arena_of(entry)?, usize::from(entry.kind));
        let slab = tx.get(slab_at(page))?;
        let is_consistent = usize::from(slab.class) == class && usize::from(slab.arena) == arena;
        corrupt_if(class >= CLASSES || !is_consistent, "slab")?;
        let used: u32 = slab.bitmap.iter().map(|word| word.count_ones()).sum();
        let last = slab.bitmap.iter().rposition(|&word| word != 0);
        let end = last.map_or(0, |word| {
            word * 64 + 64 - slab.bitmap[word].leading_zeros() as usize
        });
        corrupt_if(used != slab.used || end > capacity(class), "slab")?;
        self.slabs += 1;
        self.blocks += u64::from(used);
        self.bytes += u64::from(used) * u64::from(CLASS_BYTES[class]);
        if used == 0 {
            self.empty[arena] += 1;
            self.free_pages += 1;
        }
        if (used as usize) < capacity(class) {
            self.partial.push((arena, class, page));
        }
        Ok(())
    }

    /// Checks that the free, idle and partial lists match the inventory.
    fn compare_lists(&mut self, tx: &Transaction<'_>) -> Result<()> {
        let mut free = Vec::new();
        for order in 0..=ORDER_MAX {
            let (list, before) = (tx.get(free_list(order))?, free.len());
            let what = "list of free pages";
            walk_list(tx, list.first, entry_at, what, |previous, page, entry| {
                free.push((order, page));
                let is_valid = entry.previous == previous && free.len() <= self.free.len();
                is_valid.then_some(entry.next)
            })?;
            corrupt_if(list.count != (free.len() - before) as u64, what)?;
        }
        check_same_set(&mut free, &mut self.free, "list of free pages")?;

        let (mut idle_pages, mut slabs) = (Vec::new(), Vec::new());
        for arena in 0..STRIPES {
            let (list, before) = (tx.get(idle(arena))?, idle_pages.len());
            let what = "list of idle pages";
            walk_list(tx, list.first, entry_at, what, |_, page, entry| {
                idle_pages.push((arena, page));
                (idle_pages.len() <= self.idle.len()).then_some(entry.next)
            })?;
            corrupt_if(list.count as usize != idle_pages.len() - before, what)?;
            corrupt_if(list.slabs != self.empty[arena], what)?;
            for class in 0..CLASSES {
                let (first, what) = (tx.get(partial(arena, class))?.first, "list of slabs");
                walk_list(tx, first, slab_at, what, |previous, page, slab| {
                    slabs.push((arena, class, page));
                    let is_only_slab = slab.previous == 0 && slab.next == 0;
                    let is_valid = slab.previous == previous && (slab.used > 0 || is_only_slab);
                    (is_valid && slabs.len() <= self.partial.len()).then_some(slab.next)
                })?;
            }
        }
        check_same_set(&mut idle_pages, &mut self.idle, "list of idle pages")?;
        check_same_set(&mut slabs, &mut self.partial, "list of slabs")
    }

    fn report(self, tx: &Transaction<'_>) -> Result<HeapReport> {
        let usage = usage(tx)?;
        let found = (self.blocks, self.bytes, self.free_pages);
        let counted = (usage.blocks, usage.allocated_bytes, usage.free_pages);
        corrupt_if(found != counted, "allocation counters")?;
        Ok(HeapReport {
            usage,
            slabs: self.slabs,
            extents: self.extents,
            free_blocks: self.free.len() as u64,
            roots: roots(tx)?.len() as u64,
        })
    }
}

/// Walks a linked list of pages. `at` locates a page's list node. `visit` receives the previous
/// page, the current page and its node, and returns the next page, or `None` if the list is
/// corrupt.
fn walk_list<T: Plain>(
    tx: &Transaction<'_>,
    first: u32,
    at: fn(u32) -> Ptr<T>,
    what: &'static str,
    mut visit: impl FnMut(u32, u32, &T) -> Option<u32>,
) -> Result<()> {
    let (mut previous, mut page) = (0, first);
    while page != 0 {
        let next = visit(previous, page, tx.get(at(page)).or_corrupt(what)?);
        (previous, page) = (page, next.or_corrupt(what)?);
    }
    Ok(())
}

/// Checks that no other block starts inside an extent.
fn check_extent_interior(tx: &Transaction<'_>, first: u32, pages: u64) -> Result<()> {
    let (mut page, end) = (u64::from(first) + 1, u64::from(first) + pages);
    let geometry = Geometry::of(tx.pages.len());
    corrupt_if(pages == 0 || end > geometry.end, "page map")?;
    while page < end {
        let count = (end - page).min(ENTRIES_PER_PAGE - page % ENTRIES_PER_PAGE);
        let entries = Ptr::<[PageEntry]>::slice_at(entry_at(page as u32).offset(), count);
        let is_unused = |entry: &PageEntry| *entry == PageEntry::default();
        corrupt_if(!tx.get(entries)?.iter().all(is_unused), "page map")?;
        page += count;
    }
    Ok(())
}

fn arena_of(entry: &PageEntry) -> Result<usize> {
    corrupt_if(usize::from(entry.arena) >= STRIPES, "page map")?;
    Ok(entry.arena.into())
}

fn slab_at(page: u32) -> Ptr<Slab> {
    Ptr::at(offset_of(page))
}

fn check_same_set<T: Ord>(found: &mut [T], expected: &mut [T], what: &'static str) -> Result<()> {
    found.sort_unstable();
    expected.sort_unstable();
    corrupt_if(found != expected, what)
}
