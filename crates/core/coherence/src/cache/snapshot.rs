//! A copy-on-write snapshot of the pages that a node owns, for a checkpoint.
//!
//! ```text
//!   threads stop ──► freeze, until no ownership is in transit ──► begin ──► threads continue
//! ```
//!
//! A page of the snapshot is copied to a buffer before it is written or changes its owner. While
//! the buffer is full, that waits for [`Cache::next_saved`].
//!
//! Until it is copied, such a page is *unsaved*. A *block* is 64 consecutive pages. A `u64` *mask*
//! has one bit for each page of a block, and `pages.with(mask)` selects other pages of the same
//! block. `frames` is the memory that the node's threads access.

use std::collections::{BTreeSet, VecDeque};

use plurix_wire::mutant::{self, Mutant};
use serde::{Deserialize, Serialize};

use super::block::Block;
use super::block_table::BlockTable;
use super::{ALL_PAGES, Cache, Frames};
use crate::{Contents, Pages};

#[derive(Debug, Default)]
pub(super) struct Snapshot {
    pub(super) is_frozen: bool,
    /// See [`Ownership::in_transit`].
    pub(super) in_transit: i64,
    /// The blocks that have unsaved pages.
    unsaved_blocks: BTreeSet<u64>,
    buffer: VecDeque<Contents>,
    /// The size of the pages in the buffer, and its limit, in bytes.
    buffered_bytes: usize,
    capacity: usize,
}

impl Snapshot {
    /// Performs the copy-on-write before `pages` of `block` are written or change their owner. If
    /// any of them is still unsaved, copies all unsaved pages of the block to the buffer, unless
    /// that is full.
    ///
    /// Returns the mask of the block's pages that remain unsaved, and so must not change.
    pub(super) fn save_before_change<F: Frames>(
        &mut self,
        block: &mut Block,
        frames: &mut F,
        pages: Pages,
    ) -> Result<u64, F::Error> {
        let is_full = self.buffered_bytes > self.capacity;
        let needs_copy = block.unsaved & pages.mask != 0;
        if !needs_copy || is_full {
            return Ok(block.unsaved);
        }

        // A deliberate bug that only mutation tests enable: let a write proceed without the copy.
        // `next_saved` passes the whole block, and is not affected.
        if pages.mask != ALL_PAGES && mutant::triggers(Mutant::WriteBeforeSave) {
            return Ok(0);
        }
        let unsaved = pages.with(std::mem::take(&mut block.unsaved));
        let contents = block.read(frames, unsaved)?;
        self.unsaved_blocks.remove(&pages.block);
        self.buffered_bytes += unsaved.bytes();
        self.buffer.push_back(contents);
        Ok(0)
    }

    /// Removes and returns the oldest pages in the buffer. If that is empty, first saves another
    /// block into it. Returns `None` once no pages are left.
    fn next_saved<F: Frames>(
        &mut self,
        blocks: &mut BlockTable,
        frames: &mut F,
    ) -> Result<Option<Contents>, F::Error> {
        if let Some(&block) = self.unsaved_blocks.first()
            && self.buffer.is_empty()
        {
            let whole_block = Pages {
                block,
                mask: ALL_PAGES,
            };
            // No change is imminent. This only copies the block's unsaved pages to the buffer.
            self.save_before_change(blocks.of(whole_block), frames, whole_block)?;
        }
        let next = self.buffer.pop_front();
        self.buffered_bytes -= next.as_ref().map_or(0, |it| it.pages.bytes());
        Ok(next)
    }
}

/// The pages of a frozen cache.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Ownership {
    /// Number of ownership transfers that the cache has sent, minus those that it has received. If
    /// the sum over all caches is zero, each page is in exactly one of their lists.
    pub in_transit: i64,
    /// The owned pages.
    pub pages: Vec<OwnedPages>,
}

/// The pages of one block that a cache owns.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct OwnedPages {
    /// The pages.
    pub pages: Pages,
    /// The mask of those that may have changed since the last snapshot.
    pub modified: u64,
}

impl Cache {
    /// Stops serving other caches until [`thaw`](Self::thaw) is called, so that no page leaves
    /// while a checkpoint determines where each page is. Returns the pages that this cache owns.
    ///
    /// Pages that are already in transit can still arrive, so the caller may repeat the call to get
    /// a newer list.
    pub fn freeze(&mut self) -> Ownership {
        self.snapshot.is_frozen = true;
        let blocks = self.blocks.by_number.iter().filter(|(_, it)| it.owned != 0);
        let pages = blocks.map(|(&block, state)| {
            let mask = state.owned;
            OwnedPages {
                pages: Pages { block, mask },
                modified: state.modified,
            }
        });
        Ownership {
            in_transit: self.snapshot.in_transit,
            pages: pages.collect(),
        }
    }

    /// Serves other caches again.
    pub fn thaw(&mut self) {
        self.snapshot.is_frozen = false;
    }

    /// Begins a copy-on-write snapshot of those `pages` that the frozen cache owns, for a
    /// checkpoint, and marks all owned pages as unmodified.
    ///
    /// Nothing is copied yet. A page is saved to a buffer of about `capacity` bytes before it
    /// changes, or when [`next_saved`](Self::next_saved) asks for it.
    pub fn begin_snapshot<F: Frames>(
        &mut self,
        frames: &mut F,
        pages: impl IntoIterator<Item = Pages>,
        capacity: usize,
    ) -> Result<(), F::Error> {
        // Write-protect everything, so that the next write to each page faults, which saves the
        // page and marks it as modified.
        for (&block, state) in &mut self.blocks.by_number {
            let whole_block = Pages {
                block,
                mask: ALL_PAGES,
            };
            state.protect(frames, whole_block)?;
            state.modified = 0;
        }

        // The snapshot consists of the pages that are marked as unsaved here.
        for selected in pages {
            let block = self.blocks.of(selected);
            block.unsaved |= selected.mask & block.owned;
            if block.unsaved != 0 {
                self.snapshot.unsaved_blocks.insert(selected.block);
            }
        }
        self.snapshot.capacity = capacity;
        Ok(())
    }

    /// Removes the next pages from the checkpoint's copy-on-write snapshot, and returns their
    /// contents as of the snapshot's beginning. Returns `None` once all pages have been returned.
    pub fn next_saved<F: Frames>(&mut self, frames: &mut F) -> Result<Option<Contents>, F::Error> {
        self.snapshot.next_saved(&mut self.blocks, frames)
    }

    /// Discards the rest of the snapshot: the unsaved pages may now change without being copied,
    /// and the buffer of saved pages is freed.
    pub fn end_snapshot(&mut self) {
        for block_number in std::mem::take(&mut self.snapshot.unsaved_blocks) {
            self.blocks
                .by_number
                .entry(block_number)
                .and_modify(|it| it.unsaved = 0);
        }
        self.snapshot.buffer = VecDeque::new();
        self.snapshot.buffered_bytes = 0;
    }

    /// Returns the number of owned pages that may have changed since the last snapshot.
    #[must_use]
    pub fn modified_pages(&self) -> u64 {
        let counts = self
            .blocks
            .by_number
            .values()
            .map(|it| it.modified.count_ones());
        counts.map(u64::from).sum()
    }
}
