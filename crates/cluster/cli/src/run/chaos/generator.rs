//! Generates the fault schedule from a seed. The schedule is the same on every machine and does not
//! depend on the course of the run.

use std::ops::Range;
use std::time::Duration;

use plurix_launcher::MemberId;
use serde::Serialize;

/// Probability of each kind of fault, in percent. The remaining faults kill one process.
const TWO_WEIGHT: u64 = 12;
const ALL_WEIGHT: u64 = 8;
const REPEATED_WEIGHT: u64 = 20;
const PAUSE_WEIGHT: u64 = 8;
const STALL_WEIGHT: u64 = 5;
const HANG_WEIGHT: u64 = 5;
/// Length of a pause, in percent of the failure timeout.
const PAUSE_PERCENT: Range<u64> = 1..50;
/// Length of a stall, in percent of the failure timeout. The supervisor kills a process soon after
/// it is declared failed, so this range lets the process resume just before or after its removal.
const STALL_PERCENT: Range<u64> = 90..130;
/// Maximum delay between the start of a replacement process and a repeated kill. A station recovers
/// in a few milliseconds, and a page server's recovery time grows with its log.
const STATION_REPEAT_DELAY_MAX: Duration = Duration::from_millis(5);
const SERVER_REPEAT_DELAY_MAX: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::run) enum FaultKind {
    /// A kill requested with `--kill`.
    Planned,
    /// Kills one process.
    One,
    /// Kills two processes at the same time.
    Two,
    /// Kills all processes at the same time.
    All,
    /// Kills one process, and then its replacement while that is starting.
    Repeated,
    /// SIGSTOP, and SIGCONT well within the failure timeout.
    Pause,
    /// SIGSTOP, and SIGCONT at about the failure timeout or later.
    Stall,
    /// SIGSTOP without SIGCONT.
    Hang,
}

impl FaultKind {
    /// Returns a short name for tables.
    pub(in crate::run) fn name(self) -> &'static str {
        match self {
            Self::Planned => "kill",
            Self::One => "one",
            Self::Two => "two",
            Self::All => "all",
            Self::Repeated => "twice",
            Self::Pause => "pause",
            Self::Stall => "stall",
            Self::Hang => "hang",
        }
    }

    /// Whether the victim is stopped instead of killed, so that its connections stay open.
    pub(in crate::run) fn uses_sigstop(self) -> bool {
        matches!(self, Self::Pause | Self::Stall | Self::Hang)
    }
}

/// The fault that is scheduled for one interval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::run) struct Fault {
    /// Time of the fault, since the program's setup.
    pub(in crate::run) at: Duration,
    pub(in crate::run) kind: FaultKind,
    pub(in crate::run) victims: Vec<MemberId>,
    /// The first victim's replacement is killed this long after it starts.
    pub(in crate::run) repeat_after: Option<Duration>,
    /// A stopped victim is resumed after this percentage of the failure timeout.
    pub(in crate::run) resume_percent: Option<u32>,
}

/// Iterator over the faults of a run, in chronological order.
#[derive(Debug, Clone)]
pub(super) struct FaultGenerator {
    rng: SplitMix64,
    interval: Duration,
    /// Start of the next interval.
    next_start: Duration,
    end: Duration,
    stations: u32,
    servers: u32,
}

impl FaultGenerator {
    pub(super) fn new(
        seed: u64,
        interval: Duration,
        duration: Duration,
        (stations, servers): (u32, u32),
    ) -> Self {
        Self {
            rng: SplitMix64(seed),
            interval,
            next_start: Duration::ZERO,
            end: duration,
            stations,
            servers,
        }
    }

    fn random_below(&mut self, limit: Duration) -> Duration {
        let nanos = u64::try_from(limit.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.rng.next_below(nanos.max(1)))
    }

    /// Picks a station or page server uniformly at random.
    fn victim(&mut self) -> MemberId {
        let all = u64::from(self.stations) + u64::from(self.servers);
        match self.rng.next_below(all) as u32 {
            0 if self.servers == 1 => MemberId::Server(0),
            number if number < self.servers => MemberId::Server(number + 1),
            number => MemberId::Station(number - self.servers + 1),
        }
    }

    fn servers(&self) -> impl Iterator<Item = MemberId> + use<> {
        let numbers = match self.servers {
            1 => 0..1,
            count => 1..count + 1,
        };
        numbers.map(MemberId::Server)
    }

