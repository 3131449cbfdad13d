//! Formatting of dates and ages.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

const SECONDS_PER_DAY: u64 = 86_400;

/// Formats a time since the Unix epoch, such as `2026-11-23 06:47:21 UTC`.
pub(crate) fn format_date(unix_time: Duration) -> String {
    let seconds = unix_time.as_secs();
    let (year, month, day) = civil_from_days(seconds / SECONDS_PER_DAY);
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    format!("{year}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02} UTC")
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
        seconds => format!("{} d", seconds / SECONDS_PER_DAY),
    }
}

/// Converts days since 1970-01-01 to year, month and day (Hinnant, "chrono-Compatible Low-Level
/// Date Algorithms", 2013).
fn civil_from_days(days: u64) -> (u64, u64, u64) {
    let days = days + 719_468;
    let era = days / 146_097;
    let day_of_era = days % 146_097;
    let year = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year + year / 4 - year / 100);
    let month = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month + 2) / 5 + 1;
    let month = if month < 10 { month + 3 } else { month - 9 };
    (year + era * 400 + u64::from(month <= 2), month, day)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unix_times_are_formatted_as_utc_dates() {
        for (seconds, expected) in [
            (0, "1970-01-01 00:00:00 UTC"),
            (951_782_400, "2000-02-29 00:00:00 UTC"),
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
