//! Claiming and running tasks, and waiting for them to finish.

use std::marker::PhantomData;
use std::time::Duration;

use plurix_wire::mutant::{self, Mutant};
use zerocopy::FromBytes;

use super::queue::{self, SearchResult};
use super::{Done, Task, TaskContext, TaskCounts, TaskHandle, fingerprint};
use crate::error::{
    ErrorKind, OrCorrupt as _, Result, is_address_error, is_checkpoint_unavailable,
    is_station_error,
};
use crate::plain::Plain;
use crate::station::{Claim, RegisteredTask, Station};
use crate::team::{Program, Report, TeamError, TeamOptions};
use crate::transaction::Transaction;

/// Maximum time that an idle station waits for an update before it checks the queue again.
const IDLE_MAX: Duration = Duration::from_millis(100);

impl<A: Task> TaskContext<'_, A> {
    /// Runs an intermediate transaction. Its changes remain in the heap even if the station fails
    /// before the task completes.
    pub fn transaction<R>(
        &mut self,
        body: impl FnMut(&mut Transaction<'_>) -> Result<R>,
    ) -> Result<R> {
        self.station.transaction(body)
    }

    /// Runs `program` as one station of a team, and commits what `finish` writes to the heap. Every
    /// station of the team must run a task that makes this call.
    ///
    /// # Errors
    /// As [`Station::run_team`]. A station that waits for others gets [`ErrorKind::TaskFailed`] if
    /// a task of this type has failed, and the remaining tasks are too few to complete the team.
    pub fn run_team_to<P: Program>(
        &mut self,
        team: &TeamOptions,
        program: &P,
        finish: impl FnMut(&mut Transaction<'_>, &Report<P::Output>) -> Result<()>,
    ) -> Result<Report<P::Output>> {
        let mut team = team.clone();
        team.check_tasks = check_team_tasks::<A>;
        self.station.run_team_and_finish(&team, program, finish)
    }

    /// The number of the station that is running this task.
    #[must_use]
    pub fn station(&self) -> u32 {
        self.station.number()
    }

    /// Runs the task's final transaction. The changes that `body` makes and the completion of the
    /// task commit atomically.
    pub fn complete(
        self,
        mut body: impl FnMut(&mut Transaction<'_>) -> Result<A::Output>,
    ) -> Result<Done<A>> {
        let claim = self.claim;
        self.station.transaction(|tx| {
            // If the station has rejoined as a new incarnation, it no longer holds the claim.
            let is_claimed = queue::holds_claim(tx, claim)?;
            if is_claimed || mutant::triggers(Mutant::RunTwice) {
                let output = body(tx)?;
                if is_claimed {
                    queue::complete::<A>(tx, claim, output)?;
                }
            }
            Ok(Done(PhantomData))
        })
    }
}

impl Station {
    /// Registers a task type so that this station can run it.
    pub fn register<A: Task>(&mut self) {
        let (name, run) = (A::NAME, run::<A>);
        let registered = &mut self.tasks.registered;
        registered.insert(fingerprint::<A>(), RegisteredTask { name, run });
    }

    /// Claims and runs one task. Returns whether there was one.
    ///
    /// # Errors
    /// [`ErrorKind::NotRegistered`] or [`ErrorKind::LayoutMismatch`] if this program cannot run the
    /// pending task, and the errors of [`transaction`](Self::transaction). A failure of the task
    /// itself is reported by [`wait_all`](Self::wait_all) instead.
    pub fn run_next_task(&mut self) -> Result<bool> {
        Ok(matches!(self.run_once()?, RunOutcome::Ran))
    }

    /// Runs tasks until none is pending or running on any station.
    pub fn wait_all(&mut self) -> Result<()> {
        loop {
            match self.run_once()? {
                RunOutcome::Ran => {}
                RunOutcome::Idle { claimed: 0 } => break,
                RunOutcome::Idle { .. } => drop(self.wait_for_update(IDLE_MAX)?),
            }
        }
        let failure = self.transaction(|tx| queue::find_failure(tx))?;
        match failure {
            Some(failure) => Err(failure.into()),
            None => Ok(()),
        }
    }

    /// Runs tasks until `spawned` has finished, and returns its result. To wait for several tasks,
    /// call this for each one.
    ///
    /// # Errors
    /// [`ErrorKind::TaskFailed`] if the task has failed.
    pub fn wait_for<O: Plain>(&mut self, spawned: TaskHandle<O>) -> Result<O> {
        loop {
            if let Some(result) = self.transaction(|tx| tx.result(spawned))? {
                return Ok(result);
            }
            if let RunOutcome::Idle { .. } = self.run_once()? {
                self.wait_for_update(IDLE_MAX)?;
            }
        }
    }

    /// Clears the recorded task failures, so that [`wait_all`](Self::wait_all) no longer reports
    /// them. Returns the number of failures cleared.
    pub fn clear_failures(&mut self) -> Result<u64> {
        self.transaction(queue::clear_failures)
    }

    /// Runs tasks as they arrive until `done` returns true. `done` is called between tasks.
    pub fn serve(&mut self, mut done: impl FnMut(&mut Self) -> Result<bool>) -> Result<()> {
        while !done(self)? {
            if !self.run_next_task()? {
                self.wait_for_update(IDLE_MAX)?;
            }
        }
        Ok(())
    }

    /// Returns the number of tasks in each state.
    pub fn task_counts(&mut self) -> Result<TaskCounts> {
        self.transaction(|tx| queue::task_counts(tx))
    }

    /// Runs one pending task or recovers one orphaned task, if there is any.
    fn run_once(&mut self) -> Result<RunOutcome> {
        match self.try_run_once() {
            // The station has rejoined as a new incarnation. Any claim of the old one is now an
            // orphan.
            Err(error) if matches!(error.kind(), ErrorKind::OutcomeUnknown) => {
                self.shared.driver().check_usable()?;
                Ok(RunOutcome::Ran)
            }
            result => result,
        }
    }

    fn try_run_once(&mut self) -> Result<RunOutcome> {
        // An error such as a full log may have prevented the previous claim from being released.
        // Release it now, because no other station runs that task while this station is alive.
        self.release_claim()?;
        match self.transaction(|tx| queue::find_work(tx))? {
            SearchResult::Nothing { claimed } => Ok(RunOutcome::Idle { claimed }),
            SearchResult::Orphan(stripe) => {
                self.transaction(|tx| queue::recover_orphan(tx, stripe))?;
                Ok(RunOutcome::Ran)
            }
            SearchResult::Pending(stripe) => {
                let Some((claim, node)) = self.transaction(|tx| queue::claim(tx, stripe))? else {
                    return Ok(RunOutcome::Ran);
                };
                self.tasks.claim = Some(claim);
                let Some(registered) = self.tasks.registered.get(&node.fingerprint) else {
                    self.release_claim()?;
                    let name = queue::unpack_text(&node.name);
                    return Err(self.unknown_task_error(name).into());
                };
                (registered.run)(self, claim)?;
                self.tasks.claim = None;
                Ok(RunOutcome::Ran)
            }
        }
    }

    fn release_claim(&mut self) -> Result<()> {
        if let Some(claim) = self.tasks.claim {
            self.transaction(|tx| queue::release(tx, claim))?;
            self.tasks.claim = None;
        }
        Ok(())
    }

    /// The error for a task called `name` whose fingerprint is not registered.
    fn unknown_task_error(&self, name: String) -> ErrorKind {
        let mut registered = self.tasks.registered.values();
        match registered.any(|registered| registered.name == name) {
            true => ErrorKind::LayoutMismatch { name },
            false => ErrorKind::NotRegistered(name),
        }
    }
}

/// Returns the failure of a task of type `A` as an error, if fewer than `stations` tasks remain.
/// A failed task never runs again, so its team would wait in vain.
fn check_team_tasks<A: Task>(tx: &Transaction<'_>, stations: u16) -> Result<()> {
    if let Some(reason) = queue::find_failure_reason(tx, A::NAME)?
        && queue::task_counts(tx)?.outstanding() < u64::from(stations)
    {
        let name = A::NAME.to_owned();
        return Err(ErrorKind::TaskFailed { name, reason }.into());
    }
    Ok(())
}

enum RunOutcome {
    Ran,
    Idle { claimed: u64 },
}

/// Runs a claimed task and records its failure, if any.
fn run<A: Task>(station: &mut Station, claim: Claim) -> Result<()> {
    let argument = station.transaction(|tx| {
        // If the station has rejoined since the claim, the node may have been freed and reused.
        if !queue::holds_claim(tx, claim)? {
            return Ok(None);
        }
        let node = *tx.get(queue::node_of(claim))?;
        let bytes = tx.get(node.argument)?;
        let argument = A::Argument::read_from_bytes(bytes).ok();
        argument.or_corrupt("task argument").map(Some)
    })?;
    let Some(argument) = argument else {
        return Ok(());
    };
    let context = TaskContext {
        station,
        claim,
        task: PhantomData,
    };
    let Err(error) = A::run(context, argument) else {
        return Ok(());
    };
    let lacks_memory = matches!(error.team(), Some(TeamError::Reservation(_)));
    let is_host_error = lacks_memory || is_address_error(&error);
    if is_station_error(error.kind()) || is_checkpoint_unavailable(&error) || is_host_error {
        // The error is not caused by the task, so release the task to be run again.
        let released = station.transaction(|tx| queue::release(tx, claim));
        return match (error.kind(), released) {
            // The station has rejoined, so the claim is an orphan and is recovered as usual.
            (ErrorKind::OutcomeUnknown, Ok(())) => Ok(()),
            (_, released) if matches!(error.team(), Some(TeamError::Fenced)) => released,
            _ => Err(error),
        };
    }
    let reason = match error.kind() {
        // The task has ended because another one of its team has failed. Record the same cause.
        ErrorKind::TaskFailed { name, reason } if name == A::NAME => reason.clone(),
        _ => error.to_string(),
    };
    station.transaction(|tx| {
        if queue::holds_claim(tx, claim)? {
            queue::mark_failed(tx, queue::node_of(claim), &reason)?;
        }
        Ok(())
    })
}
