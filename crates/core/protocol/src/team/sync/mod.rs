//! Barriers, locks, flags and counters of a team, independent of the consistency model. Each lock
//! has a station as its manager. The coordinator, which is rank 0, manages the rest, and barriers
//! reach it along a [`tree`].
//!
//! ```text
//!   set a flag, return a lock ──► release ──► acknowledged ──► message ──► manager
//!                                                                             │
//!   worker continues ◄── acquire ◄── grant or flag value, with write notices ◄┘
//! ```
//!
//! The page protocols are notified of each release and acquire, so that a worker that acquires a
//! lock or observes a flag sees all stores that preceded it.

mod barrier;
mod coordinator;
mod counters;
mod determinants;
mod flags;
mod lock_manager;
mod locks;
mod notices;
mod tree;

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{FromCoordinator, LockBatch, ToCoordinator};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Rank, SyncId};

use super::{COORDINATOR, Error, Peer, View, ensure};
use barrier::Barrier;
pub use barrier::Contributions;
use coordinator::Coordinator;
use counters::Counters;
pub use counters::Ticket;
use determinants::Determinants;
use flags::Flags;
use lock_manager::LockManager;
use locks::Locks;
use notices::NoticeLog;
use tree::Subtree;

const MISROUTED: &str = "misrouted synchronization message";

/// A station's state for barriers, locks, flags and counters.
#[derive(Debug, Clone, Default)]
pub(super) struct Synchronizer {
    barrier: Barrier,
    subtree: Subtree,
    locks: Locks,
    lock_manager: LockManager,
    notices: NoticeLog,
    /// The pages that were flushed for the barrier. A lock that is returned later includes them.
    unreleased: Vec<PageRange>,
    flags: Flags,
    counters: Counters,
    determinants: Determinants,
    /// Messages that must wait until all released stores are visible.
    deferred: Vec<DeferredMessage>,
    /// `Some` only on rank 0.
    pub(super) coordinator: Option<Coordinator>,
}

#[derive(Debug, Clone)]
enum DeferredMessage {
    ReturnLocks(LockBatch),
    SetFlag(SyncId, u64),
}

impl Synchronizer {
    pub(super) fn new(rank: Rank, size: u16) -> Self {
        Self {
            coordinator: (rank == COORDINATOR).then(|| Coordinator::new(size)),
            ..Self::default()
        }
    }

    /// Returns whether a local worker has ever requested a lock.
    pub(super) fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    /// Returns whether messages are waiting for a release to complete.
    pub(super) fn has_deferred_messages(&self) -> bool {
        !self.deferred.is_empty()
    }
}

impl<V: View> Peer<V> {
    /// Handles a request on the coordinator, or a report of a child on any station.
    pub(super) fn on_request(
        &mut self,
        from: Rank,
        mut message: ToCoordinator,
    ) -> Result<(), Error> {
        let own = self.context.rank;
        let subtree = &mut self.sync.subtree;
        let mut is_last = false;
        if let ToCoordinator::Arrivals(arrivals) = &mut message {
            is_last = subtree.on_report(own, self.context.size, from, arrivals)?;
            if let Some(parent) = tree::parent(own) {
                subtree.arrivals.append(arrivals);
                if is_last {
                    let all = std::mem::take(&mut subtree.arrivals);
                    self.context.send(parent, ToCoordinator::Arrivals(all));
                }
                return Ok(());
            }
        }
        let coordinator = self.sync.coordinator.as_mut();
        let coordinator = coordinator.ok_or(Error::Violation(from, MISROUTED))?;
        coordinator.is_tree_complete |= is_last;
        for (rank, mut reply) in coordinator.handle(from, message)? {
            if let FromCoordinator::FlagSet { notices, .. } = &mut reply {
                *notices = self.notices_for(rank);
            }
            self.context.send(rank, reply);
        }
        Ok(())
    }

    pub(super) fn on_coordinator_message(
        &mut self,
        from: Rank,
        message: FromCoordinator,
    ) -> Result<(), Error> {
        let is_relayed = matches!(&message, FromCoordinator::Release(it) if it.is_relayed);
        let sender = tree::parent(self.context.rank).filter(|_| is_relayed);
        ensure(from == sender.unwrap_or(COORDINATOR), from, MISROUTED)?;
        match message {
            FromCoordinator::Release(release) => self.on_barrier_release(release),
            FromCoordinator::FlagSet { flag, value, .. } => self.on_flag_reached(flag, value),
            FromCoordinator::FetchAddResult(previous) => self.on_added(previous),
            FromCoordinator::Determinants(determinants) => self.on_determinants(&determinants),
        }
    }

    /// Continues the synchronization operations that were waiting for the page protocols.
    pub(super) fn resume_deferred(&mut self) -> Result<(), Error> {
        self.send_deferred();
        self.try_arrive();
        self.try_pass()
    }

    /// Releases the program's stores, and sends a message once they are visible.
    fn release_then_send(&mut self, deferred: DeferredMessage) {
        self.each_protocol(|it| it.release());
        self.sync.deferred.push(deferred);
        self.send_deferred();
    }

    fn send_deferred(&mut self) {
        if self.sync.deferred.is_empty() || !self.is_flushed() {
            return;
        }
        if !mutant::triggers(Mutant::LateDeterminant) {
            self.send_determinants();
        }
        let mut written = std::mem::take(&mut self.sync.unreleased);
        self.each_protocol(|it| written.append(&mut it.take_write_notices()));
        self.sync.notices.record(self.context.rank, &written);
        for deferred in std::mem::take(&mut self.sync.deferred) {
            match deferred {
                DeferredMessage::ReturnLocks(batch) => self.send_locks_back(batch),
                DeferredMessage::SetFlag(flag, value) => {
                    let notices = self.notices_for(COORDINATOR);
                    let message = ToCoordinator::SetFlag {
                        flag,
                        value,
                        notices,
                    };
                    self.context.send(COORDINATOR, message);
                }
            }
        }
    }
}
