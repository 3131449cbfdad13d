//! Oracle: a team comes to its end. Whoever waits is woken when a message was handled at his station, or
//! when somebody there gave a lock back or raised a flag, as `plurix_protocol::team` asks of a driver; if nothing
//! happens in it any more, nobody may be waiting.
//!
//! Source: liveness (Alpern and Schneider, "Defining liveness", Information Processing Letters 21(4),
//! 1985), made a safety property by a bound.

use plurix_protocol::Span;

use crate::oracle::{Violation, demand};

pub(crate) const ORACLE: &str = "progress";

/// A run of so many events will not end,
const EVENTS_MAX: u64 = 2_000_000;
/// nor will a team that has done nothing for so long. A line may wait for room in the log for 3 s.
const IDLE_MAX: Span = Span::from_millis(10_000);

/// Judges a team that has not come to its end after so many events, and has `idle` since it did anything.
pub(crate) fn check(
    events: u64,
    idle: Span,
    waiting: impl Fn() -> String,
) -> Result<(), Violation> {
    demand!(
        events <= EVENTS_MAX && idle <= IDLE_MAX,
        "after {events} events, the last of them {} ms ago, not all are done: {}",
        idle.as_millis(),
        waiting()
    );
    Ok(())
}
