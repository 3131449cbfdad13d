//! What stands between page protocols and a station's memory. Where there is no log, it passes all on.
//!
//! For a log it does two things. It knows to which pages the program could store, and when: only there do the bytes in memory say
//! what a worker has stored. And it can be drawn: then protocols open and close pages as always, and the program finds all closed.

use bytes::Bytes;
use plurix_wire::diff::{DiffsBuilder, PageDiff};
use plurix_wire::message::PageRun;
use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber};
use rustc_hash::FxHashMap;

use crate::page_set::PageSet;
use crate::team::{Access, View};

/// See the module's text.
#[derive(Debug, Clone)]
pub(in crate::team) struct Curtain<V> {
    pub(in crate::team) behind: V,
    watch: Option<Box<Watch>>,
}

/// Later ones are greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Moment(u64);

#[derive(Debug, Clone, Default)]
struct Watch {
    /// What protocols allow: to load alone,
    readable: PageSet,
    /// or to store as well.
    writable: PageSet,
    /// When the program could last store to a page.
    closed: FxHashMap<PageNumber, Moment>,
    now: Moment,
    is_drawn: bool,
}

impl Watch {
    fn allow(&mut self, run: PageRun, access: Access) {
        for page in run.pages() {
            match access {
                Access::Read => self.readable.insert(page),
                _ => self.readable.remove(page),
            };
            if access == Access::Write {
                self.writable.insert(page);
            } else if self.writable.remove(page) && !self.is_drawn {
                self.closed.insert(page, self.now);
            }
        }
    }
}

impl<V: View> Curtain<V> {
    pub(in crate::team) fn before(behind: V) -> Self {
        let watch = None;
        Self { behind, watch }
    }

    /// All pages are closed, and from now on it knows which are not.
    pub(super) fn watch(&mut self) {
        self.watch = Some(Box::default());
    }

    /// A moment that is later than all at which pages were closed so far.
    pub(super) fn now(&mut self) -> Moment {
        let next = |watch: &mut Watch| {
            watch.now.0 += 1;
            watch.now
        };
        self.watch.as_deref_mut().map(next).unwrap_or_default()
    }

    /// Whether the program could store to a page at some time from `since` on.
    pub(super) fn was_writable(&self, page: PageNumber, since: Moment) -> bool {
        self.watch.as_ref().is_some_and(|watch| {
            !watch.is_drawn && watch.writable.contains(page)
                || watch.closed.get(&page) >= Some(&since)
        })
    }

    pub(super) fn is_drawn(&self) -> bool {
        self.watch.as_ref().is_some_and(|watch| watch.is_drawn)
    }

    /// Closes all pages to the program.
    pub(super) fn draw(&mut self) {
        let Some(watch) = &mut self.watch else { return };
        watch.is_drawn = true;
        let now = watch.now;
        watch
            .closed
            .extend(watch.writable.iter().map(|page| (page, now)));
        let mut open = watch.readable.clone();
        open.extend(&watch.writable);
        self.behind.set_each(open.iter(), Access::None);
    }

    /// The protocols begin anew, behind the drawn curtain.
    pub(in crate::team) fn forget_pages(&mut self) {
        assert!(self.is_drawn(), "the program would find old pages");
        self.watch = Some(Box::new(Watch {
            now: self.now(),
            is_drawn: true,
            ..Watch::default()
        }));
        self.behind.drop_twins();
    }

    /// Lets the program do what protocols allow.
    pub(super) fn lift(&mut self) {
        let Some(watch) = &mut self.watch else { return };
        watch.is_drawn = false;
        self.behind.set_each(watch.readable.iter(), Access::Read);
        self.behind.set_each(watch.writable.iter(), Access::Write);
    }

    /// Copies so many bytes from this one on, whatever the program may do with them.
    pub(super) fn copy(&self, offset: u64, length: usize) -> Bytes {
        let mut bytes = Vec::with_capacity(length);
        let mut whole = [0; PAGE_BYTES];
        while bytes.len() < length {
            let (page, at) = locate(offset + bytes.len() as u64);
            self.behind.copy_out(page, &mut whole);
            let count = (length - bytes.len()).min(PAGE_BYTES - at);
            bytes.extend_from_slice(&whole[at..at + count]);
        }
        bytes.into()
    }

    /// Notes what protocols allow; returns whether the program shall have that now.
    fn allows(&mut self, run: PageRun, access: Access) -> bool {
        self.watch.as_mut().is_none_or(|watch| {
            watch.allow(run, access);
            !watch.is_drawn
        })
    }
}

/// The page of a byte, and its place there.
pub(super) fn locate(offset: u64) -> (PageNumber, usize) {
    let page = PageNumber((offset / PAGE_BYTES as u64) as u32);
    (page, (offset % PAGE_BYTES as u64) as usize)
}

impl<V: View> View for Curtain<V> {
    fn set_access(&mut self, run: PageRun, access: Access) {
        if self.allows(run, access) {
            self.behind.set_access(run, access);
        }
    }

    fn open_new(&mut self, run: PageRun, access: Access) {
        if self.allows(run, access) {
            self.behind.open_new(run, access);
        }
    }

    fn fill(&mut self, page: PageNumber, bytes: Option<&PageBytes>) {
        self.behind.fill(page, bytes);
    }

    fn bring(&mut self, run: PageRun, bytes: &[u8], access: Access) {
        if self.allows(run, access) {
            return self.behind.bring(run, bytes, access);
        }
        let mut pages = bytes.as_chunks().0.iter();
        run.pages().for_each(|page| self.fill(page, pages.next()));
    }

    fn copy_out(&self, page: PageNumber, into: &mut PageBytes) {
        self.behind.copy_out(page, into);
    }

    fn copy_run(&self, run: PageRun) -> Bytes {
        self.behind.copy_run(run)
    }

    fn keep_twin(&mut self, page: PageNumber) {
        self.behind.keep_twin(page);
    }

    fn take_diff(&mut self, page: PageNumber, into: &mut DiffsBuilder) -> bool {
        self.behind.take_diff(page, into)
    }

    fn apply(&mut self, diff: &PageDiff<'_>) {
        self.behind.apply(diff);
    }

    fn store(&mut self, page: PageNumber, at: usize, bytes: &[u8]) {
        self.behind.store(page, at, bytes);
    }

    fn drop_twins(&mut self) {
        self.behind.drop_twins();
    }
}
