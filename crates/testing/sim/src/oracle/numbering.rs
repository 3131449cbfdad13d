//! Log integrity:
//!
//! - Commit numbers have no gaps within a generation.
//! - Every record carries the term of the leader that writes it.
//! - No commit ID commits twice.
//! - Every commit was requested by a live incarnation and was not rejected.
//!
//! Source: ARCHITECTURE.md, invariants 1, 2 and 5.

use std::collections::{BTreeMap, BTreeSet};

use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{CommitId, Incarnation, StationId, Term, WriteSet};

use super::{Attempt, CommitPoint, Model, Result, require};

const ORACLE: &str = "numbering";

/// Checks that `record` may follow the records from which `model` was built.
pub fn check_order(model: &Model, record: &Record) -> Result<()> {
    let at = CommitPoint::new(record.stamp.generation, record.stamp.number);
    let latest = model.newest();
    let is_next = at == CommitPoint::new(latest.generation, latest.number.next());
    match &record.body {
        Body::Commit { id, .. } => {
            require!(is_next, "commit {at} follows {latest}");
            let earlier = model.number_of(*id);
            let is_new = earlier.is_none();
            let number = at.number;
            require!(is_new, "{id} commits twice, at {earlier:?} and {number}");
        }
        Body::Generation => {
            let is_raised = at.generation > latest.generation && at.number <= latest.number;
            let is_valid = at == latest || is_raised;
            require!(is_valid, "a generation begins at {at} after {latest}");
        }
        Body::TeamCheckpoint { .. } => require!(is_next, "team checkpoint {at} follows {latest}"),
        // A retained commit keeps its data at the station, so its record has no write set and is
        // not checked here.
        Body::RetainedCommit { .. }
        | Body::TeamCheckpointChunk { .. }
        | Body::Joined(_)
        | Body::Left(_)
        | Body::Term
        | Body::CleanShutdown
        | Body::Servers(_) => {}
    }
    Ok(())
}

/// Tracks commit requests, rejections, terms and incarnations, to check the log against them.
#[derive(Debug, Default)]
pub struct Numbering {
    term: Term,
    requested: BTreeMap<CommitId, WriteSet>,
    rejected: BTreeSet<CommitId>,
    incarnations: BTreeSet<Incarnation>,
    live_members: BTreeMap<Incarnation, StationId>,
}

impl Numbering {
    /// Records a commit request, and checks that a resent request has the same write set.
    pub fn on_commit_requested(&mut self, id: CommitId, writes: &WriteSet) -> Result<()> {
        let before = self.requested.insert(id, writes.clone());
        require!(
            before.is_none_or(|before| before == *writes),
            "{id} was requested twice with different write sets"
        );
        Ok(())
    }

    /// Returns a copy of `record` in which a retained commit, whose data stayed at its station, has
    /// the write set that the station requested.
    pub fn with_write_set(&self, record: &Record) -> Record {
        let mut record = record.clone();
        if let Body::RetainedCommit { id, acknowledged } = record.body {
            record.body = Body::Commit {
                id,
                acknowledged,
                writes: self.requested.get(&id).cloned().unwrap_or_default(),
            };
        }
        record
    }

    /// Records the start of a term, and checks that terms increase.
    pub fn on_term_begin(&mut self, term: Term) -> Result<()> {
        require!(term > self.term, "term {term} follows {}", self.term);
        self.term = term;
        Ok(())
    }

    /// Rebuilds the set of live incarnations from a replayed log.
    pub fn on_replay(&mut self, records: &[Record]) {
        self.live_members.clear();
        for record in records {
            match &record.body {
                Body::Joined(it) => _ = self.live_members.insert(it.incarnation, it.station),
                Body::Left(incarnation) => _ = self.live_members.remove(incarnation),
                _ => {}
            }
        }
    }

    /// Checks a record that the leader appends.
    pub fn on_append(&mut self, model: &Model, record: &Record) -> Result<()> {
        check_order(model, record)?;
        let (term, number, current) = (record.stamp.term, record.stamp.number, self.term);
        let is_current = term == current;
        require!(is_current, "a record of {term} was appended in {current}");
        match &record.body {
            Body::Commit { id, writes, .. } => {
                let is_rejected = self.rejected.contains(id);
                require!(!is_rejected, "{id} commits at {number}, but was rejected");
                require!(
                    self.requested.get(id) == Some(writes),
                    "{id} commits at {number} with writes that were not requested"
                );
                require!(
                    self.live_members.contains_key(&id.incarnation),
                    "{id} commits at {number} after its incarnation has ended"
                );
            }
            Body::Joined(member) => {
                let (incarnation, station) = (member.incarnation, member.station);
                let is_new = self.incarnations.insert(incarnation);
                require!(is_new, "incarnation {incarnation} joins twice");
                let is_free = self.live_members.values().all(|other| *other != station);
                require!(is_free, "{station} joins while its predecessor is alive");
                self.live_members.insert(member.incarnation, member.station);
            }
            Body::Left(incarnation) => {
                let was_member = self.live_members.remove(incarnation).is_some();
                require!(was_member, "{incarnation} leaves but is not a member");
            }
            _ => {}
        }
        Ok(())
    }

