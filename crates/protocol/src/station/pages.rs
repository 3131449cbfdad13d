//! What a station must be able to do with its pages.

use plurix_wire::message::PageRange;
use plurix_wire::{CommitSequence, PageBytes, PageNumber, Section, WriteSet};

/// Memory into which missing pages can be put while a transaction runs.
pub trait InstallPages {
    /// Makes an absent page present with these bytes.
    fn install(&self, page: PageNumber, bytes: &PageBytes);
    /// Makes an absent page present, all zero.
    fn install_zero(&self, page: PageNumber);
    /// These pages are on their way: there is time to have memory for them.
    fn prepare(&self, range: PageRange) {
        let _ = range;
    }
}

/// Memory between transactions.
pub trait PageMemory: InstallPages {
    /// Writes all runs of the section into a present page.
    fn apply(&mut self, section: &Section<'_>);
    /// Makes a present page absent.
    fn evict(&mut self, page: PageNumber);
    /// Makes the pages of a run absent, all of which may be present.
    fn evict_range(&mut self, range: PageRange) {
        range.pages().for_each(|page| self.evict(page));
    }
    /// At most `max_pages` present pages that the station can best do without; none if nobody keeps a
    /// record of what is used.
    fn eviction_candidates(&mut self, max_pages: usize) -> Vec<PageNumber> {
        let _ = max_pages;
        Vec::new()
    }
    /// The transaction's bytes stay.
    fn finish(&mut self);
    /// The transaction's bytes are replaced by those before it.
    fn rollback(&mut self);
    /// The transaction's bytes stay, as those of a request in flight; `writes` are all of them. What
    /// is applied from now on goes beneath.
    /// Those who never have requests in flight need not have this, nor the two below.
    fn finish_pending(&mut self, sequence: CommitSequence, writes: &WriteSet) {
        unreachable!("request {sequence} with {writes:?} is in flight");
    }
    /// One section of the oldest request in flight is settled: its bytes belong to what lies beneath,
    /// or to nothing at all if they are not to be `apply_to_base` there.
    fn confirm_pending(
        &mut self,
        sequence: CommitSequence,
        section: &Section<'_>,
        apply_to_base: bool,
    ) {
        unreachable!("request {sequence} with {section:?}, {apply_to_base}, is in flight");
    }
    /// The bytes of all requests in flight are replaced by what lies beneath.
    fn rollback_pending(&mut self) {
        unreachable!("something is in flight");
    }
}
