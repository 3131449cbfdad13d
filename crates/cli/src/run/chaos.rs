//! `--chaos`: injects one random kill or stop in each interval.
//!
//! ```text
//!  setup       1st interval      2nd interval      3rd interval     end
//!     |────────────×────|─×───────────────|──────────────××─|──────────►
//!          one process    one process and its replacement  two processes
//! ```
//!
//! The seed determines the victims and the scheduled times exactly. It does not determine what each
//! process is doing at that moment, so runs are not fully reproducible.

use std::ops::Range;
use std::time::Duration;

use clap::Args;
use plurix_launcher::{MemberId, random};
use serde::Serialize;

use crate::UsageError;
use crate::units::{format_duration, parse_duration};

/// Minimum interval between faults. Processes cannot recover faster, so a run would make no
/// progress.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a program without a fixed amount of work, such as `bank`, keeps running after
/// fault injection ends, so that the last recoveries can be measured.
pub(super) const RECOVERY_TAIL: Duration = Duration::from_secs(1);
/// Length of a pause, in percent of the failure timeout.
const PAUSE_PERCENT: Range<u64> = 1..50;
/// Length of a stall, in percent of the failure timeout. The supervisor kills a process soon after
/// it is declared failed, so this range lets the process resume just before or after its removal.
const STALL_PERCENT: Range<u64> = 90..130;
/// Maximum delay between the start of a replacement process and a repeated kill. A station recovers
/// in a few milliseconds, and a page server's recovery time grows with its log.
const STATION_REPEAT_DELAY_MAX: Duration = Duration::from_millis(5);
const SERVER_REPEAT_DELAY_MAX: Duration = Duration::from_millis(50);

/// The `--chaos` options.
#[derive(Debug, Clone, Args)]
pub(crate) struct ChaosOptions {
    /// Inject random faults for this long after the program's setup. Most faults kill one station
    /// or page server with SIGKILL. Some kill two or all processes, or kill a process again while
    /// it restarts. Others send SIGSTOP, for less or more than the failure timeout, or permanently.
    /// With several page servers, one also loses its disk. An open-ended program (bank) runs for
    /// this long.
    #[arg(
        long, global = true, value_name = "TIME", help_heading = "Chaos",
        value_parser = parse_duration
    )]
    pub(super) chaos: Option<Duration>,
    /// Inject one fault at a random time in each interval of this length [default: 1s].
    #[arg(
        long, global = true, value_name = "TIME", help_heading = "Chaos",
        value_parser = parse_duration
    )]
    chaos_interval: Option<Duration>,
    /// Seed for the fault schedule [default: a random seed, which is printed].
    #[arg(long, global = true, value_name = "N", help_heading = "Chaos")]
    chaos_seed: Option<u64>,
}

impl ChaosOptions {
    /// Validates the options and creates the fault schedule for a cluster of this size. Returns
    /// `None` without `--chaos`.
    pub(super) fn schedule(
        &self,
        stations: u32,
        servers: u32,
    ) -> Result<Option<ChaosSchedule>, UsageError> {
        let interval = self.chaos_interval.unwrap_or(DEFAULT_INTERVAL);
        let Some(duration) = self.chaos else {
            return match (self.chaos_interval, self.chaos_seed) {
                (None, None) => Ok(None),
                _ => Err(UsageError(
                    "--chaos-interval and --chaos-seed require --chaos TIME".to_owned(),
                )),
            };
        };
        let [period, length, min] = [interval, duration, MIN_INTERVAL].map(format_duration);
        if interval < MIN_INTERVAL {
            return Err(UsageError(format!(
                "--chaos-interval {period}: expected at least {min}, so that processes can recover"
            )));
        }
        if duration < interval {
            return Err(UsageError(format!(
                "--chaos {length}: too short for one fault every {period}; reduce --chaos-interval"
            )));
        }
        // A random seed is kept short enough to type.
        let seed = self.chaos_seed.unwrap_or_else(|| random() % 1_000_000);
        let servers = if servers == 1 { 0..=0 } else { 1..=servers };
        let stations = (1..=stations).map(MemberId::Station);
        let mut schedule = ChaosSchedule {
            seed,
            interval,
            duration,
            members: servers.map(MemberId::Server).chain(stations).collect(),
            rng: SplitMix64(seed),
            next_start: Duration::ZERO,
            next: None,
        };
        schedule.next = schedule.generate();
        Ok(Some(schedule))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum FaultKind {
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
    pub(super) fn name(self) -> &'static str {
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
    pub(super) fn uses_sigstop(self) -> bool {
        matches!(self, Self::Pause | Self::Stall | Self::Hang)
    }
}

/// The fault that is scheduled for one interval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Fault {
    /// Time of the fault, since the program's setup.
    pub(super) at: Duration,
    pub(super) kind: FaultKind,
    pub(super) victims: Vec<MemberId>,
    /// The first victim's replacement is killed this long after it starts.
    pub(super) repeat_after: Option<Duration>,
    /// A stopped victim is resumed after this percentage of the failure timeout.
    pub(super) resume_percent: Option<u32>,
}

/// The pending faults of a `--chaos` run, in chronological order. They depend only on the seed, and
/// not on the machine or the course of the run.
#[derive(Debug)]
pub(super) struct ChaosSchedule {
    pub(super) seed: u64,
    pub(super) interval: Duration,
    pub(super) duration: Duration,
    /// The possible victims.
    members: Vec<MemberId>,
    rng: SplitMix64,
    /// Start of the first interval whose fault has not been generated.
    next_start: Duration,
    next: Option<Fault>,
}

impl ChaosSchedule {
    /// Returns the time of the next fault since the program's setup, or `None` after the last one.
    pub(super) fn next_due(&self) -> Option<Duration> {
        Some(self.next.as_ref()?.at)
    }

