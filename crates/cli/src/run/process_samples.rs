//! Derives the CPU usage and the lifetimes of a program's processes from periodic samples.

use std::collections::BTreeMap;

use plurix::ProcessStats;

use crate::control_directory::record::Process;

/// Identical samples within this time are taken for one, because the status is polled more often
/// than the processes are sampled.
const REPEAT_MS_MAX: u64 = 5000;

/// The latest sample of each process, by its id and its name. Times are since the Unix epoch.
#[derive(Debug, Default)]
pub(super) struct ProcessSamples {
    latest: BTreeMap<(i32, String), Sampled>,
    sampled_at_ms: u64,
}

#[derive(Debug)]
struct Sampled {
    stats: ProcessStats,
    first_seen_ms: u64,
}

/// What a new set of samples shows.
#[derive(Debug, Default)]
pub(super) struct ProcessChanges {
    /// The running processes, with their CPU usage since the previous samples.
    pub(super) running: Vec<Process>,
    /// The name of each process that has ended, and for how many milliseconds it was seen.
    pub(super) ended: Vec<(String, u64)>,
}

impl ProcessSamples {
    /// Replaces the samples. Returns `None` if they only repeat the previous ones.
    pub(super) fn update(
        &mut self,
        samples: Vec<ProcessStats>,
        now_ms: u64,
    ) -> Option<ProcessChanges> {
        let period_ms = now_ms.saturating_sub(self.sampled_at_ms).max(1);
        if period_ms < REPEAT_MS_MAX && self.equals(&samples) {
            return None;
        }
        self.sampled_at_ms = now_ms;

        let mut previous = std::mem::take(&mut self.latest);
        let mut changes = ProcessChanges::default();
        for stats in samples {
            let (earlier_cpu_ms, first_seen_ms) = match previous.remove(&key(&stats)) {
                Some(earlier) => (earlier.stats.cpu_ms, earlier.first_seen_ms),
                None => (stats.cpu_ms, now_ms),
            };
            changes.running.push(Process {
                pid: stats.pid,
                name: stats.name.clone(),
                cpu_percent: 100 * stats.cpu_ms.saturating_sub(earlier_cpu_ms) / period_ms,
                resident_bytes: stats.resident_bytes,
            });
            self.latest.insert(
                key(&stats),
                Sampled {
                    stats,
                    first_seen_ms,
                },
            );
        }
        for Sampled {
            stats,
            first_seen_ms,
        } in previous.into_values()
        {
            let duration_ms = now_ms.saturating_sub(first_seen_ms);
            changes.ended.push((stats.name, duration_ms));
        }
        Some(changes)
    }

    fn equals(&self, samples: &[ProcessStats]) -> bool {
        let is_known = |sample: &ProcessStats| {
            let known = self.latest.get(&key(sample));
            known.is_some_and(|known| known.stats == *sample)
        };
        samples.len() == self.latest.len() && samples.iter().all(is_known)
    }
}

/// A process that executes another program counts as a new one.
fn key(stats: &ProcessStats) -> (i32, String) {
    (stats.pid, stats.name.clone())
}
