//! The threads of a station's workers, and what the station says of them meanwhile.

use std::ops::Range;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::TeamOptions;
use super::reporter::Reporter;
use super::untyped::Kept;
use super::waits::WaitClock;
use crate::error::Result;
use crate::station::Station;

/// What a worker comes to, and how long it has waited.
pub(super) type Ran = (Kept, Duration);

/// What the thread of a station does for its workers, beside reports.
pub(super) trait Care {
    /// They are about to begin. Whoever sends something here has [`attend`](Self::attend) called.
    fn begin(&mut self, _bell: Weak<Sender<()>>) {}

    /// The bell has rung.
    fn attend(&mut self, _station: &mut Station) -> Result<()> {
        Ok(())
    }

    /// The station can do no more: ends them.
    fn give_up(&mut self);
}

/// Lets each worker of a crew `work` in a thread of its own, until all have ended.
pub(super) fn run(
    (station, rank): (&mut Station, u16),
    team: &TeamOptions,
    crew: Range<usize>,
    reporter: &Reporter<'_>,
    care: &mut dyn Care,
    work: &(dyn Fn(usize, WaitClock<'_>) -> Result<Ran> + Sync),
) -> Result<Vec<Result<Ran>>> {
    std::thread::scope(|scope| {
        // It is closed when the last worker ends.
        let (running, bell) = mpsc::channel();
        let running = Arc::new(running);
        care.begin(Arc::downgrade(&running));
        let workers: Vec<_> = crew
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
        let reported = reporter.report(station, team, rank, (&bell, care));
        if reported.is_err() {
            care.give_up();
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
