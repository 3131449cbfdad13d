//! Discarded pages. They all share one image of zeros, which is copied on the first write.

use std::sync::{Arc, LazyLock};

use plurix_wire::message::PageRun;
use plurix_wire::{CommitNumber, PageBytes, PageNumber};

use super::{CHUNK_PAGES, PageTable, page_at, zeros};

static DISCARDED: LazyLock<Arc<PageBytes>> = LazyLock::new(zeros);

pub(super) fn is_discarded(bytes: &Arc<PageBytes>) -> bool {
    Arc::ptr_eq(bytes, &DISCARDED)
}

impl PageTable {
    /// The pages of `run` that were written and not discarded since, in ascending order. A page
    /// that is only on disk is included in any case.
    pub(crate) fn in_use(&self, run: PageRun) -> impl Iterator<Item = PageNumber> {
        let first = run.first.0 as usize;
        let end = first + run.count as usize;
        let mut stored = self.disk.stored.from(run.first).peekable();
        let chunks = (first / CHUNK_PAGES..end.div_ceil(CHUNK_PAGES)).filter(move |chunk| {
            let of = |page: &PageNumber| page.0 as usize / CHUNK_PAGES;
            while stored.next_if(|page| of(page) < *chunk).is_some() {}
            stored.peek().is_some_and(|page| of(page) == *chunk)
                || self.chunks.get(*chunk).is_some_and(Option::is_some)
        });
        let places = chunks.flat_map(move |chunk| {
            first.max(chunk * CHUNK_PAGES)..end.min((chunk + 1) * CHUNK_PAGES)
        });
        places.map(page_at).filter(|page| {
            let image = self.get(*page).map(|entry| &entry.image);
            match image.and_then(|image| image.bytes.as_ref()) {
                Some(bytes) => !is_discarded(bytes) || self.keepers.contains(*page),
                None => {
                    self.disk.stored.contains(*page)
                        || image.is_some_and(|image| !image.redo.is_empty())
                }
            }
        })
    }

    /// Resets `page` to zeros as of commit `number`, and releases its image.
    pub(crate) fn discard(&mut self, number: CommitNumber, page: PageNumber) {
        let released = self.replace(number, page, Arc::clone(&DISCARDED));
        self.discarded += u64::from(released.is_some());
    }
}
