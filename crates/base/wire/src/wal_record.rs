//! Record format of the write-ahead log (WAL). Each record is checksummed and can be replayed on
//! its own.
//!
//! All integers are little-endian, and records are aligned to 8 bytes. The word with the length and
//! checksum is stored last, so in a mapped segment a record is either complete or has a zero first
//! word. A checksum mismatch therefore means corruption rather than a torn write, unless a power
//! failure may have lost the bytes.
//!
//! ```text
//!  0        4        8     9      12           16     24       32       40
//! +--------+--------+-----+------+------------+------+--------+--------+---------+-----+
//! | length | crc32  |kind | zero | generation | term | number | synced | payload | pad |
//! | u32    | u32    | u8  | 3    | u32        | u64  | u64    | u64    |         |     |
//! +--------+--------+-----+------+------------+------+--------+--------+---------+-----+
//! ```
//!
//! - `length`: size of the header and payload in bytes, without padding.
//! - `crc32` (IEEE 802.3): covers the segment index (u64), then bytes 0..4 and 8..length. A record
//!   copied from another segment therefore fails the check.
//! - `number`: the commit number of a commit or team checkpoint. For other kinds, the number of the
//!   latest preceding commit.
//! - `synced`: the latest commit known to be on disk when the record was written. Corruption at or
//!   below this commit loses data that was acknowledged as durable.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::encoding::{u32_at, u64_at};
use crate::ids::{
    CommitId, CommitNumber, CommitSequence, Generation, Incarnation, StationId, TeamId, Term,
};
use crate::message::Member;
use crate::mutant::{self, Mutant};
use crate::server_membership::Servers;
use crate::write_set::WriteSet;

/// Size of the record header, in bytes.
pub const HEADER_BYTES: usize = 40;
/// Alignment of records within a segment, in bytes.
pub const ALIGN: usize = 8;
/// Maximum record size in bytes: the largest commit plus its header.
pub const RECORD_BYTES_MAX: usize = crate::message::COMMIT_BYTES_MAX + 128;

/// Size of a commit's payload before its write set, in bytes.
const COMMIT_PREFIX: usize = 24;
/// Size of the payload of a team checkpoint record before its pages or state, in bytes.
const TEAM_PREFIX: usize = 12;

/// The generation, term and commit number at which a record was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Stamp {
    /// The generation of the heap.
    pub generation: Generation,
    /// Term of the leader that wrote the record.
    pub term: Term,
    /// The record's commit number, or that of the latest preceding commit if the record is not a
    /// commit.
    pub number: CommitNumber,
}

impl Stamp {
    /// Creates a stamp.
    #[must_use]
    pub const fn new(generation: Generation, term: Term, number: CommitNumber) -> Self {
        Self {
            generation,
            term,
            number,
        }
    }

    /// Returns `true` if the term, generation and commit number can all be incremented.
    ///
    /// No real log exhausts them, so a stamp without a successor is invalid. The term is limited to
    /// 32 bits because it is embedded in [`Incarnation`].
    #[must_use]
    pub fn has_successor(&self) -> bool {
        self.term.0 < u64::from(u32::MAX)
            && self.generation.0 < u32::MAX
            && self.number.0 < u64::MAX
    }
}

/// A WAL record.
#[derive(Debug, Clone, PartialEq, Hash)]
pub struct Record {
    /// The record's generation, term and commit number.
    pub stamp: Stamp,
    /// The logged event.
    pub body: Body,
}

