//! The traits through which a station accesses its page memory.

use plurix_wire::message::PageRange;
use plurix_wire::{CommitSequence, PageBytes, PageNumber, Section, WriteSet};

/// Page memory into which missing pages can be installed while a transaction is running.
pub trait InstallPages {
    /// Installs an absent page with the given contents.
    fn install(&self, page: PageNumber, bytes: &PageBytes);
    /// Installs an absent page, filled with zeros.
    fn install_zero(&self, page: PageNumber);
    /// Hints that these pages have been requested, so that memory for them can be allocated in
    /// advance.
    fn prepare(&self, _range: PageRange) {}
}

/// Operations on page memory between transactions.
pub trait PageMemory: InstallPages {
    /// Writes all extents of `section` to its page, which must be present.
    fn apply(&mut self, section: &Section<'_>);
    /// Evicts a present page.
    fn evict(&mut self, page: PageNumber);
    /// Evicts the pages in `range`, all of which may be present.
    fn evict_range(&mut self, range: PageRange) {
        range.pages().for_each(|page| self.evict(page));
    }
    /// Returns up to `max_pages` present pages that are the best candidates for eviction. Returns
    /// no pages if the implementation does not track usage.
    fn eviction_candidates(&mut self, max_pages: usize) -> Vec<PageNumber> {
        let _ = max_pages;
        Vec::new()
    }
    /// Ends the transaction and keeps its writes.
    fn finish(&mut self);
    /// Like [`finish`](Self::finish), for a commit whose complete write set the station retains.
    /// The memory may share the buffer of `writes`, to avoid copying before-images.
    fn finish_retained(&mut self, _writes: &WriteSet) {
        self.finish();
    }
    /// Ends the transaction and undoes its writes.
    fn rollback(&mut self);
    /// Ends the transaction and keeps its writes as the pending writes of a pipelined commit.
    /// `writes` is the complete write set. Later updates are applied to the committed state
    /// underneath the pending writes.
    ///
    /// This method, [`confirm_pending`](Self::confirm_pending) and
    /// [`rollback_pending`](Self::rollback_pending) are required only for pipelined commits.
    fn finish_pending(&mut self, sequence: CommitSequence, writes: &WriteSet) {
        unreachable!("pipelining is not supported: commit {sequence} with {writes:?}");
    }
    /// Confirms one section of the oldest pipelined commit. Its bytes become part of the committed
    /// state if `apply_to_base` is set, and are discarded otherwise.
    fn confirm_pending(
        &mut self,
        sequence: CommitSequence,
        section: &Section<'_>,
        apply_to_base: bool,
    ) {
        unreachable!(
            "pipelining is not supported: commit {sequence} with {section:?}, {apply_to_base}"
        );
    }
    /// Undoes the pending writes of all pipelined commits, restoring the committed state.
    fn rollback_pending(&mut self) {
        unreachable!("pipelining is not supported");
    }
}
