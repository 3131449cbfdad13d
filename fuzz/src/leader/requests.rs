//! An independent implementation of the conflict and pipelining rules, which decides whether a
//! request may commit.
//!
//! A station may send different requests under the same id, and the leader processes whichever
//! comes first once that id is due. A commit is therefore valid if it matches any request with its
//! id.

use std::collections::{BTreeMap, BTreeSet};

use plurix_wire::message::Commit;
use plurix_wire::{
    CacheLineMask, CommitId, CommitNumber, CommitSequence, Incarnation, PageNumber, WriteSet,
};

/// All commit requests and their outcomes.
#[derive(Debug, Default)]
pub(super) struct RequestModel {
    requests: BTreeMap<CommitId, Vec<Commit>>,
    numbers: BTreeMap<CommitId, CommitNumber>,
    rejected: BTreeSet<CommitId>,
    /// Read-only requests that were not rejected.
    read_only: BTreeSet<CommitId>,
    /// Commits that the next request of a pipeline may have seen, although they are newer than its
    /// snapshot.
    seen: BTreeMap<Incarnation, BTreeSet<u64>>,
}

impl RequestModel {
    pub(super) fn record(&mut self, id: CommitId, commit: &Commit) {
        let requests = self.requests.entry(id).or_default();
        if !requests.contains(commit) {
            requests.push(commit.clone());
        }
    }

    /// Checks that request `id` may commit after all of `commits`, and records its commit number.
    pub(super) fn commit(&mut self, id: CommitId, writes: &WriteSet, commits: &[WriteSet]) {
        assert!(!writes.is_empty(), "a read-only request was numbered");
        let requests = self.requests.get(&id).map_or(&[][..], Vec::as_slice);
        let valid: Vec<_> = requests
            .iter()
            .filter(|request| request.writes == *writes)
            .filter(|request| self.may_follow(id, request.follows))
            .filter(|request| self.are_reads_valid(id, request, commits))
            .collect();
        assert!(
            !valid.is_empty(),
            "{id:?} has an uncommitted predecessor or a stale read: {requests:?}"
        );
        let starts_pipeline = valid.iter().all(|request| is_head(request.follows));
        let is_seen = valid.iter().any(|request| {
            request.follows.is_some() && self.are_writes_valid(id, request, commits)
        });
        let seen = self.seen.entry(id.incarnation).or_default();
        if starts_pipeline {
            seen.clear();
        }
        let number = commits.len() as u64 + 1;
        if is_seen {
            seen.insert(number);
        }
        let before = self.numbers.insert(id, CommitNumber(number));
        assert_eq!(before, None, "the id committed twice");
        assert!(!self.rejected.contains(&id), "a rejected request committed");
    }

    /// Checks a reply that reports request `id` as committed.
    pub(super) fn on_committed(&mut self, id: CommitId, reported: CommitNumber) {
        match self.numbers.get(&id) {
            Some(number) => assert_eq!(*number, reported),
            None => {
                assert!(self.is_read_only(id), "the request has no commit number");
                assert!(!self.rejected.contains(&id), "a rejected request committed");
                self.read_only.insert(id);
            }
        }
    }

    pub(super) fn on_rejected(&mut self, id: CommitId) {
        let committed = self.numbers.contains_key(&id) || self.read_only.contains(&id);
        assert!(!committed, "a committed request was rejected");
        self.rejected.insert(id);
    }

    /// Returns whether the request's predecessor in its pipeline may have committed.
    fn may_follow(&self, id: CommitId, follows: Option<CommitSequence>) -> bool {
        let before = follows.map(|sequence| CommitId { sequence, ..id });
        before.is_none_or(|before| {
            let read_only = self.is_read_only(before) && !self.rejected.contains(&before);
            is_head(follows) || self.numbers.contains_key(&before) || read_only
        })
    }

    /// Returns whether any request with this id is read-only.
    fn is_read_only(&self, id: CommitId) -> bool {
        let requests = self.requests.get(&id);
        requests.is_some_and(|requests| requests.iter().any(|request| request.writes.is_empty()))
    }

    fn are_reads_valid(&self, id: CommitId, request: &Commit, commits: &[WriteSet]) -> bool {
        let mut reads = request.reads.iter();
        !reads.any(|read| self.is_overwritten(id, request, (read.page, read.cache_lines), commits))
    }

    fn are_writes_valid(&self, id: CommitId, request: &Commit, commits: &[WriteSet]) -> bool {
        let mut sections = request.writes.sections();
        !sections.any(|section| {
            let written = (section.page(), section.cache_lines());
            self.is_overwritten(id, request, written, commits)
        })
    }

    /// Returns whether these cache lines were written after the request's snapshot, other than by
    /// its predecessors in the pipeline.
    fn is_overwritten(
        &self,
        id: CommitId,
        request: &Commit,
        (page, lines): (PageNumber, CacheLineMask),
        commits: &[WriteSet],
    ) -> bool {
        let seen = self.seen.get(&id.incarnation);
        let seen = seen.filter(|_| !is_head(request.follows));
        let mut later = (1..).zip(commits).filter(|(number, _)| {
            *number > request.snapshot.0 && seen.is_none_or(|seen| !seen.contains(number))
        });
        later.any(|(_, writes)| {
            let mut sections = writes.sections();
            sections.any(|section| section.page() == page && section.cache_lines().0 & lines.0 != 0)
        })
    }
}

/// Returns whether a request has no predecessor: it is the first of a pipeline, or is not
/// pipelined.
fn is_head(follows: Option<CommitSequence>) -> bool {
    follows.is_none_or(|before| before == CommitSequence(0))
}
