//! Claiming and running activities, and waiting until all are done.

use std::marker::PhantomData;
use std::time::Duration;

use plurix_wire::mutant::{self, Mutant};
use zerocopy::FromBytes;

use super::queue::{self, SearchResult};
use super::{Done, Task, TaskContext, TaskCounts, TaskHandle, fingerprint};
use crate::error::{ErrorKind, OrCorrupt as _, Result, is_station_error};
use crate::plain::Plain;
use crate::station::{Claim, RegisteredTask, Station};
use crate::team::{Program, Report, TeamError, TeamOptions};
use crate::transaction::Transaction;

/// A station without work looks again after this long even if it heard nothing.
const IDLE_MAX: Duration = Duration::from_millis(100);

impl<A: Task> TaskContext<'_, A> {
    /// Runs a transaction of its own, before the final one. What it changes is in the heap even if
    /// the station dies before the activity is completed.
    pub fn transaction<R>(
        &mut self,
        body: impl FnMut(&mut Transaction<'_>) -> Result<R>,
    ) -> Result<R> {
        self.station.transaction(body)
    }

    /// Runs a program as one station of a team, each of whose stations runs such an activity.
    pub fn run_team<P: Program>(
        &mut self,
        team: &TeamOptions,
        program: &P,
    ) -> Result<Report<P::Output>> {
        self.station.run_team(team, program)
    }

    /// As [`run_team`](Self::run_team), and leaves in the heap what `finish` writes there.
    pub fn run_team_to<P: Program>(
        &mut self,
        team: &TeamOptions,
        program: &P,
        finish: impl FnMut(&mut Transaction<'_>, &Report<P::Output>) -> Result<()>,
    ) -> Result<Report<P::Output>> {
        self.station.run_team_and_finish(team, program, finish)
    }

    /// The number of the station that runs it.
    #[must_use]
    pub fn station(&self) -> u32 {
        self.station.number()
    }

    /// The final transaction: what `body` changes and the end of the activity are in the heap
    /// together, or neither is.
    pub fn complete(
        self,
        mut body: impl FnMut(&mut Transaction<'_>) -> Result<A::Output>,
    ) -> Result<Done<A>> {
        let claim = self.claim;
        self.station.transaction(|tx| {
            // After a new life began, the claim belongs to whoever freed it.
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
    /// Enables this station to run activities of this kind.
    pub fn register<A: Task>(&mut self) {
        let (name, run) = (A::NAME, run::<A>);
        let registered = &mut self.tasks.registered;
        registered.insert(fingerprint::<A>(), RegisteredTask { name, run });
    }

    /// Claims and runs one activity; returns whether there was one.
    ///
    /// # Errors
    /// [`ErrorKind::NotRegistered`] or [`ErrorKind::LayoutMismatch`] if this program cannot run what
    /// is pending; as [`transaction`](Self::transaction). The failure of the activity itself is no
    /// error here: [`wait_all`](Self::wait_all) tells it.
    pub fn run_next_task(&mut self) -> Result<bool> {
        Ok(matches!(self.run_once()?, RunOutcome::Ran))
    }

    /// Runs activities until none is pending and none is running anywhere.
    pub fn wait_all(&mut self) -> Result<()> {
        loop {
            match self.run_once()? {
                RunOutcome::Ran => {}
                RunOutcome::Idle { claimed: 0 } => break,
                RunOutcome::Idle { .. } => drop(self.wait_for_update(IDLE_MAX)?),
            }
        }
        match self.transaction(|tx| queue::find_failure(tx))? {
            Some(failure) => Err(failure.into()),
            None => Ok(()),
        }
    }

    /// Runs activities until `spawned` is finished, and returns its result. For several, wait for one after
    /// the other.
    ///
    /// # Errors
    /// [`ErrorKind::TaskFailed`] if there will be no result.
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

    /// Forgets the failures that [`wait_all`](Self::wait_all) tells, so that other activities of
    /// this heap can be waited for; returns how many there were.
    pub fn clear_failures(&mut self) -> Result<u64> {
        self.transaction(queue::clear_failures)
    }

    /// Runs activities as they come, until `done` returns true; it is asked between activities.
    pub fn serve(&mut self, mut done: impl FnMut(&mut Self) -> Result<bool>) -> Result<()> {
        while !done(self)? {
            if !self.run_next_task()? {
                self.wait_for_update(IDLE_MAX)?;
            }
        }
        Ok(())
    }

    /// How many activities there are, and how many are done.
    pub fn task_counts(&mut self) -> Result<TaskCounts> {
        self.transaction(|tx| queue::task_counts(tx))
    }

    /// Looks for work and does one thing.
    fn run_once(&mut self) -> Result<RunOutcome> {
        match self.try_run_once() {
            // A new life has begun. If the old one had claimed something, that is an orphan now.
            Err(error) if matches!(error.kind(), ErrorKind::OutcomeUnknown) => self
                .shared
                .driver()
                .check_usable()
                .map(|()| RunOutcome::Ran),
            result => result,
        }
    }

    fn try_run_once(&mut self) -> Result<RunOutcome> {
        // An error may have kept it from being given back, such as a full log; nobody else would
        // ever run it while this station lives.
        if let Some(claim) = self.tasks.claim {
            self.transaction(|tx| queue::release(tx, claim))?;
            self.tasks.claim = None;
        }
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
                match self.tasks.registered.get(&node.fingerprint) {
                    Some(registered) => (registered.run)(self, claim)?,
                    None => {
                        self.transaction(|tx| queue::release(tx, claim))?;
                        self.tasks.claim = None;
                        return Err(self
                            .unknown_task_error(queue::unpack_text(&node.name))
                            .into());
                    }
                }
                self.tasks.claim = None;
                Ok(RunOutcome::Ran)
            }
        }
    }

    /// Why an activity of this name cannot be run here.
    fn unknown_task_error(&self, name: String) -> ErrorKind {
        let mut registered = self.tasks.registered.values();
        match registered.any(|registered| registered.name == name) {
            true => ErrorKind::LayoutMismatch { name },
            false => ErrorKind::NotRegistered(name),
        }
    }
}

enum RunOutcome {
    Ran,
    Idle { claimed: u64 },
}

/// Runs a claimed activity to its end.
fn run<A: Task>(station: &mut Station, claim: Claim) -> Result<()> {
    let argument = station.transaction(|tx| {
        // If a new life has begun since the claim, the node may be anything by now.
        if !queue::holds_claim(tx, claim)? {
            return Ok(None);
        }
        let node = *tx.get(queue::node_of(claim))?;
        let bytes = tx.get(node.argument)?;
        let argument = A::Argument::read_from_bytes(bytes).ok();
        argument.or_corrupt("argument of an activity").map(Some)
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
    if is_station_error(error.kind()) {
        // Not the activity's fault: somebody else, or this station later, runs it again.
        let released = station.transaction(|tx| queue::release(tx, claim));
        return match (error.kind(), released) {
            // A new life has begun; the claim is an orphan now and freed like any other.
            (ErrorKind::OutcomeUnknown, Ok(())) => Ok(()),
            (ErrorKind::Team(reason), released) if matches!(**reason, TeamError::Fenced) => {
                released
            }
            _ => Err(error),
        };
    }
    let reason = error.to_string();
    station.transaction(|tx| {
        if queue::holds_claim(tx, claim)? {
            queue::mark_failed(tx, queue::node_of(claim), &reason)?;
        }
        Ok(())
    })
}
