//! A station's memory without contents: the access rights of each page, and which bytes the program
//! has written.

use std::ops::Range;

use bytes::Bytes;
use plurix_protocol::team::{Access, View};
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::SERVED_PAGES_MAX;
use plurix_wire::{CACHE_LINE_BYTES, DiffsBuilder, PAGE_BYTES, PageBytes, PageDiff, PageNumber};
use rustc_hash::FxHashMap;

use crate::speed::dirty_bytes::DirtyBytes;

/// The payload of every message that carries pages.
static ZERO_PAGES: [u8; SERVED_PAGES_MAX as usize * PAGE_BYTES] = [0; _];

/// A [`View`] that tracks access rights and written bytes, but stores no data.
#[derive(Debug, Default)]
pub(super) struct SimView {
    access_rights: FxHashMap<PageNumber, Access>,
    /// The written bytes of each page that has a twin.
    dirty: FxHashMap<PageNumber, DirtyBytes>,
}

impl SimView {
    pub(super) fn access(&self, page: PageNumber) -> Access {
        self.access_rights.get(&page).copied().unwrap_or_default()
    }

    /// Records a write to `bytes` of `page`.
    pub(super) fn record_write(&mut self, page: PageNumber, bytes: Range<usize>) {
        self.dirty.entry(page).and_modify(|it| it.add(bytes));
    }
}

impl View for SimView {
    fn set_access(&mut self, range: PageRange, access: Access) {
        for page in range.pages() {
            match access {
                Access::None => self.access_rights.remove(&page),
                _ => self.access_rights.insert(page, access),
            };
        }
    }

    fn fill(&mut self, _: PageNumber, _: Option<&PageBytes>) {}

    fn copy_out(&self, _: PageNumber, _: &mut PageBytes) {}

    fn copy_range(&self, range: PageRange) -> Bytes {
        Bytes::from_static(&ZERO_PAGES[..range.count as usize * PAGE_BYTES])
    }

    fn create_twin(&mut self, page: PageNumber) {
        self.dirty.insert(page, DirtyBytes::default());
    }

    fn take_diff(&mut self, page: PageNumber, into: &mut DiffsBuilder) -> bool {
        let before = into.encoded_bytes();
        let dirty = self.dirty.remove(&page).unwrap_or_default();
        for (line, changed) in dirty.cache_line_masks().enumerate() {
            into.push_cache_line(page, line, changed, &[0; CACHE_LINE_BYTES]);
        }
        into.encoded_bytes() > before
    }

    fn apply(&mut self, _: &PageDiff<'_>) {}

    fn store(&mut self, page: PageNumber, offset: usize, bytes: &[u8]) {
        self.record_write(page, offset..offset + bytes.len());
    }

    fn drop_twins(&mut self) {
        self.dirty.clear();
    }
}
