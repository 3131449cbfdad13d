//! Per-page state of the weak consistency protocol.

use plurix_wire::message::peer::Home;
use plurix_wire::{PageNumber, Rank};

use crate::team::pages::{Regions, group_by_value};

/// The state of a page on this station.
///
/// ```text
///  remote   Invalid ──fetch──► Requested ──pages──► Clean ──write──► Dirty ──flush──► Clean
///           Requested ──write notice──► RequestedStale ──pages──► Invalid
///           Clean ──write notice──► Invalid
///  home     Untouched ──access──► Exclusive ──remote fetch, checkpoint──► Shared
///           Untouched ──access──► Loading ──loaded from the checkpoint──► Shared
///           Shared ──write, no copies──► Exclusive
///           Shared ──write──► Written ──barrier──► Exclusive
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) enum State {
    /// This station has no valid copy, and the page may not have a home yet.
    #[default]
    Invalid,
    /// The page's home or contents have been requested.
    Requested,
    /// Requested, but a write notice has arrived since, so the reply may be stale.
    RequestedStale,
    /// A read-only copy.
    Clean,
    /// A writable copy with a twin.
    Dirty,
    /// A home page that is not yet in memory.
    Untouched,
    /// A home page that has been requested from the checkpoint.
    Loading,
    /// A home page without remote copies, which is writable without tracking.
    Exclusive,
    /// A read-only home page that may have remote copies.
    Shared,
    /// A writable home page that may have remote copies and needs a write notice.
    Written,
}

impl State {
    pub(super) fn is_home(self) -> bool {
        self.is_resident() || matches!(self, Self::Untouched | Self::Loading)
    }

    /// Returns whether the page is homed here and in memory.
    pub(super) fn is_resident(self) -> bool {
        matches!(self, Self::Exclusive | Self::Shared | Self::Written)
    }
}

/// The page table entry of a weak page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Entry {
    pub(super) state: State,
    /// The rank of the home plus one, or zero if the home is unknown.
    home: u16,
}

impl Entry {
    pub(super) fn home(self) -> Option<Rank> {
        self.home.checked_sub(1).map(Rank)
    }

    pub(super) fn set_home(&mut self, rank: Rank) {
        self.home = rank.0 + 1;
    }

    /// Creates the entry for a page of a new region.
    pub(super) fn new(home: Option<Rank>, own_rank: Rank) -> Self {
        let state = match home == Some(own_rank) {
            true => State::Untouched,
            false => State::Invalid,
        };
        let home = home.map_or(0, |rank| rank.0 + 1);
        Self { state, home }
    }
}

/// The weak regions and their page table.
pub(super) type WeakRegions = Regions<Entry>;

impl WeakRegions {
    /// Returns whether `page` is in a weak region and in `state`.
    pub(super) fn has_state(&self, page: PageNumber, state: State) -> bool {
        self.get(page).is_some_and(|entry| entry.state == state)
    }

    pub(super) fn set(&mut self, page: PageNumber, state: State) {
        if let Some(entry) = self.get_mut(page) {
            entry.state = state;
        }
    }

    /// Changes those of `pages` that are in the state `from` to the state `to`, and returns them.
    pub(super) fn transition(
        &mut self,
        pages: impl Iterator<Item = PageNumber>,
        from: State,
        to: State,
    ) -> Vec<PageNumber> {
        let changed = self.select(pages, |entry| entry.state == from);
        self.set_all(changed.iter().copied(), to);
        changed
    }

    pub(super) fn set_all(&mut self, pages: impl IntoIterator<Item = PageNumber>, state: State) {
        pages.into_iter().for_each(|page| self.set(page, state));
    }
}

/// Compacts ascending pages and their homes into the fewest ranges.
pub(super) fn compact_homes(pages: &[(PageNumber, Rank)]) -> Vec<Home> {
    let homes = group_by_value(pages).map(|(range, &rank)| Home { range, rank });
    homes.collect()
}
