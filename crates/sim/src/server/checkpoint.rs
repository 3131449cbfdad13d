//! Checkpoints of the simulated page server: what it starts from is judged, and they take their time.

use plurix_server::core::Progress;
use plurix_store::simulated::SimulatedDisk;
use plurix_store::{Base, CheckpointError, Pressure, Store};
use plurix_wire::PAGE_BYTES;
use plurix_wire::record::Record;

use super::{Process, broken};
use crate::oracle::{Violation, checkpoints};
use crate::queue::Due;
use crate::tally::Mark;
use crate::trace::Lane;
use crate::world::World;

/// More steps than this at one moment mean that a checkpoint never ends.
const STEPS_MAX: u32 = 100_000;

impl World {
    /// Judges the checkpoint that a page server starts from; returns the records up to its cut.
    pub(super) fn judge_base(
        &mut self,
        store: &Store<SimulatedDisk>,
        base: &Base,
    ) -> Result<Vec<Record>, Violation> {
        self.learn_repetitions(store);
        for passed in &base.passed_over {
            let (id, why) = (passed.checkpoint, &passed.why);
            self.note(format_args!("{id:?} is passed over: {why}"));
        }
        checkpoints::whole(base, self.server.flipped.is_some())?;
        let Some(checkpoint) = &base.checkpoint else {
            return Ok(Vec::new());
        };
        let pages = self.plan.leader.heap_bytes / PAGE_BYTES as u64;
        let stored = store.stored_pages();
        checkpoints::restored(&self.oracles.model, checkpoint.cut, pages, &stored)?;
        self.tally.mark(Mark::CheckpointRestored);
        Ok(self.oracles.durability.before(checkpoint.id))
    }

    /// Lets the running checkpoint go on: at once to its end, if everybody waits for it.
    pub(super) fn go_on_with_checkpoint(&mut self) -> Result<(), Violation> {
        let is_critical = |it: &Process| it.core.store().pressure() == Pressure::Critical;
        if self.server.process.as_ref().is_some_and(is_critical) {
            self.tally.mark(Mark::LogYielded);
        }
        for _ in 0..STEPS_MAX {
            let progress = self.drive(|core, now| core.go_on_with_checkpoint(now))?;
            if self.has_died() {
                return Ok(());
            }
            match progress {
                None | Some(Progress::Rests) => {
                    self.go_on_later();
                    return Ok(());
                }
                Some(Progress::Waited) => {}
                Some(Progress::Ended(outcome)) => self.checkpoint_ended(outcome)?,
            }
        }
        Err(broken("a checkpoint never ends"))
    }

    fn checkpoint_ended(
        &mut self,
        outcome: Result<plurix_store::Checkpoint, CheckpointError>,
    ) -> Result<(), Violation> {
        match outcome {
            Ok(checkpoint) => {
                let (id, changed, carried) =
                    (checkpoint.id, checkpoint.changed, checkpoint.carried);
                self.remark(
                    Lane::Leader,
                    format_args!("has {id} on disk: {changed} pages, {carried} carried"),
                );
                self.tally.mark(Mark::CheckpointTaken);
                if carried > 0 {
                    self.tally.mark(Mark::PagesCarried);
                }
            }
            Err(error) => {
                self.remark(Lane::Leader, format_args!("takes no checkpoint: {error}"));
                checkpoints::failed(&error, self.disk_fails || self.server.flipped.is_some())?;
                self.tally.mark(Mark::CheckpointFailed);
            }
        }
        Ok(())
    }

    /// The disk does its next piece of work after a while.
    fn go_on_later(&mut self) {
        let Some(process) = &mut self.server.process else {
            return;
        };
        if (process.core.store().is_checkpointing() || process.core.is_busy())
            && !std::mem::replace(&mut process.job_is_due, true)
        {
            let span = self.disk.micros(self.plan.disk.job_us.clone());
            self.schedule_due(self.now + span, Lane::Leader, Due::Job);
        }
    }

    /// The disk has done a piece of work.
    pub(crate) fn leader_job(&mut self) -> Result<(), Violation> {
        if let Some(process) = &mut self.server.process {
            process.job_is_due = false;
        }
        self.pump_leader()
    }
}
