//! Decides when the obstacles that stations report leave no way to run the job.
//!
//! An *obstacle* is a reason why a station cannot run the job's worker process on its host.

use std::collections::BTreeSet;

use plurix_jobs::Obstacle;

use crate::member::MemberId;

/// The stations whose hosts have been unsuitable since the job last made progress.
#[derive(Debug, Default)]
pub(crate) struct Obstacles {
    unsuitable: BTreeSet<MemberId>,
    progress: u64,
}

impl Obstacles {
    /// Records that `station` cannot run the job because of `obstacle`. Returns the obstacle with
    /// which the run must fail, or `None` if another host may still run the job. `stations` is the
    /// job's number of stations.
    pub(crate) fn on_report(
        &mut self,
        station: MemberId,
        obstacle: Obstacle,
        stations: usize,
    ) -> Option<Obstacle> {
        match obstacle {
            // The worker has failed on this host, but may succeed on another.
            Obstacle::Excluded => None,
            Obstacle::UnsuitableHost => {
                // The host lacks something that the program needs. That is fatal once all hosts do.
                self.unsuitable.insert(station);
                (self.unsuitable.len() >= stations).then_some(Obstacle::NoHost)
            }
            // No other host has taken the job over, or its checkpoint cannot be read.
            Obstacle::NoHost | Obstacle::NoSuitableHost | Obstacle::CheckpointUnavailable => {
                Some(obstacle)
            }
        }
    }

    /// Forgets the report of a station that has restarted, possibly on another host.
    pub(crate) fn on_start(&mut self, station: MemberId) {
        self.unsuitable.remove(&station);
    }

    /// Forgets all reports if the job has advanced. A host may have been repaired meanwhile.
    pub(crate) fn on_progress(&mut self, progress: u64) {
        if progress > self.progress {
            self.progress = progress;
            self.unsuitable.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_ends_only_if_all_hosts_are_unsuitable_at_the_same_time() {
        let report = |all: &mut Obstacles, number| {
            all.on_report(MemberId::Station(number), Obstacle::UnsuitableHost, 2)
        };
        let all = &mut Obstacles::default();
        assert_eq!(report(all, 1), None);
        all.on_progress(1);
        assert_eq!(report(all, 2), None);
        all.on_start(MemberId::Station(2));
        assert_eq!(report(all, 1), None);
        all.on_progress(1);
        assert_eq!(report(all, 2), Some(Obstacle::NoHost));
    }
}
