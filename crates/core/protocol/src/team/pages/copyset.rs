//! Copysets: the stations that may cache each page of which this station is the home or owner.

use plurix_wire::{PageNumber, Rank, RankSet};
use rustc_hash::FxHashMap;

/// The copyset of every page that has been fetched. The map is never iterated, so its order cannot
/// affect the protocol.
#[derive(Debug, Clone, Default)]
pub(super) struct Copysets(FxHashMap<PageNumber, RankSet>);

impl Copysets {
    pub(super) fn add(&mut self, page: PageNumber, rank: Rank) {
        self.0.entry(page).or_default().insert(rank);
    }

    /// Clears the copyset of `page` and returns it.
    pub(super) fn take(&mut self, page: PageNumber) -> RankSet {
        self.0.remove(&page).unwrap_or_default()
    }

    /// Removes all stations except `rank` from the copyset of `page`, and returns whether `rank`
    /// has a copy.
    pub(super) fn retain_only(&mut self, page: PageNumber, rank: Option<Rank>) -> bool {
        let all = self.take(page);
        let kept = rank.filter(|rank| all.contains(*rank));
        kept.inspect(|rank| self.add(page, *rank)).is_some()
    }

    pub(super) fn has_copies(&self, page: PageNumber) -> bool {
        self.0.contains_key(&page)
    }

    pub(super) fn get(&self, page: PageNumber) -> RankSet {
        self.0.get(&page).cloned().unwrap_or_default()
    }
}

/// The sharing state of a page, as known to its home or owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sharing {
    /// Whether the program on the home or owner can write the page without a fault or a write
    /// notice.
    pub is_exclusive: bool,
    /// The stations that may have a copy.
    pub copyset: RankSet,
}
