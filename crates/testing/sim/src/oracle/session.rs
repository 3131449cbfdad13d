//! Session guarantees: a station's snapshots are monotonic and include its own acknowledged
//! commits.
//!
//! A station that observed the heap before a rollback must restart its session even if it observed
//! none of the lost commits, because another station in its process may have.
//!
//! Source: Terry et al., "Session guarantees for weakly consistent replicated data", PDIS 1994
//! (read your writes, monotonic reads).

use plurix_wire::{CommitNumber, Generation, Incarnation};

use super::{CommitPoint, Violation, require};

const ORACLE: &str = "session";

/// Tracks what one station handle has observed across all of its incarnations. It is reset only
/// when the handle is notified of a rollback.
#[derive(Debug, Default)]
pub struct SessionTracker {
    own_commit: CommitNumber,
    snapshot: CommitNumber,
    generation: Generation,
}

impl SessionTracker {
    /// Checks the snapshot at which a transaction begins.
    pub fn on_begin(&mut self, incarnation: Incarnation, at: CommitPoint) -> Result<(), Violation> {
        require!(
            at.number >= self.own_commit,
            "{incarnation} begins at {at}, before its own commit {}",
            self.own_commit
        );
        require!(
            at.number >= self.snapshot,
            "{incarnation} begins at {at}, after it has seen {}",
            self.snapshot
        );
        require!(
            at.generation == self.generation || self.snapshot == CommitNumber(0),
            "{incarnation} continues at {at} with state observed in generation {}",
            self.generation
        );
        (self.snapshot, self.generation) = (at.number, at.generation);
        Ok(())
    }

    /// Checks that a transaction that requested the latest snapshot sees `required`, the last
    /// commit acknowledged to any station before that request. This is Herlihy and Wing's real-time
    /// order, applied to reads.
    pub fn check_latest(&self, at: CommitPoint, required: CommitPoint) -> Result<(), Violation> {
        require!(
            at >= required,
            "a transaction begins at {at} but requested the latest snapshot after {required}"
        );
        Ok(())
    }

    /// Records that a commit of this handle was acknowledged.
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
        // A new incarnation does not reset the guarantee.
        assert_violation(
            tracker.on_begin(Incarnation(2), at(0, 4)),
            "after it has seen",
        );
    }

    #[test]
    fn detects_snapshot_before_own_commit() {
        let mut tracker = SessionTracker::default();
        tracker
            .on_begin(INCARNATION, at(0, 1))
            .expect("first transaction");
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
        assert_violation(tracker.on_begin(INCARNATION, at(2, 1)), "continues at");
    }

    #[test]
    fn detects_stale_snapshot_after_latest_request() {
        let tracker = SessionTracker::default();
        assert_eq!(tracker.check_latest(at(0, 3), at(0, 3)), Ok(()));
        assert_violation(
            tracker.check_latest(at(0, 2), at(0, 3)),
            "requested the latest",
        );
    }
}
