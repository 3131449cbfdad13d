//! What a station that keeps several requests in flight has seen although it was not answered yet: its
//! own commits, whose lines it may read at a snapshot before them.
//!
//! A request of a pipeline ran on the changes of those before it. That holds for a line if nobody
//! else wrote it between the snapshot and the station's own commit; a commit of which that is true of
//! all lines is *seen* by those that follow it.

use std::collections::VecDeque;

use plurix_wire::message::{Commit, PageCacheLines};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, CommitSequence};

use super::Leader;
use super::outcomes::Outcome;
use super::pages::Slot;

/// Own commits that the station's next request has seen, beyond its snapshot; ascending.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct OwnCommits(VecDeque<CommitNumber>);

impl OwnCommits {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, number: CommitNumber) -> bool {
        self.0.binary_search(&number).is_ok()
    }

    /// Snapshots have reached `through`.
    fn drop_through(&mut self, through: CommitNumber) {
        while self.0.front().is_some_and(|number| *number <= through) {
            self.0.pop_front();
        }
    }

    /// At most `limit` are kept: of older ones the station had better been answered.
    pub(super) fn push(&mut self, number: CommitNumber, limit: usize) {
        if self.0.len() >= limit {
            self.0.pop_front();
        }
        self.0.push_back(number);
    }
}

impl Leader {
    /// Whether the request may be ordered as far as those before it in its pipeline go.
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

    /// Whether those that follow this request see its changes as they are in the heap: nobody else
    /// has written these lines since its snapshot. Known of those that it has read.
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

    /// Commit `number` will have been seen by the requests that follow it.
    pub(super) fn record_own_commit(&mut self, slot: Slot, number: CommitNumber) {
        let limit = self.settings.outcomes_max;
        self.members.get_mut(slot).own_commits.push(number, limit);
    }
}
