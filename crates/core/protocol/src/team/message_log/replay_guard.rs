//! A [`View`] wrapper that hides log replay from the program. Without message logging it forwards
//! every call.
//!
//! With message logging it has three tasks. It records when each page was writable, because only
//! those pages can hold a worker's stores. It copies [deferred stores](super::deferred) before a
//! protocol uses their page. And it can be engaged: the page protocols then change access rights as
//! usual, but all pages stay inaccessible to the program.

use std::ops::Range;

use bytes::Bytes;
use plurix_wire::diff::{DiffsBuilder, PageDiff};
use plurix_wire::message::PageRange;
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber};
use rustc_hash::FxHashMap;

use super::deferred::{CopiedStore, DeferredStores, LogSlot};
use crate::page_set::PageSet;
use crate::team::{Access, View};

/// Tracks page access rights for the message log, and blocks the program's accesses during replay.
#[derive(Debug, Clone)]
pub(in crate::team) struct ReplayGuard<V> {
    pub(in crate::team) inner: V,
    tracker: Option<Box<AccessTracker>>,
}

/// A local logical clock that orders protection changes and worker events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogicalTime(u64);

#[derive(Debug, Clone, Default)]
struct AccessTracker {
    /// Pages that the protocols have made read-only.
    readable: PageSet,
    /// Pages that the protocols have made writable.
    writable: PageSet,
    /// When each page was last writable by the program.
    last_writable: FxHashMap<PageNumber, LogicalTime>,
    deferred: DeferredStores,
    now: LogicalTime,
    is_engaged: bool,
}

impl AccessTracker {
    fn record(&mut self, range: PageRange, access: Access) {
        for page in range.pages() {
            match access {
                Access::Read => self.readable.insert(page),
                _ => self.readable.remove(page),
            };
            if access == Access::Write {
                self.writable.insert(page);
            } else if self.writable.remove(page) && !self.is_engaged {
                self.last_writable.insert(page, self.now);
            }
        }
    }
}

impl<V: View> ReplayGuard<V> {
    pub(in crate::team) fn new(inner: V) -> Self {
        let tracker = None;
        Self { inner, tracker }
    }

    /// Starts tracking access rights. All pages must be inaccessible at this point.
    pub(super) fn enable(&mut self) {
        self.tracker = Some(Box::default());
    }

    /// Advances the clock and returns a time later than all protection changes so far.
    pub(super) fn now(&mut self) -> LogicalTime {
        let next = |tracker: &mut AccessTracker| {
            tracker.now.0 += 1;
            tracker.now
        };
        self.tracker.as_deref_mut().map(next).unwrap_or_default()
    }

    /// Returns whether the program could write to `page` at any time from `since` on.
    pub(super) fn was_writable(&self, page: PageNumber, since: LogicalTime) -> bool {
        self.tracker.as_ref().is_some_and(|tracker| {
            !tracker.is_engaged && tracker.writable.contains(page)
                || tracker.last_writable.get(&page) >= Some(&since)
        })
    }

    pub(super) fn is_engaged(&self) -> bool {
        self.tracker.as_ref().is_some_and(|it| it.is_engaged)
    }

    /// Makes all pages inaccessible to the program, and copies all deferred stores.
    pub(super) fn engage(&mut self) {
        let Some(tracker) = &mut self.tracker else {
            return;
        };
        tracker.is_engaged = true;
        let writable = tracker.writable.iter().map(|page| (page, tracker.now));
        tracker.last_writable.extend(writable);
        let mut accessible = tracker.readable.clone();
        accessible.extend(&tracker.writable);
        self.inner.set_access_each(accessible.iter(), Access::None);
        tracker.deferred.copy_all(&self.inner);
    }

    /// Discards all access rights and twins, because the protocols restart. The guard must be
    /// engaged.
    pub(in crate::team) fn reset_pages(&mut self) {
        assert!(self.is_engaged(), "the program could see stale pages");
        self.tracker = Some(Box::new(AccessTracker {
            now: self.now(),
            is_engaged: true,
            ..AccessTracker::default()
        }));
        self.inner.drop_twins();
    }

    /// Gives the program the access rights that the protocols have set.
    pub(super) fn lift(&mut self) {
        let Some(tracker) = &mut self.tracker else {
            return;
        };
        tracker.is_engaged = false;
        let view = &mut self.inner;
        view.set_access_each(tracker.readable.iter(), Access::Read);
        view.set_access_each(tracker.writable.iter(), Access::Write);
    }

