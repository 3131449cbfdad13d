//! Heap inspection: reports how each page is used and which block an address belongs to.

use std::collections::BTreeMap;

use plurix_wire::PAGE_BYTES;
use serde::Serialize;

use super::buddy::{ORDER_MAX, PageEntry, entry_at, offset_of, state};
use super::layout::{
    ARENA_BYTES, ARENAS, FREE_LISTS, Geometry, NAMES, PAGE_ENTRY_BYTES, PAGE_MAP, STRIPE_BYTES,
    TASKS,
};
use super::reachability;
use super::size_classes::{CLASS_BYTES, CLASSES, SLAB_HEADER_BYTES, capacity};
use super::slab::Slab;
use crate::error::{Result, corrupt, corrupt_if};
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// A range of consecutive pages that form one block or one part of the heap's metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct PageSpan {
    /// The first page.
    pub page: u32,
    /// Number of pages.
    pub pages: u64,
    /// How the pages are used.
    #[serde(flatten)]
    pub kind: PageUse,
}

/// What pages are used for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "use", rename_all = "snake_case")]
#[non_exhaustive]
pub enum PageUse {
    /// Heap metadata.
    Metadata {
        /// Name of the metadata structure.
        part: &'static str,
    },
    /// A free block.
    Free,
    /// A page that an arena has reserved for a future slab.
    Idle {
        /// Index of the arena.
        arena: u16,
    },
    /// A page divided into small blocks of one size.
    Slab {
        /// Index of the arena that owns the slab.
        arena: u16,
        /// Size of each block, in bytes.
        block_bytes: u16,
        /// Number of blocks in the slab.
        blocks: u32,
        /// Number of allocated blocks.
        used: u32,
    },
    /// One large allocated block.
    Extent,
}

/// Describes the block and root that a heap address belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct AddressInfo {
    /// The address, in bytes from the start of the heap.
    pub offset: u64,
    /// A short description of what is stored at the address.
    pub description: String,
    /// Heap offset of the allocated block that contains the address, if any.
    pub block: Option<u64>,
    /// Size of that allocated block, in bytes.
    pub block_bytes: Option<u64>,
    /// Name of a root from which the address is reachable, if one was found.
    pub root: Option<String>,
    /// Number of hops from the root, if the root was guessed by following words that look like
    /// pointers. `None` if the root points directly to the block.
    pub guessed_hops: Option<u32>,
}

/// Returns up to `limit` spans that overlap the pages `first..end`.
pub(crate) fn page_map(
    tx: &Transaction<'_>,
    first: u32,
    end: u64,
    limit: usize,
) -> Result<Vec<PageSpan>> {
    let mut blocks = Vec::new();
    walk(tx, |block| {
        let from = u64::from(block.page);
        if from >= end || blocks.len() >= limit {
            return false;
        }
        if from + block.pages > u64::from(first) {
            blocks.push(block);
        }
        true
    })?;
    Ok(blocks)
}

/// Describes each address in `offsets` and looks for a root from which it is reachable.
pub(crate) fn locate(tx: &Transaction<'_>, offsets: &[u64]) -> Result<Vec<AddressInfo>> {
    let page_of = |offset: u64| offset / PAGE_BYTES as u64;
    let mut wanted: Vec<u64> = offsets.iter().copied().map(page_of).collect();
    wanted.sort_unstable();
    let last = wanted.last().copied().unwrap_or(0);
    let mut blocks = BTreeMap::new();
    walk(tx, |block| {
        let (from, to) = (u64::from(block.page), u64::from(block.page) + block.pages);
        let at = wanted.partition_point(|page| *page < from);
        if wanted.get(at).is_some_and(|page| *page < to) {
            blocks.insert(from, block);
        }
        to <= last
    })?;
    let mut addresses = Vec::new();
    for &offset in offsets {
        let block = blocks.range(..=page_of(offset)).next_back();
        let block = block.filter(|(from, block)| page_of(offset) < *from + block.pages);
        addresses.push(match block {
            Some((_, block)) => describe_address(tx, offset, block)?,
            None => AddressInfo::new(offset, "beyond the end of the heap".to_owned(), None),
        });
    }
    reachability::find_roots(tx, &mut addresses)?;
    Ok(addresses)
}

