//! The holders and queues of the locks that this station manages.
//!
//! **Invariants**
//! 1. A lock has at most one holder, which remains so until its return has arrived.
//! 2. A queue has only stations that wait, and the holder of a lock with a queue has been sent
//!    exactly one revocation.

use std::collections::{BTreeMap, VecDeque};

use plurix_wire::message::peer::{LockBatch, LockMessage};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Rank, SyncId};
use rustc_hash::FxHashMap;

use crate::team::{Error, ensure};

/// Messages with their destinations.
pub(super) type Replies = Vec<(Rank, LockMessage)>;

#[derive(Debug, Clone, Default)]
pub(super) struct LockManager(FxHashMap<SyncId, Lock>);

#[derive(Debug, Clone, Default)]
struct Lock {
    holder: Option<Rank>,
    queue: VecDeque<Rank>,
}

impl LockManager {
    /// Queues a request, and grants the lock or revokes it from its holder.
    pub(super) fn on_acquire(&mut self, from: Rank, id: SyncId) -> Replies {
        let lock = self.0.entry(id).or_default();
        if lock.holder == Some(from) {
            // The lock is already on its way to the requester, as part of a batch.
            return Vec::new();
        }
        lock.queue.push_back(from);
        match lock.holder {
            Some(holder) if !mutant::triggers(Mutant::GrantTwice) => {
                let revoke = (holder, LockMessage::Revoke(id, from));
                Vec::from_iter((lock.queue.len() == 1).then_some(revoke))
            }
            _ => self.grant(from, vec![id], None),
        }
    }

    /// Grants returned locks to their next waiters, and the others to the `successor`.
    pub(super) fn on_return(
        &mut self,
        from: Rank,
        ids: &[SyncId],
        successor: Option<Rank>,
    ) -> Result<Replies, Error> {
        let mut grants: BTreeMap<Rank, Vec<SyncId>> = BTreeMap::new();
        for id in ids {
            let lock = self.0.entry(*id).or_default();
            let is_holder = lock.holder.take_if(|holder| *holder == from).is_some();
            let violation = "return of a lock that the station does not hold";
            ensure(is_holder, from, violation)?;
            if let Some(next) = lock.queue.front().copied().or(successor) {
                grants.entry(next).or_default().push(*id);
            }
        }
        let grant = |(to, ids)| self.grant(to, ids, successor.filter(|it| *it == to));
        Ok(grants.into_iter().flat_map(grant).collect())
    }

    /// Grants `locks` to `to`, which is the first waiter of each lock that has any.
    fn grant(&mut self, to: Rank, locks: Vec<SyncId>, successor: Option<Rank>) -> Replies {
        let mut replies = Vec::new();
        for id in &locks {
            let lock = self.0.entry(*id).or_default();
            lock.queue.pop_front();
            lock.holder = Some(to);
            let waiter = lock.queue.front();
            replies.extend(waiter.map(|it| (to, LockMessage::Revoke(*id, *it))));
        }
        replies.insert(0, (to, LockMessage::Grant(LockBatch { locks, successor })));
        replies
    }
}
