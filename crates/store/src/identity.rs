//! The file `cluster`: whose store this is, and what its last leadership promised. It is replaced
//! as a whole, so it is always the one of before or the one of after.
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

/// Version of identity and log that this program writes; images and manifests have one of their own. Since
/// version 2 the pages of recovery lines are in the log, and since version 3 who the page servers are.
pub const FORMAT_VERSION: u32 = 3;

pub(crate) const NAME: &str = "cluster";
const MAGIC: &[u8; 8] = b"PLURIXID";
const BYTES: usize = 96;

/// Names one run of the kernel: what was in its cache is gone in the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BootId(pub [u8; 16]);

impl BootId {
    /// No run of the kernel: that of a store which nobody has led yet, though it has a term.
    pub(crate) const NONE: Self = Self([0; 16]);
}

/// What the file says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Identity {
    /// The cluster.
    pub(crate) cluster: ClusterId,
    /// Size of the heap.
    pub(crate) heap_bytes: u64,
    /// The newest leadership that may have said anything, here or where the store was imported from;
    /// zero if there was none.
    pub(crate) term: Term,
    /// The boot of that leadership; [`BootId::NONE`] if it was elsewhere.
    pub(crate) boot: BootId,
    /// The newest generation that was, or had to be, begun.
    pub(crate) generation: Generation,
    /// What that leadership promised.
    pub(crate) durability: Durability,
}

impl Identity {
    /// Whether there was a leadership that may have answered commits.
    pub(crate) fn had_leader(&self) -> bool {
        self.term != Term(0) && self.boot != BootId::NONE
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        preamble::encode(MAGIC, FORMAT_VERSION, self, BYTES)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let bad_magic = "it does not begin with PLURIXID";
        let identity: Self = preamble::decode(bytes, MAGIC, FORMAT_VERSION, bad_magic)?;
        if bytes.len() != BYTES {
            return Err(DecodeError::Damaged("its length does not fit its version"));
        }
        let stamp = Stamp {
            generation: identity.generation,
            term: identity.term,
            ..Stamp::default()
        };
        let has_successor = stamp.has_successor();
        has_successor
            .then_some(identity)
            .ok_or(DecodeError::Damaged("its term or generation is impossible"))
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
        match <[u8; 1]>::take(input)? {
            [0] => Some(Self::Memory),
            [1] => Some(Self::Durable),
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
    fn round_trips() {
        assert_eq!(Identity::decode(&sample().encode()), Ok(sample()));
    }

    #[test]
    fn detects_bit_flips_newer_versions_and_truncation() {
        let bytes = sample().encode();
        testing::assert_detects_flips_and_versions(&bytes, Identity::decode);
        testing::assert_detects_truncation(&bytes, Identity::decode);
    }

    #[test]
    fn rejects_term_or_generation_without_successor() {
        let term = Term(u64::from(u32::MAX));
        let generation = Generation(u32::MAX);
        for impossible in [
            Identity { term, ..sample() },
            Identity {
                generation,
                ..sample()
            },
        ] {
            let decoded = Identity::decode(&impossible.encode());
            assert!(
                matches!(decoded, Err(DecodeError::Damaged(_))),
                "{decoded:?}"
            );
        }
    }

    #[test]
    fn newer_version_may_be_longer() {
        let mut bytes = sample().encode();
        bytes[8] = 9;
        bytes.extend_from_slice(&[1; 40]);
        preamble::write_checksum(&mut bytes);
        assert_eq!(Identity::decode(&bytes), Err(DecodeError::NewerVersion(9)));
    }
}
