//! Rules for the order of WAL records. They are checked on append and on replay, so that neither a
//! caller's bug nor a stale record can produce an inconsistent log.

use plurix_wire::wal_record::{Body, Record, Stamp};

/// Checks that `record` is a valid successor of the record stamped `last`. Returns the violated
/// rule otherwise.
pub(crate) fn check(last: &Stamp, record: &Record) -> Result<(), &'static str> {
    let stamp = record.stamp;
    let generation = stamp.generation.cmp(&last.generation);
    let term = stamp.term.cmp(&last.term);
    let is_next = Some(stamp.number.0) == last.number.0.checked_add(1);
    let starts_generation = matches!(record.body, Body::Generation);
    let starts_term = matches!(record.body, Body::Term);
    if starts_generation && generation.is_le() {
        return Err("the generation does not increase");
    } else if !starts_generation && generation.is_ne() {
        return Err("the generation differs from the current generation");
    } else if starts_term && term.is_le() {
        return Err("the term does not increase");
    } else if !starts_term && term.is_ne() {
        return Err("the term differs from the current term");
    }
    let (holds, rule) = match record.body {
        Body::Generation => (
            stamp.number <= last.number,
            "the generation starts after the newest commit",
        ),
        Body::Commit { .. } | Body::RetainedCommit { .. } | Body::TeamCheckpoint { .. } => {
            (is_next, "the commit number is not consecutive")
        }
        Body::Term
        | Body::Joined(_)
        | Body::Left(_)
        | Body::TeamCheckpointChunk { .. }
        | Body::CleanShutdown
        | Body::Servers(_) => (
            stamp.number == last.number,
            "the commit number differs from the newest commit",
        ),
    };
    if holds { Ok(()) } else { Err(rule) }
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
