//! What stands between page protocols and a station's memory. Where there is no log, it passes all on.
//!
//! For a log it does two things. It knows to which pages the program could store, and when: only there do the bytes in memory say
//! what a worker has stored. And it can be drawn: then protocols open and close pages as always, and the program finds all closed.

use bytes::Bytes;
use plurix_wire::diff::{DiffsBuilder, PageDiff};
use plurix_wire::message::PageRange;
use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber};
use rustc_hash::FxHashMap;

use crate::page_set::PageSet;
use crate::team::{Access, View};

/// See the module's text.
#[derive(Debug, Clone)]
pub(in crate::team) struct ReplayGuard<V> {
    pub(in crate::team) inner: V,
    tracker: Option<Box<AccessTracker>>,
}

/// Later ones are greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogicalTime(u64);

#[derive(Debug, Clone, Default)]
struct AccessTracker {
    /// What protocols allow: to load alone,
    readable: PageSet,
    /// or to store as well.
    writable: PageSet,
    /// When the program could last store to a page.
    last_writable: FxHashMap<PageNumber, LogicalTime>,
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

    /// All pages are closed, and from now on it knows which are not.
    pub(super) fn enable(&mut self) {
        self.tracker = Some(Box::default());
    }

    /// A moment that is later than all at which pages were closed so far.
    pub(super) fn now(&mut self) -> LogicalTime {
        let next = |tracker: &mut AccessTracker| {
            tracker.now.0 += 1;
            tracker.now
        };
        self.tracker.as_deref_mut().map(next).unwrap_or_default()
    }

    /// Whether the program could store to a page at some time from `since` on.
    pub(super) fn was_writable(&self, page: PageNumber, since: LogicalTime) -> bool {
        self.tracker.as_ref().is_some_and(|tracker| {
            !tracker.is_engaged && tracker.writable.contains(page)
                || tracker.last_writable.get(&page) >= Some(&since)
        })
    }

    pub(super) fn is_engaged(&self) -> bool {
        self.tracker
            .as_ref()
            .is_some_and(|tracker| tracker.is_engaged)
    }

    /// Closes all pages to the program.
    pub(super) fn engage(&mut self) {
        let Some(tracker) = &mut self.tracker else {
            return;
        };
        tracker.is_engaged = true;
        let now = tracker.now;
        tracker
            .last_writable
            .extend(tracker.writable.iter().map(|page| (page, now)));
        let mut accessible = tracker.readable.clone();
        accessible.extend(&tracker.writable);
        self.inner.set_access_each(accessible.iter(), Access::None);
    }

    /// The protocols begin anew, behind the drawn curtain.
    pub(in crate::team) fn reset_pages(&mut self) {
        assert!(self.is_engaged(), "the program would find old pages");
        self.tracker = Some(Box::new(AccessTracker {
            now: self.now(),
            is_engaged: true,
            ..AccessTracker::default()
        }));
        self.inner.drop_twins();
    }

    /// Lets the program do what protocols allow.
    pub(super) fn lift(&mut self) {
        let Some(tracker) = &mut self.tracker else {
            return;
        };
        tracker.is_engaged = false;
        self.inner
            .set_access_each(tracker.readable.iter(), Access::Read);
        self.inner
            .set_access_each(tracker.writable.iter(), Access::Write);
    }

    /// Copies so many bytes from this one on, whatever the program may do with them.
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

    /// Notes what protocols allow; returns whether the program shall have that now.
    fn record_access(&mut self, range: PageRange, access: Access) -> bool {
        self.tracker.as_mut().is_none_or(|tracker| {
            tracker.record(range, access);
            !tracker.is_engaged
        })
    }
}

/// The page of a byte, and its place there.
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

    fn map_new(&mut self, range: PageRange, access: Access) {
        if self.record_access(range, access) {
            self.inner.map_new(range, access);
        }
    }

    fn fill(&mut self, page: PageNumber, bytes: Option<&PageBytes>) {
        self.inner.fill(page, bytes);
    }

    fn install(&mut self, range: PageRange, bytes: &[u8], access: Access) {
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
        self.inner.take_diff(page, into)
    }

    fn apply(&mut self, diff: &PageDiff<'_>) {
        self.inner.apply(diff);
    }

    fn store(&mut self, page: PageNumber, at: usize, bytes: &[u8]) {
        self.inner.store(page, at, bytes);
    }

    fn drop_twins(&mut self) {
        self.inner.drop_twins();
    }
}
