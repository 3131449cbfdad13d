//! Session guarantees: a station's snapshots are monotonic and include its own acknowledged
//! commits.
//!
//! A station that observed the heap before a rollback must restart its session even if it observed
//! none of the lost commits, because another station in its process may have.
//!
//! Source: Terry et al., "Session guarantees for weakly consistent replicated data", PDIS 1994
//! (read your writes, monotonic reads).

use plurix_wire::{CommitNumber, Generation, Incarnation};

use super::{CommitPoint, Result, require};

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
    pub fn on_begin(&mut self, incarnation: Incarnation, at: CommitPoint) -> Result<()> {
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
    pub fn check_latest(&self, at: CommitPoint, required: CommitPoint) -> Result<()> {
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

    /// Begins a transaction of incarnation 1.
    fn begin(tracker: &mut SessionTracker, generation: u32, number: u64) -> Result<()> {
        tracker.on_begin(Incarnation(1), at(generation, number))
    }

    #[test]
    fn detects_non_monotonic_snapshot() {
        let tracker = &mut SessionTracker::default();
        assert_eq!(begin(tracker, 0, 5), Ok(()));
        assert_eq!(begin(tracker, 0, 5), Ok(()));
        assert_violation(begin(tracker, 0, 4), "after it has seen");
        // Snapshots must stay monotonic even if the station starts a new incarnation.
        let verdict = tracker.on_begin(Incarnation(2), at(0, 4));
        assert_violation(verdict, "after it has seen");
    }

    #[test]
    fn detects_snapshot_before_own_commit() {
        let tracker = &mut SessionTracker::default();
        assert_eq!(begin(tracker, 0, 1), Ok(()));
        tracker.on_commit(at(0, 3));
        assert_violation(begin(tracker, 0, 2), "before its own commit");
        assert_eq!(begin(tracker, 0, 3), Ok(()));
    }

    #[test]
    fn detects_session_continuing_after_rollback() {
        let tracker = &mut SessionTracker::default();
        assert_eq!(begin(tracker, 0, 0), Ok(()));
        assert_eq!(begin(tracker, 1, 1), Ok(()), "no commit was observed yet");
        assert_violation(begin(tracker, 2, 1), "continues at");
    }

    #[test]
    fn detects_stale_snapshot_after_latest_request() {
        let check = |number| SessionTracker::default().check_latest(at(0, number), at(0, 3));
        assert_eq!(check(3), Ok(()));
        assert_violation(check(2), "requested the latest");
    }
}
