//! Estimates for the user how much faster the job runs than on the home alone, and why not faster.
//!
//! The *home* is the host of the original process. The [balance](super::distribution_payoff)
//! forgets old gains and losses, because it decides about the near future. This estimate covers the
//! whole execution, including the time that the threads have spent at home.

use std::collections::BTreeMap;
use std::fmt;

use plurix_coherence::Micros;
use plurix_wire::message::introspection::DistributionStats;

/// A smaller speedup is within the error of the estimate, and does not count as a gain.
pub(super) const SPEEDUP_MIN: f64 = 1.1;
/// A shorter execution has no estimate, because the start of the stations would dominate it.
const DURATION_MIN: Micros = 1_000_000;

/// Why the job does not gain from its other stations during some period.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Bottleneck {
    NoOtherStation,
    OneThread,
    /// The program does something that works only at home. The text follows "the program".
    Action(String),
    PageTransfers,
    Synchronization,
    FewBusyThreads,
}

impl fmt::Display for Bottleneck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoOtherStation => "no other station is available",
            Self::OneThread => "no process has several threads",
            Self::Action(action) => return write!(f, "the program {action}"),
            Self::PageTransfers => {
                "the threads wait for pages from other stations; --profile shows which data"
            }
            Self::Synchronization => "the threads wait for locks and barriers of other stations",
            Self::FewBusyThreads => "too few threads compute at the same time",
        })
    }
}

/// The time that distribution has saved since the program was started or restored.
#[derive(Debug)]
pub(super) struct Speedup {
    started_at: Micros,
    /// In microseconds. A loss is negative.
    saved: f64,
    /// The present bottleneck, which is `None` while distribution pays, and when it has begun.
    bottleneck: Option<Bottleneck>,
    bottleneck_since: Micros,
    /// For how long each bottleneck has applied before `bottleneck_since`.
    durations: BTreeMap<Bottleneck, Micros>,
}

impl Speedup {
    pub(super) fn new(now: Micros) -> Self {
        Self {
            started_at: now,
            saved: 0.0,
            bottleneck: Some(Bottleneck::NoOtherStation),
            bottleneck_since: now,
            durations: BTreeMap::new(),
        }
    }

    /// Adds to the saved time. A loss is negative.
    pub(super) fn add_saved(&mut self, microseconds: f64) {
        self.saved += microseconds;
    }

    /// Attributes the time from `now` on to `bottleneck`.
    pub(super) fn set_bottleneck(&mut self, now: Micros, bottleneck: Option<Bottleneck>) {
        let since = std::mem::replace(&mut self.bottleneck_since, now);
        if let Some(previous) = std::mem::replace(&mut self.bottleneck, bottleneck) {
            *self.durations.entry(previous).or_default() += now - since;
        }
    }

    /// Returns the estimate at the time `now`, when the threads run on this many `stations`.
    /// Without a gain, it names the bottleneck that has lasted longest. Returns `None` if the
    /// execution is still too short.
    pub(super) fn stats(&mut self, now: Micros, stations: u16) -> Option<DistributionStats> {
        let elapsed = now - self.started_at;
        if elapsed < DURATION_MIN {
            return None;
        }
        self.set_bottleneck(now, self.bottleneck.clone());
        let speedup = 1.0 + self.saved / elapsed as f64;
        let longest = self.durations.iter().max_by_key(|(_, duration)| **duration);
        let bottleneck = longest.filter(|_| speedup < SPEEDUP_MIN);
        Some(DistributionStats {
            stations,
            speed_percent: (100.0 * speedup).round() as u32,
            bottleneck: bottleneck.map(|(bottleneck, _)| bottleneck.to_string()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_at_home_dilutes_a_gain_until_its_cause_is_reported() {
        const SECOND: Micros = 1_000_000;
        let mut speedup = Speedup::new(0);
        assert_eq!(speedup.stats(SECOND / 20, 1), None);
        speedup.set_bottleneck(SECOND / 10, None);
        speedup.add_saved(0.8 * SECOND as f64);
        let stats = speedup.stats(SECOND, 2).unwrap();
        assert_eq!((stats.speed_percent, stats.bottleneck), (180, None));

        speedup.set_bottleneck(SECOND, Some(Bottleneck::Action("forks".to_owned())));
        speedup.set_bottleneck(19 * SECOND, Some(Bottleneck::OneThread));
        let stats = speedup.stats(20 * SECOND, 1).unwrap();
        assert_eq!(stats.speed_percent, 104);
        assert_eq!(stats.bottleneck.as_deref(), Some("the program forks"));
    }
}
