//! Fuzzes the decoder for WAL records.
//!
//! A fuzzer cannot guess checksums, so the check can fix them first. The resulting records are
//! those that a buggy writer could have produced.

use bytes::Bytes;
use plurix_wire::message::Member;
use plurix_wire::wal_record::{self, Body, Decoded, HEADER_BYTES, Record, Stamp};
use plurix_wire::{
    CommitId, CommitNumber, CommitSequence, Generation, Incarnation, StationId, Term,
};

use crate::Seeds;
use crate::write_set::sample;

const SEGMENT: u64 = 7;

/// The first byte selects whether checksums are fixed. The remaining bytes are the segment.
pub(crate) fn check(bytes: &[u8]) {
    let Some((mode, segment)) = bytes.split_first() else {
        return;
    };
    let mut segment = segment.to_vec();
    let mut at = 0;
    loop {
        if mode % 2 == 1 {
            fix_checksum(&mut segment, SEGMENT, at);
        }
        let shared = Bytes::copy_from_slice(&segment);
        let decoded = wal_record::decode(&shared, SEGMENT, at);
        let Ok(Decoded::Record {
            record,
            synced,
            next,
        }) = decoded
        else {
            return;
        };
        let length = verified_length(&segment, SEGMENT, at).expect("a record has a valid checksum");
        assert_eq!(next, at + length.next_multiple_of(wal_record::ALIGN));
        assert_eq!(next - at, record.encoded_bytes());
        let mut encoded = Vec::new();
        record.encode(SEGMENT, synced, &mut encoded);
        let found = wal_record::decode(&Bytes::from(encoded.clone()), SEGMENT, 0);
        let expected = Decoded::Record {
            record: record.clone(),
            synced,
            next: encoded.len(),
        };
        assert_eq!(found, Ok(expected));
        let reserved = segment[at + 9..at + 12] != [0; 3]
            || (matches!(record.body, Body::Joined(_)) && segment[at + length - 1] > 1);
        let is_canonical = encoded[..length] == segment[at..at + length];
        assert!(reserved || is_canonical, "the record has two encodings");
        at = next;
    }
}

/// Returns the length of the record at offset `at`, if its checksum is valid.
pub(crate) fn verified_length(segment: &[u8], index: u64, at: usize) -> Option<usize> {
    let rest = segment.get(at..)?;
    let length = length_at(rest)?;
    (checksum(rest, index, length).to_le_bytes() == rest[4..8]).then_some(length)
}

/// Recomputes the checksum of the record at offset `at`, if its length field is plausible.
pub(crate) fn fix_checksum(segment: &mut [u8], index: u64, at: usize) {
    if let Some(rest) = segment.get_mut(at..)
        && let Some(length) = length_at(rest)
    {
        let expected = checksum(rest, index, length);
        rest[4..8].copy_from_slice(&expected.to_le_bytes());
    }
}

fn length_at(record: &[u8]) -> Option<usize> {
    let length = u32::from_le_bytes(*record.first_chunk()?) as usize;
    (length >= HEADER_BYTES && length <= record.len()).then_some(length)
}

fn checksum(record: &[u8], index: u64, length: usize) -> u32 {
    let covered = [&index.to_le_bytes()[..], &record[..4], &record[8..length]].concat();
    crc32fast::hash(&covered)
}

pub(crate) fn seeds() -> Seeds {
    let stamp = Stamp::new(Generation(1), Term(3), CommitNumber(77));
    let id = CommitId::new(Incarnation(3 << 32), CommitSequence(8));
    let commit = Body::commit(id, CommitSequence(7), sample());
    let joined = Body::Joined(Member::new(StationId(2), Incarnation(9), true));
    let control = [
        Body::Term,
        joined,
        Body::Left(Incarnation(9)),
        Body::Generation,
        Body::CleanShutdown,
    ];
    let segment = |mode: u8, bodies: &[Body]| {
        let mut records = Vec::new();
        for body in bodies.iter().cloned() {
            Record { stamp, body }.encode(SEGMENT, CommitNumber(70), &mut records);
        }
        [vec![mode], records].concat()
    };
    vec![
        ("commit", segment(0, std::slice::from_ref(&commit))),
        ("commit-sealed", segment(1, &[commit])),
        ("control", segment(0, &control)),
        ("control-sealed", segment(1, &control)),
    ]
}
