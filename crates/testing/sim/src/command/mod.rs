//! Implementation of the commands. Real clocks, threads, signals and files are confined to this
//! module and never affect a run.

pub(crate) mod failure;
pub(crate) mod many_seeds;
pub(crate) mod pool;
pub(crate) mod single_seed;
mod summary;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use plurix_sim::RecordedRun;

#[allow(
    clippy::disallowed_methods,
    reason = "wall-clock time only measures the simulator and does not affect a run"
)]
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// Parses a duration such as `90s`, `3m` or `1h`. A number without a unit means seconds.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, humantime::DurationError> {
    let seconds = text.parse().map(Duration::from_secs);
    seconds.or_else(|_| humantime::parse_duration(text))
}

/// Writes a recorded run to `file` as text.
pub(crate) fn write_trace(run: &RecordedRun, file: &Path) -> anyhow::Result<()> {
    std::fs::write(file, run.text()).with_context(|| format!("cannot write {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations_with_units() {
        for (text, seconds) in [("90", 90), ("90s", 90), ("3m", 180), ("1h", 3600)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(seconds)));
        }
        for text in ["", "m", "3x", "-1s", "99999999999999999999h"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}
