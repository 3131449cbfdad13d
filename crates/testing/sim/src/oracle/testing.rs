//! Helpers for the oracles' unit tests, which pass valid and invalid inputs to each oracle.

use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{
    CommitId, CommitNumber, CommitSequence, Generation, Incarnation, PAGE_BYTES, PageNumber, Term,
    WriteSet,
};

use super::{CommitPoint, Model, Result};

/// Returns the point of commit `number` in `generation`.
pub(super) fn at(generation: u32, number: u64) -> CommitPoint {
    CommitPoint::new(Generation(generation), CommitNumber(number))
}

/// Returns a commit ID with the sequence number `name`.
pub(super) fn id(name: u64) -> CommitId {
    CommitId::new(Incarnation(1), CommitSequence(name))
}

/// Returns a write of eight bytes of `value` at heap offset `offset`.
pub(super) fn write(offset: u64, value: u8) -> WriteSet {
    let within = offset as usize % PAGE_BYTES;
    WriteSet::single(PageNumber::containing(offset), within, &[value; 8])
}

/// Returns a model with one commit in generation 0 per `(offset, value)`, numbered from 1.
pub(super) fn model(writes: &[(u64, u8)]) -> Model {
    let mut model = Model::default();
    for (&(offset, value), number) in writes.iter().zip(1..) {
        model.append(at(0, number), id(number), write(offset, value));
    }
    model
}

/// Returns a commit record.
pub(super) fn commit(point: CommitPoint, name: u64, writes: WriteSet) -> Record {
    let body = Body::Commit {
        id: id(name),
        acknowledged: CommitSequence(0),
        writes,
    };
    record(point, body)
}

/// Returns a record of the first term.
pub(super) fn record(point: CommitPoint, body: Body) -> Record {
    let stamp = Stamp::new(point.generation, Term(0), point.number);
    Record { stamp, body }
}

/// Asserts that `verdict` is a violation whose message contains `expected`.
#[track_caller]
pub(super) fn assert_violation<T: std::fmt::Debug>(verdict: Result<T>, expected: &str) {
    let violation = verdict.expect_err("the oracle reported no violation");
    assert!(violation.what.contains(expected), "{violation}");
}
