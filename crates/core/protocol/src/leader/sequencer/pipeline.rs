//! Validation of pipelined commits. A station with several requests in flight reads its own
//! unconfirmed writes, although its snapshot predates them.
//!
//! Each pipelined request ran on top of its predecessors' writes. That view of a cache line is
//! correct if no other station wrote it between the snapshot and the station's own commit. If this
//! holds for all cache lines of a commit, the commit is *visible* to its successors and does not
//! conflict with them.

use std::collections::VecDeque;

use plurix_wire::message::Commit;
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, CommitSequence};

use super::outcomes::{Outcome, Outcomes};
use crate::leader::pages::PageTable;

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

    /// Adds a commit, and drops the oldest one beyond `limit`. The station should have received the
    /// reply for that commit by now.
    pub(crate) fn push(&mut self, number: CommitNumber, limit: usize) {
        if self.0.len() >= limit {
            self.0.pop_front();
        }
        self.0.push_back(number);
    }

    /// Returns whether the request's predecessor in the pipeline has committed, or there is none.
    /// Drops the commits that the request's snapshot includes.
    pub(super) fn check_predecessor(&mut self, commit: &Commit, outcomes: &Outcomes) -> bool {
        let Some(predecessor) = commit.follows.filter(|it| *it != CommitSequence(0)) else {
            self.0.clear();
            return true;
        };
        while self.0.front().is_some_and(|own| *own <= commit.snapshot) {
            self.0.pop_front();
        }
        matches!(outcomes.outcome(predecessor), Some(Outcome::Committed(_)))
            || mutant::triggers(Mutant::FollowRejected)
    }

    /// Returns whether the successors of this request see the same data as the heap, because no
    /// other station has written the modified cache lines since its snapshot. Validation already
    /// ensures this for the cache lines in the read set.
    pub(super) fn is_visible_to_successors(&self, commit: &Commit, pages: &PageTable) -> bool {
        commit.follows.is_some()
            && commit.written_cache_lines().all(|written| {
                let (page, lines) = (written.page, written.cache_lines);
                let foreign_writes = pages.written_by_others(page, lines, commit.snapshot, self);
                foreign_writes.0 == 0 || mutant::triggers(Mutant::SkipPipelineValidation)
            })
    }
}
