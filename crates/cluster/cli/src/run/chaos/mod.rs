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

mod generator;

use std::iter::Peekable;
use std::time::Duration;

use clap::Args;
use plurix_launcher::random;

use crate::UsageError;
use crate::units::{format_duration, parse_duration};
use generator::FaultGenerator;
pub(super) use generator::{Fault, FaultKind};

/// Minimum interval between faults. Processes cannot recover faster, so a run would make no
/// progress.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a program without a fixed amount of work, such as `bank`, keeps running after
/// fault injection ends, so that the last recoveries can be measured.
pub(super) const RECOVERY_TAIL: Duration = Duration::from_secs(1);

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
        let generator = FaultGenerator::new(seed, interval, duration, (stations, servers));
        Ok(Some(ChaosSchedule {
            seed,
            interval,
            duration,
            faults: generator.peekable(),
        }))
    }
}

/// The pending faults of a `--chaos` run.
#[derive(Debug)]
pub(super) struct ChaosSchedule {
    pub(super) seed: u64,
    pub(super) interval: Duration,
    pub(super) duration: Duration,
    faults: Peekable<FaultGenerator>,
}

impl ChaosSchedule {
    /// Returns the time of the next fault since the program's setup, or `None` after the last one.
    pub(super) fn next_due(&self) -> Option<Duration> {
        Some(self.faults.clone().next()?.at)
    }

    /// Removes and returns the next fault if it is due at `now`.
    pub(super) fn take_due(&mut self, now: Duration) -> Option<Fault> {
        self.faults.next_if(|fault| fault.at <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(chaos: Option<u64>, interval: Option<u64>, seed: Option<u64>) -> ChaosOptions {
        ChaosOptions {
            chaos: chaos.map(Duration::from_millis),
            chaos_interval: interval.map(Duration::from_millis),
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
        let chaos = options(Some(3000), None, Some(1)).schedule(2, 1);
        let mut chaos = chaos.unwrap().unwrap();
        let mut taken = 0;
        while let Some(at) = chaos.next_due() {
            assert!(chaos.take_due(at - Duration::from_nanos(1)).is_none());
            assert_eq!(chaos.take_due(at).unwrap().at, at);
            taken += 1;
        }
        assert_eq!(taken, 3);
    }
}
