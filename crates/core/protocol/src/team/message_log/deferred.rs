//! Deferred stores: the log copies a worker's writes only if another station may see them.
//!
//! A replay has to reproduce what the other stations have read, and the final contents of memory.
//! A store that is overwritten before its page leaves the station affects neither. The log
//! therefore only notes where a store belongs, and leaves its bytes in the page:
//!
//! ```text
//!   release or acquire ──► deferred ─┬─ the same bytes are stored again ──────────► dropped
//!                                    └─ the page is sent, diffed or modified by ──► copied
//!                                       the protocol, or the workers are suspended
//! ```
//!
//! A late copy may include newer stores of the local workers. That is harmless: no other station
//! has seen the page in between, and the newer stores are replayed afterwards.
//!
//! **Invariants**
//! 1. A store is not deferred if its page was sent while the store was in progress, because the
//!    receiver may read it without another transfer.
//! 2. No store is deferred up to the end of a replay. Replayed workers fetch nothing, so transfers
//!    do not show what they would read if they had to recompute.
//! 3. Memory is exact only at the end of a replay, so no checkpoint is taken before that, and
//!    workers that restart do not replay a phase with deferred stores.

use std::ops::Range;

use bytes::Bytes;
use plurix_wire::{PAGE_BYTES, PageNumber};
use rustc_hash::FxHashMap;

use super::replay_guard::LogicalTime;
use crate::team::View;

/// The position of a store in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogSlot {
    pub(super) phase: u64,
    pub(super) worker: usize,
    /// Number of the worker's logged events in the phase that precede the store.
    pub(super) index: usize,
}

/// A deferred store whose bytes have been copied.
#[derive(Debug, Clone)]
pub(super) struct CopiedStore {
    pub(super) slot: LogSlot,
    /// Heap offset of the first byte.
    pub(super) offset: u64,
    pub(super) bytes: Bytes,
}

#[derive(Debug, Clone, Default)]
struct PageState {
    /// The page's deferred store, and its byte range within the page.
    store: Option<(LogSlot, Range<usize>)>,
    /// When the page was last sent, diffed or modified by a protocol.
    last_shared: Option<LogicalTime>,
}

/// The deferred stores of a station, at most one per page.
#[derive(Debug, Clone, Default)]
pub(super) struct DeferredStores {
    pages: FxHashMap<PageNumber, PageState>,
    /// The stores that have been copied, until the log takes them.
    pub(super) copied: Vec<CopiedStore>,
}

impl PageState {
    fn copy(&mut self, page: PageNumber, view: &impl View) -> Option<CopiedStore> {
        let (slot, range) = self.store.take()?;
        let mut contents = [0; PAGE_BYTES];
        view.copy_out(page, &mut contents);
        Some(CopiedStore {
            slot,
            offset: page.offset() + range.start as u64,
            bytes: Bytes::copy_from_slice(&contents[range]),
        })
    }
}

impl DeferredStores {
    /// Defers a store to the bytes `range` of `page`, which the worker may have written at any time
    /// from `since` on. Returns `false` if the store must be logged immediately.
    pub(super) fn defer(
        &mut self,
        (page, range): (PageNumber, Range<usize>),
        (slot, since): (LogSlot, LogicalTime),
        view: &impl View,
    ) -> bool {
        let state = self.pages.entry(page).or_default();
        if state.last_shared >= Some(since) {
            return false;
        }
        (state.store).take_if(|(_, old)| range.start <= old.start && old.end <= range.end);
        self.copied.extend(state.copy(page, view));
        state.store = Some((slot, range));
        true
    }

    /// Must be called before a protocol sends, diffs or modifies `page`.
    pub(super) fn before_sharing(&mut self, page: PageNumber, now: LogicalTime, view: &impl View) {
        let state = self.pages.entry(page).or_default();
        state.last_shared = Some(now);
        self.copied.extend(state.copy(page, view));
    }

    /// Copies all stores that are still deferred.
    pub(super) fn copy_all(&mut self, view: &impl View) {
        let pages = self.pages.iter_mut();
        let mut all = Vec::from_iter(pages.filter_map(|(page, it)| it.copy(*page, view)));
        all.sort_by_key(|store| store.offset);
        self.copied.extend(all);
    }
}
