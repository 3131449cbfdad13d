//! Oracle: a team eventually finishes.
//!
//! As `plurix_protocol::team` requires of a driver, the simulator wakes a blocked worker when its
//! station handles a message, or when a local worker releases a lock or sets a flag. No worker may
//! still be blocked once the team is idle.
//!
//! Source: liveness (Alpern and Schneider, "Defining liveness", Information Processing Letters
//! 21(4), 1985), turned into a safety property by a bound.

use plurix_protocol::Span;

use crate::oracle::{Result, require};

pub(crate) const ORACLE: &str = "progress";

/// Number of events after which a run is considered livelocked, plus those per pair of stations.
const EVENTS_MAX: u64 = 2_000_000;
const PAIR_EVENTS_MAX: u64 = 16;
/// Idle time after which a team is considered deadlocked. A checkpoint may wait 3 s for WAL space.
const IDLE_MAX: Span = Span::from_millis(10_000);

/// Checks a team of `size` stations that has not finished after `events` events and has been
/// inactive for `idle`.
pub(crate) fn check(
    size: u64,
    events: u64,
    idle: Span,
    waiting: impl Fn() -> String,
) -> Result<()> {
    require!(
        events <= EVENTS_MAX + PAIR_EVENTS_MAX * size * size && idle <= IDLE_MAX,
        "workers are unfinished after {events} events, the last of them {} ms ago: {}",
        idle.as_millis(),
        waiting()
    );
    Ok(())
}
