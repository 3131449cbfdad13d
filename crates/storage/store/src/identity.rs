//! The identity file `cluster`, which records the store's cluster and the term, boot id and
//! durability mode of its last leader. The file is always replaced atomically.
//!
//! ```text
//!  0          8         12        16           32       40     48        64           68     69
//! +----------+---------+---------+------------+--------+------+---------+------------+------+------+
//! | PLURIXID | version | crc32   | cluster id | heap   | term | boot id | generation | mode | zero |
//! | u8 × 8   | u32     | u32     | u8 × 16    | bytes  | u64  | u8 × 16 | u32        | u8   | × 27 |
//! +----------+---------+---------+------------+--------+------+---------+------------+------+------+
//! ```

use plurix_wire::wal_record::Stamp;
use plurix_wire::{ClusterId, Durability, Generation, Term};

use crate::fields::{Field, ids, layout};
use crate::preamble::{self, DecodeError};

/// Format version of the identity file and the WAL. Checkpoint files and manifests are versioned
/// separately.
pub const FORMAT_VERSION: u32 = 4;

pub(crate) const NAME: &str = "cluster";
const MAGIC: &[u8; 8] = b"PLURIXID";
const BYTES: usize = 96;

/// Identifies one boot of the kernel. The page cache does not survive a change of boot id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BootId(pub [u8; 16]);

impl BootId {
    /// Placeholder for a store that has a term but has never had a leader, such as an imported one.
    pub(crate) const NONE: Self = Self([0; 16]);
}

/// Contents of the identity file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Identity {
    /// The cluster that the store belongs to.
    pub(crate) cluster: ClusterId,
    /// Size of the heap in bytes.
    pub(crate) heap_bytes: u64,
    /// Latest term in which a leader may have sent messages, either on this store or on the store
    /// that it was imported from. Zero if there has been no leader.
    pub(crate) term: Term,
    /// Boot id during `term`, or [`BootId::NONE`] if that term belongs to the source of an import.
    pub(crate) boot: BootId,
    /// Latest generation that was started or is due to start.
    pub(crate) generation: Generation,
    /// Durability mode in effect during `term`.
    pub(crate) durability: Durability,
}

impl Identity {
    /// Returns whether a leader may have acknowledged commits from this store.
    pub(crate) fn had_leader(&self) -> bool {
        self.term != Term(0) && self.boot != BootId::NONE
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        preamble::encode(MAGIC, FORMAT_VERSION, self, BYTES)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let bad_magic = "expected magic bytes PLURIXID";
        let identity: Self = preamble::decode(bytes, MAGIC, FORMAT_VERSION, bad_magic)?;
        if bytes.len() != BYTES {
            return Err(preamble::WRONG_LENGTH);
        }
        let stamp = Stamp::new(identity.generation, identity.term, Default::default());
        let identity = stamp.has_successor().then_some(identity);
        identity.ok_or(preamble::OUT_OF_RANGE)
    }
}

ids!(BootId);
layout!(Identity {
    cluster,
    heap_bytes,
    term,
    boot,
    generation,
    durability
});

impl Field for Durability {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(match self {
            Self::Memory => 0,
            Self::Durable => 1,
        });
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        match u8::take(input)? {
            0 => Some(Self::Memory),
            1 => Some(Self::Durable),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preamble::testing;

    fn sample() -> Identity {
        Identity {
            cluster: ClusterId([7; 16]),
            heap_bytes: 1 << 40,
            term: Term(3),
            boot: BootId([9; 16]),
            generation: Generation(2),
            durability: Durability::Durable,
        }
    }

    #[test]
    fn round_trips_and_detects_bit_flips_newer_versions_and_truncation() {
        let bytes = sample().encode();
        testing::assert_decodes(&bytes, sample(), Identity::decode);
        testing::assert_detects_truncation(&bytes, Identity::decode);
    }

    #[test]
    fn rejects_term_or_generation_without_successor() {
        let mut invalid = [sample(); 2];
        invalid[0].term = Term(u64::from(u32::MAX));
        invalid[1].generation = Generation(u32::MAX);
        for identity in invalid {
            testing::assert_damaged(Identity::decode(&identity.encode()));
        }
    }

    #[test]
    fn older_version_is_rejected() {
        let older = FORMAT_VERSION - 1;
        let bytes = preamble::encode(MAGIC, older, &sample(), BYTES);
        let decoded = Identity::decode(&bytes);
        assert_eq!(decoded, Err(DecodeError::UnsupportedVersion(older)));
    }

    #[test]
    fn newer_version_may_be_longer() {
        let mut bytes = sample().encode();
        bytes[8] = 9;
        bytes.extend_from_slice(&[1; 40]);
        preamble::write_checksum(&mut bytes);
        let decoded = Identity::decode(&bytes);
        assert_eq!(decoded, Err(DecodeError::UnsupportedVersion(9)));
    }
}
