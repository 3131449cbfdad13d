//! Parsing and formatting of sizes, times, counts and named choices.

use std::ops::RangeInclusive;
use std::time::{Duration, UNIX_EPOCH};

use bytesize::ByteSize;
use clap::builder::{PossibleValuesParser, TypedValueParser};
pub(crate) use plurix_launcher::format_duration;

const BINARY_UNITS: [(&str, u32); 4] = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];

/// Upper bound for parsed durations. It is effectively infinite, but adding it to an `Instant`
/// cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// The last second of the year 9999. Later times, as in a corrupt file, cannot be formatted.
const UNIX_TIME_MAX: Duration = Duration::from_secs(253_402_300_799);

/// Returns a clap parser that selects one of `all` by its `name`.
pub(crate) fn one_of<T>(
    all: &'static [T],
    name: fn(T) -> &'static str,
) -> impl TypedValueParser<Value = T>
where
    T: Copy + Send + Sync,
{
    let names = PossibleValuesParser::new(all.iter().map(|value| name(*value)));
    names.map(move |text| {
        let named = all.iter().find(|value| name(**value) == text);
        *named.expect("clap has checked the name")
    })
}

/// Parses a size such as `1TiB`, `1.5GB`, or a plain number of bytes.
pub(crate) fn parse_bytes(text: &str) -> Result<u64, &'static str> {
    match text.parse() {
        // `ByteSize` saturates on overflow.
        Ok(ByteSize(u64::MAX)) => Err("expected a size below 16EiB"),
        Ok(ByteSize(bytes)) => Ok(bytes),
        Err(_) => Err("expected a size such as 64MiB, 1TiB or 4096"),
    }
}

/// Parses a size that must be in `range` and a multiple of the 4 KiB page size.
pub(crate) fn parse_pages_in(text: &str, range: RangeInclusive<u64>) -> Result<u64, String> {
    let bytes = parse_bytes(text)?;
    if bytes.is_multiple_of(4096) && range.contains(&bytes) {
        return Ok(bytes);
    }
    // Show the limits without rounding, so that the user can copy them.
    let [min, max] = [*range.start(), *range.end()].map(|limit| {
        let exact = (BINARY_UNITS.into_iter()).find(|(_, shift)| limit.trailing_zeros() >= *shift);
        let (unit, shift) = exact.unwrap_or(("B", 0));
        format!("{}{unit}", limit >> shift)
    });
    Err(format!("expected a multiple of 4KiB from {min} to {max}"))
}

/// Parses a duration such as `300ms`, `1.5s` or `1h30min`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    // `humantime` requires a digit before the decimal point.
    let zero = if text.starts_with('.') { "0" } else { "" };
    let time = humantime::parse_duration(&format!("{zero}{text}"));
    let time = time.map_err(|_| "expected a time such as 300ms, 1.5s or 2min")?;
    Ok(time.min(DURATION_MAX))
}

/// Formats a size, such as `64 MiB`, `1.5 GiB` or `100 B`.
pub(crate) fn format_bytes(bytes: u64) -> String {
    match BINARY_UNITS.iter().find(|(_, shift)| bytes >> shift > 0) {
        None => format!("{bytes} B"),
        Some((unit, shift)) if bytes.trailing_zeros() >= *shift => {
            format!("{} {unit}", bytes >> shift)
        }
        Some((unit, shift)) => format!("{:.1} {unit}", bytes as f64 / (1u64 << shift) as f64),
    }
}

/// Formats the size of `count` pages of 4 KiB.
pub(crate) fn format_pages(count: u64) -> String {
    format_bytes(count * 4096)
}

pub(crate) fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

pub(crate) fn format_seconds(seconds: f64) -> String {
    format_duration(Duration::from_secs_f64(seconds))
}

pub(crate) fn format_millis(ms: u64) -> String {
    format_duration(Duration::from_millis(ms))
}

/// Formats a time of a job, such as `less than 1 s`, `42 s`, `3 min 5 s` or `26 h 10 min`.
pub(crate) fn format_span(ms: u64) -> String {
    match (ms + 500) / 1000 {
        0 => "less than 1 s".to_owned(),
        seconds @ ..60 => format!("{seconds} s"),
        seconds @ ..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        seconds => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
    }
}

/// Formats a time since the Unix epoch, such as `2026-11-23 06:47:21 UTC`.
pub(crate) fn format_date(unix_time: Duration) -> String {
    let date = humantime::format_rfc3339_seconds(UNIX_EPOCH + unix_time.min(UNIX_TIME_MAX));
    date.to_string().replace('T', " ").replace('Z', " UTC")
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

/// Formats a table cell, with a dash for an unknown value.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

/// Formats a count, such as `950`, `12.3 k` or `1.2 M`.
pub(crate) fn format_count(count: f64) -> String {
    match count {
        ..1e3 => format!("{count:.0}"),
        ..1e6 => format!("{:.1} k", count / 1e3),
        _ => format!("{:.1} M", count / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_and_formatted() {
        for (text, bytes) in [
            ("1TiB", 1 << 40),
            ("64MiB", 64 << 20),
            ("100B", 100),
            ("7", 7),
            ("1.5GiB", 3 << 29),
            ("1TB", 1_000_000_000_000),
        ] {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
        for text in ["", "MiB", "-1", "1s", "99999999TiB"] {
            assert!(parse_bytes(text).is_err(), "{text}");
        }
        assert_eq!(format_bytes(3 << 29), "1.5 GiB");
        assert_eq!(parse_bytes(&format_bytes(64 << 20)), Ok(64 << 20));
    }

    #[test]
    fn durations_are_parsed_and_formatted() {
        for (text, ms) in [
            ("300ms", 300),
            ("1.5s", 1500),
            ("2min", 120_000),
            (".5s", 500),
        ] {
            let expected = Duration::from_millis(ms);
            assert_eq!(parse_duration(text), Ok(expected), "{text}");
        }
        for text in ["", "s", "5", "-1s", "1MiB", "infs", "NaNs"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        let longest = parse_duration("9999999999999999999s").unwrap();
        assert!(std::time::Instant::now().checked_add(2 * longest).is_some());
        assert_eq!(format_duration(Duration::from_micros(7300)), "7.3 ms");
    }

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
