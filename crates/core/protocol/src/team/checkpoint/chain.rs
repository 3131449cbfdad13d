//! The chain of a team's incremental checkpoints: whether one is in progress, and what the next one
//! is based on.
//!
//! ```text
//!   restore(r) ─► incremental on r ── checkpoint barrier ──► in progress
//!                                                              ├─ commit n ──► incremental on n
//!                                                              ├─ withdrawn ─► as before
//!                                                              └─ abandoned ─► cumulative on r
//! ```
//!
//! **Invariants**
//! 1. A station requests no checkpoint while one is in progress.
//! 2. A checkpoint omits only pages that the previous checkpoint contains. If that one was
//!    abandoned, it omits only pages of the checkpoint that the team resumed from. A *withdrawn*
//!    checkpoint does not count, because its only client knows that it cannot commit.
//! 3. A checkpoint finishes once. A late result for a superseded checkpoint does not affect its
//!    successor.

use plurix_wire::CommitNumber;
use plurix_wire::message::PageRange;
use plurix_wire::message::team_checkpoint::{
    BarrierKind, CheckpointBarrier, CheckpointBase, SyncState, TeamCheckpointState,
};
use plurix_wire::mutant::{self, Mutant};

use super::CheckpointRequest;

/// Tracks the checkpoint in progress and the base of the next one.
#[derive(Debug, Clone)]
pub struct CheckpointChain {
    /// The team's membership epoch, as assigned by the page server.
    epoch: u64,
    /// The checkpoint that the team resumed from.
    restored_from: CommitNumber,
    /// The base of the next checkpoint.
    base: CheckpointBase,
    in_progress: Option<CheckpointBarrier>,
    /// The phase that follows the current or most recent barrier.
    phase: u64,
}

impl Default for CheckpointChain {
    fn default() -> Self {
        Self {
            epoch: 0,
            restored_from: CommitNumber(0),
            base: CheckpointBase::Incremental(CommitNumber(0)),
            in_progress: None,
            phase: 0,
        }
    }
}

impl CheckpointChain {
    /// Sets the membership epoch that the page server assigned to the team.
    pub fn begin_epoch(&mut self, epoch: u64) {
        self.epoch = epoch;
    }

    /// Returns the team's membership epoch.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Sets the checkpoint that the team resumes from. Zero means that there is none.
    pub fn restore(&mut self, restored_from: CommitNumber) {
        self.restored_from = restored_from;
        self.base = CheckpointBase::Incremental(restored_from);
    }

    /// Returns the checkpoint that the team has resumed from.
    #[must_use]
    pub fn restored_from(&self) -> CommitNumber {
        self.restored_from
    }

    /// Returns the kind of barrier that this station proposes before `phase`: a checkpoint barrier
    /// if it `wants_checkpoint` and none is in progress.
    pub fn barrier_kind(&mut self, phase: u64, wants_checkpoint: bool) -> BarrierKind {
        self.phase = phase;
        if wants_checkpoint && !self.is_in_progress() {
            BarrierKind::Checkpoint(self.base)
        } else {
            BarrierKind::PhaseEnd
        }
    }

    /// Returns the phase last passed to [`barrier_kind`](Self::barrier_kind).
    #[must_use]
    pub fn phase(&self) -> u64 {
        self.phase
    }

    /// Returns whether a checkpoint is in progress.
    #[must_use]
    pub fn is_in_progress(&self) -> bool {
        self.in_progress.is_some()
    }

    /// Builds a request to load pages from the checkpoint that the team resumed from.
    #[must_use]
    pub fn load(&self, ranges: Vec<PageRange>) -> CheckpointRequest {
        CheckpointRequest::Load {
            checkpoint: self.restored_from,
            ranges,
        }
    }

    /// Records that a checkpoint barrier has opened, and returns the request to upload the shard.
    #[must_use]
    pub fn begin(
        &mut self,
        barrier: CheckpointBarrier,
        sync_state: Option<SyncState>,
    ) -> CheckpointRequest {
        self.in_progress = Some(barrier);
        CheckpointRequest::Upload {
            epoch: self.epoch,
            barrier,
            state: TeamCheckpointState {
                phase: self.phase,
                sync_state: sync_state.unwrap_or_default(),
            },
        }
    }

