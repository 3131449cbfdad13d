//! The threads of a station's workers, and what the station says of them meanwhile.

use std::ops::Range;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::TeamOptions;
use super::reporter::Reporter;
use super::type_erasure::OutputHandle;
use super::wait_time::WaitClock;
use crate::error::Result;
use crate::station::Station;

/// What a worker comes to, and how long it has waited.
pub(super) type WorkerResult = (OutputHandle, Duration);

/// What the thread of a station does for its workers, beside reports.
pub(super) trait Supervisor {
    /// They are about to begin. Whoever sends something here has [`on_wakeup`](Self::on_wakeup) called.
    fn on_start(&mut self, _waker: Weak<Sender<()>>) {}

    /// The bell has rung.
    fn on_wakeup(&mut self, _station: &mut Station) -> Result<()> {
        Ok(())
    }

    /// The station can do no more: ends them.
    fn abort(&mut self);
}

/// Lets each worker of a crew `work` in a thread of its own, until all have ended.
pub(super) fn run(
    (station, rank): (&mut Station, u16),
    team: &TeamOptions,
    local_workers: Range<usize>,
    reporter: &Reporter<'_>,
    supervisor: &mut dyn Supervisor,
    work: &(dyn Fn(usize, WaitClock<'_>) -> Result<WorkerResult> + Sync),
) -> Result<Vec<Result<WorkerResult>>> {
    std::thread::scope(|scope| {
        // It is closed when the last worker ends.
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
        let reported = reporter.report(station, team, rank, (&wakeups, supervisor));
        if reported.is_err() {
            supervisor.abort();
        }
        let joined = workers.into_iter().map(|worker| {
            worker
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        let joined = joined.collect();
        reported.map(|()| joined)
    })
}
