//! One simulated session with the page server, and its current transaction. For program pages it
//! only tracks which ones are cached. Only the pages of the [progress table](super::worker) have
//! contents.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use plurix_protocol::station::{InstallPages, PageMemory, Station};
use plurix_wire::message::PageCacheLines;
use plurix_wire::{
    CacheLineMask, PAGE_BYTES, PageBytes, PageNumber, Section, WriteSet, WriteSetBuilder,
};
use rustc_hash::FxHashMap;

use crate::speed::dirty_bytes::DirtyBytes;

/// The protocol state machine and the simulated memory of one session.
pub(super) struct Client {
    pub(super) station: Station,
    pub(super) memory: Memory,
}

/// The cached pages of a session, and the read and write sets of its transaction.
#[derive(Default)]
pub(super) struct Memory {
    /// The first page of the progress table.
    progress_table: PageNumber,
    /// Whether [`record_change`](Self::record_change) describes the effect of the writes.
    has_changes: bool,
    has_written: bool,
    present: RefCell<FxHashMap<PageNumber, Option<Box<PageBytes>>>>,
    read: BTreeMap<PageNumber, CacheLineMask>,
    written: BTreeMap<PageNumber, DirtyBytes>,
    /// The transaction's writes to the progress table, keyed by page and offset.
    words: BTreeMap<(PageNumber, usize), u64>,
}

impl Memory {
    pub(super) fn new(progress_table: PageNumber, has_changes: bool) -> Self {
        Self {
            progress_table,
            has_changes,
            ..Self::default()
        }
    }

    pub(super) fn has(&self, page: PageNumber) -> bool {
        self.present.borrow().contains_key(&page)
    }

    /// Adds bytes of a cached page to the read set, and for a write also to the write set.
    pub(super) fn record_access(&mut self, page: PageNumber, bytes: Range<usize>, is_write: bool) {
        self.read.entry(page).or_default().0 |= CacheLineMask::covering(bytes.start, bytes.len()).0;
        self.has_written |= is_write;
        if is_write && !self.has_changes {
            self.record_change(page, bytes);
        }
    }

    /// Adds bytes of a cached page to the write set.
    pub(super) fn record_change(&mut self, page: PageNumber, bytes: Range<usize>) {
        self.written.entry(page).or_default().add(bytes);
    }

    pub(super) fn has_written(&self) -> bool {
        self.has_written
    }

    /// Reads a word from a cached page of the progress table.
    pub(super) fn word(&self, page: PageNumber, offset: usize) -> u64 {
        let present = self.present.borrow();
        let contents = present[&page].as_ref();
        let bytes = contents.and_then(|it| it[offset..].first_chunk());
        u64::from_le_bytes(*bytes.expect("progress table pages have contents"))
    }

    /// Buffers a write to a word of the progress table. The word must have been read first.
    pub(super) fn set_word(&mut self, page: PageNumber, offset: usize, value: u64) {
        self.words.insert((page, offset), value);
    }

    pub(super) fn reads(&self) -> Vec<PageCacheLines> {
        let read = self.read.iter();
        read.map(|(page, lines)| PageCacheLines::new(*page, *lines))
            .collect()
    }

    pub(super) fn writes(&self) -> WriteSet {
        let mut writes = WriteSetBuilder::new();
        for (page, dirty) in &self.written {
            for range in dirty.ranges() {
                writes.push(*page, range.start, &[1; PAGE_BYTES][range]);
            }
        }
        for ((page, offset), value) in &self.words {
            writes.push(*page, *offset, &value.to_le_bytes());
        }
        writes.finish()
    }
}

impl InstallPages for Memory {
    fn install(&self, page: PageNumber, bytes: &PageBytes) {
        let bytes = (page >= self.progress_table).then(|| Box::new(*bytes));
        self.present.borrow_mut().insert(page, bytes);
    }

    fn install_zero(&self, page: PageNumber) {
        self.install(page, &[0; PAGE_BYTES]);
    }
}

impl PageMemory for Memory {
    fn apply(&mut self, section: &Section<'_>) {
        if let Some(Some(bytes)) = self.present.get_mut().get_mut(&section.page()) {
            section.apply(bytes);
        }
    }

    fn evict(&mut self, page: PageNumber) {
        self.present.get_mut().remove(&page);
    }

    fn finish(&mut self) {
        for ((page, offset), value) in &self.words {
            if let Some(Some(bytes)) = self.present.get_mut().get_mut(page) {
                bytes[*offset..][..8].copy_from_slice(&value.to_le_bytes());
            }
        }
        self.rollback();
    }

    fn rollback(&mut self) {
        self.read.clear();
        self.written.clear();
        self.has_written = false;
        self.words.clear();
    }
}