    /// Records that the checkpoint in progress has ended before this station has completed its
    /// shard. The next one has the same base, and must repeat the pages of this one.
    pub fn withdraw(&mut self) {
        self.in_progress = None;
    }

    /// Records that the checkpoint of `barrier` was committed, or abandoned if `commit` is `None`.
    /// Does nothing unless that checkpoint is the one in progress.
    pub fn finish(&mut self, barrier: CheckpointBarrier, commit: Option<CommitNumber>) {
        if self.in_progress.take_if(|it| *it == barrier).is_none() {
            return;
        }
        self.base = match commit {
            Some(commit) => CheckpointBase::Incremental(commit),
            None if mutant::triggers(Mutant::IgnoreFailedCheckpoint) => self.base,
            None => CheckpointBase::Cumulative(self.restored_from),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use CheckpointBase::{Cumulative, Incremental};

    const START: CommitNumber = CommitNumber(5);

    #[test]
    fn checkpoint_is_incremental_unless_the_previous_one_failed() {
        let mut chain = CheckpointChain::default();
        let first = Incremental(CommitNumber(0));
        assert_eq!(chain.barrier_kind(1, true), BarrierKind::Checkpoint(first));
        chain.restore(START);
        let mut next = |ended| {
            let kind = chain.barrier_kind(1, true);
            let BarrierKind::Checkpoint(base) = kind else {
                panic!("expected a checkpoint barrier, got {kind:?}");
            };
            let barrier = CheckpointBarrier { ordinal: 1, base };
            let _request = chain.begin(barrier, None);
            assert!(chain.is_in_progress());
            assert_eq!(chain.barrier_kind(2, true), BarrierKind::PhaseEnd);
            chain.finish(barrier, ended);
            base
        };
        assert_eq!(next(Some(CommitNumber(7))), Incremental(START));
        assert_eq!(next(None), Incremental(CommitNumber(7)));
        assert_eq!(next(None), Cumulative(START));
        assert_eq!(next(Some(CommitNumber(8))), Cumulative(START));
        assert_eq!(next(None), Incremental(CommitNumber(8)));
    }

    #[test]
    fn late_result_does_not_finish_a_newer_checkpoint() {
        let mut chain = CheckpointChain::default();
        chain.restore(START);
        let barrier = |ordinal, base| CheckpointBarrier { ordinal, base };
        let newest = CommitNumber(7);
        let first = barrier(1, Incremental(START));
        let second = barrier(2, Incremental(newest));
        let _request = chain.begin(first, None);
        // The second checkpoint starts before this station has the result of the first. This can
        // happen because the coordinator may receive that result earlier.
        let _request = chain.begin(second, None);
        for late in [Some(newest), None] {
            chain.finish(first, late);
            assert!(chain.is_in_progress(), "the second checkpoint continues");
        }
        chain.finish(second, Some(CommitNumber(8)));
        assert!(!chain.is_in_progress());
        chain.finish(second, None);
        let next = BarrierKind::Checkpoint(Incremental(CommitNumber(8)));
        assert_eq!(chain.barrier_kind(3, true), next, "it finishes only once");
    }

    #[test]
    fn barrier_without_checkpoint_request_only_ends_the_phase() {
        let mut chain = CheckpointChain::default();
        assert_eq!(chain.barrier_kind(3, false), BarrierKind::PhaseEnd);
    }

    #[test]
    fn requests_carry_the_epoch_and_the_checkpoint() {
        let mut chain = CheckpointChain::default();
        chain.begin_epoch(9);
        chain.restore(START);
        let ranges = vec![PageRange::from(plurix_wire::PageNumber(3))];
        let load = chain.load(ranges.clone());
        let checkpoint = START;
        assert_eq!(load, CheckpointRequest::Load { checkpoint, ranges });
        let BarrierKind::Checkpoint(base) = chain.barrier_kind(4, true) else {
            panic!("expected a checkpoint barrier");
        };
        let barrier = CheckpointBarrier { ordinal: 1, base };
        let state = TeamCheckpointState {
            phase: 4,
            sync_state: SyncState::default(),
        };
        let request = CheckpointRequest::Upload {
            epoch: 9,
            barrier,
            state,
        };
        assert_eq!(chain.begin(barrier, None), request);
    }
}
