//! Page ownership for [`Coherence::Invalidate`](plurix_wire::Coherence::Invalidate). A page has an
//! owner while its current data exists only at that station.
//!
//! ```text
//!   at the leader ──commit without data──▶ owned ──needed elsewhere──▶ recalled ──▶ at the leader
//! ```
//!
//! **Invariants**
//! 1. A page has at most one owner. Another station's commit to the page waits for the write-back,
//!    so write-backs are applied in commit order.
//! 2. No commit modifies a page while it is being recalled, so the write-back brings the page fully
//!    up to date.
//! 3. The leader's frame holds the page as of just before the first commit that was not written
//!    back.

use std::collections::VecDeque;
use std::sync::Arc;

use plurix_wire::message::{PageCacheLines, PageRange, StreamItem};
use plurix_wire::{CommitNumber, PageNumber, Section};
use rustc_hash::FxHashMap;

use super::{PageTable, Slot, Waiter};
use crate::state_hash::Unordered;

/// Maximum number of pages per recall. Each recall is answered separately, so the first pages can
/// be forwarded while later ones are still arriving.
const RECALL_PAGES_MAX: usize = 64;

/// The station that has a page's dirty data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Owner {
    slot: Slot,
    /// The first commit whose data has not been written back.
    since: CommitNumber,
}

/// All pages that have an owner.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Owners {
    pub(super) pages: Unordered<FxHashMap<PageNumber, Owner>>,
    /// Recalls that have not been sent yet, each with whether another station needs the page.
    pending_recalls: VecDeque<(Slot, PageNumber, bool)>,
}

impl Owners {
    pub(super) fn contains(&self, page: PageNumber) -> bool {
        !self.pages.is_empty() && self.pages.contains_key(&page)
    }
}

impl PageTable {
    pub(crate) fn has_owned_pages(&self) -> bool {
        !self.owners.pages.is_empty()
    }

    /// Returns the owned pages in ascending order.
    pub(crate) fn owned_pages(&self) -> impl Iterator<Item = PageNumber> + use<> {
        let mut pages = Vec::from_iter(self.owners.pages.keys().copied());
        pages.sort_unstable();
        pages.into_iter()
    }

    pub(crate) fn owned_count(&self) -> usize {
        self.owners.pages.len()
    }

    /// Returns whether any page is being recalled from its owner.
    pub(crate) fn is_recall_pending(&self) -> bool {
        let mut pages = self.owners.pages.keys();
        pages.any(|page| self.loading.contains(*page))
    }

    /// Returns the pages that the member at `slot` owns.
    pub(crate) fn owned_by(&self, slot: Slot) -> impl Iterator<Item = PageNumber> {
        let is_own = move |page: &PageNumber| self.owners.pages[page].slot == slot;
        self.owned_pages().filter(is_own)
    }

    /// Returns the earliest commit of the member at `slot` that is not fully written back.
    pub(crate) fn first_missing(&self, slot: Slot) -> Option<CommitNumber> {
        let owners = self.owners.pages.values();
        let missing = owners.filter(|owner| owner.slot == slot);
        missing.map(|owner| owner.since).min()
    }

    /// Clears the owner of a page whose dirty data is lost, which undoes the lost writes. Returns
    /// the page's waiters.
    pub(crate) fn abandon_owned_page(&mut self, page: PageNumber) -> Vec<Waiter> {
        self.owners.pages.remove(&page);
        // Eviction takes a shared frame to be in use.
        if let Some(frame) = &mut self.entry(page).frame.bytes {
            Arc::make_mut(frame);
        }
        self.loading.take_waiters(page)
    }

    /// Returns whether the member at `slot` owns `page` and can modify it again without a
    /// write-back.
    pub(crate) fn is_exclusive_to(&self, page: PageNumber, slot: Slot) -> bool {
        let owner = self.owners.pages.get(&page);
        owner.is_some_and(|owner| owner.slot == slot) && !self.loading.contains(page)
    }

    /// Records that commit `number` modified these cache lines, and makes the member at `slot` the
    /// page's owner.
    pub(crate) fn set_owner(&mut self, slot: Slot, number: CommitNumber, changed: PageCacheLines) {
        self.begin_write(number, changed.page, changed.cache_lines);
        let (owners, since) = (&mut self.owners.pages, number);
        let known = owners.entry(changed.page).or_insert(Owner { slot, since });
        assert_eq!(known.slot, slot, "the page is owned by another station");
    }

    /// Queues a recall for every owned page.
    pub(crate) fn recall_all(&mut self) {
        self.load(self.owned_pages(), Waiter::Prefetch);
    }

    /// Recalls those of `pages` that are owned, for a station that will need them.
    pub(crate) fn recall_ahead(&mut self, pages: impl Iterator<Item = PageNumber>) {
        for page in pages {
            if self.owners.contains(page) && self.loading.add_waiter(page, Waiter::Prefetch) {
                self.recall(page, true);
            }
        }
    }

    /// Queues a recall of `page` from its owner.
    pub(super) fn recall(&mut self, page: PageNumber, is_shared: bool) {
        if let Some(owner) = self.owners.pages.get(&page) {
            let recall = (owner.slot, page, is_shared);
            self.owners.pending_recalls.push_back(recall);
        }
    }

    /// Queues the outstanding recalls of the member at `slot` again after it has reconnected.
    pub(crate) fn resend_recalls(&mut self, slot: Slot) {
        let mut recalled: Vec<_> = self.owned_by(slot).collect();
        recalled.retain(|page| self.loading.contains(*page));
        recalled
            .into_iter()
            .for_each(|page| self.recall(page, false));
    }

    /// Returns the next recall to send, and its recipient.
    pub(crate) fn next_recall(&mut self) -> Option<(Slot, StreamItem)> {
        let pending = &mut self.owners.pending_recalls;
        let &(slot, _, is_shared) = pending.front()?;
        let alike = pending.iter().take(RECALL_PAGES_MAX);
        let count = alike
            .take_while(|it| (it.0, it.2) == (slot, is_shared))
            .count();
        let mut pages: Vec<_> = pending.drain(..count).map(|it| it.1).collect();
        pages.sort_unstable();
        let ranges = PageRange::coalesce(pages);
        Some((slot, StreamItem::Recall { ranges, is_shared }))
    }

    /// Applies a write-back of the changes that the member at `slot` made to one page up to commit
    /// `through`. Returns the page's waiters if the page is now up to date. Duplicate write-backs
    /// are ignored.
    pub(crate) fn apply_write_back(
        &mut self,
        slot: Slot,
        through: CommitNumber,
        section: &Section<'_>,
    ) -> Option<Vec<Waiter>> {
        let page = section.page();
        let newest = self.version(page);
        let Some(owner) = self.owners.pages.get_mut(&page) else {
            // A team checkpoint may have replaced the page since it was recalled.
            let is_in_memory = !self.is_on_disk(page);
            return is_in_memory.then(|| self.loading.take_waiters(page));
        };
        if owner.slot != slot || through < owner.since {
            return None;
        }
        // This write-back covers only the commits up to `through`. The data of any later commit is
        // still at the owner.
        owner.since = through.next();
        let bytes = self.entry(page).frame.bytes.as_mut();
        let bytes = bytes.expect("an owned page is never evicted");
        section.apply(Arc::make_mut(bytes));
        if through < newest {
            return None;
        }
        self.owners.pages.remove(&page);
        Some(self.loading.take_waiters(page))
    }
}
