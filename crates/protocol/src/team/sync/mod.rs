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
mod determinants;
mod flags;
mod locks;

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{FromCoordinator, ToCoordinator};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Rank, SyncId};

use super::pages::ReleaseProtocol as _;
use super::{COORDINATOR, Error, Peer, View};
use barrier::Barrier;
pub use barrier::Contributions;
use coordinator::Coordinator;
use counters::Counters;
pub use counters::Ticket;
use determinants::Determinants;
use flags::Flags;
use locks::Locks;

/// What a station knows of barriers, locks, flags and counters.
#[derive(Debug, Clone, Default)]
pub(super) struct Synchronizer {
    barrier: Barrier,
    locks: Locks,
    flags: Flags,
    counters: Counters,
    determinants: Determinants,
    /// What the coordinator is told as soon as all that was released can be seen.
    deferred: Vec<DeferredMessage>,
    /// At the first rank alone.
    pub(super) coordinator: Option<Coordinator>,
}

#[derive(Debug, Clone)]
enum DeferredMessage {
    ReturnLocks(Vec<SyncId>),
    SetFlag(SyncId, u64),
}

impl Synchronizer {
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
    pub(super) fn has_deferred_messages(&self) -> bool {
        !self.deferred.is_empty()
    }
}

impl<V: View> Peer<V> {
    pub(super) fn handle_coordinator_message(
        &mut self,
        message: FromCoordinator,
    ) -> Result<(), Error> {
        match message {
            FromCoordinator::Release(release) => self.on_barrier_release(release),
            FromCoordinator::Revoke(lock) => self.on_revoke(lock),
            FromCoordinator::Grant {
                locks,
                write_notices: written,
            } => self.on_grant(&locks, &written),
            FromCoordinator::FlagSet {
                flag,
                value,
                write_notices: written,
            } => self.on_flag_reached(flag, value, &written),
            FromCoordinator::FetchAddResult(previous) => self.on_added(previous),
            FromCoordinator::Determinants(determinants) => self.on_determinants(&determinants),
        }
    }

    /// Does what has waited for pages.
    pub(super) fn resume_deferred(&mut self) -> Result<(), Error> {
        self.send_deferred();
        self.try_arrive();
        self.try_pass()
    }

    /// A worker gets a lock, or sees a flag: others have written these pages before.
    fn apply_write_notices(&mut self, written: &[PageRange]) {
        self.weak().acquire(written);
        self.sequential().apply_invalidations();
    }

    /// Releases what the program has stored, and tells the coordinator when that can be seen.
    fn release_then_send(&mut self, deferred: DeferredMessage) {
        self.weak().release();
        self.sync.deferred.push(deferred);
        self.send_deferred();
    }

    fn send_deferred(&mut self) {
        let is_visible = self.weak().is_released() && self.sequential().all_invalidations_acked();
        if self.sync.deferred.is_empty() || !is_visible {
            return;
        }
        if !mutant::triggers(Mutant::LateDeterminant) {
            self.send_determinants();
        }
        for deferred in std::mem::take(&mut self.sync.deferred) {
            let written = self.weak().take_write_notices();
            let message = match deferred {
                DeferredMessage::ReturnLocks(locks) => {
                    self.sync.locks.mark_returned(&locks);
                    ToCoordinator::ReturnLocks {
                        locks,
                        write_notices: written,
                    }
                }
                DeferredMessage::SetFlag(flag, value) => ToCoordinator::SetFlag {
                    flag,
                    value,
                    write_notices: written,
                },
            };
            self.context.send(COORDINATOR, message);
        }
    }
}
