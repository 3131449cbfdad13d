//! Keepers: which pages have their newest bytes at a station, in a heap of
//! [`Coherence::Invalidate`](plurix_wire::Coherence::Invalidate).
//!
//! ```text
//!   here ──a commit that keeps its bytes──▶ at its station ──somebody needs the page──▶ recalled ──▶ here
//! ```
//!
//! **Invariants**
//! 1. A page has one keeper. Another station's commit that writes it waits until the bytes are here, so that each
//!    byte comes back in the order of the commits.
//! 2. While a page is recalled nobody commits to it. What comes is then all that is missing.
//! 3. The bytes here are those of the commit before the first that was kept.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use plurix_wire::message::PageCacheLines;
use plurix_wire::{CommitNumber, PageNumber, Section};

use super::{PageTable, Slot, Waiter, zeros};

/// Who has what a page lacks here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Owner {
    slot: Slot,
    /// The first commit that is missing here.
    since: CommitNumber,
}

/// The pages that are not here.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Owners {
    pages: BTreeMap<PageNumber, Owner>,
    /// Those that their keepers have not been asked for yet.
    pending_recalls: VecDeque<(Slot, PageNumber)>,
}

impl Owners {
    pub(super) fn contains(&self, page: PageNumber) -> bool {
        !self.pages.is_empty() && self.pages.contains_key(&page)
    }
}

impl PageTable {
    /// Whether any page is with a station.
    pub(crate) fn has_owned_pages(&self) -> bool {
        !self.owners.pages.is_empty()
    }

    /// The pages that are with stations.
    pub(crate) fn owned_pages(&self) -> impl Iterator<Item = PageNumber> {
        self.owners.pages.keys().copied()
    }

    /// How many pages are with stations.
    pub(crate) fn owned_count(&self) -> usize {
        self.owners.pages.len()
    }

    /// Whether a station is asked for a page.
    pub(crate) fn is_recall_pending(&self) -> bool {
        let mut pages = self.owners.pages.keys();
        pages.any(|page| self.loading.contains(*page))
    }

    /// The pages that are with the member at `slot`.
    pub(crate) fn owned_by(&self, slot: Slot) -> impl Iterator<Item = PageNumber> {
        let pages = self.owners.pages.iter();
        pages
            .filter(move |(_, owner)| owner.slot == slot)
            .map(|(page, _)| *page)
    }

    /// The first commit of the member at `slot` of which bytes are missing here.
    pub(crate) fn first_missing(&self, slot: Slot) -> Option<CommitNumber> {
        let owners = self.owners.pages.values();
        let missing = owners.filter(|owner| owner.slot == slot);
        missing.map(|owner| owner.since).min()
    }

    /// What is missing of `page` will never come: it is as if it had not been written. Returns who waits for it.
    pub(crate) fn abandon_owned_page(&mut self, page: PageNumber) -> Vec<Waiter> {
        self.owners.pages.remove(&page);
        self.loading.take_waiters(page)
    }

    /// Whether the member at `slot` can go on to change `page` without showing it to anybody.
    pub(crate) fn is_exclusive_to(&self, page: PageNumber, slot: Slot) -> bool {
        let owner = self.owners.pages.get(&page);
        owner.is_some_and(|owner| owner.slot == slot) && !self.loading.contains(page)
    }

    /// Commit `number` of the member at `slot` has changed lines whose bytes stay there.
    pub(crate) fn set_owner(&mut self, slot: Slot, number: CommitNumber, changed: PageCacheLines) {
        let page = changed.page;
        let (lines, is_fresh) = self.track_cache_lines(page);
        if self.entry(page).frame.bytes.is_none() {
            self.touch(page);
        }
        self.preserve_for_checkpoint(page);
        let entry = self.entry(page);
        let previous = std::mem::replace(&mut entry.last_write.number, number);
        assert!(previous < number, "commits must be applied in order");
        let is_new = entry.frame.bytes.is_none();
        entry.frame.bytes.get_or_insert_with(zeros);
        self.count_new_page(is_new);
        let baseline = is_fresh.then_some(previous);
        self.cache_line_writers
            .record(lines, baseline, changed.cache_lines, number);
        let owner = Owner {
            slot,
            since: number,
        };
        let known = self.owners.pages.entry(page).or_insert(owner);
        assert_eq!(known.slot, slot, "a page has one keeper");
    }

    /// A commit has replaced all of `page`: what its keeper has is of no use any more.
    pub(super) fn clear_owner(&mut self, page: PageNumber) {
        self.owners.pages.remove(&page);
    }

    /// Has the keepers of all pages asked for them.
    pub(crate) fn recall_all(&mut self) {
        let pages: Vec<_> = self.owners.pages.keys().copied().collect();
        self.load(pages.into_iter(), Waiter::Prefetch);
    }

    /// Whoever keeps `page` is to be asked for it.
    pub(super) fn recall(&mut self, page: PageNumber) {
        if let Some(owner) = self.owners.pages.get(&page) {
            self.owners.pending_recalls.push_back((owner.slot, page));
        }
    }

    /// The member at `slot` has a new connection: it is asked once more for what it was asked for.
    pub(crate) fn resend_recalls(&mut self, slot: Slot) {
        let pages: Vec<_> = self.owned_by(slot).collect();
        let recalled = pages
            .into_iter()
            .filter(|page| self.loading.contains(*page));
        self.owners
            .pending_recalls
            .extend(recalled.map(|page| (slot, page)));
    }

    /// The next page that is wanted, and whose keeper has to be told.
    pub(crate) fn next_recall(&mut self) -> Option<(Slot, PageNumber)> {
        self.owners.pending_recalls.pop_front()
    }

    /// The member at `slot` tells what its commits up to `through` have changed in a page; returns who waits for that,
    /// if it was all. What was said before, and did not come the first time, is passed over.
    pub(crate) fn apply_write_back(
        &mut self,
        slot: Slot,
        through: CommitNumber,
        section: &Section<'_>,
    ) -> Option<Vec<Waiter>> {
        let page = section.page();
        let newest = self.version(page);
        let Some(owner) = self.owners.pages.get_mut(&page) else {
            // A recovery line may have replaced it since it was asked for.
            let is_in_memory = !self.is_on_disk(page);
            return is_in_memory.then(|| self.loading.take_waiters(page));
        };
        if owner.slot != slot || through < owner.since {
            return None;
        }
        // Later commits of the same station are still to come.
        owner.since = through.next();
        let bytes = self.entry(page).frame.bytes.as_mut();
        let bytes = bytes.expect("what changes stays in memory");
        section.apply(Arc::make_mut(bytes));
        if through < newest {
            return None;
        }
        self.owners.pages.remove(&page);
        Some(self.loading.take_waiters(page))
    }
}
