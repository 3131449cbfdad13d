//! Checkpoints of the simulated page server: checks the checkpoint that recovery starts from, and
//! simulates the time that writing a checkpoint takes.

use plurix_server::core::CheckpointProgress;
use plurix_store::simulated::SimulatedDisk;
use plurix_store::{Checkpoint, DiskPressure, RecoveryBase, Store, StoreError};
use plurix_wire::PAGE_BYTES;
use plurix_wire::wal_record::Record;

use super::{Process, violation};
use crate::event_queue::Timer;
use crate::oracle::checkpoints::{self, ORACLE};
use crate::oracle::{Result, require};
use crate::stats::CoveragePoint;
use crate::trace::Lane;
use crate::world::World;

/// Number of checkpoint steps at one virtual time that counts as a livelock.
const STEPS_MAX: u32 = 100_000;

impl World {
    /// Checks the checkpoint that recovery starts from. Returns the log records that it covers.
    pub(super) fn check_recovery_base(
        &mut self,
        store: &Store<SimulatedDisk>,
        base: &RecoveryBase,
    ) -> Result<Vec<Record>> {
        self.record_restored_checkpoints(store);
        for skipped in &base.skipped {
            self.note(format_args!("{skipped:?}"));
            let has_bit_rot = self.server.flipped.is_some();
            require!(has_bit_rot, "{skipped:?} on a healthy disk");
        }
        let Some(checkpoint) = &base.checkpoint else {
            return Ok(Vec::new());
        };
        let pages = self.plan.leader.heap_bytes / PAGE_BYTES as u64;
        let stored = store.stored_pages();
        checkpoints::check_contents(&self.oracles.model, checkpoint.stamp, pages, &stored)?;
        self.stats.cover(CoveragePoint::CheckpointRestored);
        Ok(self.oracles.durability.records_in_checkpoint(checkpoint.id))
    }

    /// Advances the running checkpoint. A blocking checkpoint runs to completion immediately.
    pub(super) fn advance_checkpoint(&mut self) -> Result<()> {
        let is_critical = |it: &Process| it.core.store().pressure() == DiskPressure::Critical;
        if self.server.process.as_ref().is_some_and(is_critical) {
            self.stats.cover(CoveragePoint::LogYielded);
        }
        for _ in 0..STEPS_MAX {
            let progress = self.with_core(|core, now| core.advance_checkpoint(now))?;
            if self.reap_leader() {
                return Ok(());
            }
            match progress {
                None | Some(CheckpointProgress::Idle) => {
                    self.schedule_background_job();
                    return Ok(());
                }
                Some(CheckpointProgress::Blocking) => {}
                Some(CheckpointProgress::Finished(outcome)) => self.on_checkpoint_done(outcome)?,
            }
        }
        Err(violation("livelock: a checkpoint never completes"))
    }

    fn on_checkpoint_done(&mut self, outcome: Result<Checkpoint, StoreError>) -> Result<()> {
        match outcome {
            Ok(checkpoint) => {
                self.note_at(Lane::Leader, format_args!("has written {checkpoint:?}"));
                let stats = &mut self.stats;
                stats.cover(CoveragePoint::CheckpointTaken);
                stats.cover_if(checkpoint.compacted > 0, CoveragePoint::PagesRelocated);
            }
            Err(error) => {
                self.note_at(Lane::Leader, format_args!("fails to checkpoint: {error}"));
                let is_full = matches!(error, StoreError::NoSpace(_));
                let may_fail = is_full || self.disk_fails || self.server.flipped.is_some();
                require!(may_fail, "a checkpoint failed on a healthy disk: {error}");
                self.stats.cover(CoveragePoint::CheckpointFailed);
            }
        }
        Ok(())
    }

    /// Schedules the next unit of background work, if there is any.
    fn schedule_background_job(&mut self) {
        let Some(process) = &mut self.server.process else {
            return;
        };
        if (process.core.store().is_checkpointing() || process.core.is_busy())
            && !std::mem::replace(&mut process.job_scheduled, true)
        {
            let span = self.disk_rng.micros(self.plan.disk.job_us.clone());
            self.schedule_timer(self.now + span, Lane::Leader, Timer::BackgroundJob);
        }
    }

    /// Handles the completion of a unit of background work.
    pub(crate) fn on_background_job(&mut self) -> Result<()> {
        if let Some(process) = &mut self.server.process {
            process.job_scheduled = false;
        }
        self.pump_leader()
    }
}