    /// Copies `length` bytes at `offset`, regardless of access rights.
    pub(super) fn read_bytes(&self, offset: u64, length: usize) -> Bytes {
        let mut bytes = Vec::with_capacity(length);
        let mut buffer = [0; PAGE_BYTES];
        while bytes.len() < length {
            let (page, at) = locate(offset + bytes.len() as u64);
            self.inner.copy_out(page, &mut buffer);
            let count = (length - bytes.len()).min(PAGE_BYTES - at);
            bytes.extend_from_slice(&buffer[at..at + count]);
        }
        bytes.into()
    }

    /// Copies `range` for another station. Protocols must use this instead of
    /// [`View::copy_range`], which is only for checkpoints.
    pub(in crate::team) fn export(&mut self, range: PageRange) -> Bytes {
        if !mutant::triggers(Mutant::SendDeferredStore) {
            self.before_sharing(range);
        }
        self.inner.copy_range(range)
    }

    /// See [`DeferredStores::defer`].
    pub(super) fn defer(
        &mut self,
        bytes: (PageNumber, Range<usize>),
        store: (LogSlot, LogicalTime),
    ) -> bool {
        let tracker = self.tracker.as_mut().filter(|it| !it.is_engaged);
        tracker.is_some_and(|it| it.deferred.defer(bytes, store, &self.inner))
    }

    /// Removes and returns the deferred stores that have been copied.
    pub(super) fn take_copied_stores(&mut self) -> Vec<CopiedStore> {
        let tracker = self.tracker.as_mut();
        tracker.map_or_else(Vec::new, |it| std::mem::take(&mut it.deferred.copied))
    }

    fn before_sharing(&mut self, range: PageRange) {
        if let Some(tracker) = &mut self.tracker {
            for page in range.pages() {
                (tracker.deferred).before_sharing(page, tracker.now, &self.inner);
            }
        }
    }

    /// Records an access right set by a protocol, and returns whether to apply it now.
    fn record_access(&mut self, range: PageRange, access: Access) -> bool {
        self.tracker.as_mut().is_none_or(|tracker| {
            tracker.record(range, access);
            !tracker.is_engaged
        })
    }
}

/// Splits a heap offset into a page number and an offset within that page.
pub(super) fn locate(offset: u64) -> (PageNumber, usize) {
    let page = PageNumber((offset / PAGE_BYTES as u64) as u32);
    (page, (offset % PAGE_BYTES as u64) as usize)
}

impl<V: View> View for ReplayGuard<V> {
    fn set_access(&mut self, range: PageRange, access: Access) {
        if self.record_access(range, access) {
            self.inner.set_access(range, access);
        }
    }

    fn fill(&mut self, page: PageNumber, bytes: Option<&PageBytes>) {
        self.before_sharing(PageRange::new(page, 1));
        self.inner.fill(page, bytes);
    }

    fn install(&mut self, range: PageRange, bytes: &[u8], access: Access) {
        self.before_sharing(range);
        if self.record_access(range, access) {
            return self.inner.install(range, bytes, access);
        }
        let mut pages = bytes.as_chunks().0.iter();
        range.pages().for_each(|page| self.fill(page, pages.next()));
    }

    fn copy_out(&self, page: PageNumber, into: &mut PageBytes) {
        self.inner.copy_out(page, into);
    }

    fn copy_range(&self, range: PageRange) -> Bytes {
        self.inner.copy_range(range)
    }

    fn create_twin(&mut self, page: PageNumber) {
        self.inner.create_twin(page);
    }

    fn take_diff(&mut self, page: PageNumber, into: &mut DiffsBuilder) -> bool {
        self.before_sharing(PageRange::new(page, 1));
        self.inner.take_diff(page, into)
    }

    fn apply(&mut self, diff: &PageDiff<'_>) {
        self.before_sharing(PageRange::new(diff.page(), 1));
        self.inner.apply(diff);
    }

    fn store(&mut self, page: PageNumber, at: usize, bytes: &[u8]) {
        self.inner.store(page, at, bytes);
    }

    fn drop_twins(&mut self) {
        self.inner.drop_twins();
    }
}