    /// Removes and returns the next fault if it is due at `now`.
    pub(super) fn take_due(&mut self, now: Duration) -> Option<Fault> {
        let fault = self.next.take_if(|fault| fault.at <= now)?;
        self.next = self.generate();
        Some(fault)
    }

    /// Draws the fault of the next interval. Returns `None` if that interval would end too late.
    fn generate(&mut self) -> Option<Fault> {
        let begin = self.next_start;
        self.next_start = Some(begin + self.interval).filter(|end| *end <= self.duration)?;
        let at = begin + self.random_below(self.interval);
        // The width of each range is the percentage of that kind.
        let kind = match self.rng.next_below(100) {
            0..12 => FaultKind::Two,
            12..20 => FaultKind::All,
            20..40 => FaultKind::Repeated,
            40..82 => FaultKind::One,
            82..87 => FaultKind::Hang,
            87..92 => FaultKind::Stall,
            _ => FaultKind::Pause,
        };
        let mut victims = vec![self.random_member()];
        if kind == FaultKind::All {
            victims.clone_from(&self.members);
        }
        while kind == FaultKind::Two && victims.len() < 2 {
            victims.push(self.random_member());
            victims.dedup();
        }
        let repeat_after = self.random_below(match victims[0] {
            MemberId::Server(_) => SERVER_REPEAT_DELAY_MAX,
            MemberId::Station(_) => STATION_REPEAT_DELAY_MAX,
        });
        let mut pick = |it: Range<u64>| (it.start + self.rng.next_below(it.end - it.start)) as u32;
        Some(Fault {
            at,
            kind,
            victims,
            repeat_after: (kind == FaultKind::Repeated).then_some(repeat_after),
            resume_percent: match kind {
                FaultKind::Pause => Some(pick(PAUSE_PERCENT)),
                FaultKind::Stall => Some(pick(STALL_PERCENT)),
                _ => None,
            },
        })
    }

    fn random_below(&mut self, limit: Duration) -> Duration {
        Duration::from_nanos(self.rng.next_below(limit.as_nanos() as u64))
    }

    fn random_member(&mut self) -> MemberId {
        self.members[self.rng.next_below(self.members.len() as u64) as usize]
    }
}

/// The SplitMix64 generator. A fixed algorithm keeps the schedule of a seed the same in all builds.
#[derive(Debug, Clone)]
struct SplitMix64(u64);

impl SplitMix64 {
    /// Returns the next number, scaled to the range from 0 to `bound`, exclusive.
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
        let options = ChaosOptions {
            chaos: Some(Duration::from_millis(100_050)),
            chaos_interval: Some(Duration::from_millis(100)),
            chaos_seed: Some(seed),
        };
        let mut schedule = options.schedule(3, 1).unwrap().unwrap();
        Vec::from_iter(std::iter::from_fn(|| {
            let at = schedule.next_due()?;
            assert_eq!(schedule.take_due(at - Duration::from_nanos(1)), None);
            schedule.take_due(at)
        }))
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
