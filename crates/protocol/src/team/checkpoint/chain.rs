//! The succession of a team's recovery lines, as a station's engine knows it: whether one is under way, and
//! what the next one adds to.
//!
//! ```text
//!   go_on_from ─► Changed(start) ── a barrier is a cut ──► running ──► in the heap as n: Changed(n)
//!                      ▲                                    │
//!                      └── the same, next time              └──► of no line: All(start)
//! ```
//!
//! **Invariants**
//! 1. A station wishes for no line while one is under way.
//! 2. The next line leaves out only what is in the line before, or, when that one was given up, in the line
//!    that the team went on from.
//! 3. A line ends once. Whoever hears late of one that the team's next cut has overtaken knows no more of
//!    the next one than before.

use plurix_wire::CommitNumber;
use plurix_wire::message::PageRange;
use plurix_wire::message::team_checkpoint::{
    BarrierKind, CheckpointBarrier, CheckpointBase, SyncState, TeamCheckpointState,
};
use plurix_wire::mutant::{self, Mutant};

use super::CheckpointRequest;

/// See the module's text.
#[derive(Debug, Clone)]
pub struct CheckpointChain {
    /// What the page server calls the team.
    epoch: u64,
    /// The line that the team went on from.
    restored_from: CommitNumber,
    /// What the next one adds to.
    base: CheckpointBase,
    /// The one under way.
    in_progress: Option<CheckpointBarrier>,
    /// The phase behind the barrier that workers are at, or have left.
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
    /// The page server has named the team, which begins.
    pub fn begin_epoch(&mut self, epoch: u64) {
        self.epoch = epoch;
    }

    /// The team goes on from a line; zero stands for none.
    pub fn restore(&mut self, restored_from: CommitNumber) {
        self.restored_from = restored_from;
        self.base = CheckpointBase::Incremental(restored_from);
    }

    /// What the barrier is behind which this phase begins, as far as this station has a say: a cut if it
    /// wishes for a line, and none is under way.
    pub fn barrier_kind(&mut self, phase: u64, wants_checkpoint: bool) -> BarrierKind {
        self.phase = phase;
        if wants_checkpoint && !self.is_in_progress() {
            BarrierKind::Checkpoint(self.base)
        } else {
            BarrierKind::PhaseEnd
        }
    }

    /// The phase of the last [`boundary`](Self::boundary).
    #[must_use]
    pub fn phase(&self) -> u64 {
        self.phase
    }

    /// Whether a line is under way.
    #[must_use]
    pub fn is_in_progress(&self) -> bool {
        self.in_progress.is_some()
    }

    /// Pages are wanted that the team's line has.
    #[must_use]
    pub fn load(&self, range: PageRange) -> CheckpointRequest {
        CheckpointRequest::Load {
            checkpoint: self.restored_from,
            range,
        }
    }

    /// A barrier that is a cut has opened.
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

    /// The line of this cut is in the heap as this commit, or nowhere. Nothing changes unless it is the one
    /// under way.
    pub fn finish(&mut self, barrier: CheckpointBarrier, commit: Option<CommitNumber>) {
        if self
            .in_progress
            .take_if(|in_progress| *in_progress == barrier)
            .is_none()
        {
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

    const START: CommitNumber = CommitNumber(5);

    #[test]
    fn checkpoint_is_incremental_unless_the_previous_one_failed() {
        let mut chain = CheckpointChain::default();
        let first = CheckpointBase::Incremental(CommitNumber(0));
        assert_eq!(chain.barrier_kind(1, true), BarrierKind::Checkpoint(first));
        chain.restore(START);
        let mut next = |ended| {
            let kind = chain.barrier_kind(1, true);
            let BarrierKind::Checkpoint(base) = kind else {
                panic!("no line is under way: {kind:?}");
            };
            let barrier = CheckpointBarrier { ordinal: 1, base };
            let _request = chain.begin(barrier, None);
            assert!(chain.is_in_progress());
            assert_eq!(
                chain.barrier_kind(2, true),
                BarrierKind::PhaseEnd,
                "one is under way"
            );
            chain.finish(barrier, ended);
            base
        };
        assert_eq!(
            next(Some(CommitNumber(7))),
            CheckpointBase::Incremental(START)
        );
        assert_eq!(next(None), CheckpointBase::Incremental(CommitNumber(7)));
        assert_eq!(next(None), CheckpointBase::Cumulative(START));
        assert_eq!(
            next(Some(CommitNumber(8))),
            CheckpointBase::Cumulative(START)
        );
        assert_eq!(next(None), CheckpointBase::Incremental(CommitNumber(8)));
    }

    #[test]
    fn late_result_does_not_finish_a_newer_checkpoint() {
        let mut chain = CheckpointChain::default();
        chain.restore(START);
        let barrier = |ordinal, base| CheckpointBarrier { ordinal, base };
        let newest = CommitNumber(7);
        let first = barrier(1, CheckpointBase::Incremental(START));
        let second = barrier(2, CheckpointBase::Incremental(newest));
        let _request = chain.begin(first, None);
        // The first station has heard of the first line already.
        let _request = chain.begin(second, None);
        for late in [Some(newest), None] {
            chain.finish(first, late);
            assert!(chain.is_in_progress(), "the second one has not ended");
        }
        chain.finish(second, Some(CommitNumber(8)));
        assert!(!chain.is_in_progress());
        chain.finish(second, None);
        let next = CheckpointBase::Incremental(CommitNumber(8));
        assert_eq!(
            chain.barrier_kind(3, true),
            BarrierKind::Checkpoint(next),
            "it ends once"
        );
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
        let range = PageRange::from(plurix_wire::PageNumber(3));
        assert_eq!(
            chain.load(range),
            CheckpointRequest::Load {
                checkpoint: START,
                range
            }
        );
        let BarrierKind::Checkpoint(base) = chain.barrier_kind(4, true) else {
            panic!("no line is under way");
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
