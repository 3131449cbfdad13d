//! Periodically writes a station's progress and statistics to the heap while its workers run.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use plurix_wire::Incarnation;
use tracing::error;
use zerocopy::FromZeros;

use super::wait_time::{WaitTimes, ns};
use crate::error::{ErrorKind, Result, is_station_error};
use crate::ptr::Ptr;
use crate::station::Station;
use crate::team::membership::watchdog::Warnings;
use crate::team::run::worker_threads::Supervisor;
use crate::team::statistics::{self, Slot};
use crate::team::{Consistency, Counts, RegionCounts, TeamOptions};

/// Exit code of a process whose workers do not stop after a team failure.
const EXIT_STUCK: i32 = 75;
const PROGRESS_PERIOD: Duration = Duration::from_millis(100);
const STATISTICS_PERIOD: Duration = Duration::from_millis(250);

/// A station's cumulative counters for its team.
#[derive(Default)]
pub(crate) struct Totals {
    pub(crate) counts: Counts,
    /// Number of committed checkpoints.
    pub(crate) checkpoints: u64,
    /// Pages that this station contributed to checkpoints.
    pub(crate) checkpoint_pages: u64,
    /// Number of checkpoint pages that the page server had already snooped.
    pub(crate) snooped_pages: u64,
    /// Counters of each region that is known so far.
    pub(crate) regions: Vec<RegionCounts>,
}

/// Publishes the progress and statistics of a station's workers.
pub(crate) struct Reporter<'t> {
    pub(crate) team: &'t TeamOptions,
    pub(crate) rank: u16,
    /// Reads the counters. Returns `None` after a team failure, when nothing is reported because
    /// the team is about to restart or exit.
    pub(crate) totals: &'t dyn Fn() -> Option<Totals>,
    pub(crate) waits: &'t WaitTimes,
    /// Number of completed phases.
    pub(crate) phases: &'t AtomicU64,
    /// The phase at which the workers started.
    pub(crate) first_phase: u64,
}

/// The heap locations of the reports, and the values that were last reported.
struct ReportState {
    /// The incarnation that looked up the pointers below.
    incarnation: Incarnation,
    progress: Option<Ptr<u64>>,
    phases: Option<u64>,
    progress_due: Instant,
    slot: Option<Ptr<Slot>>,
    regions: Option<Ptr<[RegionCounts]>>,
    start_commit: u64,
    computed: Vec<Duration>,
    busiest: Duration,
    statistics_due: Instant,
}

