//! Rules for the order of WAL records. They are checked on append and on replay, so that neither a
//! caller's bug nor a stale record can produce an inconsistent log.

use plurix_wire::wal_record::{Body, Record, Stamp};

/// Checks that `record` is a valid successor of the record stamped `last`. Returns the violated
/// rule otherwise.
pub(crate) fn check(last: &Stamp, record: &Record) -> Result<(), &'static str> {
    let stamp = record.stamp;
    let generation = (
        stamp.generation == last.generation,
        "the generation differs from the current generation",
    );
    let term = (
        stamp.term == last.term,
        "the term differs from the current term",
    );
    let number = (
        stamp.number == last.number,
        "the commit number differs from the newest commit",
    );
    let rules = match record.body {
        Body::Generation => {
            let increases = stamp.generation > last.generation;
            let is_within_log = stamp.number <= last.number;
            [
                (increases, "the generation does not increase"),
                term,
                (
                    is_within_log,
                    "the generation starts after the newest commit",
                ),
            ]
        }
        Body::Term => {
            let increases = stamp.term > last.term;
            [
                generation,
                (increases, "the term does not increase"),
                number,
            ]
        }
        Body::Commit { .. } | Body::RetainedCommit { .. } | Body::TeamCheckpoint { .. } => {
            let is_next = Some(stamp.number.0) == last.number.0.checked_add(1);
            let number = (is_next, "the commit number is not consecutive");
            [generation, term, number]
        }
        Body::Joined(_)
        | Body::Left(_)
        | Body::TeamCheckpointChunk { .. }
        | Body::CleanShutdown
        | Body::Servers(_) => [generation, term, number],
    };
    rules
        .into_iter()
        .find(|(holds, _)| !holds)
        .map_or(Ok(()), |(_, rule)| Err(rule))
}

#[cfg(test)]
mod tests {
    use super::*;
    use plurix_wire::{CommitNumber, Generation, Incarnation, Term, WriteSet};

    fn record(generation: u32, term: u64, number: u64, body: Body) -> Record {
        let stamp = Stamp::new(Generation(generation), Term(term), CommitNumber(number));
        Record { stamp, body }
    }

    #[test]
    fn accepts_only_valid_successors() {
        let last = record(2, 5, 9, Body::CleanShutdown).stamp;
        let commit = Body::Commit {
            id: Default::default(),
            acknowledged: Default::default(),
            writes: WriteSet::default(),
        };
        let left = Body::Left(Incarnation(1));
        for (allowed, record) in [
            (true, record(2, 5, 10, commit.clone())),
            (false, record(2, 5, 9, commit.clone())),
            (false, record(2, 5, 11, commit.clone())),
            (false, record(3, 5, 10, commit.clone())),
            (false, record(2, 6, 10, commit)),
            (true, record(2, 5, 9, left.clone())),
            (false, record(2, 5, 10, left)),
            (true, record(2, 6, 9, Body::Term)),
            (false, record(2, 5, 9, Body::Term)),
            (true, record(3, 5, 4, Body::Generation)),
            (false, record(2, 5, 9, Body::Generation)),
            (false, record(3, 5, 10, Body::Generation)),
        ] {
            assert_eq!(check(&last, &record).is_ok(), allowed, "{record:?}");
        }
    }
}