impl AddressInfo {
    fn new(offset: u64, description: String, block: Option<(u64, u64)>) -> Self {
        Self {
            offset,
            description,
            block: block.map(|(offset, _)| offset),
            block_bytes: block.map(|(_, bytes)| bytes),
            root: None,
            guessed_hops: None,
        }
    }
}

fn describe_address(tx: &Transaction<'_>, offset: u64, block: &PageSpan) -> Result<AddressInfo> {
    let start = offset_of(block.page);
    let within = offset - start;
    // `allocated` is the offset and size of the allocated block that contains the address.
    let (description, allocated) = match block.kind {
        PageUse::Metadata { .. } => (describe_metadata(offset), None),
        PageUse::Free | PageUse::Idle { .. } => ("free memory".to_owned(), None),
        PageUse::Extent => {
            let description = format!("a block of {} pages, byte {within}", block.pages);
            (description, Some((start, block.pages * PAGE_BYTES as u64)))
        }
        PageUse::Slab {
            block_bytes, arena, ..
        } => {
            let (header, bytes) = (SLAB_HEADER_BYTES as u64, u64::from(block_bytes));
            let Some(at) = within.checked_sub(header) else {
                let text = format!("allocator: header of a slab of {bytes} bytes, arena {arena}");
                return Ok(AddressInfo::new(offset, text, None));
            };
            let (index, slab) = (at / bytes, tx.get(Ptr::<Slab>::at(start))?);
            let word = slab.bitmap.get(index as usize / 64).copied().unwrap_or(0);
            let is_used = word >> (index % 64) & 1 == 1;
            let kind = if is_used { "block" } else { "free block" };
            let description = format!("{kind} {index} of a slab of {bytes} bytes");
            let begin = start + header + index * bytes;
            (description, is_used.then_some((begin, bytes)))
        }
    };
    Ok(AddressInfo::new(offset, description, allocated))
}

fn describe_metadata(offset: u64) -> String {
    match offset {
        ..NAMES => "superblock".to_owned(),
        NAMES..TASKS => "name directory".to_owned(),
        TASKS..ARENAS => {
            let at = offset - TASKS;
            let part = match at % STRIPE_BYTES / 64 {
                0 => "pending",
                1 => "claimed",
                _ => "finished",
            };
            format!("task queue: stripe {}, {part}", at / STRIPE_BYTES)
        }
        ARENAS..FREE_LISTS => {
            let at = offset - ARENAS;
            let part = match at % ARENA_BYTES / 64 {
                0 => "counters",
                1 => "idle pages",
                _ => "lists of slabs",
            };
            format!("allocator: arena {}, {part}", at / ARENA_BYTES)
        }
        FREE_LISTS..PAGE_MAP => "allocator: lists of free pages".to_owned(),
        _ => {
            let page = (offset - PAGE_MAP) / PAGE_ENTRY_BYTES;
            format!("page map: entries from page {page}")
        }
    }
}

/// Calls `visit` for each span of the heap in address order, until it returns false.
fn walk(tx: &Transaction<'_>, mut visit: impl FnMut(PageSpan) -> bool) -> Result<()> {
    let mut visit = |page: u64, pages, kind| {
        let page = page as u32;
        visit(PageSpan { page, pages, kind })
    };
    let geometry = Geometry::of(tx.pages.len());
    let page = |offset: u64| offset / PAGE_BYTES as u64;
    let parts = [
        (0, page(NAMES), "superblock"),
        (page(NAMES), page(TASKS), "name directory"),
        (page(TASKS), page(ARENAS), "task queue"),
        (page(ARENAS), page(PAGE_MAP), "allocator"),
        (page(PAGE_MAP), geometry.first, "page map"),
    ];
    for (from, to, part) in parts {
        if !visit(from, to - from, PageUse::Metadata { part }) {
            return Ok(());
        }
    }
    let mut page = geometry.first;
    while page < geometry.end {
        let entry = *tx.get(entry_at(page as u32))?;
        let (pages, kind) = describe_page(tx, page as u32, &entry)?;
        corrupt_if(pages == 0 || !geometry.contains(page, pages), "page map")?;
        if !visit(page, pages, kind) {
            return Ok(());
        }
        page += pages;
    }
    Ok(())
}

