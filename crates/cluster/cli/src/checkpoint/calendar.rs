//! Formatting of dates and ages.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The last second of the year 9999. Later times, as in a corrupt file, cannot be formatted.
const UNIX_TIME_MAX: Duration = Duration::from_secs(253_402_300_799);

/// Formats a time since the Unix epoch, such as `2026-11-23 06:47:21 UTC`.
pub(crate) fn format_date(unix_time: Duration) -> String {
    let date = humantime::format_rfc3339_seconds(UNIX_EPOCH + unix_time.min(UNIX_TIME_MAX));
    date.to_string().replace('T', " ").replace('Z', " UTC")
}

/// Returns the time elapsed since `unix_time`, or zero if it is in the future.
pub(super) fn age(unix_time: Duration) -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().saturating_sub(unix_time)
}

/// Formats an age, such as `12 s`, `5 min`, `3 h` or `2 d`.
pub(crate) fn format_age(age: Duration) -> String {
    match age.as_secs() {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unix_times_are_formatted_as_utc_dates() {
        for (seconds, expected) in [
            (0, "1970-01-01 00:00:00 UTC"),
            (u64::MAX, "9999-12-31 23:59:59 UTC"),
            (1_795_416_441, "2026-11-23 06:47:21 UTC"),
        ] {
            assert_eq!(format_date(Duration::from_secs(seconds)), expected);
        }
    }

    #[test]
    fn ages_are_formatted_in_a_suitable_unit() {
        for (seconds, expected) in [(7, "7 s"), (300, "5 min"), (7200, "2 h"), (864_000, "10 d")] {
            assert_eq!(format_age(Duration::from_secs(seconds)), expected);
        }
    }
}
