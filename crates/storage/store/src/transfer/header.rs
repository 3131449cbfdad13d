//! The header block of a checkpoint descriptor.
//!
//! ```text
//!  0          8         12      16    24           40      48      56     64           72         4096
//! +----------+---------+-------+-----+------------+-------+-------+------+------------+---------+
//! | PLURIXCP | version | crc32 | id  | cluster id | heap  | taken | term | generation | zero    |
//! | u8 × 8   | u32     | u32   | u64 | u8 × 16    | bytes | at ms | u64  | u64        |         |
//! |          |         |       |     |            | u64   | u64   |      |            |         |
//! +----------+---------+-------+-----+------------+-------+-------+------+------------+---------+
//! ```
//!
//! `term` and `generation` are the latest that the source store had used. An imported store
//! continues with higher values.

use plurix_wire::wal_record::Stamp;
use plurix_wire::{CheckpointId, ClusterId, Generation, Term};

use crate::checkpoint_file::format::BLOCK_BYTES;
use crate::fields::layout;
use crate::identity::Identity;
use crate::manifest::Checkpoint;
use crate::preamble::{self, DecodeError};

/// Format version of checkpoint descriptors.
pub(crate) const DESCRIPTOR_VERSION: u32 = crate::checkpoint_file::CHECKPOINT_FILE_VERSION;

const MAGIC: &[u8; 8] = b"PLURIXCP";

/// Contents of the header block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DescriptorHeader {
    pub(crate) id: CheckpointId,
    pub(crate) cluster: ClusterId,
    pub(crate) heap_bytes: u64,
    /// Completion time of the checkpoint in milliseconds since the Unix epoch.
    pub(crate) taken_at_ms: u64,
    pub(crate) term: Term,
    pub(crate) generation: Generation,
}

layout!(DescriptorHeader { id [4], cluster, heap_bytes, taken_at_ms, term, generation [4] });

impl DescriptorHeader {
    /// Builds the header for `checkpoint` of the store with the given `identity`.
    pub(crate) fn new(identity: &Identity, checkpoint: &Checkpoint) -> Self {
        Self {
            id: checkpoint.id,
            cluster: identity.cluster,
            heap_bytes: identity.heap_bytes,
            taken_at_ms: checkpoint.taken_at_ms,
            term: identity.term.max(checkpoint.stamp.term),
            generation: identity.generation.max(checkpoint.stamp.generation),
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        preamble::encode(MAGIC, DESCRIPTOR_VERSION, self, BLOCK_BYTES)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let bad_magic = "not a checkpoint descriptor";
        let header: Self = preamble::decode(bytes, MAGIC, DESCRIPTOR_VERSION, bad_magic)?;
        let used = Stamp::new(header.generation, header.term, Default::default());
        // Reject a term or generation that would overflow, because an imported store immediately
        // increments both.
        let can_continue = used.has_successor() && header.generation.next().0 < u32::MAX;
        can_continue.then_some(header).ok_or(preamble::OUT_OF_RANGE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preamble::testing;

    fn sample() -> DescriptorHeader {
        DescriptorHeader {
            id: CheckpointId(7),
            cluster: ClusterId([3; 16]),
            heap_bytes: 1 << 40,
            taken_at_ms: 5,
            term: Term(8),
            generation: Generation(2),
        }
    }

    #[test]
    fn round_trips_and_detects_bit_flips_and_newer_versions() {
        testing::assert_decodes(&sample().encode(), sample(), DescriptorHeader::decode);
    }

    #[test]
    fn rejects_generation_without_successor() {
        let mut header = sample();
        header.generation = Generation(u32::MAX - 1);
        testing::assert_damaged(DescriptorHeader::decode(&header.encode()));
    }
}
