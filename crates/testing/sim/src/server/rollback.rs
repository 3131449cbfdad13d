//! Rollback of the heap to a checkpoint. The process may be killed during the rollback, so whether
//! it succeeded is only known when the next page server starts.

use plurix_store::simulated::SimulatedDisk;
use plurix_store::{Checkpoint, Origin, Store, StoreError};
use plurix_wire::{CommitNumber, Generation, Incarnation};

use super::{ExitCause, violation};
use crate::library;
use crate::oracle::{CommitPoint, Result};
use crate::stats::CoveragePoint;
use crate::trace::Lane;
use crate::world::World;

/// Range of the number of disk operations after which a rollback may be killed. It covers all
/// operations of a rollback.
const KILL_STEPS: std::ops::Range<u64> = 1..40;

impl World {
    /// Stops or kills the page server, and makes the next process roll the heap back.
    pub(crate) fn request_rollback(&mut self) -> Result<()> {
        if self.plan.library == Some(library::Kind::Outbox) {
            // Skip the rollback, because it cannot undo outbox deliveries, and the outbox oracle
            // would report them as lost.
            return Ok(());
        }
        self.armed_faults.rollback = Some(self.rng.below(1 << 32));
        if self.rng.chance(50) {
            return self.stop_leader();
        }
        self.end_leader(ExitCause::Kill);
        Ok(())
    }

    /// Records that the commits of `incarnation` from `first` on are lost. The station may still be
    /// running, and depends on those commits until it is notified.
    pub(super) fn on_commits_lost(&mut self, incarnation: Incarnation, first: CommitNumber) {
        self.stats.cover(CoveragePoint::UnobservedCommitsLost);
        let text = format_args!("{incarnation} failed and its commits from {first} on are lost");
        self.note_at(Lane::Leader, text);
        self.oracles.on_commits_lost(incarnation, first);
        for member in &mut self.members {
            if let Some(process) = &mut member.process
                && process.station.incarnation() == Some(incarnation)
            {
                process.program.attempt.is_rolled_back = true;
            }
            if let Some(library) = &mut member.library {
                library.on_commits_lost(incarnation);
            }
        }
        if let Some(history) = &mut self.history {
            history.rolled_back = true;
        }
    }

    /// Rolls the heap back to the checkpoint that `choice` selects, or to the latest usable one.
    /// Returns `false` if the process was killed during the rollback.
    pub(super) fn roll_back_store(
        &mut self,
        store: &mut Store<SimulatedDisk>,
        choice: Option<u64>,
    ) -> Result<bool> {
        self.record_restored_checkpoints(store);
        let count = store.checkpoints().len() as u64;
        let chosen = choice.and_then(|choice| choice.checked_rem(count));
        let chosen = chosen.and_then(|chosen| store.checkpoints().get(chosen as usize));
        let chosen = chosen.map(|checkpoint| checkpoint.id);
        let is_killed = self.disk_rng.chance(20);
        if is_killed {
            let steps = self.disk_rng.within(KILL_STEPS);
            self.server.machine.kill_after(steps);
        }
        let result = match chosen {
            Some(_) => store.roll_back(chosen),
            None => store.roll_back_to_newest_usable(),
        };
        if self.server.machine.is_killed() {
            self.note(format_args!("killed during the rollback to {chosen:?}"));
            self.server.machine.kill();
            return Ok(false);
        }
        self.server.machine.cancel_kill();
        match result {
            Ok(_) => self.note(format_args!("the heap is rolled back to {chosen:?}")),
            Err(StoreError::NotFound(_)) => {}
            Err(StoreError::Unusable { .. }) if self.server.flipped.is_some() => {}
            Err(StoreError::NoSpace(_)) => {}
            Err(_) if self.disk_fails => {}
            Err(error) => return Err(violation(error)),
        }
        Ok(true)
    }

    /// Reports to the durability oracle which checkpoints were restored from earlier ones. A
    /// process that has since crashed may have created them.
    pub(super) fn record_restored_checkpoints(&mut self, store: &Store<SimulatedDisk>) {
        for checkpoint in store.checkpoints() {
            if checkpoint.origin == Origin::Restored
                && let Some(earlier) = checkpoint.files.iter().rev().nth(1)
            {
                let durability = &mut self.oracles.durability;
                durability.on_checkpoint_restored(*earlier, checkpoint.id);
            }
        }
    }

    /// Notifies the oracles if `base`, from which the page server recovered, is the result of a new
    /// rollback. `generation` is the generation that the server will start.
    pub(super) fn record_rollback(
        &mut self,
        base: Option<&Checkpoint>,
        generation: Option<Generation>,
    ) -> Result<()> {
        let Some(base) = base else { return Ok(()) };
        if base.origin != Origin::Restored || base.id <= self.server.restored {
            return Ok(());
        }
        let generation =
            generation.ok_or_else(|| violation("no new generation after a rollback"))?;
        let position = CommitPoint::new(base.stamp.generation, base.stamp.number);
        let oracles = &mut self.oracles;
        oracles.durability.on_rollback(base.id, position.number);
        oracles.model.roll_back(generation, position);
        self.server.restored = base.id;
        self.stats.cover(CoveragePoint::HeapRolledBack);
        Ok(())
    }
}
