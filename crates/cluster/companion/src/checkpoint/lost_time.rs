//! Estimates how much a checkpoint delays the program, which determines the automatic interval.
//!
//! The program keeps running during most of a checkpoint. It loses the pauses, the processor time
//! that the upload takes from it, and one page fault for each page that it modifies afterwards.

use std::time::{Duration, Instant};

use plurix_checkpointer::PAGE_BYTES;

use crate::process_stats::{self, thread_cpu_time};

/// The time for a write fault, including the copy of a page that a fork still shares.
const FAULT_TIME: Duration = Duration::from_micros(4);
/// A page server on the same host needs about as much processor time as the uploading thread.
const UPLOAD_CPU_FACTOR: u32 = 2;

/// The clocks at the start of a checkpoint.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clocks {
    at: Instant,
    /// The processor time of the job's current processes.
    program_cpu: Duration,
    /// The processor time of the checkpoint thread.
    own_cpu: Duration,
    /// The sum of all pauses.
    paused: Duration,
}

impl Clocks {
    /// Reads the clocks on the checkpoint thread. The program has been `paused` for so long in
    /// total.
    pub(super) fn read(paused: Duration) -> Self {
        Self {
            at: Instant::now(),
            program_cpu: process_stats::job_cpu_time(),
            own_cpu: thread_cpu_time(),
            paused,
        }
    }

    /// Returns the average number of the program's running threads since `earlier`, but at least 1.
    pub(super) fn parallelism_since(&self, earlier: &Self) -> f64 {
        let used = self.program_cpu.saturating_sub(earlier.program_cpu);
        used.div_duration_f64(self.at - earlier.at).max(1.0)
    }

    /// Returns the time that the program has been paused since this reading, given the new total.
    pub(super) fn paused_since(&self, paused: Duration) -> Duration {
        paused.saturating_sub(self.paused)
    }

    /// Returns the processor time that the checkpoint thread has used since this reading.
    pub(super) fn own_cpu_since(&self) -> Duration {
        thread_cpu_time() - self.own_cpu
    }
}

/// Returns the time that a program loses to a checkpoint with these `pauses`, for which the
/// checkpoint thread has used `upload_cpu` to examine `dirty_bytes`.
///
/// The program's threads take their page faults in `parallelism`. The upload counts in full,
/// because threads that synchronize often all wait for the one that it displaces.
pub(super) fn estimate(
    pauses: Duration,
    upload_cpu: Duration,
    dirty_bytes: u64,
    parallelism: f64,
) -> Duration {
    let faults = FAULT_TIME.mul_f64((dirty_bytes / PAGE_BYTES) as f64 / parallelism);
    pauses + UPLOAD_CPU_FACTOR * upload_cpu + faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_page_faults_are_shared_among_the_threads() {
        let second = Duration::from_secs(1);
        let lost = |threads| estimate(second, second, 1_000_000 * PAGE_BYTES, threads).as_secs();
        assert_eq!([1.0, 4.0].map(lost), [7, 4]);
    }
}
