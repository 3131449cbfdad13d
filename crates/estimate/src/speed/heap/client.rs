//! One session with the page server, and its transaction. Of the program's pages it knows only which are here; those of the
//! [desk](super::worker), by which workers meet, have their words.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use plurix_protocol::station::{Install, Pages, Station};
use plurix_wire::message::PageLines;
use plurix_wire::{
    LineMask, PAGE_BYTES, PageBytes, PageNumber, Section, WriteSet, WriteSetBuilder,
};
use rustc_hash::FxHashMap;

use crate::speed::stored::Stored;

/// See the module's text.
pub(super) struct Client {
    pub(super) machine: Station,
    pub(super) memory: Memory,
}

/// The pages of a session, and what its transaction has done with them.
#[derive(Default)]
pub(super) struct Memory {
    /// The first page of the desk.
    desk: PageNumber,
    present: RefCell<FxHashMap<PageNumber, Option<Box<PageBytes>>>>,
    read: BTreeMap<PageNumber, LineMask>,
    written: BTreeMap<PageNumber, Stored>,
    /// What it has written to the desk, by page and place.
    words: BTreeMap<(PageNumber, usize), u64>,
}

impl Memory {
    pub(super) fn new(desk: PageNumber) -> Self {
        Self {
            desk,
            ..Self::default()
        }
    }

    pub(super) fn has(&self, page: PageNumber) -> bool {
        self.present.borrow().contains_key(&page)
    }

    /// The transaction is lent bytes of a page that is here.
    pub(super) fn touch(&mut self, page: PageNumber, bytes: Range<usize>, writes: bool) {
        self.read.entry(page).or_default().0 |= LineMask::covering(bytes.start, bytes.len()).0;
        if writes {
            self.written.entry(page).or_default().add(bytes);
        }
    }

    pub(super) fn has_written(&self) -> bool {
        !self.written.is_empty()
    }

    /// A word of the desk that was touched.
    pub(super) fn word(&self, page: PageNumber, at: usize) -> u64 {
        let present = self.present.borrow();
        let bytes = present[&page]
            .as_ref()
            .and_then(|it| it[at..].first_chunk());
        u64::from_le_bytes(*bytes.expect("the desk has bytes"))
    }

    /// Writes a word of the desk that was touched.
    pub(super) fn set_word(&mut self, page: PageNumber, at: usize, value: u64) {
        self.words.insert((page, at), value);
    }

    pub(super) fn reads(&self) -> Vec<PageLines> {
        let read = self.read.iter();
        read.map(|(page, lines)| PageLines::new(*page, *lines))
            .collect()
    }

    pub(super) fn writes(&self) -> WriteSet {
        let mut writes = WriteSetBuilder::new();
        for (page, stored) in &self.written {
            for run in stored.runs() {
                writes.push(*page, run.start, &[1; PAGE_BYTES][run]);
            }
        }
        for ((page, at), value) in &self.words {
            writes.push(*page, *at, &value.to_le_bytes());
        }
        writes.finish()
    }
}

impl Install for Memory {
    fn install(&self, page: PageNumber, bytes: &PageBytes) {
        let bytes = (page >= self.desk).then(|| Box::new(*bytes));
        self.present.borrow_mut().insert(page, bytes);
    }

    fn install_zero(&self, page: PageNumber) {
        self.install(page, &[0; PAGE_BYTES]);
    }
}

impl Pages for Memory {
    fn apply(&mut self, section: &Section<'_>) {
        if let Some(Some(bytes)) = self.present.get_mut().get_mut(&section.page()) {
            section.apply(bytes);
        }
    }

    fn evict(&mut self, page: PageNumber) {
        self.present.get_mut().remove(&page);
    }

    fn finish(&mut self) {
        for ((page, at), value) in &self.words {
            if let Some(Some(bytes)) = self.present.get_mut().get_mut(page) {
                bytes[*at..][..8].copy_from_slice(&value.to_le_bytes());
            }
        }
        self.rollback();
    }

    fn rollback(&mut self) {
        self.read.clear();
        self.written.clear();
        self.words.clear();
    }
}
