//! Heap management: the superblock, the allocator and the name directory. All of their metadata is
//! transactional data in the heap.
//!
//! ```text
//!  tx.alloc, tx.free          tx.set_root, tx.root
//!        │                          │
//!   alloc ◄──── allocates ──────── roots       name directory: hash buckets, chained entries
//!    │     │
//!    │     └─► slab    small blocks: one-page slabs in arenas, one arena per station
//!    │          │ pages, 16 at a time
//!    └─► buddy ◄┘      large blocks: extents of pages from a buddy allocator
//!         └─► zero_fill  zeroes reused pages
//! ```
//!
//! The metadata is accessed with [`Transaction::get`](crate::Transaction::get),
//! [`get_mut`](crate::Transaction::get_mut) and [`set`](crate::Transaction::set), like any program
//! data, so it needs neither locks nor recovery. Two stations that allocate the same block
//! conflict, and a failed attempt leaves no trace. To make conflicts rare, each station has an
//! arena with its own slabs, lists and counters in separate cache lines.
//!
//! A program can overwrite any part of the heap through an invalid pointer, so metadata is
//! validated when it is read: page numbers against the heap's bounds, and links against their
//! targets. An inconsistency is reported as [`Corrupt`](crate::ErrorKind::Corrupt).

mod alloc;
mod buddy;
mod check;
mod dirty_range;
mod free_ranges;
mod inspect;
pub(crate) mod layout;
mod reachability;
mod roots;
mod size_classes;
mod slab;
mod superblock;
mod usage;
mod zero_fill;

pub use check::HeapReport;
pub(crate) use check::check;
pub(crate) use free_ranges::dirty_free_ranges;
pub use inspect::{AddressInfo, PageSpan, PageUse};
pub(crate) use inspect::{locate, page_map};
pub use roots::Root;
pub(crate) use roots::roots;
pub(crate) use superblock::open;
pub use usage::Usage;
pub(crate) use usage::usage;
pub(crate) use zero_fill::{INLINE_ZEROING_BYTES_MAX, zero_fill};

use crate::transaction::Transaction;
use layout::Geometry;

/// The allocator, bound to one transaction.
struct Allocator<'a, 's> {
    tx: &'a mut Transaction<'s>,
    geometry: Geometry,
}

impl<'a, 's> Allocator<'a, 's> {
    fn new(tx: &'a mut Transaction<'s>) -> Self {
        let geometry = Geometry::of(tx.pages.len());
        Self { tx, geometry }
    }
}

#[cfg(test)]
mod tests;
