//! Pages that outlive their view, so that a station which rolls back need not read them from the
//! checkpoint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use plurix_wire::message::peer::Pages;
use plurix_wire::{PAGE_BYTES, PageNumber};

use super::{Access, Inner, PageRange, View, byte_range, page_offset};

/// Number of pages that one fault makes writable after [`View::unprotect_around`].
const UNPROTECTED_PAGES: u32 = 64;

/// The pages that remain of a dropped view. Their memory is released as they are taken.
pub struct RetainedPages {
    inner: Arc<Inner>,
    /// The first page and the end of each range.
    ranges: BTreeMap<u64, u64>,
}

impl View {
    /// Makes `page` and its neighbors writable, with arbitrary contents. Calling this for each
    /// fault is an alternative to [`abandon`](Self::abandon) that keeps track of the untouched
    /// pages.
    pub fn unprotect_around(&mut self, page: PageNumber) {
        let first = PageNumber(page.0 / UNPROTECTED_PAGES * UNPROTECTED_PAGES);
        let block = PageRange::new(first, UNPROTECTED_PAGES).intersection(self.inner.all_pages());
        if block.is_none_or(|block| self.set_access(block, Access::Write).is_err()) {
            // If this fails too, the access faults again.
            let _ = self.abandon();
        }
    }

    /// Preserves those of the ascending `ranges` that are still read-only beyond the lifetime of
    /// this view. The application and the protocol must have stopped using the view.
    pub fn retain(&mut self, ranges: &[PageRange]) -> RetainedPages {
        let pages = ranges.iter().flat_map(|range| range.pages());
        self.retained = PageRange::coalesce(pages.filter(|it| self.access(*it) == Access::Read));
        let ranges = self.retained.iter();
        RetainedPages {
            inner: Arc::clone(&self.inner),
            ranges: ranges.map(|it| (it.first.0.into(), it.end())).collect(),
        }
    }

    /// Releases the memory between the retained pages, because the mappings outlive the view.
    pub(super) fn release_unretained(&self) {
        let (mut next, all) = (0, self.inner.page_count());
        let retained = self.retained.iter().map(|it| self.inner.page_indices(*it));
        for pages in retained.chain(std::iter::once(all..all)) {
            if next < pages.start && !self.retained.is_empty() {
                let access_control = self.inner.memory.access_control();
                access_control.discard(byte_range(next..pages.start));
            }
            next = pages.end;
        }
    }
}

impl RetainedPages {
    /// Removes and returns the retained pages within `range`, in ascending order.
    pub fn take(&mut self, range: PageRange) -> Vec<Pages> {
        let (first, end) = (u64::from(range.first.0), range.end());
        let before = self.ranges.range(..end).rev();
        let overlapping = before.take_while(|(_, to)| **to > first);
        let overlapping: Vec<_> = overlapping.map(|(from, to)| (*from, *to)).collect();
        let take = |(from, to): (u64, u64)| {
            self.ranges.remove(&from);
            let rest = [(from, first), (end, to)].into_iter();
            self.ranges.extend(rest.filter(|(from, to)| from < to));
            let (from, to) = (from.max(first), to.min(end));
            self.move_out(PageRange::new(PageNumber(from as u32), (to - from) as u32))
        };
        overlapping.into_iter().rev().map(take).collect()
    }

    fn move_out(&self, range: PageRange) -> Pages {
        let memory = &self.inner.memory;
        let mut bytes = vec![0; range.count as usize * PAGE_BYTES];
        for (page, into) in range.pages().zip(bytes.chunks_mut(PAGE_BYTES)) {
            for (word, into) in (memory.page(page_offset(page)).iter()).zip(into.as_chunks_mut().0)
            {
                *into = word.load(Ordering::Relaxed).to_ne_bytes();
            }
        }
        // If this fails, the memory is released when the last page has been taken.
        (memory.access_control()).discard(byte_range(self.inner.page_indices(range)));
        let bytes = bytes.into();
        Pages { range, bytes }
    }
}

impl std::fmt::Debug for RetainedPages {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ranges = self.ranges.len();
        write!(f, "RetainedPages({ranges} ranges)")
    }
}
