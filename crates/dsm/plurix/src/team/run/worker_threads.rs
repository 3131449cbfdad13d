//! Spawns a station's worker threads, and supervises them from the station's own thread.

use std::ops::Range;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::type_erasure::{ErasedProgram, OutputHandle};
use crate::error::{Error, ErrorKind, Result};
use crate::station::Station;
use crate::team::statistics::reporter::Reporter;
use crate::team::statistics::wait_time::WaitClock;
use crate::team::{Phase, TeamError, Worker};
use crate::threading::join_scoped;

/// A worker's output and its total wait time.
pub(crate) type WorkerResult = (OutputHandle, Duration);

/// Hooks that run on the station's own thread while its workers run.
pub(crate) trait Supervisor {
    /// Called before the workers start. A message sent through the waker triggers
    /// [`on_wakeup`](Self::on_wakeup).
    fn on_start(&mut self, _waker: Weak<Sender<()>>) {}

    /// Called for each message sent through the waker.
    fn on_wakeup(&mut self, _station: &mut Station) -> Result<()> {
        Ok(())
    }

    /// Called periodically while the workers run.
    fn poll(&mut self, _station: &mut Station) -> Result<()> {
        Ok(())
    }

    /// Stops the workers after the station has failed.
    fn abort(&mut self);
}

/// Runs the phases of one worker from `first` on, and passes the number of completed phases to
/// `on_phase_end` after each.
pub(crate) fn run_phases(
    program: &dyn ErasedProgram,
    worker: &mut Worker<'_>,
    first: u64,
    on_phase_end: &dyn Fn(u64),
) -> Result<OutputHandle> {
    worker.register(program.restore(worker)?)?;
    for phase in worker.sync().first_phase(first)?.. {
        let outcome = program.phase(worker, phase)?;
        if !worker.end_phase(phase, matches!(outcome, Phase::Done(_)))? {
            return Err(TeamError::CollectiveMismatch.into());
        }
        on_phase_end(phase + 1);
        if let Phase::Done(output) = outcome {
            return Ok(output);
        }
    }
    unreachable!("the phase counter cannot overflow")
}

/// Returns the values of all workers, or the root cause of their errors. Workers that were stopped
/// because another one failed report only a consequence.
pub(crate) fn values_or_root_cause<T>(mut results: Vec<Result<T>>) -> Result<Vec<T>> {
    let is_consequence = |error: &Error| {
        matches!(error.kind(), ErrorKind::Interrupted)
            || matches!(error.team(), Some(TeamError::WorkerFailed))
    };
    results.sort_by_key(|result| result.as_ref().err().is_none_or(is_consequence));
    results.into_iter().collect()
}

/// Runs `work` in a separate thread for each local worker, and waits for all of them to exit.
pub(crate) fn run(
    station: &mut Station,
    local_workers: Range<usize>,
    reporter: &Reporter<'_>,
    supervisor: &mut dyn Supervisor,
    work: &(dyn Fn(usize, WaitClock<'_>) -> Result<WorkerResult> + Sync),
) -> Result<Vec<Result<WorkerResult>>> {
    std::thread::scope(|scope| {
        // The channel closes when the last worker exits.
        let (running, wakeups) = mpsc::channel();
        let running = Arc::new(running);
        supervisor.on_start(Arc::downgrade(&running));
        let workers: Vec<_> = local_workers
            .zip(reporter.waits.clocks())
            .map(|(index, waits)| {
                let running = Arc::clone(&running);
                scope.spawn(move || {
                    let _running = running;
                    work(index, waits)
                })
            })
            .collect();
        drop(running);
        let reported = reporter.report(station, &wakeups, supervisor);
        if reported.is_err() {
            supervisor.abort();
        }
        let joined = workers.into_iter().map(join_scoped).collect();
        reported.map(|()| joined)
    })
}
