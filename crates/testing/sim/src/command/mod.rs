//! Implementation of the commands. Real clocks, threads, signals and files are confined to this
//! module and never affect a run.

pub(crate) mod failure;
pub(crate) mod many_seeds;
pub(crate) mod pool;
pub(crate) mod scale;
pub(crate) mod single_seed;
mod summary;

use std::path::{Path, PathBuf};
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

/// Parses the path of a trace file, whose extension selects the format. `-` means standard output.
pub(crate) fn parse_trace(text: &str) -> Result<PathBuf, String> {
    let extension = Path::new(text).extension().and_then(|e| e.to_str());
    match extension {
        Some("html" | "svg" | "txt") => Ok(text.into()),
        _ if text == "-" => Ok(text.into()),
        _ => Err("unknown trace format: the file name must end in .html, .svg or .txt".to_owned()),
    }
}

/// Writes a recorded run to `file`, in the format that its extension selects.
pub(crate) fn write_trace(run: &RecordedRun, file: &Path) -> anyhow::Result<()> {
    let extension = file.extension().and_then(|e| e.to_str());
    let text = match extension {
        Some("html") => run.html(),
        Some("svg") => run.svg(),
        _ => run.text(),
    };
    std::fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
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
