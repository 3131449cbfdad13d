//! One simulated session with the page server, and its current transaction. For program pages it
//! only tracks which ones are cached. Only the pages of the [progress table](super::progress) have
//! contents.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use plurix_protocol::station::{InstallPages, PageMemory, Station};
use plurix_wire::message::PageCacheLines;
use plurix_wire::{
    CACHE_LINE_BYTES, CacheLineMask, PAGE_BYTES, PageBytes, PageNumber, Section, WriteSet,
    WriteSetBuilder,
};
use rustc_hash::FxHashMap;

use crate::script::Access;
use crate::speed::dirty_bytes::{DirtyBytes, changed_ranges};
use crate::speed::layout::FIRST_PAGE;

/// The protocol state machine and the simulated memory of one session.
pub(super) struct Client {
    pub(super) station: Station,
    pub(super) memory: Memory,
}

/// The first word of each cache line of a page, without trailing zeros. The progress table uses no
/// other bytes, and every station caches some pages of every other station.
#[derive(Default)]
struct Contents(Vec<u64>);

impl Contents {
    fn of(page: &PageBytes) -> Self {
        let mut contents = Self::default();
        for (line, bytes) in page.as_chunks::<CACHE_LINE_BYTES>().0.iter().enumerate() {
            let word = u64::from_le_bytes(bytes.as_chunks().0[0]);
            if word != 0 {
                contents.set(line * CACHE_LINE_BYTES, word);
            }
        }
        contents
    }

    fn get(&self, offset: usize) -> u64 {
        self.0.get(offset / CACHE_LINE_BYTES).copied().unwrap_or(0)
    }

    fn set(&mut self, offset: usize, value: u64) {
        let line = offset / CACHE_LINE_BYTES;
        self.0.resize(self.0.len().max(line + 1), 0);
        self.0[line] = value;
    }

    fn apply(&mut self, section: &Section<'_>) {
        let mut page = [0; PAGE_BYTES];
        for (line, word) in page.chunks_mut(CACHE_LINE_BYTES).zip(&self.0) {
            line[..8].copy_from_slice(&word.to_le_bytes());
        }
        section.apply(&mut page);
        *self = Self::of(&page);
    }
}

/// The cached pages of a session, and the read and write sets of its transaction.
#[derive(Default)]
pub(super) struct Memory {
    /// Whether [`record_changes`](Self::record_changes) describes the effect of the writes.
    has_changes: bool,
    has_written: bool,
    present: RefCell<FxHashMap<PageNumber, Contents>>,
    read: BTreeMap<PageNumber, CacheLineMask>,
    written: BTreeMap<PageNumber, DirtyBytes>,
    /// The transaction's writes to the progress table, keyed by page and offset.
    words: BTreeMap<(PageNumber, usize), u64>,
}

impl Memory {
    pub(super) fn new(has_changes: bool) -> Self {
        Self {
            has_changes,
            ..Self::default()
        }
    }

    pub(super) fn has(&self, page: PageNumber) -> bool {
        self.present.borrow().contains_key(&page)
    }

    /// Adds `bytes` of a cached page to the read set or the write set, or to both.
    pub(super) fn record_access(&mut self, page: PageNumber, bytes: Range<usize>, access: &Access) {
        if !access.is_blind {
            self.read.entry(page).or_default().0 |=
                CacheLineMask::covering(bytes.start, bytes.len()).0;
        }
        self.has_written |= access.is_write;
        if access.is_blind || access.is_write && !self.has_changes {
            self.written.entry(page).or_default().add(bytes);
        }
    }

    /// Adds an [`Event::Changed`](plurix::team::Event::Changed) to the write set, except for cache
    /// lines whose exact bytes are known from a blind write.
    pub(super) fn record_changes(&mut self, page: PageNumber, cache_lines: u64, bytes: u16) {
        let dirty = self.written.entry(page).or_default();
        for range in changed_ranges(cache_lines, bytes) {
            if !dirty.has_cache_line(range.start / CACHE_LINE_BYTES) {
                dirty.add(range);
            }
        }
    }

    pub(super) fn has_written(&self) -> bool {
        self.has_written
    }

    /// Reads a word from a cached page of the progress table.
    pub(super) fn word(&mut self, page: PageNumber, offset: usize) -> u64 {
        self.read.entry(page).or_default().0 |= CacheLineMask::covering(offset, 8).0;
        self.present.get_mut()[&page].get(offset)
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
        for ((page, offset), value) in &self.words {
            writes.push(*page, *offset, &value.to_le_bytes());
        }
        for (page, dirty) in &self.written {
            for range in dirty.ranges() {
                writes.push(*page, range.start, &[1; PAGE_BYTES][range]);
            }
        }
        writes.finish()
    }
}

impl InstallPages for Memory {
    fn install(&self, page: PageNumber, bytes: &PageBytes) {
        let contents = (page < FIRST_PAGE).then(|| Contents::of(bytes));
        let contents = contents.unwrap_or_default();
        self.present.borrow_mut().insert(page, contents);
    }

    fn install_zero(&self, page: PageNumber) {
        self.install(page, &[0; PAGE_BYTES]);
    }
}

impl PageMemory for Memory {
    fn apply(&mut self, section: &Section<'_>) {
        if section.page() < FIRST_PAGE
            && let Some(contents) = self.present.get_mut().get_mut(&section.page())
        {
            contents.apply(section);
        }
    }

    fn evict(&mut self, page: PageNumber) {
        self.present.get_mut().remove(&page);
    }

    fn finish(&mut self) {
        for ((page, offset), value) in &self.words {
            if let Some(contents) = self.present.get_mut().get_mut(page) {
                contents.set(*offset, *value);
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
