//! What the heap holds of a team's run: what it was begun with, what was found, and what each station
//! did for that.
//!
//! ```text
//!  root NAME ─► Record ─┬─► progress   phases run, written by the team as it goes
//!                       └─► reports    one for each station, by its activity
//!  root NAME/settings ─► what the program is made from
//! ```

use std::time::Duration;

use plurix::team::{CheckpointPolicy, Consistency, Report};
use plurix::{CheckpointStrategy, Plain, Ptr, Result, Transaction, plain};

use super::{Placement, TeamArguments};
use crate::run_record::{Fingerprint, element};

/// Room for what a program has found.
pub(super) const MAX_OUTPUT_BYTES: usize = 64;

/// A run.
#[plain]
pub(super) struct TeamRecord {
    pub(super) fingerprint: Fingerprint,
    pub(super) stations: u64,
    /// At each station.
    pub(super) workers: u64,
    /// Which of [`Consistency::ALL`].
    model: u64,
    /// Of all regions; zero if the program says it.
    block_kib: u64,
    pub(super) progress: Ptr<u64>,
    pub(super) reports: Ptr<[StationReport]>,
    /// From one recovery line to the next, in nanoseconds; zero for none.
    checkpoint_interval_ns: u64,
    /// 1 if workers wait for them.
    blocking_checkpoints: u64,
    /// 1 if stations keep what their workers store.
    pub(super) message_logging: u64,
    /// 1 if stations that are lost are not replaced.
    pub(super) shrink_on_failure: u64,
    /// 1 once something was found.
    pub(super) has_output: u64,
    /// What all workers returned, with zeros behind.
    pub(super) output: [u8; MAX_OUTPUT_BYTES],
    /// Workers who returned something else.
    pub(super) mismatches: u64,
}

/// What a station did for the run, in lines of its own.
#[plain]
#[derive(Default)]
#[repr(C, align(64))]
pub(super) struct StationReport {
    /// 1 once its activity is done.
    pub(super) is_done: u64,
    /// 1 if what follows was written down. It is not if it was killed after the last barrier.
    pub(super) is_reported: u64,
    pub(super) phases: u64,
    pub(super) restarts: u64,
    pub(super) elapsed_ns: u64,
    /// What its workers waited, in all.
    pub(super) waited_ns: u64,
    /// What its workers did not wait, in all.
    pub(super) busy_ns: u64,
    /// What that worker did not wait who waited least.
    pub(super) busiest_ns: u64,
    pub(super) faults: u64,
    pub(super) fetches: u64,
    pub(super) diffs: u64,
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) checkpoints: u64,
    /// Its pages in them,
    pub(super) checkpoint_pages: u64,
    /// and those of these that the page server had heard pass.
    pub(super) snooped_pages: u64,
    /// Workers that it had at last,
    pub(super) workers: u64,
    /// and the phase that they began with.
    pub(super) first_phase: u64,
    /// Phases and steps that ran again, since others were faster.
    pub(super) retries: u64,
    /// Phases that its workers did not have to run again after another station was lost.
    pub(super) preserved_phases: u64,
    reserved: [u64; 4],
}

impl TeamRecord {
    /// Of a run that begins.
    pub(super) fn new(
        tx: &mut Transaction<'_>,
        fingerprint: Fingerprint,
        stations: u16,
        arguments: TeamArguments,
        placement: Placement,
    ) -> Result<Self> {
        let policy = placement.checkpoints;
        Ok(Self {
            checkpoint_interval_ns: policy.map_or(0, |policy| ns(policy.interval).max(1)),
            blocking_checkpoints: policy.is_some_and(CheckpointPolicy::is_blocking).into(),
            message_logging: arguments.logging.into(),
            shrink_on_failure: placement.shrink_on_failure.into(),
            fingerprint,
            stations: stations.into(),
            workers: arguments.workers.into(),
            model: arguments.model as u64,
            block_kib: arguments.unit.unwrap_or(0).into(),
            progress: tx.alloc(0)?,
            reports: tx.alloc_slice(stations.into())?,
            has_output: 0,
            output: [0; MAX_OUTPUT_BYTES],
            mismatches: 0,
        })
    }

    /// The consistency of the team's regions.
    pub(super) fn model(&self) -> Consistency {
        let model = Consistency::ALL.get(self.model as usize);
        model.copied().unwrap_or_default()
    }

    /// Their unit, unless the program says it.
    pub(super) fn block_bytes(&self) -> Option<usize> {
        (self.block_kib > 0).then_some((self.block_kib as usize) << 10)
    }

    /// When the team takes recovery lines.
    pub(super) fn checkpoint_policy(&self) -> Option<CheckpointPolicy> {
        let policy = CheckpointPolicy::every(Duration::from_nanos(self.checkpoint_interval_ns));
        (self.checkpoint_interval_ns > 0).then(|| {
            policy.strategy(match self.blocking_checkpoints {
                0 => CheckpointStrategy::NonBlocking,
                _ => CheckpointStrategy::Blocking,
            })
        })
    }

    /// What was found, if something was.
    pub(super) fn output<T: Plain>(&self) -> Option<T> {
        let bytes = &self.output[..size_of::<T>()];
        let output = T::read_from_bytes(bytes).ok();
        output.filter(|_| self.has_output != 0)
    }

    /// Enters what a worker has returned.
    fn add_output<T: Plain>(&mut self, output: &T) {
        const {
            assert!(
                size_of::<T>() <= MAX_OUTPUT_BYTES,
                "what is found fits in the record"
            )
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
            reserved: [0; 4],
        }
    }
}

/// In nanoseconds, which 584 years fit in.
pub(super) fn ns(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Enters what the station of activity `number` has come to.
pub(super) fn store_report<T: Plain>(
    tx: &mut Transaction<'_>,
    name: &str,
    number: u64,
    report: &Report<T>,
) -> Result<()> {
    let ptr = tx.root::<TeamRecord>(name)?;
    let record = tx.get_mut(ptr)?;
    report
        .outputs
        .iter()
        .for_each(|output| record.add_output(output));
    let slot = element(record.reports, number as usize)?;
    tx.set(slot, StationReport::from_report(report))
}

/// Enters that activity `number` is done.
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
            station.transaction(|tx| TeamRecord::new(tx, [7; 32], 2, arguments, Placement::new(2)));
        let mut record = record.unwrap();
        assert_eq!(record.output::<[u64; 2]>(), None);
        record.add_output(&[1_u64, 2]);
        record.add_output(&[1_u64, 2]);
        assert_eq!((record.output(), record.mismatches), (Some([1_u64, 2]), 0));
        record.add_output(&[1_u64, 3]);
        assert_eq!((record.output(), record.mismatches), (Some([1_u64, 2]), 1));
    }
}
