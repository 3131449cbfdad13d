//! Allocation accounting. Each arena counts the allocations and frees of its stations, and the sum
//! over all arenas is exact.
//!
//! A station counts a free in its own arena even if another station allocated the block, so it
//! never writes another arena's counters. An individual counter may therefore be negative.

use serde::Serialize;

use super::Allocator;
use super::buddy::{ORDER_MAX, free_list};
use super::layout::{ARENA_BYTES, ARENAS, Geometry, STRIPES};
use super::slab::idle;
use crate::error::{OrCorrupt as _, Result, corrupt_if};
use crate::plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// Name of this structure in corruption errors.
const COUNTERS: &str = "allocation counters";

/// Allocations minus frees by the stations of one arena.
#[plain]
struct Counters {
    blocks: i64,
    bytes: i64,
}

/// How much of the heap is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Usage {
    /// Size of the heap, in bytes.
    pub heap_bytes: u64,
    /// Number of allocatable pages. The remaining pages hold heap metadata.
    pub program_pages: u64,
    /// Number of pages that contain no allocated block.
    pub free_pages: u64,
    /// Number of allocated blocks: one for each value, slice and root.
    pub blocks: u64,
    /// Total size of the allocated blocks in bytes, each rounded up to its size class or to whole
    /// pages.
    pub allocated_bytes: u64,
}

impl Allocator<'_, '_> {
    /// Counts `blocks` and `bytes` as allocated, or as freed if negative.
    #[inline]
    pub(super) fn count(&mut self, blocks: i64, bytes: i64) -> Result<()> {
        let counters = self.tx.get_mut(counters(self.arena()))?;
        counters.blocks = counters.blocks.wrapping_add(blocks);
        counters.bytes = counters.bytes.wrapping_add(bytes);
        Ok(())
    }
}

/// Sums the counters of all arenas.
pub(crate) fn usage(tx: &Transaction<'_>) -> Result<Usage> {
    tx.prefetch(Ptr::<[u8]>::slice_at(ARENAS, STRIPES as u64 * ARENA_BYTES));
    let (mut blocks, mut bytes, mut free_pages) = (0i64, 0i64, 0u64);
    for arena in 0..STRIPES {
        let counters = tx.get(counters(arena))?;
        blocks = blocks.wrapping_add(counters.blocks);
        bytes = bytes.wrapping_add(counters.bytes);
        let idle = tx.get(idle(arena))?;
        free_pages += u64::from(idle.count) + u64::from(idle.slabs);
    }
    for order in 0..=ORDER_MAX {
        let pages = tx.get(free_list(order))?.count.saturating_mul(1 << order);
        free_pages = free_pages.saturating_add(pages);
    }
    let heap_bytes = tx.pages.len();
    let program_pages = Geometry::of(heap_bytes).pages();
    corrupt_if(free_pages > program_pages, COUNTERS)?;
    Ok(Usage {
        heap_bytes,
        program_pages,
        free_pages,
        blocks: u64::try_from(blocks).ok().or_corrupt(COUNTERS)?,
        allocated_bytes: u64::try_from(bytes).ok().or_corrupt(COUNTERS)?,
    })
}

fn counters(arena: usize) -> Ptr<Counters> {
    Ptr::at(ARENAS + arena as u64 * ARENA_BYTES)
}
