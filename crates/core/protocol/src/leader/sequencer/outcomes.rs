//! Deduplication of commit requests. The leader stores the outcomes of each station's recent
//! requests, so that a retransmitted request gets the same reply and is never executed twice. An
//! outcome is dropped once the station acknowledges it.

use std::collections::VecDeque;

use plurix_wire::message::{Commit, CommitRejection, PageCacheLines, Violation};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, CommitSequence};

/// The result of a commit request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Outcome {
    Committed(CommitNumber),
    Rejected(CommitRejection),
}

/// Classification of an incoming commit request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The request is new and must be executed.
    New,
    /// The request was already executed with this outcome.
    Duplicate(Outcome),
    /// The request is read-only and its outcome was lost in a restart. It succeeded, because a
    /// later request has committed.
    DuplicateReadOnly,
}

/// The outcomes that one incarnation has not acknowledged yet.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Outcomes {
    window: VecDeque<(CommitSequence, Outcome)>,
    newest: CommitSequence,
    /// The latest request that was not rejected.
    newest_committed: CommitSequence,
    acknowledged: CommitSequence,
}

/// The part of [`Outcomes`] that survives a leader restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SavedOutcomes {
    pub(crate) newest: CommitSequence,
    pub(crate) acknowledged: CommitSequence,
    /// Committed requests in ascending sequence order.
    pub(crate) window: Vec<(CommitSequence, CommitNumber)>,
}

impl Outcomes {
    /// Classifies a request and drops the outcomes that it acknowledges. More than `limit`
    /// unacknowledged outcomes are a protocol violation.
    pub(crate) fn admit(&mut self, commit: &Commit, limit: usize) -> Result<Admission, Violation> {
        let sequence = commit.sequence;
        self.check(commit)?;
        self.acknowledge(commit.acknowledged);
        if sequence > self.newest {
            return match self.window.len() < limit {
                true => Ok(Admission::New),
                false => Err(Violation::TooManyInFlight),
            };
        }
        // Only commits survive a leader restart, so a write request without a stored outcome was
        // rejected. A read-only request without a stored outcome succeeded: a later request has
        // committed, and if the station had received a rejection, that later request would have
        // acknowledged it.
        Ok(match self.outcome(sequence) {
            Some(outcome) => Admission::Duplicate(outcome),
            None if commit.is_read_only() => Admission::DuplicateReadOnly,
            None => Admission::Duplicate(forgotten_rejection()),
        })
    }

    /// Returns the outcome of a request, if it is stored.
    pub(crate) fn outcome(&self, sequence: CommitSequence) -> Option<Outcome> {
        // Most lookups are for the latest request.
        let mut known = self.window.iter().rev();
        known.find_map(|(known, outcome)| (*known == sequence).then_some(*outcome))
    }

    /// Returns whether a request was already decided, which makes it a retransmission.
    pub(crate) fn is_decided(&self, sequence: CommitSequence) -> bool {
        sequence <= self.newest
    }

    /// Fails if the station has already acknowledged the outcome of this request.
    pub(crate) fn check(&self, commit: &Commit) -> Result<(), Violation> {
        if commit.sequence <= commit.acknowledged.max(self.acknowledged) {
            return Err(Violation::SequenceOutOfWindow);
        }
        Ok(())
    }

    /// Returns whether a request fits within `limit`, given that `waiting` other requests from the
    /// station are queued.
    pub(crate) fn has_capacity(&self, commit: &Commit, waiting: usize, limit: usize) -> bool {
        let unacked = self.window.iter().map(|(sequence, _)| *sequence);
        let unacked = unacked.filter(|sequence| *sequence > commit.acknowledged);
        commit.sequence <= self.newest || unacked.count() + waiting < limit
    }

    /// Returns the number of stored outcomes.
    pub(crate) fn count(&self) -> usize {
        self.window.len()
    }

    /// Records the outcome of a new request.
    pub(crate) fn record(&mut self, sequence: CommitSequence, outcome: Outcome) {
        assert!(sequence > self.newest, "request already has an outcome");
        self.newest = sequence;
        if matches!(outcome, Outcome::Committed(_)) {
            self.newest_committed = sequence;
        }
        self.window.push_back((sequence, outcome));
    }

    /// Restores the outcome of a commit during log replay.
    pub(crate) fn replay(
        &mut self,
        sequence: CommitSequence,
        acknowledged: CommitSequence,
        number: CommitNumber,
    ) {
        self.acknowledge(acknowledged);
        if mutant::triggers(Mutant::CommitTwice) {
            return;
        }
        (self.newest, self.newest_committed) = (sequence, sequence);
        self.window
            .push_back((sequence, Outcome::Committed(number)));
    }

