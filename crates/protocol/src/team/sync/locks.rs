//! Locks: a token that stays where it was used last, until somebody else wants it.
//!
//! ```text
//!  Away ──acquire──► Asked ──Grant──► Granted ──taken──► Held ──unlock──► Idle
//!   ▲                                                     ▲ │                │
//!   │                                                     └─┼── acquire ─────┤
//!   └── HandBack ◄── is released ── Returning ◄─────────────┴── if revoked ──┘
//! ```
//!
//! What was stored under the lock is released when the token leaves, not before: as long as it stays,
//! nobody else could have a right to see it.
//!
//! A station that has a [turn](crate::team::hold_window) keeps its tokens until that is over. Then all that it has used goes to the one
//! who waits, in one message.

use plurix_wire::SyncId;
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::ToCoordinator;
use rustc_hash::FxHashMap;

use super::{DeferredMessage, Peer};
use crate::team::hold_window::Resource;
use crate::team::{COORDINATOR, Error, View};

/// What a station knows of locks.
#[derive(Debug, Clone, Default)]
pub(super) struct Locks {
    /// Those that it has ever had or wanted.
    known: FxHashMap<SyncId, Lock>,
    /// Those that others want, and that stay for the time of a turn.
    deferred: Vec<SyncId>,
    /// Those that came or were taken since the last turn.
    used: Vec<SyncId>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Lock {
    token: Token,
    /// Somebody else wants it,
    is_revoked: bool,
    /// but it stays for the time of a turn.
    is_deferred: bool,
    /// It is one of those that were used.
    is_used: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Token {
    #[default]
    Remote,
    Requested,
    /// It has come for a worker that waits.
    Granted,
    Held,
    Idle,
    /// It goes back as soon as all that was released can be seen.
    Returning,
}

impl Locks {
    pub(super) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    fn get(&mut self, id: SyncId) -> &mut Lock {
        self.known.entry(id).or_default()
    }

    /// These are on their way back.
    pub(super) fn mark_returned(&mut self, ids: &[SyncId]) {
        for id in ids {
            self.get(*id).token = Token::Remote;
        }
    }

    /// A worker gets a lock, or it has come unasked.
    fn mark_used(&mut self, id: SyncId, token: Token) {
        let lock = self.known.entry(id).or_default();
        lock.token = token;
        if !std::mem::replace(&mut lock.is_used, true) {
            self.used.push(id);
        }
    }

    /// Gives a worker a lock that is here and that nobody has; returns whether it was so.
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

    /// What goes to whoever gets the first lock after a turn: all others that were used and that nobody has here.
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

    /// A worker wants a lock; returns whether it has it now. Else it asks again when a message was
    /// [handled](Self::handle), or when another worker of this station has released the lock.
    pub fn acquire(&mut self, id: SyncId) -> Result<bool, Error> {
        if self.lock(id).token == Token::Remote {
            self.lock(id).token = Token::Requested;
            self.context.hold_window.awaited_locks += 1;
            self.context.hold_window.on_wait(self.context.now);
            let worked = self.context.now.since(self.sequential.last_arrival());
            self.context
                .hold_window
                .on_contention(Resource::Lock(id), worked);
            self.context.send(COORDINATOR, ToCoordinator::Acquire(id));
            self.drain_loopback()?;
        }
        let token = &mut self.lock(id).token;
        if *token == Token::Granted {
            *token = Token::Idle;
        }
        Ok(self.try_acquire_local(id))
    }

    /// Gives a worker a lock that was used here last and that nobody has; returns whether it was so. Nothing is said for
    /// it.
    pub fn try_acquire_local(&mut self, id: SyncId) -> bool {
        let is_idle = self.sync.locks.take_idle(id);
        if is_idle {
            self.context.hold_window.on_lock_acquired(id);
        }
        is_idle
    }

    /// The worker that has a lock needs it no more, if no other station wants it, or this one has its turn; returns
    /// whether it was so. Nothing is said for it.
    pub fn try_unlock_local(&mut self, id: SyncId) -> bool {
        let lock = self.lock(id);
        let stays = lock.token == Token::Held && (!lock.is_revoked || lock.is_deferred);
        if stays {
            lock.token = Token::Idle;
        }
        stays
    }

    /// The worker that has a lock needs it no more.
    ///
    /// # Panics
    /// If no worker of this station has it.
    pub fn unlock(&mut self, id: SyncId) -> Result<(), Error> {
        if !self.try_unlock_local(id) {
            assert_eq!(self.lock(id).token, Token::Held, "no worker has {id}");
            self.return_lock(id);
        }
        self.drain_loopback()
    }

    /// Somebody else wants a lock that is here.
    pub(super) fn on_revoke(&mut self, id: SyncId) -> Result<(), Error> {
        let lock = *self.lock(id);
        if matches!(
            lock.token,
            Token::Remote | Token::Requested | Token::Returning
        ) {
            // It went back with others before this was heard.
            return Ok(());
        }
        if lock.is_revoked {
            return Err(Error::Violation(COORDINATOR, "a lock revoked twice"));
        }
        let is_deferred = self
            .context
            .should_defer(self.sequential.is_awaiting_page(), None);
        let wanted = self.lock(id);
        (wanted.is_revoked, wanted.is_deferred) = (true, is_deferred);
        if is_deferred {
            self.sync.locks.deferred.push(id);
        } else if lock.token == Token::Idle {
            self.return_lock(id);
        }
        Ok(())
    }

    /// Locks have come: one that a worker waits for, and others with it.
    pub(super) fn on_grant(&mut self, ids: &[SyncId], written: &[PageRange]) -> Result<(), Error> {
        let first = ids.first().map(|id| self.lock(*id).token);
        if first != Some(Token::Requested) {
            let reason = "a lock that nobody asked for";
            return Err(Error::Violation(COORDINATOR, reason));
        }
        for id in ids {
            let token = match self.lock(*id).token {
                Token::Requested => {
                    self.context.hold_window.awaited_locks -= 1;
                    self.context.hold_window.on_lock_granted(self.context.now);
                    Token::Granted
                }
                Token::Remote => Token::Idle,
                _ => return Err(Error::Violation(COORDINATOR, "a lock that is here")),
            };
            self.sync.locks.mark_used(*id, token);
        }
        if ids.len() > 1 {
            self.context.hold_window.begin(self.context.now);
        }
        self.apply_write_notices(written);
        Ok(())
    }

    /// Gives others what they have waited for, if the turn of this station is over.
    pub(in crate::team) fn poll_hold_window(&mut self) {
        let is_due = self.context.now >= self.context.hold_window.next_check();
        if is_due
            && !self
                .context
                .should_defer(self.sequential.is_awaiting_page(), None)
        {
            self.return_deferred_locks();
        }
    }

    /// All workers here wait for others, who get what they want.
    pub(super) fn end_hold_window(&mut self) {
        self.context.hold_window.end(self.context.now);
        self.return_deferred_locks();
    }

    fn return_deferred_locks(&mut self) {
        let is_holding = self.context.hold_window.is_active();
        for id in std::mem::take(&mut self.sync.locks.deferred) {
            let lock = self.lock(id);
            match lock.token {
                // It has gone with one before it.
                _ if !lock.is_deferred => {}
                Token::Idle => self.return_lock(id),
                // A worker has it, and gives it back when the turn is over.
                _ if is_holding => self.sync.locks.deferred.push(id),
                _ => lock.is_deferred = false,
            }
        }
        let has_deferred = !self.sync.locks.deferred.is_empty();
        self.context
            .hold_window
            .schedule_check(self.context.now, has_deferred);
    }

    fn return_lock(&mut self, id: SyncId) {
        let mut ids = vec![id];
        if self.context.hold_window.take_ended() {
            let used = self.sync.locks.take_used();
            ids.extend(used.into_iter().filter(|other| *other != id));
        }
        for id in &ids {
            let lock = self.lock(*id);
            (lock.token, lock.is_revoked, lock.is_deferred) = (Token::Returning, false, false);
        }
        self.release_then_send(DeferredMessage::ReturnLocks(ids));
    }
}
