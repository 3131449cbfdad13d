//! An operator takes the heap back to a checkpoint. Whether that has happened is only known when the
//! next page server starts: it may die in the middle of it.

use std::io::ErrorKind;

use plurix_store::simulated::SimulatedDisk;
use plurix_store::{Checkpoint, CheckpointError, Origin, RestoreError, Store};
use plurix_wire::{CommitNumber, Generation, Incarnation};

use super::{ExitCause, violation};
use crate::library;
use crate::oracle::{CommitPoint, Violation};
use crate::stats::CoveragePoint;
use crate::trace::Lane;
use crate::world::World;

/// It takes no more steps than this to go back.
const KILL_STEPS: std::ops::Range<u64> = 1..40;

impl World {
    /// The page server ends, in order or not, and the next one takes the heap back.
    pub(crate) fn request_rollback(&mut self) -> Result<(), Violation> {
        if self.plan.library == Some(library::Kind::Outbox) {
            // What was delivered cannot be taken back: who restores a checkpoint answers for that.
            return Ok(());
        }
        self.server.pending_rollback = Some(self.rng.below(1 << 32));
        if self.rng.chance(50) {
            return self.stop_leader();
        }
        self.end_leader(ExitCause::Kill);
        Ok(())
    }

    /// Commits are lost with their station. It may be alive, and lives on from them until it is told.
    pub(super) fn on_commits_lost(&mut self, incarnation: Incarnation, first: CommitNumber) {
        self.stats.cover(CoveragePoint::UnobservedCommitsLost);
        self.note_at(
            Lane::Leader,
            format_args!("{incarnation} is lost with its commits from {first} on"),
        );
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
            history.on_rollback();
        }
    }

    /// Takes the heap back to the checkpoint that `choice` leads to, or the newest; returns whether this process goes on.
    pub(super) fn roll_back_store(
        &mut self,
        store: &mut Store<SimulatedDisk>,
        choice: Option<u64>,
    ) -> Result<bool, Violation> {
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
            self.note(format_args!("dies while the heap goes back to {chosen:?}"));
            self.server.machine.kill();
            return Ok(false);
        }
        self.server.machine.cancel_kill();
        match result {
            Ok(_) => self.note(format_args!("the heap goes back to {chosen:?}")),
            Err(RestoreError::NotFound(_)) => {}
            Err(RestoreError::Unusable { .. }) if self.server.flipped.is_some() => {}
            Err(RestoreError::Write(CheckpointError::NoSpace { .. })) => {}
            Err(
                RestoreError::Identity(failure) | RestoreError::Write(CheckpointError::Io(failure)),
            ) if failure.source.kind() == ErrorKind::StorageFull => {}
            Err(_) if self.disk_fails => {}
            Err(error) => return Err(violation(error)),
        }
        Ok(true)
    }

    /// Looks which checkpoints repeat earlier ones: a process that has died may have made them.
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

    /// A page server has started from `base`, and will begin `generation`: tells the oracles if the
    /// heap went back.
    pub(super) fn record_rollback(
        &mut self,
        base: Option<&Checkpoint>,
        generation: Option<Generation>,
    ) -> Result<(), Violation> {
        let Some(base) = base else { return Ok(()) };
        if base.origin != Origin::Restored || base.id <= self.server.restored {
            return Ok(());
        }
        let generation =
            generation.ok_or_else(|| violation("no new generation after going back"))?;
        let position = CommitPoint::new(base.stamp.generation, base.stamp.number);
        self.oracles.on_rollback(base.id, position, generation);
        self.server.restored = base.id;
        self.stats.cover(CoveragePoint::HeapRolledBack);
        Ok(())
    }
}
