//! Liveness: virtual time advances, and after faults have ended, every station rejoins and commits
//! within a bounded virtual time.
//!
//! Source: the liveness phase of a two-phase simulation, as in TigerBeetle's VOPR. A finite run can
//! refute a liveness property only if the property has a time bound (Alpern and Schneider,
//! "Defining liveness", 1985).

use std::fmt;

use plurix_protocol::Span;
use plurix_protocol::station::State;

use super::{Result, require};

pub(crate) const ORACLE: &str = "progress";
/// Number of events at one virtual time that counts as a livelock.
const EVENTS_PER_INSTANT_MAX: u32 = 100_000;

/// Checks the number of events at the current virtual time. `event` is the latest one.
pub(crate) fn check_time_advances(events_at_instant: u32, event: &impl fmt::Debug) -> Result<()> {
    require!(
        events_at_instant < EVENTS_PER_INSTANT_MAX,
        "livelock at {event:?}: events keep being scheduled without time advancing"
    );
    Ok(())
}

/// Checks that every station has completed `required` commits within `span` after faults ended.
pub(crate) fn check_commits(done: &[u32], required: u32, span: Span) -> Result<()> {
    require!(
        done.iter().all(|done| *done >= required),
        "{} ms after the faults, the stations have completed {done:?} of {required} commits",
        span.as_millis()
    );
    Ok(())
}

/// Checks that a station is running, has a session and is idle after the cluster has quiesced.
pub(crate) fn check_idle(index: usize, state: Option<State>, is_idle: bool) -> Result<()> {
    require!(
        state == Some(State::Active) && is_idle,
        "station {index} is {state:?} long after the faults"
    );
    Ok(())
}

/// Checks that a library program has completed its final read of the whole heap.
pub(crate) fn check_final_read(index: usize, is_done: bool) -> Result<()> {
    require!(
        is_done,
        "station {index} has not completed its final read long after the faults"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::testing::assert_violation;
    use super::*;

    #[test]
    fn detects_station_without_progress() {
        let span = Span::from_millis(5);
        assert_eq!(check_commits(&[3, 4], 3, span), Ok(()));
        assert_violation(check_commits(&[3, 2], 3, span), "5 ms after the faults");
        assert_eq!(check_idle(1, Some(State::Active), true), Ok(()));
        assert_violation(check_idle(1, Some(State::Active), false), "station 1");
        let disconnected = Some(State::Disconnected);
        assert_violation(check_idle(1, disconnected, true), "Disconnected");
        assert_violation(check_idle(1, None, true), "None");
        assert_violation(check_final_read(2, false), "station 2");
    }

    #[test]
    fn detects_livelock_at_one_instant() {
        let check = |events| check_time_advances(events, &"tick");
        assert_eq!(check(EVENTS_PER_INSTANT_MAX - 1), Ok(()));
        assert_violation(check(EVENTS_PER_INSTANT_MAX), "livelock");
    }
}