/// Returns the length in pages and the use of the block that starts at `page`.
fn describe_page(tx: &Transaction<'_>, page: u32, entry: &PageEntry) -> Result<(u64, PageUse)> {
    let arena = entry.arena;
    match entry.state {
        state::FREE if u32::from(entry.kind) <= ORDER_MAX => Ok((1 << entry.kind, PageUse::Free)),
        state::EXTENT => Ok((u64::from(entry.pages), PageUse::Extent)),
        state::IDLE => Ok((1, PageUse::Idle { arena })),
        state::SLAB if usize::from(entry.kind) < CLASSES => {
            let class = usize::from(entry.kind);
            let used = tx.get(Ptr::<Slab>::at(offset_of(page)))?.used;
            let slab = PageUse::Slab {
                arena,
                block_bytes: CLASS_BYTES[class],
                blocks: capacity(class) as u32,
                used,
            };
            Ok((1, slab))
        }
        _ => Err(corrupt("page map")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{run, stations};

    #[test]
    fn page_map_covers_heap_without_gaps() {
        let ([station], _) = &mut stations();
        run(station, |tx| {
            tx.alloc(7u64)?;
            tx.alloc_slice::<u64>(10_000)
        });
        let blocks = station.page_map(0, u64::MAX, usize::MAX).unwrap();
        let mut next = 0;
        for block in &blocks {
            assert_eq!(u64::from(block.page), next, "{block:?}");
            next += block.pages;
        }
        assert_eq!(next * 4096, station.usage().unwrap().heap_bytes);
        let extent = blocks.iter().find(|block| block.kind == PageUse::Extent);
        let extent = extent.unwrap();
        assert_eq!(extent.pages, 20);
        let inside = station.page_map(extent.page + 3, u64::from(extent.page) + 4, 9);
        assert_eq!(inside.unwrap(), std::slice::from_ref(extent));
        assert_eq!(station.page_map(0, u64::MAX, 3).unwrap().len(), 3);
    }

    #[test]
    fn locate_finds_blocks_and_the_roots_that_reach_them() {
        let ([station], _) = &mut stations();
        let (value, far, unreachable_block) = run(station, |tx| {
            let value = tx.alloc([5u64; 40])?;
            let far = tx.alloc_slice_from(&[value.offset(); 3])?;
            let root = tx.alloc([0, far.offset()])?;
            tx.set_root("list", root)?;
            tx.set_root("direct", far)?;
            Ok((value, root, tx.alloc([9u64; 8])?))
        });
        let offsets = [
            100,
            4096,
            ARENAS,
            value.offset() + 8,
            far.offset(),
            unreachable_block.offset(),
            value.offset() / 4096 * 4096,
            u64::MAX,
        ];
        let addresses = station.locate(&offsets).unwrap();
        let text = |index: usize| addresses[index].description.as_str();
        assert_eq!([text(0), text(1)], ["superblock", "name directory"]);
        assert_eq!(text(2), "allocator: arena 0, counters");
        assert!(text(3).contains("slab of 320 bytes"), "{addresses:?}");
        assert_eq!(addresses[3].block, Some(value.offset()));
        assert_eq!(addresses[3].root.as_deref(), Some("direct"));
        assert_eq!(addresses[3].guessed_hops, Some(1));
        assert_eq!(addresses[4].root.as_deref(), Some("list"));
        assert_eq!(addresses[4].guessed_hops, None);
        assert_eq!(addresses[5].root, None);
        assert!(text(6).contains("header of a slab"), "{addresses:?}");
        assert!(text(7).contains("beyond"), "{addresses:?}");
    }
}
