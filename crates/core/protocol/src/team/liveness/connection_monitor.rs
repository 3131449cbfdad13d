//! Detects that the checkpoint client's connection to the leader is dead although it is still open.
//!
//! An upload or a fetch may legitimately take minutes, so there is no deadline for the operation.
//! Instead the client pings the leader, and any progress in either direction counts as liveness.

use plurix_wire::Term;
use plurix_wire::mutant::{self, Mutant};

use super::ClusterView;
use crate::{Span, Time};

/// Pings per failure timeout.
const PINGS_PER_TIMEOUT: u64 = 4;
/// Failure timeouts without progress after which the connection is closed. Closing it abandons the
/// checkpoint in progress, so this is generous.
const TIMEOUTS_UNTIL_CLOSE: u64 = 3;

/// What the driver must do with the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionAction {
    /// Send a ping request to the leader.
    Ping,
    /// Close the connection and connect again.
    Reconnect,
}

/// Liveness of one connection to the leader. Create a new monitor for each connection.
#[derive(Debug, Clone)]
pub struct ConnectionMonitor {
    failure_timeout: Span,
    /// The session's term before the connection was made.
    term: Term,
    /// When bytes were last sent or received.
    progressed: Time,
    pinged: Time,
    ticked: Time,
}

impl ConnectionMonitor {
    /// Monitors a connection that was opened at `now`. `term` is the term of the session from
    /// before the attempt to connect.
    #[must_use]
    pub fn new(now: Time, failure_timeout: Span, term: Term) -> Self {
        Self {
            failure_timeout,
            term,
            progressed: now,
            pinged: now,
            ticked: now,
        }
    }

    /// Records that bytes arrived, or that a full send buffer accepted more bytes.
    pub fn progressed(&mut self, now: Time) {
        self.progressed = now;
    }

    /// Advances the clock. Call it several times per failure timeout.
    pub fn tick(&mut self, now: Time, cluster: &ClusterView) -> Option<ConnectionAction> {
        let Span(timeout) = self.failure_timeout;
        let was_suspended = now.since(std::mem::replace(&mut self.ticked, now)).0 > timeout;
        if was_suspended || !cluster.has_leader {
            self.progressed = now;
        }
        let is_silent = now.since(self.progressed).0 > timeout.saturating_mul(TIMEOUTS_UNTIL_CLOSE);
        if (cluster.term > self.term || is_silent) && !mutant::triggers(Mutant::NoCheckpointTimeout)
        {
            return Some(ConnectionAction::Reconnect);
        }
        if now.since(self.pinged).0 < timeout / PINGS_PER_TIMEOUT {
            return None;
        }
        self.pinged = now;
        Some(ConnectionAction::Ping)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Span = Span::from_millis(1_000);

    fn at(ms: u64) -> Time {
        Time(Span::from_millis(ms).0)
    }

    fn view(term: u64, has_leader: bool) -> ClusterView {
        ClusterView {
            term: Term(term),
            has_leader,
            ..ClusterView::default()
        }
    }

    /// The first time in `times`, in milliseconds, at which the monitor gives the connection up.
    fn reconnects_at(
        mut times: impl Iterator<Item = u64>,
        cluster: &ClusterView,
        answers_pings: bool,
    ) -> Option<u64> {
        let mut monitor = ConnectionMonitor::new(at(0), TIMEOUT, Term(1));
        times.find(|ms| {
            let action = monitor.tick(at(*ms), cluster);
            if answers_pings && action == Some(ConnectionAction::Ping) {
                monitor.progressed(at(*ms));
            }
            action == Some(ConnectionAction::Reconnect)
        })
    }

    #[test]
    fn only_a_silent_connection_or_a_new_leader_causes_a_reconnect() {
        let steady = || (0..60_000).step_by(100);
        assert_eq!(reconnects_at(steady(), &view(1, true), true), None);
        assert_eq!(reconnects_at(steady(), &view(1, true), false), Some(3_100));
        assert_eq!(reconnects_at(steady(), &view(2, true), true), Some(0));
    }

    #[test]
    fn a_stalled_leader_or_a_suspended_process_is_not_a_dead_connection() {
        let steady = (0..60_000).step_by(100);
        assert_eq!(reconnects_at(steady, &view(1, false), false), None);
        let suspended = [0, 100, 60_000, 60_100].into_iter();
        assert_eq!(reconnects_at(suspended, &view(1, true), false), None);
    }
}
