//! `--chaos`: random kills and stops, one strike a period, for a time.
//!
//! ```text
//!  set up      1st period        2nd period        3rd period       over
//!     |────────────×────|─×───────────────|──────────────××─|──────────►
//!                  one    one, and its successor         two at once
//! ```
//!
//! The seed decides who is killed when, to the nanosecond of the plan. What each process is doing at
//! that moment it does not decide: that is the real world's part.

mod generator;

use std::time::Duration;

use clap::Args;

use crate::UsageError;
use crate::units::{format_duration, parse_duration};
use generator::FaultGenerator;
pub(super) use generator::{Fault, FaultKind};

/// In less than this nobody comes back, so a run would make no progress.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);
/// A program that works as long as chaos lasts goes on for this long, so that one sees how the last
/// victims come back.
pub(super) const RECOVERY_TAIL: Duration = Duration::from_secs(1);

/// What the user wants of chaos.
#[derive(Debug, Clone, Args)]
pub(crate) struct ChaosOptions {
    /// Kill -9 processes at random for so long after the program was set up, the page server
    /// included; of several, one loses its disk, too. Most strikes hit one process; some two at once, some all at once, and some hit a
    /// process and then its successor while that is just coming back. Some are silent: they stop a
    /// process with SIGSTOP, for less or more than the failure timeout, or for good. A program without a fixed
    /// amount of work (bank) works as long.
    #[arg(
        long, global = true, value_name = "TIME", help_heading = "Chaos",
        value_parser = parse_duration
    )]
    chaos: Option<Duration>,
    /// Strike once in each period of this length, somewhere in it [default: 1s].
    #[arg(
        long, global = true, value_name = "TIME", help_heading = "Chaos",
        value_parser = parse_duration
    )]
    chaos_every: Option<Duration>,
    /// Draw the strikes from this number [default: another one each time, which is told].
    #[arg(long, global = true, value_name = "N", help_heading = "Chaos")]
    chaos_seed: Option<u64>,
}

impl ChaosOptions {
    /// How long chaos shall last, if there shall be any.
    pub(super) fn duration(&self) -> Option<Duration> {
        self.chaos
    }

    /// The chaos that is wanted, among so many stations and page servers.
    pub(super) fn schedule(
        &self,
        stations: u32,
        servers: u32,
    ) -> Result<Option<ChaosSchedule>, UsageError> {
        let interval = self.chaos_every.unwrap_or(DEFAULT_INTERVAL);
        let Some(duration) = self.chaos else {
            return match (self.chaos_every, self.chaos_seed) {
                (None, None) => Ok(None),
                _ => Err(UsageError(
                    "--chaos-every and --chaos-seed say how --chaos kills; give --chaos TIME, too"
                        .to_owned(),
                )),
            };
        };
        if interval < MIN_INTERVAL {
            return Err(UsageError(format!(
                "--chaos-every {}: nobody comes back in less than {}; give at least that",
                format_duration(interval),
                format_duration(MIN_INTERVAL)
            )));
        }
        if duration < interval {
            return Err(UsageError(format!(
                "--chaos {}: too short for one strike every {}; make it longer, or give a shorter \
                 --chaos-every",
                format_duration(duration),
                format_duration(interval)
            )));
        }
        let seed = self.chaos_seed.unwrap_or_else(random_seed);
        let generator = FaultGenerator::new(seed, interval, duration, (stations, servers));
        Ok(Some(ChaosSchedule::new(
            seed, interval, duration, generator,
        )))
    }
}

/// A seed that is short enough to be typed.
fn random_seed() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    // The standard library's only source of randomness.
    RandomState::new().hash_one(0u8) % 1_000_000
}

/// The strikes still to come.
#[derive(Debug)]
pub(super) struct ChaosSchedule {
    pub(super) seed: u64,
    pub(super) interval: Duration,
    pub(super) duration: Duration,
    generator: FaultGenerator,
    next: Option<Fault>,
}

impl ChaosSchedule {
    fn new(
        seed: u64,
        interval: Duration,
        duration: Duration,
        mut generator: FaultGenerator,
    ) -> Self {
        let next = generator.next();
        Self {
            seed,
            interval,
            duration,
            generator,
            next,
        }
    }

    /// When the next strike is due, since the program was set up.
    pub(super) fn next_due(&self) -> Option<Duration> {
        self.next.as_ref().map(|fault| fault.at)
    }

    /// Takes a strike that is due at `now`.
    pub(super) fn take_due(&mut self, now: Duration) -> Option<Fault> {
        let due = self.next.take_if(|fault| fault.at <= now)?;
        self.next = self.generator.next();
        Some(due)
    }

    /// Whether all strikes have come.
    pub(super) fn is_over(&self) -> bool {
        self.next.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(chaos: Option<u64>, interval: Option<u64>, seed: Option<u64>) -> ChaosOptions {
        ChaosOptions {
            chaos: chaos.map(Duration::from_millis),
            chaos_every: interval.map(Duration::from_millis),
            chaos_seed: seed,
        }
    }

    #[test]
    fn invalid_chaos_options_are_usage_errors() {
        for (args, word) in [
            (options(Some(0), None, None), "too short"),
            (options(Some(900), None, None), "too short"),
            (options(Some(900), Some(1000), None), "too short"),
            (options(Some(900), Some(0), None), "at least"),
            (options(None, Some(500), None), "--chaos TIME"),
            (options(None, None, Some(1)), "--chaos TIME"),
        ] {
            let UsageError(text) = args.schedule(2, 1).unwrap_err();
            assert!(text.contains(word), "{text}");
        }
        assert!(options(None, None, None).schedule(2, 1).unwrap().is_none());
    }

    #[test]
    fn faults_are_returned_when_due() {
        let mut chaos = options(Some(3000), None, Some(1))
            .schedule(2, 1)
            .unwrap()
            .unwrap();
        let mut taken = 0;
        while let Some(at) = chaos.next_due() {
            assert!(chaos.take_due(at - Duration::from_nanos(1)).is_none());
            assert_eq!(chaos.take_due(at).unwrap().at, at);
            taken += 1;
        }
        assert!(chaos.is_over() && taken == 3);
    }
}
