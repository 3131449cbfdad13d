//! The small files that identify a data directory. Each is replaced atomically.
//!
//! The identity file records the store's cluster and the term, boot id and durability mode of its
//! last leader. A replicated page server also has a file with its Raft hard state.

use plurix_wire::server_membership::HardState;
use plurix_wire::wal_record::Stamp;
use plurix_wire::{ClusterId, CommitNumber, Durability, Generation, Term};
use serde::{Deserialize, Serialize};

use crate::preamble::Metadata;

/// Format version of these files and of the WAL. Checkpoint files and manifests are versioned
/// separately.
pub const FORMAT_VERSION: u32 = 6;

/// Name of the identity file.
pub(crate) const NAME: &str = "cluster";
/// Name of the hard state file.
pub const HARD_STATE_FILE: &str = "hard-state";

/// Identifies one boot of the kernel. The page cache does not survive a change of boot id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BootId(pub [u8; 16]);

impl BootId {
    /// Placeholder for a store that has a term but has never had a leader, such as an imported one.
    pub(crate) const NONE: Self = Self([0; 16]);
}

/// Contents of the identity file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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
}

impl Metadata for Identity {
    const MAGIC: &str = "PLURIXID";
    const VERSION: u32 = FORMAT_VERSION;

    fn is_valid(&self) -> bool {
        Stamp::new(self.generation, self.term, CommitNumber(0)).has_successor()
    }
}

impl Metadata for HardState {
    const MAGIC: &str = "PLURIXHS";
    const VERSION: u32 = FORMAT_VERSION;
}

#[cfg(test)]
pub(crate) mod tests {
    use plurix_wire::ServerId;

    use super::*;
    use crate::preamble::testing::{assert_protected, is_damaged};

    pub(crate) const SAMPLE: Identity = Identity {
        cluster: ClusterId([7; 16]),
        heap_bytes: 1 << 40,
        term: Term(3),
        boot: BootId([9; 16]),
        generation: Generation(2),
        durability: Durability::Durable,
    };

    #[test]
    fn files_round_trip_and_detect_damage() {
        assert_protected(SAMPLE);
        assert_protected(HardState {
            voted_for: Some(ServerId(0)),
            truncate_to: Some(0),
            ..HardState::default()
        });
    }

    #[test]
    fn rejects_term_or_generation_without_successor() {
        let mut invalid = [SAMPLE; 2];
        invalid[0].term = Term(u64::from(u32::MAX));
        invalid[1].generation = Generation(u32::MAX);
        for identity in invalid {
            assert!(is_damaged::<Identity>(&identity.to_bytes()));
        }
    }
}
