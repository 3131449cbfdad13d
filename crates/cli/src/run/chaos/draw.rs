//! Draws the strikes of a seed: the same ones on every machine, whatever happens in the run.

use std::ops::Range;
use std::time::Duration;

use plurix_apps::bank::SplitMix64;
use serde::Serialize;

use crate::run::plan::Who;

/// Of a hundred strikes, how many are of each kind; the others hit one process.
const TWO: u64 = 12;
const ALL: u64 = 8;
const AGAIN: u64 = 20;
const PAUSE: u64 = 8;
const STALL: u64 = 5;
const HANG: u64 = 5;
/// Length of a pause, in percent of the failure timeout.
const PAUSE_PERCENT: Range<u64> = 1..50;
/// Length of a stall. The supervisor soon kills a process that was declared failed, so a stall ends
/// around that moment: the process may resume just before its removal, or after it.
const STALL_PERCENT: Range<u64> = 90..130;
/// A successor that is killed while it comes back is so old at most. A station is back after a few
/// milliseconds; a page server takes longer the longer its log is.
const STATION_AGAIN_MAX: Duration = Duration::from_millis(5);
const SERVER_AGAIN_MAX: Duration = Duration::from_millis(50);

/// Whom a strike hits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::run) enum StrikeKind {
    /// Whom the user has named with `--kill`.
    Planned,
    /// One process.
    One,
    /// Two processes at the same time.
    Two,
    /// All processes at the same time.
    All,
    /// One process, and then its successor.
    Again,
    /// SIGSTOP, and SIGCONT well within the failure timeout.
    Pause,
    /// SIGSTOP, and SIGCONT at about the failure timeout or later.
    Stall,
    /// SIGSTOP without SIGCONT.
    Hang,
}

impl StrikeKind {
    /// As a word in a table.
    pub(in crate::run) fn name(self) -> &'static str {
        match self {
            Self::Planned => "plan",
            Self::One => "one",
            Self::Two => "two",
            Self::All => "all",
            Self::Again => "again",
            Self::Pause => "pause",
            Self::Stall => "stall",
            Self::Hang => "hang",
        }
    }

    /// Whether the victim is stopped instead of killed, so that its connections stay open.
    pub(in crate::run) fn is_silent(self) -> bool {
        matches!(self, Self::Pause | Self::Stall | Self::Hang)
    }
}

/// What happens in one period.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::run) struct Strike {
    /// After the program was set up.
    pub(in crate::run) at: Duration,
    pub(in crate::run) kind: StrikeKind,
    pub(in crate::run) victims: Vec<Who>,
    /// The successor of the first victim is killed so long after it was started.
    pub(in crate::run) again_after: Option<Duration>,
    /// A stopped victim is resumed after this percentage of the failure timeout.
    pub(in crate::run) resume_percent: Option<u32>,
}

/// The strikes, one after the other.
#[derive(Debug)]
pub(super) struct Draw {
    generator: SplitMix64,
    every: Duration,
    /// When the next period begins.
    period: Duration,
    end: Duration,
    stations: u32,
    servers: u32,
}

impl Draw {
    pub(super) fn new(
        seed: u64,
        every: Duration,
        time: Duration,
        (stations, servers): (u32, u32),
    ) -> Self {
        Self {
            generator: SplitMix64::new(seed),
            every,
            period: Duration::ZERO,
            end: time,
            stations,
            servers,
        }
    }

    fn below(&mut self, limit: Duration) -> Duration {
        let nanos = u64::try_from(limit.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.generator.below(nanos.max(1)))
    }

    /// Any process, the page servers included, each as likely as the others.
    fn victim(&mut self) -> Who {
        let all = u64::from(self.stations) + u64::from(self.servers);
        match self.generator.below(all) as u32 {
            0 if self.servers == 1 => Who::Server(0),
            number if number < self.servers => Who::Server(number + 1),
            number => Who::Station(number - self.servers + 1),
        }
    }

    fn servers(&self) -> impl Iterator<Item = Who> + use<> {
        let numbers = match self.servers {
            1 => 0..1,
            several => 1..several + 1,
        };
        numbers.map(Who::Server)
    }

    fn victims(&mut self, kind: StrikeKind) -> Vec<Who> {
        let first = self.victim();
        match kind {
            StrikeKind::All => {
                let stations = (1..=self.stations).map(Who::Station);
                self.servers().chain(stations).collect()
            }
            StrikeKind::Two => loop {
                let second = self.victim();
                if second != first {
                    break vec![first, second];
                }
            },
            _ => vec![first],
        }
    }
}

impl Iterator for Draw {
    type Item = Strike;

    fn next(&mut self) -> Option<Strike> {
        let begin = self.period;
        self.period = begin.checked_add(self.every)?;
        if self.period > self.end {
            return None;
        }
        let at = begin + self.below(self.every);
        let kind = match self.generator.below(100) {
            ..TWO => StrikeKind::Two,
            dice if dice < TWO + ALL => StrikeKind::All,
            dice if dice < TWO + ALL + AGAIN => StrikeKind::Again,
            dice if dice >= 100 - PAUSE => StrikeKind::Pause,
            dice if dice >= 100 - PAUSE - STALL => StrikeKind::Stall,
            dice if dice >= 100 - PAUSE - STALL - HANG => StrikeKind::Hang,
            _ => StrikeKind::One,
        };
        let victims = self.victims(kind);
        let again_after = self.below(match victims[0] {
            Who::Server(_) => SERVER_AGAIN_MAX,
            Who::Station(_) => STATION_AGAIN_MAX,
        });
        let percents = match kind {
            StrikeKind::Pause => Some(PAUSE_PERCENT),
            StrikeKind::Stall => Some(STALL_PERCENT),
            _ => None,
        };
        let resume_percent =
            percents.map(|it| (it.start + self.generator.below(it.end - it.start)) as u32);
        Some(Strike {
            resume_percent,
            at,
            kind,
            victims,
            again_after: (kind == StrikeKind::Again).then_some(again_after),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    fn strikes(seed: u64) -> Vec<Strike> {
        let ms = Duration::from_millis;
        Draw::new(seed, ms(100), ms(100_050), (3, 1)).collect()
    }

    #[test]
    fn there_is_one_strike_in_each_period_and_none_in_a_broken_one() {
        let strikes = strikes(7);
        assert_eq!(strikes.len(), 1000);
        for (index, strike) in (0u32..).zip(&strikes) {
            let begin = Duration::from_millis(100) * index;
            assert!((begin..begin + Duration::from_millis(100)).contains(&strike.at));
        }
    }

    #[test]
    fn a_seed_decides_everything() {
        assert_eq!(strikes(7), strikes(7));
        assert_ne!(strikes(7), strikes(8));
    }

    #[test]
    fn every_kind_and_every_process_comes_up() {
        let mut kinds = BTreeMap::new();
        let mut hit = BTreeSet::new();
        for strike in strikes(7) {
            *kinds.entry(strike.kind).or_insert(0) += 1;
            let victims: BTreeSet<_> = strike.victims.iter().copied().collect();
            let expected = match strike.kind {
                StrikeKind::All => 4,
                StrikeKind::Two => 2,
                _ => 1,
            };
            assert_eq!((victims.len(), strike.victims.len()), (expected, expected));
            assert_eq!(
                strike.again_after.is_some(),
                strike.kind == StrikeKind::Again
            );
            if expected == 1 {
                hit.extend(victims);
            }
        }
        assert_eq!((kinds.len(), hit.len()), (7, 4), "{kinds:?}");
        assert!(kinds[&StrikeKind::All] > 40 && kinds[&StrikeKind::One] > 350);
    }
}