impl Reporter<'_> {
    /// Reports periodically until `wakeups` is closed, which happens when the last worker exits.
    pub(crate) fn report(
        &self,
        station: &mut Station,
        wakeups: &Receiver<()>,
        supervisor: &mut dyn Supervisor,
    ) -> Result<()> {
        let (team, rank) = (self.team, self.rank);
        let incarnation = station.incarnation();
        let slot = station.transaction(|tx| statistics::slot(tx, &team.name, rank));
        let regions = station.transaction(|tx| statistics::region_slots(tx, &team.name, rank));
        let now = Instant::now();
        let mut last = ReportState {
            incarnation,
            progress: team.progress.filter(|_| rank == 0),
            phases: None,
            progress_due: now + PROGRESS_PERIOD,
            slot: ignore_unless_fatal(slot)?.flatten(),
            regions: ignore_unless_fatal(regions)?.flatten(),
            start_commit: station.snapshot().0,
            computed: vec![Duration::ZERO; self.waits.count()],
            busiest: Duration::ZERO,
            statistics_due: now + STATISTICS_PERIOD,
        };
        let mut failed = None;
        // Only a transactional team keeps running after a station fails, so only it warns about
        // vacant ranks here. Page-based teams warn while they re-form.
        let is_transactional = team.consistency == Some(Consistency::Transactional);
        let mut warnings =
            is_transactional.then(|| Warnings::new(station.watch_session(), &team.name));
        loop {
            match wakeups.recv_timeout(last.time_until_due()) {
                Ok(()) => supervisor.on_wakeup(station)?,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            let now = Instant::now();
            if (self.totals)().is_some() {
                failed = None;
            } else {
                let stuck_for = now - *failed.get_or_insert(now);
                if stuck_for > team.exit_after_failure.unwrap_or(Duration::MAX) {
                    error!(target: "plurix::team", team = team.name, "a worker did not stop after the team failed; exiting");
                    std::process::exit(EXIT_STUCK);
                }
            }
            if last.progress.is_some() && now >= last.progress_due {
                last.progress_due = now + PROGRESS_PERIOD;
                self.report_progress(station, &mut last)?;
            }
            if now >= last.statistics_due {
                last.statistics_due = now + STATISTICS_PERIOD;
                ignore_unless_fatal(self.report_statistics(station, &mut last))?;
                ignore_unless_fatal(supervisor.poll(station))?;
                if let Some(warnings) = &mut warnings {
                    ignore_unless_fatal(warnings.check_vacancies(station, team.stations))?;
                }
            }
        }
        ignore_unless_fatal(self.report_statistics(station, &mut last))?;
        Ok(())
    }

    fn report_progress(&self, station: &mut Station, last: &mut ReportState) -> Result<()> {
        let now = self.phases.load(Ordering::Relaxed);
        let Some(progress) = last.progress.filter(|_| last.phases != Some(now)) else {
            return Ok(());
        };
        station.transaction(|tx| tx.set(progress, now))?;
        last.phases = Some(now);
        Ok(())
    }

    fn report_statistics(&self, station: &mut Station, last: &mut ReportState) -> Result<()> {
        let Some(slot) = last.slot else {
            return Ok(());
        };
        let mut now = self.sample(last);
        let Some(totals) = (self.totals)() else {
            return Ok(());
        };
        now.counts = totals.counts;
        now.checkpoints = totals.checkpoints;
        now.checkpoint_pages = totals.checkpoint_pages;
        now.snooped_pages = totals.snooped_pages;
        now.incarnation = station.incarnation().0;
        station.transaction(|tx| {
            // Once this station was declared failed, the team's memory may have been freed.
            if tx.incarnation() != last.incarnation {
                return Ok(());
            }
            tx.set(slot, now)?;
            if let Some(regions) = last.regions
                && regions.len() == totals.regions.len()
            {
                tx.set_slice(regions, &totals.regions)?;
            }
            Ok(())
        })
    }

    /// Samples the workers' timing and progress. The protocol counters are left at zero.
    fn sample(&self, last: &mut ReportState) -> Slot {
        let elapsed = self.waits.elapsed();
        let waited: Vec<Duration> = self.waits.at(elapsed).collect();
        let workers = last.computed.iter_mut().zip(&waited);
        let since = workers.map(|(before, waited)| {
            let computed = elapsed.saturating_sub(*waited);
            computed.saturating_sub(std::mem::replace(before, computed))
        });
        last.busiest += since.max().unwrap_or_default();
        let extreme = |waited: Option<&Duration>| ns(waited.copied().unwrap_or_default());
        let mut slot = Slot::new_zeroed();
        slot.start_commit = last.start_commit;
        slot.elapsed_ns = ns(elapsed);
        slot.phases = self.phases.load(Ordering::Relaxed);
        slot.first_phase = self.first_phase;
        slot.workers = waited.len() as u64;
        slot.waited_ns = ns(waited.iter().sum());
        slot.waited_min_ns = extreme(waited.iter().min());
        slot.waited_max_ns = extreme(waited.iter().max());
        slot.busiest_ns = ns(last.busiest);
        slot
    }
}

impl ReportState {
    fn time_until_due(&self) -> Duration {
        let due = match self.progress {
            Some(_) => self.progress_due.min(self.statistics_due),
            None => self.statistics_due,
        };
        due.saturating_duration_since(Instant::now())
    }
}

/// Ignores a reporting error unless the station's session has failed. A lack of space for
/// statistics must not stop the team.
fn ignore_unless_fatal<T>(reported: Result<T>) -> Result<Option<T>> {
    let is_fatal = |kind: &ErrorKind| is_station_error(kind) && !matches!(kind, ErrorKind::LogFull);
    match reported {
        Err(error) if is_fatal(error.kind()) => Err(error),
        reported => Ok(reported.ok()),
    }
}
