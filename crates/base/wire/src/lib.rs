//! Wire and on-disk formats of Plurix: identifiers, messages, write-ahead log (WAL) records and
//! their codecs.
//!
//! Input may come from an unauthenticated peer or a corrupt file. Decoders therefore validate every
//! length and number, bound their allocations by the size of the input, and return a typed
//! [`Error`] instead of panicking. The crate uses no clocks, sockets, files, threads or randomness
//! (`cargo xtask tidy` checks this).
//!
//! - [`ids`]: identifier and sequence number newtypes, and the page and cache line sizes.
//! - [`write_set`]: the bytes modified by one commit, in the encoding shared by messages and the
//!   WAL.
//! - [`diff`]: page diffs for weak consistency.
//! - [`byte_ranges`]: a set of byte ranges that a program has accessed.
//! - [`digest`]: content hashes of pages.
//! - [`message`]: messages between stations and page servers.
//! - [`policy`]: configuration enums, such as durability and consistency model.
//! - [`rank_set`]: a bit set of team ranks.
//! - [`team_manifest`]: the map from a team checkpoint's pages to its shards.
//! - [`wal_record`]: the WAL record format.
//! - [`redo`]: deferred redo for pages that are not in memory.
//! - [`server_membership`]: Raft membership and hard state of the page servers.
//! - [`handshake`]: version check and authentication at the start of a connection.
//! - [`envelope`]: the name and version that precede stored data.
//! - [`frame`]: length-prefixed message framing.
//! - [`mutant`]: deliberate bugs for mutation testing, available in debug builds.

pub mod byte_ranges;
pub mod diff;
pub mod digest;
mod encoding;
pub mod envelope;
pub mod frame;
pub mod handshake;
pub mod ids;
pub mod latency_histogram;
pub mod message;
pub mod mutant;
pub mod policy;
pub mod rank_set;
pub mod redo;
pub mod server_membership;
pub mod team_checkpoint_pages;
pub mod team_manifest;
pub mod wal_record;
pub mod write_set;

use std::convert::Infallible;

pub use byte_ranges::ByteRanges;
pub use diff::{CacheLineDiff, Diffs, DiffsBuilder, PageDiff};
pub use digest::{Digest, DigestFn};
pub use ids::*;
pub use policy::{
    CheckpointStrategy, Coherence, Compression, Consistency, Durability, Snooping,
    StationCheckpoints, UdpAddress,
};
pub use rank_set::RankSet;
pub use write_set::{Extent, Section, Sections, WriteSet, WriteSetBuilder};

/// An error in encoding or decoding.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A write set is malformed.
    #[error("malformed write set at byte {offset}: {reason}")]
    WriteSet {
        /// Byte offset of the malformed section within the write set.
        offset: usize,
        /// The format rule that was violated.
        reason: &'static str,
    },
    /// A buffer of page diffs is malformed.
    #[error("malformed page diffs at byte {offset}: {reason}")]
    Diffs {
        /// Byte offset of the malformed page diff within the buffer.
        offset: usize,
        /// The format rule that was violated.
        reason: &'static str,
    },
    /// A message could not be deserialized.
    #[error("malformed message: {0:?}")]
    Message(postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>),
    /// A message could not be serialized.
    #[error("cannot encode a message: {0}")]
    Unencodable(postcard::SerializerError<Infallible, Infallible>),
    /// A message was deserialized but failed validation.
    #[error("invalid message: {0}")]
    Invalid(&'static str),
    /// A frame exceeds the size limit.
    #[error("frame of {length} bytes exceeds the limit of {limit}")]
    FrameTooLong {
        /// Length of the frame, in bytes.
        length: usize,
        /// Maximum permitted length, in bytes.
        limit: usize,
    },
    /// A WAL record is malformed.
    #[error("malformed log record: {0}")]
    Record(&'static str),
}
