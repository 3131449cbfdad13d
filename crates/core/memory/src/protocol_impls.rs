//! Implements the memory traits of `plurix-protocol` for [`HeapMemory`] and [`View`]. Every station
//! driver uses these implementations.

use bytes::Bytes;
use plurix_protocol::station::{InstallPages, PageMemory};
use plurix_protocol::team;
use plurix_wire::diff::{DiffsBuilder, PageDiff};
use plurix_wire::message::PageRange;
use plurix_wire::{CommitSequence, PageBytes, PageNumber, Section, WriteSet};

use crate::{HeapMemory, View};

impl InstallPages for HeapMemory {
    fn install(&self, page: PageNumber, bytes: &PageBytes) {
        self.install(page, bytes);
    }

    fn install_zero(&self, page: PageNumber) {
        self.install_zero(page);
    }

    fn prepare(&self, range: PageRange) {
        self.prefault(range);
    }
}

impl PageMemory for HeapMemory {
    fn apply(&mut self, section: &Section<'_>) {
        self.apply(section);
    }

    fn evict(&mut self, page: PageNumber) {
        self.evict(page);
    }

    fn evict_range(&mut self, range: PageRange) {
        self.evict_range(range);
    }

    fn eviction_candidates(&mut self, max_pages: usize) -> Vec<PageNumber> {
        self.eviction_candidates(max_pages)
    }

    fn finish(&mut self) {
        self.finish();
    }

    fn finish_retained(&mut self, writes: &WriteSet) {
        self.finish_retained(writes);
    }

    fn rollback(&mut self) {
        self.rollback();
    }

    fn finish_pending(&mut self, sequence: CommitSequence, writes: &WriteSet) {
        self.finish_pending(sequence, writes);
    }

    fn confirm_pending(
        &mut self,
        sequence: CommitSequence,
        section: &Section<'_>,
        apply_to_base: bool,
    ) {
        self.settle(sequence, section, apply_to_base);
    }

    fn rollback_pending(&mut self) {
        self.rollback_pending();
    }
}

impl team::View for View {
    fn set_access(&mut self, range: PageRange, access: team::Access) {
        if let Err(error) = self.set_access(range, access) {
            self.failure.get_or_insert(error);
        }
    }

    fn fill(&mut self, page: PageNumber, bytes: Option<&PageBytes>) {
        self.fill(page, bytes);
    }

    fn install(&mut self, range: PageRange, bytes: &[u8], access: team::Access) {
        if let Err(error) = self.fill_and_map(range, bytes, access) {
            self.failure.get_or_insert(error);
        }
    }

    fn copy_out(&self, page: PageNumber, into: &mut PageBytes) {
        self.read_page(page, into);
    }

    fn copy_range(&self, range: PageRange) -> Bytes {
        self.copy_range(range)
    }

    fn create_twin(&mut self, page: PageNumber) {
        self.create_twin(page);
    }

    fn take_diff(&mut self, page: PageNumber, into: &mut DiffsBuilder) -> bool {
        let before = into.encoded_bytes();
        self.diff(page, into);
        self.drop_twin(page);
        into.encoded_bytes() > before
    }

    fn apply(&mut self, diff: &PageDiff<'_>) {
        self.apply(diff);
    }

    fn store(&mut self, page: PageNumber, at: usize, bytes: &[u8]) {
        self.store(page, at, bytes);
    }

    fn drop_twins(&mut self) {
        self.drop_twins();
    }
}
