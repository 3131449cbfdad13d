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

use crate::Error;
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

const COMMIT_PREFIX: usize = 24;
const TEAM_CHECKPOINT_PREFIX: usize = 12;

/// The generation, term and commit number at which a record was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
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
    /// Pages of a team checkpoint that is not complete yet. See
    /// [`team_checkpoint_pages`](crate::team_checkpoint_pages).
    TeamCheckpointChunk {
        /// The team that is being checkpointed.
        team: TeamId,
        /// Index of this chunk within the checkpoint, starting at 0.
        chunk: u32,
        /// The page contents.
        writes: WriteSet,
    },
    /// A team checkpoint was completed. Its chunks are applied to the heap as one commit.
    TeamCheckpoint {
        /// The team that was checkpointed.
        team: TeamId,
        /// Number of preceding chunks that hold the checkpoint's pages.
        chunks: u32,
        /// Encoded state of the team's coordinator.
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

    fn payload_bytes(&self) -> usize {
        match self {
            Self::Commit { writes, .. } => COMMIT_PREFIX + writes.as_bytes().len(),
            Self::RetainedCommit { .. } => COMMIT_PREFIX,
            Self::Joined(_) => 13,
            Self::Left(_) => 8,
            Self::TeamCheckpointChunk { writes, .. } => {
                TEAM_CHECKPOINT_PREFIX + writes.as_bytes().len()
            }
            Self::TeamCheckpoint { state, .. } => TEAM_CHECKPOINT_PREFIX + state.len(),
            Self::Servers(servers) => servers.encoded_bytes(),
            Self::Term | Self::Generation | Self::CleanShutdown => 0,
        }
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
                id,
                acknowledged,
                writes,
            } => {
                out.extend_from_slice(&id.incarnation.0.to_le_bytes());
                out.extend_from_slice(&id.sequence.0.to_le_bytes());
                out.extend_from_slice(&acknowledged.0.to_le_bytes());
                out.extend_from_slice(writes.as_bytes());
            }
            Body::RetainedCommit { id, acknowledged } => {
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
            Body::TeamCheckpointChunk {
                team,
                chunk,
                writes,
            } => {
                out.extend_from_slice(&team.0.to_le_bytes());
                out.extend_from_slice(&chunk.to_le_bytes());
                out.extend_from_slice(writes.as_bytes());
            }
            Body::TeamCheckpoint {
                team,
                chunks,
                state,
            } => {
                out.extend_from_slice(&team.0.to_le_bytes());
                out.extend_from_slice(&chunks.to_le_bytes());
                out.extend_from_slice(state);
            }
            Body::Servers(servers) => servers.encode(out),
            Body::Term | Body::Generation | Body::CleanShutdown => {}
        }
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
    let stamp = Stamp::new(
        Generation(u32_at(rest, 12)),
        Term(u64_at(rest, 16)),
        CommitNumber(u64_at(rest, 24)),
    );
    if !stamp.has_successor() {
        return Err(Error::Record(
            "term, generation or commit number out of range",
        ));
    }
    let body = decode_body(rest[8], &segment.slice(at + HEADER_BYTES..at + length))?;
    Ok(Decoded::Record {
        record: Record { stamp, body },
        synced: CommitNumber(u64_at(rest, 32)),
        next: at + padded(length),
    })
}

