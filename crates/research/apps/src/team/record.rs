//! The heap record of a team's run: its configuration, its output and per-station statistics.
//!
//! ```text
//!  root NAME ─► TeamRecord ─┬─► progress   number of completed phases, updated by the team
//!                           └─► reports    one per task, written by the station that runs it
//!  root NAME/settings ─► the settings from which the program is reconstructed
//!  root NAME/stations ─► the size of the team, if the run was resumed
//! ```

use std::time::Duration;

use plurix::team::{CheckpointPolicy, Consistency, Report};
use plurix::{Plain, Ptr, Result, Transaction, plain};

use super::{Placement, TeamArguments};
use crate::run_record::{Fingerprint, element};

/// Maximum size of a program's output value.
pub(super) const MAX_OUTPUT_BYTES: usize = 64;

/// The configuration and output of a run.
#[plain]
pub(super) struct TeamRecord {
    pub(super) fingerprint: Fingerprint,
    /// Number of stations with which the run started.
    pub(super) stations: u64,
    /// Number of workers per station with which the run started.
    pub(super) workers: u64,
    /// Index into [`Consistency::ALL`].
    model: u64,
    /// Block size of all regions in KiB, or 0 to let the program choose.
    block_kib: u64,
    pub(super) progress: Ptr<u64>,
    pub(super) reports: Ptr<[StationReport]>,
    /// The result of [`CheckpointPolicy::to_words`].
    checkpoint_policy: [u64; 2],
    /// 1 if message logging is enabled.
    pub(super) message_logging: u64,
    /// 1 if failed stations are not replaced.
    pub(super) shrink_on_failure: u64,
    /// 1 once a worker's output has been stored.
    pub(super) has_output: u64,
    /// The first stored worker output, padded with zeros.
    pub(super) output: [u8; MAX_OUTPUT_BYTES],
    /// Number of workers whose output differed from `output`.
    pub(super) mismatches: u64,
}

/// The statistics of one station, aligned to cache lines to avoid conflicts.
#[plain]
#[derive(Default)]
#[repr(C, align(64))]
pub(super) struct StationReport {
    /// 1 once the station's task has completed.
    pub(super) is_done: u64,
    /// 1 if the statistics below are valid. They are missing if the station failed after the last
    /// barrier.
    pub(super) is_reported: u64,
    pub(super) phases: u64,
    pub(super) restarts: u64,
    pub(super) elapsed_ns: u64,
    /// Total time that the station's workers spent waiting.
    pub(super) waited_ns: u64,
    /// Total time that the station's workers spent computing.
    pub(super) busy_ns: u64,
    /// Compute time of the station's busiest worker.
    pub(super) busiest_ns: u64,
    pub(super) faults: u64,
    pub(super) fetches: u64,
    pub(super) diffs: u64,
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) checkpoints: u64,
    /// Number of pages that the station contributed to checkpoints.
    pub(super) checkpoint_pages: u64,
    /// Number of checkpoint pages that the page server obtained by snooping.
    pub(super) snooped_pages: u64,
    /// Number of workers on the station at the end of the run.
    pub(super) workers: u64,
    /// The phase at which the station's workers started.
    pub(super) first_phase: u64,
    /// Number of phases and atomic sections that were retried after a conflict.
    pub(super) retries: u64,
    /// Number of phases that the workers did not have to repeat after another station failed.
    pub(super) preserved_phases: u64,
    /// The station's [`Costs`](plurix::team::Costs).
    pub(super) wire_messages: u64,
    pub(super) wire_bytes: u64,
    pub(super) checkpointing_ns: u64,
    pub(super) logging_ns: u64,
}

impl TeamRecord {
    /// Creates the record for a new run.
    pub(super) fn new(
        tx: &mut Transaction<'_>,
        fingerprint: Fingerprint,
        arguments: TeamArguments,
        placement: Placement,
    ) -> Result<Self> {
        Ok(Self {
            checkpoint_policy: CheckpointPolicy::to_words(placement.checkpoints),
            message_logging: arguments.message_logging.into(),
            shrink_on_failure: placement.shrink_on_failure.into(),
            fingerprint,
            stations: placement.stations.into(),
            workers: arguments.workers.into(),
            model: arguments.model as u64,
            block_kib: arguments.block_size_kib.unwrap_or(0).into(),
            progress: tx.alloc(0)?,
            reports: tx.alloc_slice(placement.stations as usize)?,
            has_output: 0,
            output: [0; MAX_OUTPUT_BYTES],
            mismatches: 0,
        })
    }

    /// Returns the total number of workers, which never changes.
    pub(super) fn total_workers(&self) -> u64 {
        self.stations * self.workers
    }

    /// Returns the consistency model of the team's regions.
    pub(super) fn model(&self) -> Consistency {
        let model = Consistency::ALL.get(self.model as usize);
        model.copied().unwrap_or_default()
    }

    /// Returns the block size of the team's regions, or `None` to let the program choose.
    pub(super) fn block_bytes(&self) -> Option<usize> {
        (self.block_kib > 0).then_some((self.block_kib as usize) << 10)
    }

    /// Returns the team's checkpoint policy, or `None` if checkpoints are disabled.
    pub(super) fn checkpoint_policy(&self) -> Option<CheckpointPolicy> {
        // Transactional teams take no checkpoints, whatever their placement specifies.
        let is_page_based = self.model() != Consistency::Transactional;
        CheckpointPolicy::from_words(self.checkpoint_policy).filter(|_| is_page_based)
    }

    /// Returns the program's output, if a worker has stored it.
    pub(super) fn output<T: Plain>(&self) -> Option<T> {
        let bytes = &self.output[..size_of::<T>()];
        let output = T::read_from_bytes(bytes).ok();
        output.filter(|_| self.has_output != 0)
    }

