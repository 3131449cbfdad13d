//! Timeline layout: assigns overlapping spans to rows, and chooses the ticks of the time axis.

use std::time::Duration;

use super::model::{Kind, Span, Track};
use crate::timestamp::Timestamp;

/// Returns the spans of the process lifecycle, and rows of the operations that the process has
/// reported. Each operation is in the first row in which it overlaps no other operation.
pub(super) fn rows(track: &Track, end: Timestamp) -> (Vec<&Span>, Vec<Vec<&Span>>) {
    let is_reported = |span: &&Span| span.kind == Kind::Reported;
    let (mut reported, lifecycle): (Vec<_>, _) = track.spans.iter().partition(is_reported);
    reported.sort_by_key(|span| span.begin);
    let mut rows: Vec<Vec<&Span>> = Vec::new();
    for span in reported {
        let is_free = |row: &&mut Vec<&Span>| {
            let last = row.last();
            last.is_none_or(|last| last.end.unwrap_or(end) <= span.begin)
        };
        match rows.iter_mut().find(is_free) {
            Some(row) => row.push(span),
            None => rows.push(vec![span]),
        }
    }
    (lifecycle, rows)
}

/// Returns the smallest tick interval that divides `total` into at most `max_ticks` parts. The
/// interval is 1, 2 or 5 times a power of ten of microseconds, minutes or hours.
pub(super) fn tick_interval(total: Duration, max_ticks: u32) -> Duration {
    let mut unit = match total.as_secs() / u64::from(max_ticks.max(1)) {
        ..50 => Duration::from_micros(1),
        50..1200 => Duration::from_secs(60),
        _ => Duration::from_secs(3600),
    };
    loop {
        for factor in [1, 2, 5] {
            let step = unit * factor;
            if total <= step * max_ticks.max(1) {
                return step;
            }
        }
        unit *= 10;
    }
}

/// Formats an axis label with the precision that the tick interval `step` requires.
pub(super) fn format_tick(at: Duration, step: Duration) -> String {
    match step {
        step if step.as_secs() >= 3600 => format!("{} h", at.as_secs() / 3600),
        step if step.as_secs() >= 60 => format!("{} min", at.as_secs() / 60),
        step if step >= Duration::from_secs(1) => format!("{} s", at.as_secs()),
        step if step >= Duration::from_millis(100) => format!("{:.1} s", at.as_secs_f64()),
        step if step >= Duration::from_millis(1) => format!("{} ms", at.as_millis()),
        _ => format!("{:.2} ms", at.as_secs_f64() * 1e3),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tick_interval_is_round_and_limits_tick_count() {
        for (ms, parts, expected) in [(1000, 10, 100), (1001, 10, 200), (30_000, 12, 5000)] {
            let step = tick_interval(Duration::from_millis(ms), parts);
            assert_eq!(step, Duration::from_millis(expected));
        }
        assert_eq!(tick_interval(Duration::ZERO, 10), Duration::from_micros(1));
    }
}
