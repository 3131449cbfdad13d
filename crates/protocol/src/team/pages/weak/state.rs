//! What a station knows of each weak page.

use plurix_wire::message::peer::Home;
use plurix_wire::{PageNumber, Rank};

use super::super::regions::Regions;

/// Where a page is, as this station sees it.
///
/// ```text
///  elsewhere    Void ──ask──► Asked ──pages──► Clean ──store──► Dirty ──publish──► Clean
///                 ▲             │ lock         │
///                 ├──pages── Invalidated       │ others wrote it
///                 └────────────────────────────┘
///  here         Blank ──touch──► Open ──served, cut──► Shared ──store──► Written
///                 │                ▲                     ▲ │ store, no copies │ barrier
///                 │                └─────────────────────┼─┴──────────────────┘
///                 └──touch──► Loading ──of a line────────┘
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) enum State {
    /// Nothing is here, and perhaps nobody knows where it is.
    #[default]
    Invalid,
    /// Its home, or its bytes, have been asked for.
    Requested,
    /// As `Requested`; what arrives may be out of date already.
    RequestedStale,
    /// A copy; the program may load.
    Clean,
    /// A copy with a twin; the program may store.
    Dirty,
    /// This is its home, and memory has nothing of it yet.
    Untouched,
    /// As `Untouched`, and its bytes have been asked of the recovery line.
    Loading,
    /// This is its home, nobody has a copy, and the program may store unseen.
    Exclusive,
    /// This is its home, others may have copies, and the program may load.
    Shared,
    /// As `Shared`, and the program has stored since others were told.
    Written,
}

impl State {
    pub(super) fn is_home(self) -> bool {
        matches!(
            self,
            Self::Untouched | Self::Loading | Self::Exclusive | Self::Shared | Self::Written
        )
    }

    /// Whether this is its home, and memory has it.
    pub(super) fn is_resident(self) -> bool {
        matches!(self, Self::Exclusive | Self::Shared | Self::Written)
    }
}

/// What is known of one page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Entry {
    pub(super) state: State,
    /// The rank of its home plus one; zero if that is not known here.
    home: u16,
}

impl Entry {
    pub(super) fn home(self) -> Option<Rank> {
        self.home.checked_sub(1).map(Rank)
    }

    pub(super) fn set_home(&mut self, rank: Rank) {
        self.home = rank.0 + 1;
    }

    /// Of a page of a new region, which is blank if its home is `own_rank`.
    pub(super) fn new(home: Option<Rank>, own_rank: Rank) -> Self {
        let state = match home == Some(own_rank) {
            true => State::Untouched,
            false => State::Invalid,
        };
        let home = home.map_or(0, |rank| rank.0 + 1);
        Self { state, home }
    }
}

/// All weak regions.
pub(super) type WeakRegions = Regions<Entry>;

impl WeakRegions {
    /// Whether a page is in this state.
    pub(super) fn has_state(&self, page: PageNumber, state: State) -> bool {
        self.get(page).is_some_and(|entry| entry.state == state)
    }

    pub(super) fn set(&mut self, page: PageNumber, state: State) {
        if let Some(entry) = self.get_mut(page) {
            entry.state = state;
        }
    }

    pub(super) fn set_all(&mut self, pages: impl IntoIterator<Item = PageNumber>, state: State) {
        pages.into_iter().for_each(|page| self.set(page, state));
    }
}

/// The homes of pages, which ascend, in the fewest runs.
pub(super) fn compact_homes(pages: impl IntoIterator<Item = (PageNumber, Rank)>) -> Vec<Home> {
    let mut homes: Vec<Home> = Vec::new();
    for (page, rank) in pages {
        match homes.last_mut() {
            Some(home) if home.rank == rank && home.range.first.0 + home.range.count == page.0 => {
                home.range.count += 1;
            }
            _ => homes.push(Home {
                range: page.into(),
                rank,
            }),
        }
    }
    homes
}