/// The event that a WAL record describes.
#[derive(Debug, Clone, PartialEq, Hash)]
pub enum Body {
    /// A transaction was committed.
    Commit {
        /// Id of the request, logged so that a retry receives the same commit number.
        id: CommitId,
        /// The station no longer needs the outcomes of its requests up to this sequence number.
        acknowledged: CommitSequence,
        /// The modified bytes.
        writes: WriteSet,
    },
    /// A transaction was committed in invalidate mode, and its station retained the modified bytes.
    /// Replay cannot continue past this record.
    RetainedCommit {
        /// Id of the request.
        id: CommitId,
        /// The station no longer needs the outcomes of its requests up to this sequence number.
        acknowledged: CommitSequence,
    },
    /// Published pages of a team checkpoint that is not complete yet. See
    /// [`team_checkpoint_pages`](crate::team_checkpoint_pages).
    TeamCheckpointChunk {
        /// The team that is being checkpointed.
        team: TeamId,
        /// Index of this chunk within the checkpoint, starting at 0.
        chunk: u32,
        /// The page contents.
        writes: WriteSet,
    },
    /// Changes a team's manifest, and applies the preceding chunks to the heap, as one commit.
    TeamCheckpoint {
        /// The team that was checkpointed.
        team: TeamId,
        /// Number of preceding chunks that hold the checkpoint's published pages.
        chunks: u32,
        /// The encoded [`ManifestUpdate`](crate::team_manifest::ManifestUpdate).
        state: Bytes,
    },
    /// A station joined the cluster.
    Joined(Member),
    /// A station left the cluster or was removed.
    Left(Incarnation),
    /// A new term began.
    Term,
    /// The heap was rolled back to the stamp's commit number, which started the stamp's generation.
    Generation,
    /// The page server shut down cleanly, so no records are missing from the end of the log.
    CleanShutdown,
    /// The page server membership changed to this configuration.
    Servers(Servers),
}

impl Body {
    /// Creates the body of a [`Commit`](Self::Commit) record.
    #[must_use]
    pub fn commit(id: CommitId, acknowledged: CommitSequence, writes: WriteSet) -> Self {
        Self::Commit {
            id,
            acknowledged,
            writes,
        }
    }

    fn kind(&self) -> u8 {
        match self {
            Self::Commit { .. } => 1,
            Self::Joined(_) => 2,
            Self::Left(_) => 3,
            Self::Term => 4,
            Self::Generation => 5,
            Self::CleanShutdown => 6,
            Self::TeamCheckpointChunk { .. } => 8,
            Self::TeamCheckpoint { .. } => 9,
            Self::Servers(_) => 10,
            Self::RetainedCommit { .. } => 11,
        }
    }

    /// Returns the write set or team state with which the payload ends, if it has one.
    fn data(&self) -> &[u8] {
        match self {
            Self::Commit { writes, .. } | Self::TeamCheckpointChunk { writes, .. } => {
                writes.as_bytes()
            }
            Self::TeamCheckpoint { state, .. } => state,
            _ => &[],
        }
    }

    fn payload_bytes(&self) -> usize {
        let fields = match self {
            Self::Commit { .. } | Self::RetainedCommit { .. } => COMMIT_PREFIX,
            Self::Joined(_) => 13,
            Self::Left(_) => 8,
            Self::TeamCheckpointChunk { .. } | Self::TeamCheckpoint { .. } => TEAM_PREFIX,
            Self::Servers(servers) => servers.encoded_bytes(),
            Self::Term | Self::Generation | Self::CleanShutdown => 0,
        };
        fields + self.data().len()
    }
}

impl Record {
    /// Returns the first record of `term`, given the stamp `last` of the preceding record.
    #[must_use]
    pub fn term_start(term: Term, last: Stamp) -> Self {
        Self {
            stamp: Stamp { term, ..last },
            body: Body::Term,
        }
    }

    /// Returns the encoded size of a commit record for `writes`, including padding.
    #[must_use]
    pub fn commit_bytes(writes: &WriteSet) -> usize {
        padded(HEADER_BYTES + COMMIT_PREFIX + writes.as_bytes().len())
    }