    /// Returns the outcomes to store in a checkpoint. Rejections are omitted, as they are from the
    /// log.
    pub(crate) fn committed(&self) -> SavedOutcomes {
        let committed = |&(sequence, outcome): &(CommitSequence, Outcome)| match outcome {
            Outcome::Committed(number) => Some((sequence, number)),
            Outcome::Rejected(_) => None,
        };
        SavedOutcomes {
            newest: self.newest_committed,
            acknowledged: self.acknowledged,
            window: self.window.iter().filter_map(committed).collect(),
        }
    }

    /// Restores the outcomes from a checkpoint. Returns `None` if they are inconsistent.
    pub(crate) fn restore(saved: SavedOutcomes) -> Option<Self> {
        let mut outcomes = Self {
            newest: saved.acknowledged,
            acknowledged: saved.acknowledged,
            ..Self::default()
        };
        for (sequence, number) in saved.window {
            if sequence <= outcomes.newest || sequence > saved.newest {
                return None;
            }
            outcomes.record(sequence, Outcome::Committed(number));
        }
        (outcomes.newest, outcomes.newest_committed) = (saved.newest, saved.newest);
        Some(outcomes)
    }

    fn acknowledge(&mut self, acknowledged: CommitSequence) {
        let through = self.acknowledged.max(acknowledged);
        self.acknowledged = through;
        while self.window.front().is_some_and(|it| it.0 <= through) {
            self.window.pop_front();
        }
    }
}

fn forgotten_rejection() -> Outcome {
    Outcome::Rejected(CommitRejection::Conflict(PageCacheLines::default()))
}

#[cfg(test)]
mod tests {
    use plurix_wire::{PageNumber, WriteSet};

    use super::*;

    const LIMIT: usize = 2;

    fn sequence(n: u64) -> CommitSequence {
        CommitSequence(n)
    }

    fn read(n: u64, acknowledged: u64) -> Commit {
        Commit {
            sequence: sequence(n),
            acknowledged: sequence(acknowledged),
            ..Commit::default()
        }
    }

    fn commit(n: u64, acknowledged: u64) -> Commit {
        Commit {
            writes: WriteSet::single(PageNumber(0), 0, &[1]),
            ..read(n, acknowledged)
        }
    }

    #[test]
    fn duplicate_request_gets_the_same_outcome() {
        let mut outcomes = Outcomes::default();
        assert_eq!(outcomes.admit(&commit(1, 0), LIMIT), Ok(Admission::New));
        let committed = Outcome::Committed(CommitNumber(9));
        outcomes.record(sequence(1), committed);
        let again = outcomes.admit(&commit(1, 0), LIMIT);
        assert_eq!(again, Ok(Admission::Duplicate(committed)));
    }

    #[test]
    fn acknowledged_request_cannot_be_resent() {
        let mut outcomes = Outcomes::default();
        outcomes.replay(sequence(1), sequence(0), CommitNumber(4));
        assert_eq!(outcomes.admit(&commit(2, 1), LIMIT), Ok(Admission::New));
        let again = outcomes.admit(&commit(1, 0), LIMIT);
        assert_eq!(again, Err(Violation::SequenceOutOfWindow));
    }

    #[test]
    fn window_is_bounded() {
        let mut outcomes = Outcomes::default();
        for n in 1..=2 {
            outcomes.admit(&commit(n, 0), LIMIT).unwrap();
            outcomes.record(sequence(n), Outcome::Committed(CommitNumber(n)));
        }
        let third = outcomes.admit(&commit(3, 0), LIMIT);
        assert_eq!(third, Err(Violation::TooManyInFlight));
    }

    #[test]
    fn read_only_request_is_accepted_after_restart_if_successor_committed() {
        let mut outcomes = Outcomes::default();
        outcomes.replay(sequence(3), sequence(0), CommitNumber(2));
        let repeated = outcomes.admit(&read(2, 0), LIMIT);
        assert_eq!(repeated, Ok(Admission::DuplicateReadOnly));
        assert_eq!(outcomes.admit(&read(4, 0), LIMIT), Ok(Admission::New));
    }

    #[test]
    fn rejected_request_stays_rejected_after_restart() {
        let mut outcomes = Outcomes::default();
        outcomes.replay(sequence(1), sequence(0), CommitNumber(1));
        outcomes.replay(sequence(3), sequence(0), CommitNumber(2));
        let lost = outcomes.admit(&commit(2, 0), LIMIT);
        assert_eq!(lost, Ok(Admission::Duplicate(forgotten_rejection())));
    }
}
