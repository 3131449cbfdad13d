//! Copysets: the stations that may cache each page of which this station is the home or owner.

use plurix_wire::message::PageRange;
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

/// Groups ascending pages into contiguous ranges with equal copysets.
pub(super) fn group_by_copyset(
    pages: &[(PageNumber, RankSet)],
) -> impl Iterator<Item = (PageRange, &RankSet)> {
    let groups = pages.chunk_by(|one, next| one.0.0 + 1 == next.0.0 && one.1 == next.1);
    groups.map(|group| (PageRange::new(group[0].0, group.len() as u32), &group[0].1))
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