    /// Returns the encoded size of the record, including padding.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        padded(HEADER_BYTES + self.body.payload_bytes())
    }

    /// Appends the record to `out`, which must start at a multiple of [`ALIGN`] within the segment
    /// with index `segment`. `synced` is the latest commit known to be on disk.
    pub fn encode(&self, segment: u64, synced: CommitNumber, out: &mut Vec<u8>) {
        let start = out.len();
        let length = HEADER_BYTES + self.body.payload_bytes();
        debug_assert!(length <= RECORD_BYTES_MAX);
        out.reserve(padded(length));
        out.extend_from_slice(&(length as u32).to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&[self.body.kind(), 0, 0, 0]);
        out.extend_from_slice(&self.stamp.generation.0.to_le_bytes());
        out.extend_from_slice(&self.stamp.term.0.to_le_bytes());
        out.extend_from_slice(&self.stamp.number.0.to_le_bytes());
        out.extend_from_slice(&synced.0.to_le_bytes());
        match &self.body {
            Body::Commit {
                id, acknowledged, ..
            }
            | Body::RetainedCommit { id, acknowledged } => {
                out.extend_from_slice(&id.incarnation.0.to_le_bytes());
                out.extend_from_slice(&id.sequence.0.to_le_bytes());
                out.extend_from_slice(&acknowledged.0.to_le_bytes());
            }
            Body::Joined(member) => {
                out.extend_from_slice(&member.station.0.to_le_bytes());
                out.extend_from_slice(&member.incarnation.0.to_le_bytes());
                out.push(u8::from(member.observer));
            }
            Body::Left(incarnation) => out.extend_from_slice(&incarnation.0.to_le_bytes()),
            Body::TeamCheckpointChunk { team, chunk: n, .. }
            | Body::TeamCheckpoint {
                team, chunks: n, ..
            } => {
                out.extend_from_slice(&team.0.to_le_bytes());
                out.extend_from_slice(&n.to_le_bytes());
            }
            Body::Servers(servers) => servers.encode(out),
            Body::Term | Body::Generation | Body::CleanShutdown => {}
        }
        out.extend_from_slice(self.body.data());
        debug_assert_eq!(out.len() - start, length);
        let crc = checksum(segment, &out[start..]);
        out[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
        out.resize(start + padded(length), 0);
    }
}

/// The result of decoding at one offset of a segment.
#[derive(Debug, Clone, PartialEq)]
pub enum Decoded {
    /// A complete record.
    Record {
        /// The record, which shares the segment's buffer.
        record: Record,
        /// The latest commit that was on disk when the record was written.
        synced: CommitNumber,
        /// Offset of the next record.
        next: usize,
    },
    /// No record was completed at this offset.
    End,
}

/// Decodes the record at byte offset `at` of `segment`, whose segment index is `index`.
pub fn decode(segment: &Bytes, index: u64, at: usize) -> Result<Decoded, Error> {
    let rest = segment.get(at..).unwrap_or_default();
    if rest.len() < 8 || rest[..8] == [0; 8] {
        return Ok(Decoded::End);
    }
    let length = u32_at(rest, 0) as usize;
    if !(HEADER_BYTES..=RECORD_BYTES_MAX).contains(&length) || rest.len() < length {
        return Err(Error::Record("record length out of range"));
    }
    let is_intact = checksum(index, &rest[..length]) == u32_at(rest, 4);
    if !is_intact && !mutant::triggers(Mutant::IgnoreChecksum) {
        return Err(Error::Record("checksum mismatch"));
    }
    let (generation, term) = (Generation(u32_at(rest, 12)), Term(u64_at(rest, 16)));
    let stamp = Stamp::new(generation, term, CommitNumber(u64_at(rest, 24)));
    if !stamp.has_successor() {
        let reason = "term, generation or commit number out of range";
        return Err(Error::Record(reason));
    }
    let body = decode_body(rest[8], &segment.slice(at + HEADER_BYTES..at + length))?;
    Ok(Decoded::Record {
        record: Record { stamp, body },
        synced: CommitNumber(u64_at(rest, 32)),
        next: at + padded(length),
    })
}

fn decode_body(kind: u8, payload: &Bytes) -> Result<Body, Error> {
    let (word, length) = (|at| u64_at(payload, at), payload.len());
    let id = || CommitId::new(Incarnation(word(0)), CommitSequence(word(8)));
    Ok(match (kind, length) {
        (1, COMMIT_PREFIX..) => {
            let writes = WriteSet::parse(payload.slice(COMMIT_PREFIX..))?;
            Body::commit(id(), CommitSequence(word(16)), writes)
        }
        (2, 13) => {
            let station = StationId(u32_at(payload, 0));
            Body::Joined(Member::new(station, Incarnation(word(4)), payload[12] != 0))
        }
        (3, 8) => Body::Left(Incarnation(word(0))),
        (4, 0) => Body::Term,
        (5, 0) => Body::Generation,
        (6, 0) => Body::CleanShutdown,
        (8, TEAM_PREFIX..) => Body::TeamCheckpointChunk {
            team: TeamId(word(0)),
            chunk: u32_at(payload, 8),
            writes: WriteSet::parse(payload.slice(TEAM_PREFIX..))?,
        },
        (9, TEAM_PREFIX..) => Body::TeamCheckpoint {
            team: TeamId(word(0)),
            chunks: u32_at(payload, 8),
            state: payload.slice(TEAM_PREFIX..),
        },
        (10, _) => {
            let servers = Servers::decode(payload);
            Body::Servers(servers.ok_or(Error::Record("malformed list of page servers"))?)
        }
        (11, COMMIT_PREFIX) => Body::RetainedCommit {
            id: id(),
            acknowledged: CommitSequence(word(16)),
        },
        (2..=7 | 11, _) => return Err(Error::Record("wrong payload length")),
        _ => return Err(Error::Record("unknown record kind")),
    })
}

