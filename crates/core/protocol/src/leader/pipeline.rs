//! Validation of pipelined commits. A station with several requests in flight reads its own
//! unconfirmed writes, although its snapshot predates them.
//!
//! Each pipelined request ran on top of its predecessors' writes. That view of a cache line is
//! correct if no other station wrote it between the snapshot and the station's own commit. If this
//! holds for all cache lines of a commit, the commit is *visible* to its successors and does not
//! conflict with them.

use std::collections::VecDeque;

use plurix_wire::message::{Commit, PageCacheLines};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, CommitSequence};

use super::Leader;
use super::outcomes::Outcome;
use super::pages::Slot;

/// A station's own commits after its snapshot that are visible to its next request, in ascending
/// order.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct OwnCommits(VecDeque<CommitNumber>);

impl OwnCommits {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, number: CommitNumber) -> bool {
        self.0.binary_search(&number).is_ok()
    }

    /// Drops the commits up to `through`, which the station's snapshot now includes.
    fn drop_through(&mut self, through: CommitNumber) {
        while self.0.front().is_some_and(|number| *number <= through) {
            self.0.pop_front();
        }
    }

    /// Adds a commit, and drops the oldest one beyond `limit`. The station should have received the
    /// reply for that commit by now.
    pub(super) fn push(&mut self, number: CommitNumber, limit: usize) {
        if self.0.len() >= limit {
            self.0.pop_front();
        }
        self.0.push_back(number);
    }
}

impl Leader {
    /// Returns whether the request's predecessor in the pipeline has committed, or there is none.
    pub(super) fn check_predecessor(&mut self, slot: Slot, commit: &Commit) -> bool {
        let member = self.members.get_mut(slot);
        match commit.follows {
            None | Some(CommitSequence(0)) => {
                member.own_commits = OwnCommits::default();
                true
            }
            Some(predecessor) => {
                member.own_commits.drop_through(commit.snapshot);
                matches!(
                    member.outcomes.outcome(predecessor),
                    Some(Outcome::Committed(_))
                ) || mutant::triggers(Mutant::FollowRejected)
            }
        }
    }

    /// Returns whether the successors of this request see the same data as the heap, because no
    /// other station has written the modified cache lines since its snapshot. Validation already
    /// ensures this for the cache lines in the read set.
    pub(super) fn is_visible_to_successors(&self, slot: Slot, commit: &Commit) -> bool {
        commit.follows.is_some()
            && commit.written_cache_lines().all(
                |PageCacheLines {
                     page,
                     cache_lines: lines,
                 }| {
                    let own_commits = &self.members.get(slot).own_commits;
                    let foreign_writes =
                        self.pages
                            .written_by_others(page, lines, commit.snapshot, own_commits);
                    foreign_writes.0 == 0 || mutant::triggers(Mutant::SkipPipelineValidation)
                },
            )
    }

    /// Records that commit `number` is visible to the member's later requests.
    pub(super) fn record_own_commit(&mut self, slot: Slot, number: CommitNumber) {
        let limit = self.settings.outcomes_max;
        self.members.get_mut(slot).own_commits.push(number, limit);
    }
}
