//! Weak pages: what is written before a release is seen after the acquire that follows it, and plain loads and
//! stores cost nothing where nobody else has a copy.
//!
//! ```text
//!   access ──► regions, copies ── Fetch ────► home: protects, copies, remembers who
//!     ready ◄── fills           ◄── Pages ───
//!   release ─► differences from twins ─ Changes ─► home: applies them
//!              who wrote what ───────────────────► Notices, at the coordinator
//!   acquire ─► drops what others wrote ◄──────────
//!              awaits what it reads always ◄─ Pages ── home, when the barrier has opened
//! ```
//!
//! After Mome (Jégou, "Implementation of page management in Mome", CCGRID 2003) and Munin's
//! multiple-writer protocol (Carter, Bennett, Zwaenepoel, SOSP 1991). Each page has a home, which applies
//! what others changed, byte by byte; so two stations may write different bytes of a page between two
//! barriers and both survive. What nobody else has a copy of costs nothing: its home loads and stores
//! unseen.
//!
//! **Invariants**
//! 1. A page that its home may store to unseen (`Open` in `state.rs`) has no copy elsewhere, but for
//!    copies that are dropped before a worker of their station runs again.
//! 2. Between the release of a barrier and the next arrival, a copy holds all that was written before
//!    that barrier.
//! 3. Whoever serves a fetch of interval `n` has applied all changes of the intervals before.
//! 4. The grant of a lock names each page that was written under it, or before that by whoever held it, since
//!    the receiver was last told.

mod access;
mod barrier;
mod checks;
mod notices;
mod publish;
mod pushes;
mod serve;
mod state;

use std::collections::VecDeque;

use plurix_wire::message::PageRun;
use plurix_wire::message::peer::{
    FromCoordinator, Pages, ToCoordinator, ToPeer, WeakArrival, WeakMessage, WeakRelease,
};
use plurix_wire::{PageNumber, Rank};

use super::super::{Context, Error};
use super::copies::Copies;
use super::streams::Streams;
use super::tally::Tally;
use super::trails::Trail;
use super::{Access, PageProtocol, Region, ReleaseProtocol, Settings, Sharing, View};
use crate::page_set::PageSet;
pub(in crate::team) use notices::Notices;
use publish::{Kept, Published};
use pushes::Pushes;
use state::{Entry, State, WeakRegions};

/// The protocol of weak pages at work.
pub(in crate::team) struct Weak<'a, V> {
    pub(in crate::team) pages: &'a mut WeakPages,
    pub(in crate::team) context: &'a mut Context<V>,
}

/// What a station knows of weak pages.
#[derive(Debug, Clone, Default)]
pub(in crate::team) struct WeakPages {
    settings: Settings,
    regions: WeakRegions,
    copies: Copies,
    /// Ways through misses that are no walks.
    trail: Trail,
    /// Walks that miss pages,
    misses: Streams,
    /// and those that store.
    stores: Streams,
    published: Published,
    pushes: Pushes,
    /// Pages whose homes or bytes have been asked for.
    asked: u64,
    /// What is asked for ahead of need, as soon as there is room for it under way.
    wished: VecDeque<PageRun>,
    /// Fetches of pages that are not known to be kept here, or have yet to come from the recovery line.
    waiting: Vec<(Rank, PageRun)>,
    /// Pages that have come from others so far.
    pub(super) fetched: Tally,
}

impl WeakPages {
    pub(in crate::team) fn new(rank: Rank, size: u16, settings: Settings) -> Self {
        Self {
            settings,
            regions: WeakRegions::new(rank, size),
            published: Published::new(size),
            ..Self::default()
        }
    }

    pub(in crate::team) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Whether more is asked for as soon as something has come.
    pub(in crate::team) fn is_wishing(&self) -> bool {
        !self.wished.is_empty()
    }

    /// Of how many pages of each region the station was told.
    pub(super) fn told(&self) -> impl Iterator<Item = (PageRun, u64)> {
        self.regions.told()
    }

    pub(super) fn is_apart_from(&self, region: &Region) -> bool {
        self.regions.is_apart(region)
    }

    pub(super) fn add_region(&mut self, region: Region) {
        let here = self.regions.rank;
        self.regions.add(region, |home, _| Entry::fresh(home, here));
    }

    pub(super) fn sharing(&self, page: PageNumber) -> Option<Sharing> {
        let entry = self.regions.get(page)?;
        entry.state.is_home().then(|| Sharing {
            is_unseen: entry.state == State::Open,
            copies: self.copies.of(page),
        })
    }

    /// What is known of a page that a message of `from` is about.
    fn entry(&self, from: Rank, page: PageNumber) -> Result<Entry, Error> {
        let entry = self.regions.get(page);
        entry.ok_or(Error::Violation(from, "a page of no weak region"))
    }
}

