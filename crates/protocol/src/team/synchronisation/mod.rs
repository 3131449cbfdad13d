//! How the workers of a team meet, whatever the model of its pages: at barriers, by locks, flags and counters.
//! All of these are the coordinator's, which is the first station.
//!
//! ```text
//!   raise, lock back ──► release ──► is released ──► Raise, HandBack ──► coordinator
//!                                                       Grant, Raised ◄──┘
//!   goes on ◄────────────────────────────── acquire ◄────┘
//! ```
//!
//! Page protocols are told what that means for pages: whoever gets a lock, or sees a flag, finds what was stored
//! before it came.

mod barrier;
mod coordinator;
mod counters;
mod flags;
mod locks;
mod receipts;

use plurix_wire::canary::{self, Canary};
use plurix_wire::message::PageRun;
use plurix_wire::message::peer::{FromCoordinator, ToCoordinator};
use plurix_wire::{Rank, SyncId};

use super::pages::ReleaseProtocol as _;
use super::{COORDINATOR, Error, Peer, View};
use barrier::Barrier;
pub use barrier::Brought;
use coordinator::Coordinator;
use counters::Counters;
pub use counters::Ticket;
use flags::Flags;
use locks::Locks;
use receipts::Receipts;

/// What a station knows of barriers, locks, flags and counters.
#[derive(Debug, Clone, Default)]
pub(super) struct Synchronisation {
    barrier: Barrier,
    locks: Locks,
    flags: Flags,
    counters: Counters,
    receipts: Receipts,
    /// What the coordinator is told as soon as all that was released can be seen.
    owed: Vec<Owed>,
    /// At the first rank alone.
    pub(super) coordinator: Option<Coordinator>,
}

#[derive(Debug, Clone)]
enum Owed {
    HandBack(Vec<SyncId>),
    Raise(SyncId, u64),
}

impl Synchronisation {
    pub(super) fn new(rank: Rank, size: u16) -> Self {
        Self {
            coordinator: (rank == COORDINATOR).then(|| Coordinator::new(size)),
            ..Self::default()
        }
    }

    /// Whether a worker here has ever wanted one.
    pub(super) fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    /// Whether others are told something once what was stored here can be seen.
    pub(super) fn is_owing(&self) -> bool {
        !self.owed.is_empty()
    }
}

impl<V: View> Peer<V> {
    pub(super) fn take_of_coordinator(&mut self, message: FromCoordinator) -> Result<(), Error> {
        match message {
            FromCoordinator::Release(release) => self.release(release),
            FromCoordinator::Revoke(lock) => self.revoke(lock),
            FromCoordinator::Grant { locks, written } => self.grant(&locks, &written),
            FromCoordinator::Raised {
                flag,
                value,
                written,
            } => self.raised(flag, value, &written),
            FromCoordinator::Added(before) => self.added(before),
            FromCoordinator::Noted(receipts) => self.noted(&receipts),
        }
    }

    /// Does what has waited for pages.
    pub(super) fn go_on(&mut self) -> Result<(), Error> {
        self.tell_released();
        self.try_arrive();
        self.try_pass()
    }

    /// A worker gets a lock, or sees a flag: others have written these pages before.
    fn acquire_written(&mut self, written: &[PageRun]) {
        self.weak().acquire(written);
        self.sequential().see_stores();
    }

    /// Releases what the program has stored, and tells the coordinator when that can be seen.
    fn release_and_tell(&mut self, owed: Owed) {
        self.weak().release();
        self.synchronisation.owed.push(owed);
        self.tell_released();
    }

    fn tell_released(&mut self) {
        let is_seen = self.weak().is_released() && self.sequential().is_confirmed();
        if self.synchronisation.owed.is_empty() || !is_seen {
            return;
        }
        if !canary::strikes(Canary::NoteLate) {
            self.tell_receipts();
        }
        for owed in std::mem::take(&mut self.synchronisation.owed) {
            let written = self.weak().take_written();
            let message = match owed {
                Owed::HandBack(locks) => {
                    self.synchronisation.locks.left(&locks);
                    ToCoordinator::HandBack { locks, written }
                }
                Owed::Raise(flag, value) => ToCoordinator::Raise {
                    flag,
                    value,
                    written,
                },
            };
            self.context.tell(COORDINATOR, message);
        }
    }
}
