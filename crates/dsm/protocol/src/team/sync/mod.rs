//! Barriers, locks, flags and counters of a team, independent of the consistency model. The
//! coordinator, which is rank 0, manages all of them. Barriers reach it along a [`tree`].
//!
//! ```text
//!   set a flag, return a lock ──► release ──► acknowledged ──► message ──► coordinator
//!                                                                               │
//!   worker continues ◄── acquire ◄── lock grant or flag value, write notices ◄──┘
//! ```
//!
//! The page protocols are notified of each release and acquire, so that a worker that acquires a
//! lock or observes a flag sees all stores that preceded it.

mod barrier;
mod coordinator;
mod counters;
mod determinants;
mod flags;
mod locks;
mod tree;

use plurix_wire::message::peer::{FromCoordinator, ToCoordinator};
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
use locks::Locks;
use tree::Subtree;

const MISROUTED: &str = "misrouted coordinator message";

/// A station's state for barriers, locks, flags and counters.
#[derive(Debug, Clone, Default)]
pub(super) struct Synchronizer {
    barrier: Barrier,
    subtree: Subtree,
    locks: Locks,
    flags: Flags,
    counters: Counters,
    determinants: Determinants,
    /// Messages for the coordinator that must wait until all released stores are visible.
    deferred: Vec<DeferredMessage>,
    /// `Some` only on rank 0.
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

    /// Returns whether a local worker has ever requested a lock.
    pub(super) fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    /// Returns whether messages for the coordinator are waiting for a release to complete.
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
        let (own, subtree) = (
            (self.context.rank, self.context.size),
            &mut self.sync.subtree,
        );
        let mut is_last = false;
        if let ToCoordinator::Arrivals(arrivals) = &mut message {
            is_last = subtree.on_report(own, from, arrivals)?;
            if let Some(parent) = tree::parent(own.0) {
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
        for (rank, reply) in coordinator.handle(from, message)? {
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
            FromCoordinator::Revoke(lock) => self.on_revoke(lock),
            FromCoordinator::Grant {
                locks,
                write_notices,
            } => self.on_grant(&locks, &write_notices),
            FromCoordinator::FlagSet {
                flag,
                value,
                write_notices,
            } => self.on_flag_reached(flag, value, &write_notices),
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

    /// Releases the program's stores, and sends a message to the coordinator once they are visible.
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
        for deferred in std::mem::take(&mut self.sync.deferred) {
            let mut write_notices = Vec::new();
            self.each_protocol(|it| write_notices.append(&mut it.take_write_notices()));
            let message = match deferred {
                DeferredMessage::ReturnLocks(locks) => {
                    self.sync.locks.mark_returned(&locks);
                    ToCoordinator::ReturnLocks {
                        locks,
                        write_notices,
                    }
                }
                DeferredMessage::SetFlag(flag, value) => ToCoordinator::SetFlag {
                    flag,
                    value,
                    write_notices,
                },
            };
            self.context.send(COORDINATOR, message);
        }
    }
}
