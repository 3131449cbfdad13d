//! A station's snapshots never go back, and are never older than its own answered commits. Whoever has seen the heap before
//! commits were lost begins anew, even if it has seen none of these: another station of its process may have.
//!
//! Source: Terry et al., "Session guarantees for weakly consistent replicated data", PDIS 1994
//! (read your writes, monotonic reads).

use plurix_wire::{CommitNumber, Generation, Incarnation};

use super::{CommitPoint, Violation, demand};

const ORACLE: &str = "session";

/// What one station's handle has seen, over all its incarnations: a new one may hide nothing. Only
/// when the handle was told that the heap was rolled back does it begin anew.
#[derive(Debug, Default)]
pub struct SessionTracker {
    own_commit: CommitNumber,
    snapshot: CommitNumber,
    generation: Generation,
}

impl SessionTracker {
    /// A transaction begins.
    pub fn on_begin(&mut self, incarnation: Incarnation, at: CommitPoint) -> Result<(), Violation> {
        demand!(
            at.number >= self.own_commit,
            "{incarnation} begins at {at}, before its own commit {}",
            self.own_commit
        );
        demand!(
            at.number >= self.snapshot,
            "{incarnation} begins at {at}, after it has seen {}",
            self.snapshot
        );
        demand!(
            at.generation == self.generation || self.snapshot == CommitNumber(0),
            "{incarnation} goes on at {at} with what it has seen in generation {}",
            self.generation
        );
        (self.snapshot, self.generation) = (at.number, at.generation);
        Ok(())
    }

    /// A transaction begins that asked for the newest snapshot after `required` was answered to
    /// somebody (Herlihy and Wing's real-time order, for reads).
    pub fn check_latest(&self, at: CommitPoint, required: CommitPoint) -> Result<(), Violation> {
        demand!(
            at >= required,
            "a transaction begins at {at} although it asked for the newest after {required}"
        );
        Ok(())
    }

    /// A commit of the handle was answered.
    pub fn on_commit(&mut self, at: CommitPoint) {
        self.own_commit = at.number;
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_violation, at};
    use super::*;

    const INCARNATION: Incarnation = Incarnation(1);

    #[test]
    fn detects_non_monotonic_snapshot() {
        let mut tracker = SessionTracker::default();
        assert_eq!(tracker.on_begin(INCARNATION, at(0, 5)), Ok(()));
        assert_eq!(tracker.on_begin(INCARNATION, at(0, 5)), Ok(()));
        assert_violation(tracker.on_begin(INCARNATION, at(0, 4)), "after it has seen");
        // A new life of the handle does not make it forget.
        assert_violation(
            tracker.on_begin(Incarnation(2), at(0, 4)),
            "after it has seen",
        );
    }

    #[test]
    fn detects_snapshot_before_own_commit() {
        let mut tracker = SessionTracker::default();
        tracker.on_begin(INCARNATION, at(0, 1)).expect("the first");
        tracker.on_commit(at(0, 3));
        assert_violation(
            tracker.on_begin(INCARNATION, at(0, 2)),
            "before its own commit",
        );
        assert_eq!(tracker.on_begin(INCARNATION, at(0, 3)), Ok(()));
    }

    #[test]
    fn detects_session_continuing_after_rollback() {
        let mut tracker = SessionTracker::default();
        assert_eq!(tracker.on_begin(INCARNATION, at(0, 0)), Ok(()));
        assert_eq!(
            tracker.on_begin(INCARNATION, at(1, 1)),
            Ok(()),
            "it had seen nothing"
        );
        assert_violation(tracker.on_begin(INCARNATION, at(2, 1)), "goes on");
    }

    #[test]
    fn detects_stale_snapshot_after_latest_request() {
        let tracker = SessionTracker::default();
        assert_eq!(tracker.check_latest(at(0, 3), at(0, 3)), Ok(()));
        assert_violation(
            tracker.check_latest(at(0, 2), at(0, 3)),
            "asked for the newest",
        );
    }
}
