//! Virtual time goes on, and once faults have ended everybody becomes a member again and gets work
//! done, within bounded virtual time.
//!
//! Source: the liveness half of a simulation in two phases, as TigerBeetle's VOPR has it; Alpern and
//! Schneider, "Defining liveness", 1985: that something good happens can be refuted by a run only if
//! it must happen within a bound.

use std::fmt;

use plurix_protocol::Span;
use plurix_protocol::station::State;

use super::{Violation, demand};

const ORACLE: &str = "progress";
/// More events than this at one moment mean that time stands still.
const EVENTS_PER_INSTANT_MAX: u32 = 100_000;

/// Judges how many events there were at one moment, `event` the last of them.
pub(crate) fn check_time_advances(
    events_at_instant: u32,
    event: &impl fmt::Debug,
) -> Result<(), Violation> {
    demand!(
        events_at_instant < EVENTS_PER_INSTANT_MAX,
        "time stands still at {event:?}: somebody asks again and again to be called now"
    );
    Ok(())
}

/// A run that has not come to its end has no event left.
pub(crate) fn deadlock() -> Violation {
    Violation::new(ORACLE, "nothing will ever happen again")
}

/// Judges the commits `done` by each station, `required` of each, when `span` has passed since the faults.
pub(crate) fn check_commits(done: &[u32], required: u32, span: Span) -> Result<(), Violation> {
    demand!(
        done.iter().all(|done| *done >= required),
        "{} ms after the faults, the stations have done {done:?} of {required} commits",
        span.as_millis()
    );
    Ok(())
}

/// There is no leader although everything has come to rest.
pub(crate) fn no_leader() -> Violation {
    Violation::new(ORACLE, "the leader is down long after the faults")
}

/// Judges whether a station, if its process is up, is a member and waits for nothing, when everything
/// has come to rest.
pub(crate) fn check_idle(
    index: usize,
    state: Option<State>,
    is_idle: bool,
) -> Result<(), Violation> {
    demand!(
        state == Some(State::Active) && is_idle,
        "station {index} is {state:?} long after the faults"
    );
    Ok(())
}

/// Judges whether a library's program, whose last act it is, has seen the whole heap.
pub(crate) fn check_final_read(index: usize, is_done: bool) -> Result<(), Violation> {
    demand!(
        is_done,
        "station {index} has not seen the whole heap long after the faults"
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
        assert_violation(check_idle(1, Some(State::Disconnected), true), "Waiting");
        assert_violation(check_idle(1, None, true), "None");
        assert_violation(check_final_read(2, false), "station 2");
    }

    #[test]
    fn detects_livelock_at_one_instant() {
        assert_eq!(
            check_time_advances(EVENTS_PER_INSTANT_MAX - 1, &"tick"),
            Ok(())
        );
        assert_violation(
            check_time_advances(EVENTS_PER_INSTANT_MAX, &"tick"),
            "stands still",
        );
    }
}
