//! What the oracles' tests are made of: each feeds an oracle one good and one bad input, and sees
//! the violation.

use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{
    CommitId, CommitNumber, CommitSequence, Generation, Incarnation, PAGE_BYTES, PageNumber, Term,
    WriteSet,
};

use super::{CommitPoint, Model, Violation};

/// A commit as seen by a generation.
pub(super) fn at(generation: u32, number: u64) -> CommitPoint {
    CommitPoint::new(Generation(generation), CommitNumber(number))
}

/// The commit id that a test calls `name`.
pub(super) fn id(name: u64) -> CommitId {
    CommitId::new(Incarnation(1), CommitSequence(name))
}

/// Eight bytes of `value` at `offset` of the heap.
pub(super) fn write(offset: u64, value: u8) -> WriteSet {
    let within = offset as usize % PAGE_BYTES;
    WriteSet::single(PageNumber::containing(offset), within, &[value; 8])
}

/// Commits 1, 2, ... of generation 0, each with its eight bytes.
pub(super) fn model(writes: &[(u64, u8)]) -> Model {
    let mut model = Model::default();
    for (&(offset, value), number) in writes.iter().zip(1..) {
        model.append(at(0, number), id(number), write(offset, value));
    }
    model
}

/// The record of a commit.
pub(super) fn commit(point: CommitPoint, name: u64, writes: WriteSet) -> Record {
    let body = Body::Commit {
        id: id(name),
        acknowledged: CommitSequence(0),
        writes,
    };
    record(point, body)
}

/// A record of the first term.
pub(super) fn record(point: CommitPoint, body: Body) -> Record {
    let stamp = Stamp::new(point.generation, Term(0), point.number);
    Record { stamp, body }
}

/// Sees that an oracle objects, and to what.
#[track_caller]
pub(super) fn assert_violation<T: std::fmt::Debug>(verdict: Result<T, Violation>, expected: &str) {
    let violation = verdict.expect_err("the oracle says nothing");
    assert!(violation.what.contains(expected), "{violation}");
}