impl<V: View> PageProtocol for Weak<'_, V> {
    type Message = WeakMessage;

    fn is_sound(&self, message: &ToPeer) -> bool {
        match message {
            ToPeer::Weak(message) => match message {
                WeakMessage::Claim { run, .. } | WeakMessage::Fetch { run, .. } => {
                    self.pages.regions.hold(*run)
                }
                WeakMessage::Claimed(homes) => self.pages.are_homes(homes),
                WeakMessage::Pages { pages, .. } => self.pages.regions.hold(pages.run),
                WeakMessage::Changes(_) | WeakMessage::Applied(_) => true,
            },
            ToPeer::ToCoordinator(ToCoordinator::Arrive(arrive)) => {
                self.pages.is_arrival(&arrive.weak)
            }
            ToPeer::FromCoordinator(FromCoordinator::Release(release)) => {
                self.pages.is_release(&release.weak)
            }
            ToPeer::ToCoordinator(
                ToCoordinator::HandBack { written, .. } | ToCoordinator::Raise { written, .. },
            )
            | ToPeer::FromCoordinator(
                FromCoordinator::Grant { written, .. } | FromCoordinator::Raised { written, .. },
            ) => self.pages.are_pages(written),
            ToPeer::ToCoordinator(_) | ToPeer::FromCoordinator(_) => true,
            ToPeer::Sequential(_)
            | ToPeer::Apart(_)
            | ToPeer::Leave
            | ToPeer::GiveUp
            | ToPeer::Heartbeat => true,
        }
    }

    fn access(&mut self, page: PageNumber, wants: Access) -> Result<bool, Error> {
        let entry = self.pages.regions.get(page).ok_or(Error::NoRegion(page))?;
        match entry.state {
            State::Void => {
                self.ask_unit(page);
                // What this station manages itself, it has claimed by now.
                match self.pages.regions.is(page, State::Blank) {
                    true => self.access(page, wants),
                    false => Ok(false),
                }
            }
            State::Asked | State::Invalidated | State::Loading => Ok(false),
            State::Blank => {
                self.begin(page);
                self.access(page, wants)
            }
            State::Clean | State::Shared if wants == Access::Write => {
                self.open(page, entry.state);
                Ok(true)
            }
            State::Clean | State::Dirty | State::Open | State::Shared | State::Written => Ok(true),
        }
    }

    fn take(&mut self, from: Rank, message: WeakMessage) -> Result<(), Error> {
        match message {
            WeakMessage::Claim { run, .. } => self.claim(from, run),
            WeakMessage::Claimed(homes) => self.claimed(from, &homes),
            WeakMessage::Fetch {
                run, subscription, ..
            } => {
                self.pages.pushes.note_asked(from, run, subscription);
                self.fetch(from, run)
            }
            WeakMessage::Pages { pages, .. } => self.take_pages(from, &pages),
            WeakMessage::Changes(changes) => self.changes(from, &changes),
            WeakMessage::Applied(count) => self.pages.published.note_applied(from, count),
        }
    }

    fn loaded(&mut self, pages: &Pages) -> Result<(), Error> {
        let is_loading = |page: &PageNumber| self.pages.regions.is(*page, State::Loading);
        let came: Vec<PageNumber> = pages.run.pages().filter(is_loading).collect();
        self.bring(came, pages, State::Shared);
        self.serve_waiting()
    }

    fn rests(&mut self) -> bool {
        self.pages.wished.clear();
        self.pages.trail.end();
        self.pages.asked == 0
    }

    fn cut(&mut self, changed: Option<&PageSet>) -> PageSet {
        let regions = &mut self.pages.regions;
        let part = regions.part(changed, |entry| entry.state.is_here());
        let is_open = |page: &PageNumber| regions.is(*page, State::Open);
        let open: Vec<PageNumber> = part.iter().filter(is_open).collect();
        regions.set_all(open.iter().copied(), State::Shared);
        let is_closed = |entry: Entry| matches!(entry.state, State::Shared | State::Clean);
        for run in regions.with_gaps(open, is_closed) {
            self.context.view.set_access(run, Access::Read);
        }
        part
    }

    fn lacks_pages(&self) -> bool {
        let is_lacking = |(page, entry): (PageNumber, Entry)| match entry.home() {
            Some(_) => entry.state.is_home() && !entry.state.is_here(),
            None => self.pages.regions.manager(page) == Some(self.pages.regions.rank),
        };
        self.pages.regions.entries().any(is_lacking)
    }
}

impl<V: View> ReleaseProtocol for Weak<'_, V> {
    type Arrival = WeakArrival;
    type Release = WeakRelease;

    fn release(&mut self) {
        self.publish(Kept::Closed, |_| true);
    }

    fn is_released(&self) -> bool {
        self.pages.published.is_applied()
    }

    fn take_written(&mut self) -> Vec<PageRun> {
        PageRun::compact(self.pages.published.take_told())
    }

    fn acquire(&mut self, written: &[PageRun]) {
        written.iter().for_each(|run| self.pages.regions.tell(*run));
        self.drop_copies(written);
    }

    fn arrive(&mut self) -> WeakArrival {
        self.publish(Kept::Open, |_| true);
        let written = self.pages.published.take_told();
        let is_wanted = |page: &PageNumber| {
            self.pages.regions.is(*page, State::Clean)
                && self.pages.published.sole_writer.contains(page)
        };
        WeakArrival {
            wanted: PageRun::compact(written.iter().copied().filter(is_wanted)),
            written: PageRun::compact(written),
            sent: self.pages.published.sent.clone(),
        }
    }

    fn may_pass(&self, release: &WeakRelease) -> bool {
        self.pages.published.has_received(&release.expected)
    }

    fn pass(&mut self, release: &WeakRelease) -> Result<(), Error> {
        self.hear_what_was_written(&release.written);
        self.move_homes(&release.moved)
    }

    fn begin(&mut self, release: &WeakRelease) -> Result<(), Error> {
        self.push(&release.written)
    }
}
