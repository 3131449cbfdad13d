//! Who may have copies of the pages that are kept here.

use plurix_wire::message::PageRange;
use plurix_wire::{PageNumber, Rank, RankSet};
use rustc_hash::FxHashMap;

/// A set of ranks for each page that somebody fetched; never asked for its order.
#[derive(Debug, Clone, Default)]
pub(super) struct Copysets(FxHashMap<PageNumber, RankSet>);

impl Copysets {
    pub(super) fn add(&mut self, page: PageNumber, rank: Rank) {
        self.0.entry(page).or_default().insert(rank);
    }

    /// Forgets all, and returns them.
    pub(super) fn take(&mut self, page: PageNumber) -> RankSet {
        self.0.remove(&page).unwrap_or_default()
    }

    /// Forgets all but `rank`; returns whether that has one.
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

/// Runs of pages, ascending, of which the same ranks have copies, or had.
pub(super) fn group_by_copyset(
    pages: &[(PageNumber, RankSet)],
) -> impl Iterator<Item = (PageRange, &RankSet)> {
    let groups = pages.chunk_by(|one, next| one.0.0 + 1 == next.0.0 && one.1 == next.1);
    groups.map(|group| (PageRange::new(group[0].0, group.len() as u32), &group[0].1))
}

/// Who shares a page, as whoever keeps it knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sharing {
    /// The program there may store without anybody's notice.
    pub is_exclusive: bool,
    /// Who may have copies.
    pub copyset: RankSet,
}