    fn victims(&mut self, kind: FaultKind) -> Vec<MemberId> {
        let first = self.victim();
        match kind {
            FaultKind::All => {
                let stations = (1..=self.stations).map(MemberId::Station);
                self.servers().chain(stations).collect()
            }
            FaultKind::Two => loop {
                let second = self.victim();
                if second != first {
                    break vec![first, second];
                }
            },
            _ => vec![first],
        }
    }
}

impl Iterator for FaultGenerator {
    type Item = Fault;

    fn next(&mut self) -> Option<Fault> {
        let begin = self.next_start;
        self.next_start = begin.checked_add(self.interval)?;
        if self.next_start > self.end {
            return None;
        }
        let at = begin + self.random_below(self.interval);
        let kind = match self.rng.next_below(100) {
            ..TWO_WEIGHT => FaultKind::Two,
            roll if roll < TWO_WEIGHT + ALL_WEIGHT => FaultKind::All,
            roll if roll < TWO_WEIGHT + ALL_WEIGHT + REPEATED_WEIGHT => FaultKind::Repeated,
            roll if roll >= 100 - PAUSE_WEIGHT => FaultKind::Pause,
            roll if roll >= 100 - PAUSE_WEIGHT - STALL_WEIGHT => FaultKind::Stall,
            roll if roll >= 100 - PAUSE_WEIGHT - STALL_WEIGHT - HANG_WEIGHT => FaultKind::Hang,
            _ => FaultKind::One,
        };
        let victims = self.victims(kind);
        let repeat_after = self.random_below(match victims[0] {
            MemberId::Server(_) => SERVER_REPEAT_DELAY_MAX,
            MemberId::Station(_) => STATION_REPEAT_DELAY_MAX,
        });
        let percents = match kind {
            FaultKind::Pause => Some(PAUSE_PERCENT),
            FaultKind::Stall => Some(STALL_PERCENT),
            _ => None,
        };
        let resume_percent =
            percents.map(|it| (it.start + self.rng.next_below(it.end - it.start)) as u32);
        Some(Fault {
            resume_percent,
            at,
            kind,
            victims,
            repeat_after: (kind == FaultKind::Repeated).then_some(repeat_after),
        })
    }
}

/// The SplitMix64 generator. A fixed algorithm keeps the schedule of a seed the same in all builds.
#[derive(Debug, Clone)]
struct SplitMix64(u64);

impl SplitMix64 {
    fn next_below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((u128::from(z ^ (z >> 31)) * u128::from(bound)) >> 64) as u64
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    fn faults(seed: u64) -> Vec<Fault> {
        let ms = Duration::from_millis;
        FaultGenerator::new(seed, ms(100), ms(100_050), (3, 1)).collect()
    }

    #[test]
    fn one_fault_is_generated_per_complete_interval() {
        let faults = faults(7);
        assert_eq!(faults.len(), 1000);
        for (index, fault) in (0u32..).zip(&faults) {
            let begin = Duration::from_millis(100) * index;
            assert!((begin..begin + Duration::from_millis(100)).contains(&fault.at));
        }
    }

    #[test]
    fn schedule_depends_only_on_the_seed() {
        assert_eq!(faults(7), faults(7));
        assert_ne!(faults(7), faults(8));
    }

    #[test]
    fn schedule_covers_every_kind_and_every_process() {
        let mut kinds = BTreeMap::new();
        let mut hit = BTreeSet::new();
        for fault in faults(7) {
            *kinds.entry(fault.kind).or_insert(0) += 1;
            let victims: BTreeSet<_> = fault.victims.iter().copied().collect();
            let expected = match fault.kind {
                FaultKind::All => 4,
                FaultKind::Two => 2,
                _ => 1,
            };
            assert_eq!((victims.len(), fault.victims.len()), (expected, expected));
            let is_repeated = fault.kind == FaultKind::Repeated;
            assert_eq!(fault.repeat_after.is_some(), is_repeated);
            if expected == 1 {
                hit.extend(victims);
            }
        }
        assert_eq!((kinds.len(), hit.len()), (7, 4), "{kinds:?}");
        assert!(kinds[&FaultKind::All] > 40 && kinds[&FaultKind::One] > 350);
    }
}
