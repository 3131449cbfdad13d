//! A station's memory without its bytes: which pages are open, and which bytes of them the program has stored to.

use bytes::Bytes;
use plurix_protocol::team::{Access, View};
use plurix_wire::message::PageRun;
use plurix_wire::message::peer::SERVED_PAGES_MAX;
use plurix_wire::{DiffsBuilder, LINE_BYTES, PAGE_BYTES, PageBytes, PageDiff, PageNumber};
use rustc_hash::FxHashMap;

use crate::speed::stored::Stored;

/// What all messages with pages carry.
static PAGES: [u8; SERVED_PAGES_MAX as usize * PAGE_BYTES] = [0; _];

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Outline {
    open: FxHashMap<PageNumber, Access>,
    /// Of pages with a twin.
    stored: FxHashMap<PageNumber, Stored>,
}

impl Outline {
    pub(super) fn access(&self, page: PageNumber) -> Access {
        self.open.get(&page).copied().unwrap_or_default()
    }

    /// The program changes so many bytes from this place of a page on.
    pub(super) fn change(&mut self, page: PageNumber, at: usize, length: usize) {
        self.stored
            .entry(page)
            .and_modify(|it| it.add(at..at + length));
    }
}

impl View for Outline {
    fn set_access(&mut self, run: PageRun, access: Access) {
        for page in run.pages() {
            match access {
                Access::None => self.open.remove(&page),
                _ => self.open.insert(page, access),
            };
        }
    }

    fn fill(&mut self, _: PageNumber, _: Option<&PageBytes>) {}

    fn copy_out(&self, _: PageNumber, _: &mut PageBytes) {}

    fn copy_run(&self, run: PageRun) -> Bytes {
        Bytes::from_static(&PAGES[..run.count as usize * PAGE_BYTES])
    }

    fn keep_twin(&mut self, page: PageNumber) {
        self.stored.insert(page, Stored::default());
    }

    fn take_diff(&mut self, page: PageNumber, into: &mut DiffsBuilder) -> bool {
        let before = into.encoded_bytes();
        let stored = self.stored.remove(&page).unwrap_or_default();
        for (line, changed) in stored.lines().enumerate() {
            into.push_line(page, line, changed, &[0; LINE_BYTES]);
        }
        into.encoded_bytes() > before
    }

    fn apply(&mut self, _: &PageDiff<'_>) {}

    fn store(&mut self, page: PageNumber, at: usize, bytes: &[u8]) {
        self.change(page, at, bytes.len());
    }

    fn drop_twins(&mut self) {
        self.stored.clear();
    }
}
