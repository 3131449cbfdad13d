//! Token-based locks. The token stays on the station that used it last until another station
//! requests it.
//!
//! ```text
//!  Remote ──acquire──► Requested ──grant──► Granted ──taken──► Held ──unlock──► Idle
//!    ▲                                                          ▲ │               │
//!    │                                                          └─┼── acquire ────┤
//!    └── returned ◄── release completes ◄── Returning ◄───────────┴── if revoked ─┘
//! ```
//!
//! Stores made under a lock are released lazily, when the token leaves. Until then, no other
//! station is entitled to see them.
//!
//! During a [hold window](crate::team::hold_window), a station retains its tokens. When the window
//! ends, all tokens that it used move to the waiting station, in one message per manager.

use std::collections::BTreeMap;

use plurix_wire::message::peer::{LockBatch, LockMessage, ToPeer};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Interval, Rank, SyncId};
use rustc_hash::FxHashMap;

use super::{DeferredMessage, MISROUTED, Peer};
use crate::team::hold_window::Resource;
use crate::team::{COORDINATOR, Error, View, ensure};

/// A station's state for locks.
#[derive(Debug, Clone, Default)]
pub(super) struct Locks {
    /// Every lock that this station has held or requested.
    known: FxHashMap<SyncId, Lock>,
    /// Revoked locks that are retained until the hold window ends.
    deferred: Vec<SyncId>,
    /// Locks received or acquired since the last hold window ended.
    used: Vec<SyncId>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Lock {
    token: Token,
    /// The station for which the lock has been revoked.
    waiter: Option<Rank>,
    /// Whether the revocation is deferred until the hold window ends.
    is_deferred: bool,
    /// Whether the lock is in `Locks::used`.
    is_used: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Token {
    #[default]
    Remote,
    Requested,
    /// The token has arrived, and the waiting worker has not taken it yet.
    Granted,
    Held,
    Idle,
    /// The token is returned as soon as all released stores are visible.
    Returning,
}

impl Locks {
    pub(super) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    fn get(&mut self, id: SyncId) -> &mut Lock {
        self.known.entry(id).or_default()
    }

    /// Sets the state of a received token, and adds the lock to `used`.
    fn mark_used(&mut self, id: SyncId, token: Token) {
        let lock = self.known.entry(id).or_default();
        lock.token = token;
        if !std::mem::replace(&mut lock.is_used, true) {
            self.used.push(id);
        }
    }

    /// Acquires a lock if its token is here and idle, and returns whether it succeeded.
    fn take_idle(&mut self, id: SyncId) -> bool {
        let idle = self.known.get_mut(&id);
        let Some(lock) = idle.filter(|lock| lock.token == Token::Idle) else {
            return false;
        };
        lock.token = Token::Held;
        if !std::mem::replace(&mut lock.is_used, true) {
            self.used.push(id);
        }
        true
    }

    /// Clears `used` and returns its idle locks, which move to the next holder together at the end
    /// of a hold window.
    fn take_used(&mut self) -> Vec<SyncId> {
        let mut used = std::mem::take(&mut self.used);
        used.retain(|id| {
            let lock = self.get(*id);
            lock.is_used = false;
            lock.token == Token::Idle
        });
        used
    }
}

impl<V: View> Peer<V> {
    fn lock(&mut self, id: SyncId) -> &mut Lock {
        self.sync.locks.get(id)
    }

    /// Returns the station that manages a lock. With message logging, that is the coordinator,
    /// because all acquisitions need [one order](super::determinants).
    fn manager(&self, id: SyncId) -> Rank {
        match self.message_logging {
            Some(_) => COORDINATOR,
            None => Rank((id.0 % u32::from(self.context.size)) as u16),
        }
    }

    fn send_lock_message(&mut self, to: Rank, message: LockMessage) {
        if let (LockMessage::Grant(_), Some(coordinator)) = (&message, &mut self.sync.coordinator)
            && self.message_logging.is_some()
            && !mutant::triggers(Mutant::GrantWithoutDeterminants)
            && let Some(determinants) = coordinator.take_determinants(to)
        {
            self.context.send(to, determinants);
        }
        let notices = match message {
            LockMessage::Acquire(_) | LockMessage::Revoke(..) => self.clock(),
            LockMessage::Return(_) | LockMessage::Grant(_) => self.notices_for(to),
        };
        self.context.send(to, ToPeer::Lock(message, notices));
    }

    /// Handles a message that `from` has sent in `interval`.
    pub(in crate::team) fn on_lock_message(
        &mut self,
        from: Rank,
        message: LockMessage,
        interval: Interval,
    ) -> Result<(), Error> {
        let own = self.context.rank;
        let (ids, manager, other) = match &message {
            LockMessage::Acquire(id) => (std::slice::from_ref(id), own, None),
            LockMessage::Revoke(id, waiter) => (std::slice::from_ref(id), from, Some(*waiter)),
            LockMessage::Return(it) => (&it.locks[..], own, it.successor),
            LockMessage::Grant(it) => (&it.locks[..], from, it.successor),
        };
        let is_valid = ids.iter().all(|it| self.manager(*it) == manager)
            && other.is_none_or(|it| it.0 < self.context.size);
        ensure(is_valid, from, MISROUTED)?;
        let replies = match message {
            LockMessage::Acquire(id) => self.sync.lock_manager.on_acquire(from, id),
            LockMessage::Return(batch) => {
                // After a barrier, the successor may have left the team.
                let is_current = interval == self.context.interval;
                let successor = batch.successor.filter(|_| is_current);
                (self.sync.lock_manager).on_return(from, &batch.locks, successor)?
            }
            LockMessage::Revoke(id, waiter) => return self.on_revoke(from, id, waiter),
            LockMessage::Grant(batch) => return self.on_grant(from, &batch),
        };
        (replies.into_iter()).for_each(|(to, it)| self.send_lock_message(to, it));
        Ok(())
    }

    /// Tries to acquire a lock, requesting its token if necessary. If this returns `false`, retry
    /// after a message has been [handled](Self::handle) or another local worker has released the
    /// lock.
    pub fn acquire(&mut self, id: SyncId) -> Result<bool, Error> {
        if self.lock(id).token == Token::Remote {
            self.lock(id).token = Token::Requested;
            self.context.hold_window.awaited_locks += 1;
            self.context.hold_window.on_wait(self.context.now);
            self.context.hold_window.on_contention(Resource::Lock(id));
            self.send_lock_message(self.manager(id), LockMessage::Acquire(id));
            self.drain_loopback()?;
        }
        let token = &mut self.lock(id).token;
        if *token == Token::Granted {
            *token = Token::Idle;
        }
        Ok(self.try_acquire_local(id))
    }

    /// Acquires a lock if its token is here and idle, and returns whether it succeeded. Sends no
    /// messages.
    pub fn try_acquire_local(&mut self, id: SyncId) -> bool {
        let is_idle = self.sync.locks.take_idle(id);
        if is_idle {
            self.context.hold_window.on_lock_acquired(id);
        }
        is_idle
    }

    /// Releases a lock if its token can stay here, because no other station wants it or the hold
    /// window defers the request. Returns whether it succeeded. Sends no messages.
    pub fn try_unlock_local(&mut self, id: SyncId) -> bool {
        let lock = self.lock(id);
        let stays = lock.token == Token::Held && (lock.waiter.is_none() || lock.is_deferred);
        if stays {
            lock.token = Token::Idle;
        }
        stays
    }

    /// Releases a lock, and sends its token back to the manager if another station is waiting.
    ///
    /// # Panics
    /// If no local worker holds the lock.
    pub fn unlock(&mut self, id: SyncId) -> Result<(), Error> {
        if !self.try_unlock_local(id) {
            let token = self.lock(id).token;
            assert_eq!(token, Token::Held, "no local worker holds {id}");
            self.return_lock(id);
        }
        self.drain_loopback()
    }

    /// Handles the manager's request to return a token.
    fn on_revoke(&mut self, from: Rank, id: SyncId, waiter: Rank) -> Result<(), Error> {
        let lock = *self.lock(id);
        if let Token::Remote | Token::Requested | Token::Returning = lock.token {
            // Ignore the revocation, because the token was already returned with another lock.
            return Ok(());
        }
        ensure(lock.waiter.is_none(), from, "duplicate lock revocation")?;
        let is_deferred = self.context.should_defer(None);
        let wanted = self.lock(id);
        (wanted.waiter, wanted.is_deferred) = (Some(waiter), is_deferred);
        if is_deferred {
            self.sync.locks.deferred.push(id);
        } else if lock.token == Token::Idle {
            self.return_lock(id);
        }
        Ok(())
    }

    fn on_grant(&mut self, from: Rank, batch: &LockBatch) -> Result<(), Error> {
        let mut is_awaited = false;
        for id in &batch.locks {
            let token = match self.lock(*id).token {
                Token::Requested => {
                    self.context.hold_window.awaited_locks -= 1;
                    self.context.hold_window.last_acquired = self.context.now;
                    is_awaited = true;
                    Token::Granted
                }
                Token::Remote if batch.successor.is_some() => Token::Idle,
                _ => return Err(Error::Violation(from, "unrequested lock grant")),
            };
            self.sync.locks.mark_used(*id, token);
        }
        if is_awaited && batch.successor.is_some() {
            self.context.hold_window.begin(self.context.now);
        }
        self.apply_notices();
        Ok(())
    }

    /// Sends the tokens of deferred locks back to their managers if the hold window has ended.
    pub(in crate::team) fn poll_hold_window(&mut self) {
        let is_due = self.context.now >= self.context.hold_window.next_check;
        if is_due && !self.context.should_defer(None) {
            self.return_deferred_locks();
        }
    }

    /// Ends the hold window and sends the tokens of deferred locks back to their managers. Called
    /// when all local workers are waiting for other stations.
    pub(super) fn end_hold_window(&mut self) {
        self.context.hold_window.end(self.context.now);
        self.return_deferred_locks();
    }

    fn return_deferred_locks(&mut self) {
        let is_holding = self.context.hold_window.is_active;
        for id in std::mem::take(&mut self.sync.locks.deferred) {
            let lock = self.lock(id);
            match lock.token {
                // The token was already returned in a batch with an earlier one.
                _ if !lock.is_deferred => {}
                Token::Idle => self.return_lock(id),
                // A worker holds the lock, which stays deferred until the window ends.
                _ if is_holding => self.sync.locks.deferred.push(id),
                _ => lock.is_deferred = false,
            }
        }
        let window = &mut self.context.hold_window;
        window.schedule_check(self.context.now, !self.sync.locks.deferred.is_empty());
    }

    fn return_lock(&mut self, id: SyncId) {
        let mut locks = vec![id];
        if self.context.hold_window.take_ended() {
            let used = self.sync.locks.take_used();
            locks.extend(used.into_iter().filter(|other| *other != id));
        }
        let successor = self.lock(id).waiter.filter(|_| locks.len() > 1);
        for id in &locks {
            let lock = self.lock(*id);
            (lock.token, lock.waiter, lock.is_deferred) = (Token::Returning, None, false);
        }
        self.release_then_send(DeferredMessage::ReturnLocks(LockBatch { locks, successor }));
    }

    /// Sends tokens to their managers. All released stores must be visible.
    pub(super) fn send_locks_back(&mut self, LockBatch { locks, successor }: LockBatch) {
        let mut by_manager: BTreeMap<Rank, Vec<SyncId>> = BTreeMap::new();
        for id in locks {
            self.lock(id).token = Token::Remote;
            by_manager.entry(self.manager(id)).or_default().push(id);
        }
        for (manager, locks) in by_manager {
            self.send_lock_message(manager, LockMessage::Return(LockBatch { locks, successor }));
        }
    }
}