    /// Stores the first worker's output, and counts later outputs that differ from it.
    fn add_output<T: Plain>(&mut self, output: &T) {
        const {
            let fits = size_of::<T>() <= MAX_OUTPUT_BYTES;
            assert!(fits, "the output type does not fit in the record")
        };
        let mut bytes = [0; MAX_OUTPUT_BYTES];
        bytes[..size_of::<T>()].copy_from_slice(output.as_bytes());
        if std::mem::replace(&mut self.has_output, 1) == 0 {
            self.output = bytes;
        }
        self.mismatches += u64::from(self.output != bytes);
    }
}

impl StationReport {
    fn from_report<T>(report: &Report<T>) -> Self {
        let busy = |waited: &Duration| ns(report.elapsed.saturating_sub(*waited));
        let counts = report.counts;
        Self {
            is_done: 0,
            is_reported: 1,
            phases: report.phases,
            restarts: report.restarts.into(),
            elapsed_ns: ns(report.elapsed),
            waited_ns: ns(report.waited.iter().sum()),
            busy_ns: report.waited.iter().map(busy).sum(),
            busiest_ns: report.waited.iter().map(busy).max().unwrap_or(0),
            faults: counts.faults,
            fetches: counts.fetches,
            diffs: counts.diffs,
            messages: counts.messages,
            bytes: counts.bytes,
            checkpoints: report.checkpoints,
            checkpoint_pages: report.checkpoint_pages,
            snooped_pages: report.snooped_pages,
            workers: report.outputs.len() as u64,
            first_phase: report.first_phase,
            retries: counts.restarts,
            preserved_phases: report.preserved_phases,
            wire_messages: report.costs.messages,
            wire_bytes: report.costs.bytes,
            checkpointing_ns: ns(report.costs.checkpointing),
            logging_ns: ns(report.costs.logging),
        }
    }
}

/// Converts `time` to nanoseconds, saturating at about 584 years.
pub(super) fn ns(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Stores the outputs and statistics of the station that runs task `number`.
pub(super) fn store_report<T: Plain>(
    tx: &mut Transaction<'_>,
    name: &str,
    number: u64,
    report: &Report<T>,
) -> Result<()> {
    let ptr = tx.root::<TeamRecord>(name)?;
    let record = tx.get_mut(ptr)?;
    for output in &report.outputs {
        record.add_output(output);
    }
    let slot = element(record.reports, number as usize)?;
    tx.set(slot, StationReport::from_report(report))
}

fn size_root(name: &str) -> String {
    format!("{name}/stations")
}

/// Returns the current number of stations in the team. Tasks with this or a higher number remain
/// from a larger team, and have nothing to do.
pub(super) fn team_size(tx: &Transaction<'_>, name: &str) -> Result<u64> {
    match tx.find_root::<u64>(&size_root(name))? {
        Some(size) => Ok(*tx.get(size)?),
        None => Ok(tx.get(tx.root::<TeamRecord>(name)?)?.stations),
    }
}

/// Stores the team size and fault tolerance options of a resumed run. Returns the numbers of the
/// tasks that the caller must spawn.
pub(super) fn reconfigure(
    tx: &mut Transaction<'_>,
    name: &str,
    arguments: TeamArguments,
    placement: Placement,
) -> Result<Vec<u64>> {
    let at = tx.root::<TeamRecord>(name)?;
    let mut record = *tx.get(at)?;
    let size = record.total_workers().min(placement.stations.into());
    let mut reports = tx.get(record.reports)?.to_vec();
    let is_running = |report: &StationReport| report.is_done == 0;
    let has_task = |number: u64| reports.get(number as usize).is_some_and(is_running);
    let missing: Vec<u64> = (0..size).filter(|number| !has_task(*number)).collect();
    reports.resize(reports.len().max(size as usize), StationReport::default());
    reports[..size as usize].fill(StationReport::default());
    tx.free(record.reports)?;
    record.reports = tx.alloc_slice_from(&reports)?;
    record.checkpoint_policy = CheckpointPolicy::to_words(placement.checkpoints);
    record.message_logging = arguments.message_logging.into();
    record.shrink_on_failure = placement.shrink_on_failure.into();
    tx.set(at, record)?;
    if let Some(old) = tx.find_root::<u64>(&size_root(name))? {
        tx.free(old)?;
    }
    let size = tx.alloc(size)?;
    tx.set_root(&size_root(name), size)?;
    Ok(missing)
}

/// Marks task `number` as completed.
pub(super) fn mark_done(tx: &mut Transaction<'_>, name: &str, number: u64) -> Result<()> {
    let reports = tx.get(tx.root::<TeamRecord>(name)?)?.reports;
    tx.get_mut(element(reports, number as usize)?)?.is_done = 1;
    Ok(())
}

#[cfg(test)]
mod tests {
    use plurix::Cluster;

    use super::*;

    #[test]
    fn differing_worker_outputs_are_counted() {
        let mut cluster = Cluster::local(1).unwrap();
        let station = &mut cluster.stations()[0];
        let arguments = TeamArguments::default();
        let record =
            station.transaction(|tx| TeamRecord::new(tx, [7; 32], arguments, Placement::new(2)));
        let mut record = record.unwrap();
        assert_eq!(record.output::<[u64; 2]>(), None);
        record.add_output(&[1_u64, 2]);
        record.add_output(&[1_u64, 2]);
        assert_eq!((record.output(), record.mismatches), (Some([1_u64, 2]), 0));
        record.add_output(&[1_u64, 3]);
        assert_eq!((record.output(), record.mismatches), (Some([1_u64, 2]), 1));
    }
}