    /// Records that a commit was rejected, and checks that it is not in the log.
    pub fn on_commit_rejected(&mut self, model: &Model, attempt: &Attempt) -> Result<()> {
        if let Some(id) = attempt.id {
            let logged = model.number_of(id);
            require!(
                logged.is_none(),
                "{id} was rejected, but the log has it at {logged:?}"
            );
            self.rejected.insert(id);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_violation, at, commit, id, model, record, write};
    use super::*;
    use plurix_wire::message::Member;

    fn member(station: u32, incarnation: u64) -> Body {
        Body::Joined(Member {
            station: StationId(station),
            incarnation: Incarnation(incarnation),
            observer: false,
        })
    }

    /// Records the request for the commit that the tests append.
    fn request(numbering: &mut Numbering) {
        assert_eq!(numbering.on_commit_requested(id(1), &write(0, 1)), Ok(()));
    }

    #[test]
    fn detects_gaps_and_duplicates() {
        let model = model(&[(0, 1), (0, 2)]);
        let next = |number, name| commit(at(0, number), name, write(0, 3));
        assert_eq!(check_order(&model, &next(3, 3)), Ok(()));
        assert_violation(check_order(&model, &next(2, 3)), "follows");
        assert_violation(check_order(&model, &next(4, 3)), "follows");
        assert_violation(check_order(&model, &next(3, 1)), "commits twice");
    }

    #[test]
    fn detects_invalid_generation_start() {
        let model = model(&[(0, 1), (0, 2)]);
        let begins = |generation, number| record(at(generation, number), Body::Generation);
        assert_eq!(check_order(&model, &begins(1, 1)), Ok(()));
        assert_violation(check_order(&model, &begins(1, 3)), "generation");
        assert_violation(check_order(&model, &begins(0, 1)), "generation");
    }

    #[test]
    fn from_log_checks_every_record() {
        let one = commit(at(0, 1), 1, write(0, 1));
        let two = commit(at(0, 2), 2, write(0, 2));
        let rollback = record(at(1, 1), Body::Generation);
        let again = commit(at(1, 2), 2, write(0, 3));
        let model =
            super::super::from_log([&one, &two, &rollback, &again]).expect("the log is valid");
        assert_eq!(model.byte(0, at(1, 2)), 3);
        assert_eq!(model.byte(0, at(0, 2)), 2);
        assert_violation(super::super::from_log([&two]), "follows");
    }

    #[test]
    fn detects_commit_that_was_not_requested() {
        let mut numbering = Numbering::default();
        let model = model(&[]);
        let first = commit(at(0, 1), 1, write(0, 1));
        assert_violation(numbering.on_append(&model, &first), "not requested");
        request(&mut numbering);
        let joined = record(at(0, 0), member(1, 1));
        assert_eq!(numbering.on_append(&model, &joined), Ok(()));
        assert_eq!(numbering.on_append(&model, &first), Ok(()));
        let other = commit(at(0, 1), 1, write(0, 2));
        assert_violation(numbering.on_append(&model, &other), "not requested");
        assert_violation(numbering.on_commit_requested(id(1), &write(0, 2)), "twice");
    }

    #[test]
    fn detects_rejected_commit_in_log() {
        let mut numbering = Numbering::default();
        request(&mut numbering);
        let attempt = Attempt {
            id: Some(id(1)),
            ..Attempt::default()
        };
        let verdict = numbering.on_commit_rejected(&model(&[(0, 1)]), &attempt);
        assert_violation(verdict, "the log has");
        assert_eq!(numbering.on_commit_rejected(&model(&[]), &attempt), Ok(()));
        let late = commit(at(0, 1), 1, write(0, 1));
        assert_violation(numbering.on_append(&model(&[]), &late), "was rejected");
    }

    #[test]
    fn detects_commit_of_ended_incarnation() {
        let mut numbering = Numbering::default();
        let model = model(&[]);
        request(&mut numbering);
        let late = commit(at(0, 1), 1, write(0, 1));
        for body in [member(1, 1), Body::Left(Incarnation(1))] {
            let membership = record(at(0, 0), body);
            assert_eq!(numbering.on_append(&model, &membership), Ok(()));
        }
        assert_violation(numbering.on_append(&model, &late), "has ended");
    }

    #[test]
    fn detects_reused_incarnations_and_terms() {
        let mut numbering = Numbering::default();
        let model = model(&[]);
        let mut log = |body| numbering.on_append(&model, &record(at(0, 0), body));
        assert_eq!(log(member(1, 1)), Ok(()));
        assert_violation(log(member(2, 1)), "joins twice");
        assert_violation(log(member(1, 2)), "predecessor is alive");
        assert_eq!(log(Body::Left(Incarnation(1))), Ok(()));
        assert_violation(log(Body::Left(Incarnation(1))), "not a member");
        assert_eq!(numbering.on_term_begin(Term(2)), Ok(()));
        assert_violation(numbering.on_term_begin(Term(2)), "follows");
        let old = record(at(0, 0), Body::CleanShutdown);
        assert_violation(numbering.on_append(&model, &old), "a record of");
    }
}