/// Computes the checksum of an unpadded record in segment `index`, skipping the checksum field.
fn checksum(index: u64, record: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&index.to_le_bytes());
    hasher.update(&record[..4]);
    hasher.update(&record[8..]);
    hasher.finalize()
}

fn padded(bytes: usize) -> usize {
    bytes.next_multiple_of(ALIGN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::PageNumber;

    fn samples() -> Vec<Record> {
        let writes = WriteSet::single(PageNumber(5), 17, b"hello");
        let id = CommitId::new(Incarnation(3 << 32), CommitSequence(8));
        let acknowledged = CommitSequence(7);
        let bodies = [
            Body::Term,
            Body::Joined(Member::new(StationId(2), Incarnation(9), true)),
            Body::commit(id, acknowledged, writes.clone()),
            Body::Left(Incarnation(9)),
            Body::Generation,
            Body::TeamCheckpointChunk {
                team: TeamId(8192),
                chunk: 3,
                writes: writes.clone(),
            },
            Body::TeamCheckpoint {
                team: TeamId(8192),
                chunks: 4,
                state: Bytes::from_static(b"phase 5"),
            },
            Body::CleanShutdown,
            Body::Servers(Servers::sample()),
            Body::RetainedCommit { id, acknowledged },
        ];
        let stamp = Stamp::new(Generation(1), Term(3), CommitNumber(77));
        bodies.map(|body| Record { stamp, body }).to_vec()
    }

    fn segment(records: &[Record]) -> Vec<u8> {
        let mut out = Vec::new();
        for record in records {
            record.encode(4, CommitNumber(70), &mut out);
        }
        out
    }

    #[test]
    fn records_round_trip() {
        let records = samples();
        let mut encoded = segment(&records);
        encoded.resize(encoded.len() + 64, 0);
        let encoded = Bytes::from(encoded);
        let mut at = 0;
        for expected in &records {
            let next = at + expected.encoded_bytes();
            let (record, synced) = (expected.clone(), CommitNumber(70));
            let expected = Decoded::Record {
                record,
                synced,
                next,
            };
            assert_eq!(decode(&encoded, 4, at), Ok(expected));
            at = next;
        }
        assert_eq!(decode(&encoded, 4, at).unwrap(), Decoded::End);
    }

    #[test]
    fn stamp_without_successor_is_rejected() {
        let last = samples()[0].stamp;
        let term = Term(u64::from(u32::MAX));
        let generation = Generation(u32::MAX);
        let number = CommitNumber(u64::MAX);
        for stamp in [
            Stamp { term, ..last },
            Stamp { generation, ..last },
            Stamp { number, ..last },
        ] {
            let body = Body::CleanShutdown;
            let encoded = segment(&[Record { stamp, body }]);
            assert!(decode(&Bytes::from(encoded), 4, 0).is_err(), "{stamp:?}");
        }
    }

    #[test]
    fn checksum_detects_bit_flips_and_wrong_segment() {
        let record = &samples()[2];
        let clean = segment(std::slice::from_ref(record));
        let length = HEADER_BYTES + record.body.payload_bytes();
        for bit in 0..length * 8 {
            let mut corrupt = clean.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&Bytes::from(corrupt), 4, 0).is_err(), "bit {bit}");
        }
        assert!(decode(&Bytes::from(clean), 5, 0).is_err());
    }
}
