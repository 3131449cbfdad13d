//! Discarded pages. They all share one zero-filled frame, which is copied on the first write.

use std::sync::{Arc, LazyLock};

use plurix_wire::message::PageRange;
use plurix_wire::{CommitNumber, PageBytes, PageNumber};

use super::{CHUNK_PAGES, PageTable, page_at, zeros};

static DISCARDED: LazyLock<Arc<PageBytes>> = LazyLock::new(zeros);

pub(super) fn is_discarded(bytes: &Arc<PageBytes>) -> bool {
    Arc::ptr_eq(bytes, &DISCARDED)
}

impl PageTable {
    /// Returns the pages of `range` that were written and not discarded since, in ascending order.
    /// A page that is only on disk is always included.
    pub(crate) fn in_use(&self, range: PageRange) -> impl Iterator<Item = PageNumber> {
        let first = range.first.0 as usize;
        let end = first + range.count as usize;
        let mut stored = self.disk.stored.iter_from(range.first).peekable();
        let chunks = (first / CHUNK_PAGES..end.div_ceil(CHUNK_PAGES)).filter(move |chunk| {
            let chunk_of = |page: &PageNumber| page.0 as usize / CHUNK_PAGES;
            while stored.next_if(|page| chunk_of(page) < *chunk).is_some() {}
            stored.peek().is_some_and(|page| chunk_of(page) == *chunk)
                || self.chunks.get(*chunk).is_some_and(Option::is_some)
        });
        let indices = chunks.flat_map(move |chunk| {
            first.max(chunk * CHUNK_PAGES)..end.min((chunk + 1) * CHUNK_PAGES)
        });
        indices.map(page_at).filter(|page| {
            let frame = self.get(*page).map(|entry| &entry.frame);
            match frame.and_then(|frame| frame.bytes.as_ref()) {
                Some(bytes) => !is_discarded(bytes) || self.owners.contains(*page),
                None => {
                    self.disk.stored.contains(*page)
                        || frame.is_some_and(|frame| !frame.redo.is_empty())
                }
            }
        })
    }

    /// Resets `page` to zeros as of commit `number`, and releases its frame.
    pub(crate) fn discard(&mut self, number: CommitNumber, page: PageNumber) {
        let released = self.replace(number, page, Arc::clone(&DISCARDED));
        self.discarded += u64::from(released.is_some());
    }
}
