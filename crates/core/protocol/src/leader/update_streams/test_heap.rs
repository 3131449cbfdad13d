//! A small heap for the tests of update streams.

use plurix_wire::message::Delta;
use plurix_wire::{CommitNumber, PageNumber, WriteSetBuilder};

use super::collapsed_backlog::HeapView;
use crate::leader::pages::PageTable;
use crate::leader::version_store::VersionStore;

pub(super) struct TestHeap {
    pages: PageTable,
    versions: VersionStore,
    pub(super) commits: u64,
}

impl TestHeap {
    pub(super) fn new(version_bytes_max: usize) -> Self {
        Self {
            pages: PageTable::in_memory(1 << 20, 64),
            versions: VersionStore::new(CommitNumber(1), version_bytes_max),
            commits: 0,
        }
    }

    /// Applies the next commit, which writes its own number to the start of pages 1 to `pages`.
    pub(super) fn commit(&mut self, pages: u32) -> Delta {
        self.commits += 1;
        let (mut writes, mut undo) = (WriteSetBuilder::new(), Vec::new());
        (1..=pages).for_each(|page| writes.push(PageNumber(page), 0, &[self.commits as u8; 8]));
        let delta = Delta::new(CommitNumber(self.commits), writes.finish());
        self.pages.apply(delta.number, &delta.writes, &mut undo);
        self.versions.push(delta.number, &delta.writes, &undo);
        delta
    }

    pub(super) fn view(&self) -> HeapView<'_> {
        HeapView {
            pages: &self.pages,
            versions: &self.versions,
            number: CommitNumber(self.commits),
        }
    }
}
