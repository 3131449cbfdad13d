//! Parsing and formatting of sizes, durations, counts and named choices.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};

const BINARY_UNITS: [(&str, u32); 5] =
    [("KiB", 10), ("MiB", 20), ("GiB", 30), ("TiB", 40), ("B", 0)];

/// Upper bound for parsed durations. It is effectively infinite, but adding it to an `Instant`
/// cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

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

/// Parses a size such as `1TiB`, `64MiB`, or a plain number of bytes.
pub(crate) fn parse_bytes(text: &str) -> Result<u64, String> {
    let invalid = || format!("invalid size '{text}': expected a value such as 64MiB, 1TiB or 4096");
    let (number, shift) = BINARY_UNITS
        .iter()
        .find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, *shift)))
        .unwrap_or((text, 0));
    let number: u64 = number.trim_end().parse().map_err(|_| invalid())?;
    number
        .checked_mul(1 << shift)
        .ok_or_else(|| format!("size {text} does not fit in 64 bits"))
}

/// Parses a duration such as `300ms`, `1.5s` or `2min`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("invalid time '{text}': expected a value such as 300ms, 1.5s or 2min");
    let units = [("ms", 1e-3), ("us", 1e-6), ("min", 60.0), ("s", 1.0)];
    let (number, seconds) = units
        .iter()
        .find_map(|(unit, seconds)| Some((text.strip_suffix(unit)?, *seconds)))
        .ok_or_else(invalid)?;
    let number: f64 = number.trim_end().parse().map_err(|_| invalid())?;
    let time = Duration::try_from_secs_f64(number * seconds).map_err(|_| invalid())?;
    Ok(time.min(DURATION_MAX))
}

/// Formats a size, such as `64 MiB`, `1.5 GiB` or `100 B`.
pub(crate) fn format_bytes(bytes: u64) -> String {
    let unit = BINARY_UNITS[..4]
        .iter()
        .rev()
        .find(|(_, shift)| bytes >> shift > 0);
    match unit {
        None => format!("{bytes} B"),
        Some((unit, shift)) if bytes.trailing_zeros() >= *shift => {
            format!("{} {unit}", bytes >> shift)
        }
        Some((unit, shift)) => format!("{:.1} {unit}", bytes as f64 / (1u64 << shift) as f64),
    }
}

/// Formats a duration, such as `7.3 ms` or `1.00 s`.
pub(crate) fn format_duration(time: Duration) -> String {
    if time < Duration::from_secs(1) {
        format!("{:.1} ms", time.as_secs_f64() * 1e3)
    } else {
        format!("{:.2} s", time.as_secs_f64())
    }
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
        ] {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
        for text in ["", "MiB", "1.5GiB", "-1", "1TB", "99999999TiB"] {
            assert!(parse_bytes(text).is_err(), "{text}");
        }
        assert_eq!(format_bytes(3 << 29), "1.5 GiB");
        assert_eq!(parse_bytes(&format_bytes(64 << 20)), Ok(64 << 20));
    }

    #[test]
    fn durations_are_parsed_and_formatted() {
        for (text, ms) in [("300ms", 300), ("1.5s", 1500), ("2min", 120_000), ("0s", 0)] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_millis(ms)),
                "{text}"
            );
        }
        for text in ["", "s", "5", "-1s", "1h", "infs", "NaNs"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        let longest = parse_duration("9999999999999999999s").unwrap();
        assert!(std::time::Instant::now().checked_add(2 * longest).is_some());
        assert_eq!(format_duration(Duration::from_micros(7300)), "7.3 ms");
    }
}
