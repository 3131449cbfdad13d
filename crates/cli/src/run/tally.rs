//! What happened to the processes of a run, and what the leader said of conflicts and checkpoints.

use plurix::Status;
use serde::Serialize;

use super::checkpoints::Checkpoints;
use super::plan::Who;

/// One process that died, and when its successor was back.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Death {
    #[serde(serialize_with = "as_text")]
    pub(super) who: Who,
    /// In seconds since the program was set up; absent if it was not yet.
    pub(super) at_s: Option<f64>,
    pub(super) cause: String,
    /// From the death to the successor being a member, in milliseconds; absent if the run was over
    /// before.
    pub(super) back_after_ms: Option<f64>,
    /// The successor's, of a station.
    pub(super) incarnation: Option<u64>,
}

pub(super) fn as_text<S: serde::Serializer>(who: &Who, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(who)
}

/// Of times that were seen.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Spread {
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    pub(super) max_ms: f64,
}

impl Spread {
    /// By nearest rank.
    pub(super) fn of(times: impl Iterator<Item = Option<f64>>) -> Option<Self> {
        let mut times: Vec<f64> = times.flatten().collect();
        times.sort_by(f64::total_cmp);
        let last = times.len().checked_sub(1)?;
        let rank = |percent: usize| times[(times.len() * percent).div_ceil(100).max(1) - 1];
        Some(Self {
            p50_ms: rank(50),
            p99_ms: rank(99),
            max_ms: times[last],
        })
    }
}

/// Deaths, checkpoints and conflicts.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) deaths: Vec<Death>,
    pub(super) checkpoints: Checkpoints,
    /// The cluster's id, from the latest status or page server.
    pub(super) cluster: String,
    /// Of earlier terms, as far as they were asked.
    conflicts_before: u64,
    term: u64,
    /// Of this term.
    conflicts: u64,
}

impl Tally {
    /// A leader counts from the beginning of its term.
    pub(super) fn status(&mut self, status: &Status) {
        self.cluster.clone_from(&status.cluster);
        if status.term != self.term {
            self.conflicts_before += self.conflicts;
            self.term = status.term;
        }
        self.conflicts = status.conflicts;
    }

    pub(super) fn conflicts(&self) -> u64 {
        self.conflicts_before + self.conflicts
    }

    /// How often `who` was started again.
    pub(super) fn restarts(&self, who: Who) -> usize {
        let of_who = |death: &&Death| death.who == who && death.back_after_ms.is_some();
        self.deaths.iter().filter(of_who).count()
    }

    /// All of them.
    pub(super) fn restarts_total(&self) -> usize {
        let is_back = |death: &&Death| death.back_after_ms.is_some();
        self.deaths.iter().filter(is_back).count()
    }

    /// The times of recovery; `None` if there was none.
    pub(super) fn recovery(&self) -> Option<Spread> {
        Spread::of(self.deaths.iter().map(|death| death.back_after_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn death(who: Who, back_after_ms: Option<f64>) -> Death {
        Death {
            who,
            at_s: None,
            cause: String::new(),
            back_after_ms,
            incarnation: None,
        }
    }

    #[test]
    fn conflicts_of_all_terms_are_added_up() {
        let mut tally = Tally::default();
        for (term, conflicts) in [(1, 5), (1, 7), (2, 0), (2, 3)] {
            let mut status = Status::default();
            (status.term, status.conflicts) = (term, conflicts);
            tally.status(&status);
        }
        assert_eq!(tally.conflicts(), 10);
    }

    #[test]
    fn ranks_are_those_of_times_that_were_seen() {
        assert_eq!(Spread::of([None, None].into_iter()), None);
        let ranks = |last: u32| {
            let times = (1..=last).rev().map(|time| Some(f64::from(time)));
            let spread = Spread::of(times.chain([None])).unwrap();
            (spread.p50_ms, spread.p99_ms, spread.max_ms)
        };
        assert_eq!(ranks(200), (100.0, 198.0, 200.0));
        assert_eq!(ranks(1), (1.0, 1.0, 1.0));
    }

    #[test]
    fn only_successors_that_are_back_count() {
        let mut tally = Tally::default();
        assert_eq!(tally.recovery(), None);
        for back in [Some(9.0), Some(5.0), None, Some(7.0)] {
            tally.deaths.push(death(Who::Station(2), back));
        }
        let recovery = tally.recovery().unwrap();
        assert_eq!((recovery.p50_ms, recovery.max_ms), (7.0, 9.0));
        assert_eq!(
            (
                tally.restarts(Who::Station(2)),
                tally.restarts(Who::Server(0))
            ),
            (3, 0)
        );
    }
}
