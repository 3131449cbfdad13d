//! A minimal page cache for a station, and the transactions that run on it.
//!
//! The production memory maps its pages, so it cannot be cloned for each of a million states. Its
//! own tests cover it instead.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use plurix_protocol::station::{InstallPages, PageMemory, Station};
use plurix_wire::message::PageCacheLines;
use plurix_wire::{
    CACHE_LINE_BYTES, CacheLineMask, Incarnation, PAGE_BYTES, PageBytes, PageNumber, Section,
    WriteSet, WriteSetBuilder,
};

/// An 8-byte word at the start of its own cache line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Cell {
    pub(crate) page: PageNumber,
    pub(crate) cache_line: usize,
}

impl Cell {
    pub(crate) const fn new(page: u32, cache_line: usize) -> Self {
        Self {
            page: PageNumber(page),
            cache_line,
        }
    }

    pub(crate) fn offset(self) -> usize {
        self.cache_line * CACHE_LINE_BYTES
    }
}

/// A station's cached pages, including the uncommitted writes of its transaction.
#[derive(Debug, Clone, Hash, Default)]
pub(crate) struct Memory {
    pub(crate) pages: BTreeMap<PageNumber, Arc<PageBytes>>,
    /// Old values to restore if the transaction does not commit.
    undo: Vec<(Cell, u64)>,
}

impl Memory {
    /// Borrows the memory as the [`PageMemory`] implementation that the protocol expects.
    pub(crate) fn as_pages(&mut self) -> PagesRef<'_> {
        PagesRef(RefCell::new(self))
    }

    fn load(&self, cell: Cell) -> Result<u64, PageMiss> {
        let page = self.pages.get(&cell.page).ok_or(PageMiss(cell.page))?;
        let bytes = &page[cell.offset()..][..8];
        Ok(u64::from_le_bytes(bytes.try_into().expect("eight bytes")))
    }

    fn store(&mut self, cell: Cell, value: u64) {
        let page = self.pages.get_mut(&cell.page).expect("a present page");
        Arc::make_mut(page)[cell.offset()..][..8].copy_from_slice(&value.to_le_bytes());
    }

    pub(crate) fn rollback(&mut self) {
        for (cell, before) in std::mem::take(&mut self.undo).into_iter().rev() {
            self.store(cell, before);
        }
    }
}

/// A [`Memory`] that is borrowed for one call into the station.
pub(crate) struct PagesRef<'a>(RefCell<&'a mut Memory>);

impl InstallPages for PagesRef<'_> {
    fn install(&self, page: PageNumber, bytes: &PageBytes) {
        let before = self.0.borrow_mut().pages.insert(page, Arc::new(*bytes));
        assert!(before.is_none(), "only an absent page is installed");
    }

    fn install_zero(&self, page: PageNumber) {
        self.install(page, &[0; PAGE_BYTES]);
    }
}

impl PageMemory for PagesRef<'_> {
    fn apply(&mut self, section: &Section<'_>) {
        let memory = self.0.get_mut();
        let page = memory.pages.get_mut(&section.page());
        let page = page.expect("changes are applied to present pages");
        section.apply(Arc::make_mut(page));
    }

    fn evict(&mut self, page: PageNumber) {
        let before = self.0.get_mut().pages.remove(&page);
        assert!(before.is_some(), "only a present page is evicted");
    }

    fn finish(&mut self) {
        self.0.get_mut().undo.clear();
    }

    fn rollback(&mut self) {
        self.0.get_mut().rollback();
    }
}

/// The transaction cannot continue until this page is installed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PageMiss(pub(crate) PageNumber);

/// One execution of a transaction's body.
pub(crate) struct Tx<'a> {
    memory: &'a mut Memory,
    station: &'a Station,
    /// The values read from the snapshot, in program order.
    pub(crate) reads: Vec<(Cell, u64)>,
    /// The incarnations that the transaction observed as failed.
    pub(crate) seen_failed: BTreeSet<Incarnation>,
    written: BTreeMap<Cell, u64>,
}

impl<'a> Tx<'a> {
    pub(crate) fn new(memory: &'a mut Memory, station: &'a Station) -> Self {
        Self {
            memory,
            station,
            reads: Vec::new(),
            seen_failed: BTreeSet::new(),
            written: BTreeMap::new(),
        }
    }

    /// Reads a cell. A value that comes from the snapshot is added to the read set.
    pub(crate) fn read(&mut self, cell: Cell) -> Result<u64, PageMiss> {
        let value = self.memory.load(cell)?;
        if !self.written.contains_key(&cell) {
            self.reads.push((cell, value));
        }
        Ok(value)
    }

    /// Writes a cell without adding it to the read set.
    pub(crate) fn write_blind(&mut self, cell: Cell, value: u64) -> Result<(), PageMiss> {
        let before = self.memory.load(cell)?;
        self.memory.undo.push((cell, before));
        self.memory.store(cell, value);
        self.written.insert(cell, value);
        Ok(())
    }

    /// Writes a cell and adds it to the read set.
    pub(crate) fn write(&mut self, cell: Cell, value: u64) -> Result<(), PageMiss> {
        self.read(cell)?;
        self.write_blind(cell, value)
    }

    /// Returns the incarnation of this station.
    pub(crate) fn incarnation(&self) -> Incarnation {
        let incarnation = self.station.incarnation();
        incarnation.expect("a transaction runs in a session")
    }

    /// Returns whether `incarnation` is a member as of the snapshot.
    pub(crate) fn is_alive(&mut self, incarnation: Incarnation) -> bool {
        let alive = self.station.is_alive(incarnation);
        if !alive {
            self.seen_failed.insert(incarnation);
        }
        alive
    }

    /// Returns the cache lines that were read, in the format of a commit request.
    pub(crate) fn read_set(&self) -> Vec<PageCacheLines> {
        let mut lines: BTreeMap<PageNumber, CacheLineMask> = BTreeMap::new();
        for (cell, _) in &self.reads {
            lines.entry(cell.page).or_default().0 |= 1 << cell.cache_line;
        }
        let entry = |(page, lines)| PageCacheLines::new(page, lines);
        lines.into_iter().map(entry).collect()
    }

    /// Returns the bytes that were written, in the format of a commit request.
    pub(crate) fn write_set(&self) -> WriteSet {
        let mut builder = WriteSetBuilder::new();
        for (cell, value) in &self.written {
            builder.push(cell.page, cell.offset(), &value.to_le_bytes());
        }
        builder.finish()
    }
}
