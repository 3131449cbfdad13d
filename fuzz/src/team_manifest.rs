//! Fuzzes the decoders of team checkpoint manifests. Whatever they accept must survive an encoding
//! round trip, and applying it must not panic.

use plurix_wire::message::PageRange;
use plurix_wire::message::shards::{ShardId, ShardRef};
use plurix_wire::team_manifest::{ManifestUpdate, TeamManifests};
use plurix_wire::{CommitNumber, PageNumber, Rank, TeamId};

use crate::Seeds;

const NUMBER: CommitNumber = CommitNumber(9);

/// Checks `bytes` as the manifests in a heap checkpoint, and as an update in the WAL.
pub(crate) fn check(bytes: &[u8]) {
    let manifests = TeamManifests::from_bytes(NUMBER, bytes);
    let mut manifests = manifests.inspect(assert_round_trip).unwrap_or_default();
    let decoded = ManifestUpdate::from_bytes(bytes);
    if let Some(update) = &decoded {
        assert_eq!(ManifestUpdate::from_bytes(&update.to_bytes()), decoded);
    }
    for update in [Some(update(1)), decoded, Some(update(2))]
        .into_iter()
        .flatten()
    {
        manifests.apply(NUMBER, update);
        assert_round_trip(&manifests);
    }
}

fn assert_round_trip(manifests: &TeamManifests) {
    let decoded = TeamManifests::from_bytes(NUMBER, &manifests.to_bytes());
    assert_eq!(decoded.as_ref(), Some(manifests));
}

/// Returns a checkpoint of two shards, which partly supersedes that of the previous `ordinal`.
fn update(ordinal: u32) -> ManifestUpdate {
    let shard = |rank: u16| {
        let id = ShardId {
            team: TeamId(64),
            epoch: 1,
            ordinal,
            rank: Rank(rank),
        };
        let range = |first| PageRange::new(PageNumber(first + ordinal + 4 * u32::from(rank)), 5);
        (ShardRef { id, checksum: 7 }, vec![range(0), range(20)])
    };
    ManifestUpdate::Commit {
        state: vec![3, 0, 0],
        copies: 2,
        shards: vec![shard(0), shard(1)],
        zeros: vec![PageRange::new(PageNumber(ordinal + 18), 2)],
    }
}

pub(crate) fn seeds() -> Seeds {
    let mut manifests = TeamManifests::default();
    manifests.apply(CommitNumber(4), update(3));
    manifests.apply(NUMBER, update(4));
    vec![
        ("commit", update(3).to_bytes()),
        ("fall-back", ManifestUpdate::FallBack.to_bytes()),
        ("manifests", manifests.to_bytes()),
    ]
}
