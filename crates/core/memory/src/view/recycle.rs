//! Reuses the memory of a failed membership epoch's view in the next epoch.
//!
//! A station that rolls back usually loads the same pages as before. Overwriting them in place
//! takes a third of the time of releasing and allocating them, and pages that still have the
//! contents of the checkpoint need not be read at all.
//!
//! A page of the previous view is a *leftover* until it is filled again. It is *retained* if its
//! contents are still of use, and *stale* otherwise.
//!
//! **Invariant**: a retained page has the contents that it had when the view was recycled.

use std::collections::BTreeMap;
use std::sync::Arc;

use plurix_wire::message::peer::Pages;
use plurix_wire::team_manifest::subtract;
use plurix_wire::{PAGE_BYTES, PageNumber};

use super::{Access, Inner, Mechanism, PageRange, View, byte_range};

/// Number of pages that one fault makes writable after [`View::unprotect_around`].
const UNPROTECTED_PAGES: u32 = 64;
/// Number of newly allocated pages for which stale pages are released in one step.
const RELEASE_BATCH_PAGES: u32 = 256;

/// The pages of the previous view that have not been filled again.
#[derive(Default)]
pub(super) struct Leftovers {
    retained: RangeSet,
    stale: RangeSet,
    /// Number of pages that have been allocated since stale pages were last released.
    allocated: u32,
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

    /// Moves the memory to a new view, in which all pages are inaccessible and must be filled
    /// before their use. It retains those of the ascending `unchanged` pages that are still
    /// read-only. The application and the protocol must have stopped using this view, which is left
    /// with a single page.
    ///
    /// Returns `None` if a [handle](Self::handle) still exists, or if a system call fails.
    pub fn recycle(&mut self, unchanged: &[PageRange]) -> Option<Self> {
        let unchanged = unchanged.iter().flat_map(|range| range.pages());
        let retained = PageRange::coalesce(unchanged.filter(|it| self.access(*it) == Access::Read));
        let filled = self.filled.ranges();

        let placeholder = Self::with_mechanism(PAGE_BYTES, Mechanism::Emulated).ok()?;
        let inner = Arc::clone(&std::mem::replace(self, placeholder).inner);
        let Inner {
            memory, mechanism, ..
        } = Arc::into_inner(inner)?;
        memory.access_control().protect_all().ok()?;
        let mut view = Self::with_memory(memory, mechanism).ok()?;

        // The workers of a failed team may have touched pages that were never filled.
        for gap in subtract(&[view.inner.all_pages()], &filled) {
            view.release(gap);
        }
        for page in filled.iter().flat_map(|range| range.pages()) {
            view.filled.insert(page);
        }
        view.leftovers.stale = RangeSet::of(&subtract(&filled, &retained));
        view.leftovers.retained = RangeSet::of(&retained);
        Some(view)
    }

    /// Returns copies of the retained pages within `range`, in ascending order.
    #[must_use]
    pub fn copy_retained(&self, range: PageRange) -> Vec<Pages> {
        let copy = |range| Pages {
            range,
            bytes: self.copy_range(range),
        };
        let parts = self.leftovers.retained.within(range);
        parts.into_iter().map(copy).collect()
    }

    /// Returns the retained pages within `range`, in ascending order.
    #[must_use]
    pub fn retained(&self, range: PageRange) -> Vec<PageRange> {
        self.leftovers.retained.within(range)
    }

    /// Declares that the contents of the retained pages are of no use.
    pub fn forget_retained(&mut self) {
        let Leftovers {
            retained, stale, ..
        } = &mut self.leftovers;
        stale.0.append(&mut retained.0);
    }

    /// Returns whether any page of the previous view has been neither filled again nor released.
    #[must_use]
    pub fn has_leftovers(&self) -> bool {
        !self.leftovers.retained.0.is_empty() || !self.leftovers.stale.0.is_empty()
    }

    /// Releases the memory of up to `max_pages` pages that are left over and not retained.
    pub fn release_stale(&mut self, mut max_pages: u32) {
        while let Some(range) = self.leftovers.stale.pop_last(max_pages) {
            max_pages -= range.count;
            self.release(range);
        }
    }

    /// Must be called before `range` is filled. Trades stale pages for those that will be
    /// allocated, so that a station whose pages have changed does not need memory for both.
    pub(super) fn before_fill(&mut self, range: PageRange) {
        if !self.has_leftovers() {
            return;
        }
        self.leftovers.retained.remove(range);
        self.leftovers.stale.remove(range);
        let allocated = range.pages().filter(|page| !self.filled.contains(*page));
        self.leftovers.allocated += allocated.count() as u32;
        if self.leftovers.allocated >= RELEASE_BATCH_PAGES {
            let pages = std::mem::take(&mut self.leftovers.allocated);
            self.release_stale(pages);
        }
    }

    fn release(&mut self, range: PageRange) {
        let bytes = byte_range(self.inner.page_indices(range));
        // If this fails, the memory is released with the view.
        if self.inner.memory.access_control().discard(bytes) {
            self.filled.remove(range);
        }
    }
}

/// Disjoint ranges of pages, as a map from the first page to the end.
#[derive(Default)]
struct RangeSet(BTreeMap<u64, u64>);

impl RangeSet {
    fn of(ranges: &[PageRange]) -> Self {
        let bounds = ranges.iter().map(|it| (it.first.0.into(), it.end()));
        Self(bounds.collect())
    }

    /// Returns the bounds of the ranges that overlap `range`, in descending order.
    fn overlapping(&self, range: PageRange) -> Vec<(u64, u64)> {
        let before = self.0.range(..range.end()).rev();
        let overlapping = before.take_while(|(_, end)| **end > range.first.0.into());
        overlapping.map(|(first, end)| (*first, *end)).collect()
    }

    /// Returns the parts of the set that are in `range`, in ascending order.
    fn within(&self, range: PageRange) -> Vec<PageRange> {
        let bounds = self.overlapping(range).into_iter().rev();
        let whole = bounds.filter_map(|(first, end)| PageRange::between(first, end));
        whole.filter_map(|it| it.intersection(range)).collect()
    }

    fn remove(&mut self, range: PageRange) {
        for (first, end) in self.overlapping(range) {
            self.0.remove(&first);
            let rest = [(first, range.first.0.into()), (range.end(), end)];
            self.0
                .extend(rest.into_iter().filter(|(from, to)| from < to));
        }
    }

    /// Removes and returns the last pages of the last range, but at most `max_pages`.
    fn pop_last(&mut self, max_pages: u32) -> Option<PageRange> {
        let (&first, &end) = self.0.last_key_value()?;
        let range = PageRange::between(first.max(end.saturating_sub(max_pages.into())), end)?;
        self.remove(range);
        Some(range)
    }
}
