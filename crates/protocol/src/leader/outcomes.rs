//! What became of a station's newest commit requests, so that one sent again is answered again
//! and never carried out twice. Bounded: a station acknowledges what it needs no more.

use std::collections::VecDeque;

use plurix_wire::message::{Commit, CommitRejection, PageCacheLines, Violation};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CommitNumber, CommitSequence};

/// The fate of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Outcome {
    Committed(CommitNumber),
    Refused(CommitRejection),
}

/// What to do with a request that has arrived.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// It is new: carry it out.
    New,
    /// It was carried out before: answer this again.
    Duplicate(Outcome),
    /// It changed nothing, and one that follows it has committed.
    DuplicateReadOnly,
}

/// The requests of one incarnation that it may still ask about.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Outcomes {
    window: VecDeque<(CommitSequence, Outcome)>,
    newest: CommitSequence,
    /// The newest that was not refused.
    newest_committed: CommitSequence,
    acknowledged: CommitSequence,
}

/// What survives a restart of the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SavedOutcomes {
    pub(crate) newest: CommitSequence,
    pub(crate) acknowledged: CommitSequence,
    /// Ascending by sequence.
    pub(crate) window: Vec<(CommitSequence, CommitNumber)>,
}

impl Outcomes {
    /// Classifies the request and forgets what `acknowledged` covers. At most `limit` outcomes are
    /// kept; a station with more in flight breaks the protocol.
    pub(crate) fn admit(&mut self, commit: &Commit, limit: usize) -> Result<Admission, Violation> {
        let Commit {
            sequence,
            acknowledged,
            ..
        } = *commit;
        self.check(sequence, acknowledged)?;
        self.acknowledge(acknowledged);
        if sequence > self.newest {
            return if self.window.len() < limit {
                Ok(Admission::New)
            } else {
                Err(Violation::TooManyInFlight)
            };
        }
        // Commits survive a restart of the leader, refusals do not: what is neither acknowledged
        // nor remembered was refused. Nor do requests that changed nothing; but a newer one has
        // committed, and a station that knew of a refusal would have acknowledged that with it.
        Ok(match self.outcome(sequence) {
            Some(outcome) => Admission::Duplicate(outcome),
            None if commit.is_read_only() => Admission::DuplicateReadOnly,
            None => Admission::Duplicate(forgotten_refusal()),
        })
    }

    /// What became of a request, if that is remembered.
    pub(crate) fn outcome(&self, sequence: CommitSequence) -> Option<Outcome> {
        // Mostly it is asked for the newest.
        let mut known = self.window.iter().rev();
        known.find_map(|(known, outcome)| (*known == sequence).then_some(*outcome))
    }

    /// Whether a request was decided before, and is asked for again.
    pub(crate) fn is_decided(&self, sequence: CommitSequence) -> bool {
        sequence <= self.newest
    }

    /// Whether a station may say this at all.
    pub(crate) fn check(
        &self,
        sequence: CommitSequence,
        acknowledged: CommitSequence,
    ) -> Result<(), Violation> {
        if acknowledged >= sequence || sequence <= self.acknowledged {
            return Err(Violation::SequenceOutOfWindow);
        }
        Ok(())
    }

    /// Whether a request may wait beside `waiting` others of its station.
    pub(crate) fn has_capacity(&self, commit: &Commit, waiting: usize, limit: usize) -> bool {
        let unacked = self.window.iter().map(|(sequence, _)| *sequence);
        let unacked = unacked.filter(|sequence| *sequence > commit.acknowledged);
        commit.sequence <= self.newest || unacked.count() + waiting < limit
    }

    /// How many outcomes there are.
    pub(crate) fn count(&self) -> usize {
        self.window.len()
    }

    /// Remembers the fate of a new request.
    pub(crate) fn record(&mut self, sequence: CommitSequence, outcome: Outcome) {
        assert!(sequence > self.newest, "a request is settled once");
        self.newest = sequence;
        if matches!(outcome, Outcome::Committed(_)) {
            self.newest_committed = sequence;
        }
        self.window.push_back((sequence, outcome));
    }

    /// Restores what the log says of a commit.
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

    /// What a checkpoint keeps: refusals are forgotten, as they are by a replay.
    pub(crate) fn committed(&self) -> SavedOutcomes {
        let committed = self
            .window
            .iter()
            .filter_map(|(sequence, outcome)| match outcome {
                Outcome::Committed(number) => Some((*sequence, *number)),
                Outcome::Refused(_) => None,
            });
        SavedOutcomes {
            newest: self.newest_committed,
            acknowledged: self.acknowledged,
            window: committed.collect(),
        }
    }

    /// The outcomes that a checkpoint kept; `None` if they contradict each other.
    pub(crate) fn restore(committed: SavedOutcomes) -> Option<Self> {
        let SavedOutcomes {
            newest,
            acknowledged,
            window,
        } = committed;
        let ascends = window.windows(2).all(|pair| pair[0].0 < pair[1].0);
        let within = window
            .iter()
            .all(|(sequence, _)| *sequence > acknowledged && *sequence <= newest);
        let outcomes = window
            .into_iter()
            .map(|(sequence, number)| (sequence, Outcome::Committed(number)));
        (ascends && within).then(|| Self {
            window: outcomes.collect(),
            newest,
            newest_committed: newest,
            acknowledged,
        })
    }

    fn acknowledge(&mut self, acknowledged: CommitSequence) {
        self.acknowledged = self.acknowledged.max(acknowledged);
        while self
            .window
            .front()
            .is_some_and(|(sequence, _)| *sequence <= self.acknowledged)
        {
            self.window.pop_front();
        }
    }
}

fn forgotten_refusal() -> Outcome {
    Outcome::Refused(CommitRejection::Conflict(PageCacheLines::default()))
}

#[cfg(test)]
mod tests {
    use plurix_wire::{PageNumber, WriteSetBuilder};

    use super::*;

    const LIMIT: usize = 2;

    fn sequence(n: u64) -> CommitSequence {
        CommitSequence(n)
    }

    fn read(n: u64, acknowledged: u64) -> Commit {
        Commit {
            sequence: sequence(n),
            acknowledged: sequence(acknowledged),
            snapshot: CommitNumber(0),
            follows: None,
            dirty: Vec::new(),
            reads: Vec::new(),
            writes: Default::default(),
        }
    }

    fn commit(n: u64, acknowledged: u64) -> Commit {
        let mut writes = WriteSetBuilder::new();
        writes.push(PageNumber(0), 0, &[1]);
        Commit {
            writes: writes.finish(),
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
        assert_eq!(
            outcomes.admit(&read(2, 0), LIMIT),
            Ok(Admission::DuplicateReadOnly)
        );
        assert_eq!(outcomes.admit(&read(4, 0), LIMIT), Ok(Admission::New));
    }

    #[test]
    fn rejected_request_stays_rejected_after_restart() {
        let mut outcomes = Outcomes::default();
        outcomes.replay(sequence(1), sequence(0), CommitNumber(1));
        outcomes.replay(sequence(3), sequence(0), CommitNumber(2));
        let lost = outcomes.admit(&commit(2, 0), LIMIT);
        assert_eq!(lost, Ok(Admission::Duplicate(forgotten_refusal())));
    }
}