fn decode_body(kind: u8, payload: &Bytes) -> Result<Body, Error> {
    let expect = |bytes: usize| {
        (payload.len() == bytes)
            .then_some(())
            .ok_or(Error::Record("wrong payload length"))
    };
    match kind {
        1 if payload.len() >= COMMIT_PREFIX => Ok(Body::Commit {
            id: id_at(payload),
            acknowledged: CommitSequence(u64_at(payload, 16)),
            writes: WriteSet::parse(payload.slice(COMMIT_PREFIX..))?,
        }),
        2 => {
            expect(13)?;
            Ok(Body::Joined(Member {
                station: StationId(u32_at(payload, 0)),
                incarnation: Incarnation(u64_at(payload, 4)),
                observer: payload[12] != 0,
            }))
        }
        3 => {
            expect(8)?;
            Ok(Body::Left(Incarnation(u64_at(payload, 0))))
        }
        4 => expect(0).map(|()| Body::Term),
        5 => expect(0).map(|()| Body::Generation),
        6 => expect(0).map(|()| Body::CleanShutdown),
        // A team checkpoint of format version 1, which did not log its pages. Treat it as an empty
        // commit.
        7 => expect(8).map(|()| Body::Commit {
            id: CommitId::default(),
            acknowledged: CommitSequence(0),
            writes: WriteSet::default(),
        }),
        8 if payload.len() >= TEAM_CHECKPOINT_PREFIX => Ok(Body::TeamCheckpointChunk {
            team: TeamId(u64_at(payload, 0)),
            chunk: u32_at(payload, 8),
            writes: WriteSet::parse(payload.slice(TEAM_CHECKPOINT_PREFIX..))?,
        }),
        9 if payload.len() >= TEAM_CHECKPOINT_PREFIX => Ok(Body::TeamCheckpoint {
            team: TeamId(u64_at(payload, 0)),
            chunks: u32_at(payload, 8),
            state: payload.slice(TEAM_CHECKPOINT_PREFIX..),
        }),
        10 => Servers::decode(payload)
            .map(Body::Servers)
            .ok_or(Error::Record("malformed list of page servers")),
        11 => {
            expect(COMMIT_PREFIX)?;
            Ok(Body::RetainedCommit {
                id: id_at(payload),
                acknowledged: CommitSequence(u64_at(payload, 16)),
            })
        }
        _ => Err(Error::Record("unknown record kind")),
    }
}

/// Reads the commit id at the start of a commit's payload.
fn id_at(payload: &[u8]) -> CommitId {
    CommitId::new(
        Incarnation(u64_at(payload, 0)),
        CommitSequence(u64_at(payload, 8)),
    )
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

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::PageNumber;

    fn samples() -> Vec<Record> {
        let writes = WriteSet::single(PageNumber(5), 17, b"hello");
        let id = CommitId::new(Incarnation(3 << 32), CommitSequence(8));
        let member = Member {
            station: StationId(2),
            incarnation: Incarnation(9),
            observer: true,
        };
        let bodies = [
            Body::Term,
            Body::Joined(member),
            Body::Commit {
                id,
                acknowledged: CommitSequence(7),
                writes: writes.clone(),
            },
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
            Body::RetainedCommit {
                id,
                acknowledged: CommitSequence(7),
            },
        ];
        let stamp = Stamp::new(Generation(1), Term(3), CommitNumber(77));
        bodies
            .into_iter()
            .map(|body| Record { stamp, body })
            .collect()
    }

    fn segment(records: &[Record]) -> Vec<u8> {
        let mut out = Vec::new();
        records
            .iter()
            .for_each(|record| record.encode(4, CommitNumber(70), &mut out));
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
            let Decoded::Record {
                record,
                synced,
                next,
            } = decode(&encoded, 4, at).unwrap()
            else {
                panic!("unexpected end of log");
            };
            assert_eq!((&record, synced), (expected, CommitNumber(70)));
            assert_eq!(next - at, expected.encoded_bytes());
            at = next;
        }
        assert_eq!(decode(&encoded, 4, at).unwrap(), Decoded::End);
    }

    #[test]
    fn v1_team_checkpoint_decodes_as_empty_commit() {
        let left = Body::Left(Incarnation(8192));
        let stamp = samples()[0].stamp;
        let mut encoded = segment(&[Record { stamp, body: left }]);
        encoded[8] = 7;
        let crc = checksum(4, &encoded[..HEADER_BYTES + 8]);
        encoded[4..8].copy_from_slice(&crc.to_le_bytes());
        let decoded = decode(&Bytes::from(encoded), 4, 0).unwrap();
        let Decoded::Record { record, .. } = decoded else {
            panic!("expected a complete record");
        };
        assert!(matches!(record.body, Body::Commit { writes, .. } if writes.is_empty()));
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
            let mut damaged = clean.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&Bytes::from(damaged), 4, 0).is_err(), "bit {bit}");
        }
        assert!(decode(&Bytes::from(clean), 5, 0).is_err());
    }
}
