//! Tracks which commits survive a power failure, and notifies the stations that wait for
//! durability.
//!
//! ```text
//!  Request::Durable --not durable yet--> Command::Sync --> driver flushes --> Event::Durable
//!        |                                  ^ one at a time; later requests        |
//!        | already durable                  +------- share the next sync ----------+
//!        v                                                                         |
//!   immediate batch with the durable commit number <---- each satisfied waiter ----+
//! ```
//!
//! With [`Durability::Durable`], every revealed commit is already on disk, so no request has to
//! wait. Every batch carries the durable commit number, so the other stations learn it with their
//! next batch.
//!
//! **Invariant**: the durable commit number never decreases. This holds across rollbacks, because a
//! rollback point is always on disk.

use plurix_wire::message::Violation;
use plurix_wire::{CommitNumber, Durability};

use super::pages::Slot;
use super::{Command, Leader};
use crate::Time;

impl Leader {
    /// Returns the latest commit that will survive a power failure.
    #[must_use]
    pub fn durable(&self) -> CommitNumber {
        match self.settings.durability {
            _ if self.is_invalidate_mode() => self.checkpointing.durable.number,
            Durability::Durable => self.logged,
            Durability::Memory => self.synced,
        }
    }

    /// Handles a member's request to be notified once all commits up to `through` are durable.
    pub(super) fn handle_durable_request(
        &mut self,
        now: Time,
        slot: Slot,
        through: CommitNumber,
    ) -> Result<(), Violation> {
        if through > self.logged {
            return Err(Violation::SnapshotFromTheFuture);
        }
        let durable = self.durable();
        let state = self.members.get_mut(slot);
        if through <= durable {
            state.force_batch = true;
            self.make_urgent(slot);
            return Ok(());
        }
        state.awaits_durable = state.awaits_durable.max(Some(through));
        self.make_durable(now);
        Ok(())
    }

    /// Records that all commits up to `through` are on disk.
    pub(super) fn on_durable(&mut self, now: Time, through: CommitNumber) {
        assert!(
            through <= self.last_commit,
            "Event::Durable names a commit that does not exist"
        );
        self.synced = self.synced.max(through);
        if self.syncing.is_some_and(|covered| covered <= self.synced) {
            self.syncing = None;
        }
        self.notify_durable_waiters(now);
    }

    /// Notifies the members whose awaited commit is durable, and starts another sync or checkpoint
    /// if any are still waiting.
    pub(super) fn notify_durable_waiters(&mut self, now: Time) {
        let durable = self.durable();
        let mut has_waiters = false;
        for slot in self.members.slots() {
            let state = self.members.get_mut(slot);
            match state.awaits_durable {
                Some(awaited) if awaited <= durable => {
                    state.awaits_durable = None;
                    state.force_batch = true;
                    self.make_urgent(slot);
                }
                Some(_) => has_waiters = true,
                None => {}
            }
        }
        if has_waiters {
            self.make_durable(now);
        }
    }

    fn make_durable(&mut self, now: Time) {
        if self.is_invalidate_mode() {
            self.expedite_checkpoint();
            self.request_checkpoint(now);
        } else if self.syncing.is_none() {
            self.syncing = Some(self.last_commit);
            self.commands.push_back(Command::Sync);
        }
    }
}
