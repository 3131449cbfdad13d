//! The heap's own management, which lives in the heap as transactional data: superblock, allocator
//! and name directory.
//!
//! ```text
//!  tx.alloc, tx.free          tx.set_root, tx.root
//!        │                          │
//!   alloc ──── which block? ◄──── names       hash buckets, chained entries
//!    │     │
//!    │     └─► slab    small blocks: one-page slabs in arenas, one arena a station
//!    │          │ pages, 16 at a time
//!    └─► runs ◄─┘      large blocks: runs of pages by a buddy system over the page map
//!         └─► scrub    zeroes what was used before
//! ```
//!
//! All of it is written with [`Transaction::get`](crate::Transaction::get),
//! [`get_mut`](crate::Transaction::get_mut) and [`set`](crate::Transaction::set), as a program would
//! do it. So there are no locks and no recovery: two stations that take the same block conflict,
//! and an attempt that fails leaves no trace. What stations allocate at the same time lies in
//! different lines as far as can be: each has an arena with its own slabs, lists and counters.
//!
//! A program can write anywhere, by a pointer that was not its own. Nothing read here is therefore
//! trusted: page numbers are checked against the heap, links against what they lead to, and a
//! contradiction is [`Corrupt`](crate::ErrorKind::Corrupt).

mod alloc;
mod buddy;
mod check;
mod dirty_range;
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

/// The allocator, at work in one transaction.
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
