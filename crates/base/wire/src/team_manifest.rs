//! The manifest of a team checkpoint, which maps each page to the [shard](crate::message::shards)
//! that has its contents. A page that no shard provides is zero.
//!
//! ```text
//!   checkpoint 1   shard a: ████████████████
//!   checkpoint 2   shard b:     ████    ████        manifest:  aaaabbbbaaaabbbb
//!   checkpoint 3   shard c: ████████                manifest:  ccccccccaaaabbbb
//! ```
//!
//! Pages that a checkpoint sets to zero leave the manifest. They take no space, and would otherwise
//! keep their shard alive forever, with all of its superseded pages.
//!
//! The WAL holds [`ManifestUpdate`]s, and a heap checkpoint holds the resulting [`TeamManifests`].
//!
//! **Invariant**: the live ranges of a manifest's shards are disjoint, and no shard is without one.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::ids::CommitNumber;
use crate::message::PageRange;
use crate::message::shards::ShardRef;
use crate::mutant::{self, Mutant};

/// Prefix of the encodings, which ends with their format version.
const MAGIC: &[u8; 12] = b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xffM2";

/// A shard that a manifest refers to.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LiveShard {
    /// The shard.
    pub shard: ShardRef,
    /// The commit that added the shard.
    pub added: CommitNumber,
    /// Number of pages with contents in the shard's file, including those that later shards
    /// supersede.
    pub pages: u64,
    /// The pages that the shard provides, as ascending disjoint ranges.
    pub ranges: Vec<PageRange>,
}

/// One checkpoint of a team.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Manifest {
    /// The commit that made this the team's latest checkpoint.
    pub number: CommitNumber,
    /// The coordinator's encoded state.
    pub state: Vec<u8>,
    /// Number of stores to which each new shard of the checkpoint was uploaded.
    pub copies: u8,
    /// The shards that provide the checkpoint's pages, oldest first.
    pub shards: Vec<LiveShard>,
}

/// A logged change to the checkpoints of a team.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ManifestUpdate {
    /// Adds a checkpoint that consists of the latest one and these shards.
    Commit {
        /// The coordinator's encoded state.
        state: Vec<u8>,
        /// Number of stores to which each of the shards was uploaded.
        copies: u8,
        /// The new shards, each with its pages as ascending disjoint ranges.
        shards: Vec<(ShardRef, Vec<PageRange>)>,
        /// The pages that older shards no longer provide, as ascending disjoint ranges. They are
        /// zero, unless a new shard has them.
        zeros: Vec<PageRange>,
    },
    /// Replaces the latest checkpoint, which has lost a shard, with the previous one.
    FallBack,
}

impl ManifestUpdate {
    /// Encodes the update for a WAL record.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes). Returns `None` for any other input.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        decode(bytes)
    }
}

/// The two most recent checkpoints of a team.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct TeamManifests {
    /// The checkpoint that the team resumes from.
    pub latest: Manifest,
    /// The checkpoint before `latest`. Its shards may have been deleted.
    pub previous: Option<Manifest>,
}

impl TeamManifests {
    /// Encodes the manifests for a heap checkpoint.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes) for a team whose latest checkpoint is
    /// commit `number`. Returns `None` for any other input.
    #[must_use]
    pub fn from_bytes(number: CommitNumber, bytes: &[u8]) -> Option<Self> {
        let mut manifests: Self = decode(bytes)?;
        manifests.latest.number = number;
        Some(manifests)
    }

    /// Applies the update that was logged as commit `number`.
    pub fn apply(&mut self, number: CommitNumber, update: ManifestUpdate) {
        match update {
            ManifestUpdate::Commit {
                state,
                copies,
                shards,
                zeros,
            } => {
                self.previous = Some(self.latest.clone()).filter(|it| !it.state.is_empty());
                (self.latest.state, self.latest.copies) = (state, copies);
                self.latest.remove_pages(&zeros);
                self.latest.add_shards(number, shards);
            }
            ManifestUpdate::FallBack => self.latest = self.previous.take().unwrap_or_default(),
        }
        self.latest.number = number;
    }
}

impl Manifest {
    /// Removes the ascending `ranges` from all shards. This may leave a shard without pages.
    fn remove_pages(&mut self, ranges: &[PageRange]) {
        for shard in &mut self.shards {
            shard.ranges = subtract(&shard.ranges, ranges);
        }
    }

    fn add_shards(&mut self, added: CommitNumber, shards: Vec<(ShardRef, Vec<PageRange>)>) {
        let (mut covered, mut new) = (Vec::new(), Vec::new());
        for (shard, ranges) in shards {
            // Map each page to one shard, even if the update lists it in several.
            let (pages, ranges) = (page_count(&ranges), subtract(&ranges, &covered));
            covered.extend_from_slice(&ranges);
            covered.sort_by_key(|range| range.first);
            new.push(LiveShard {
                shard,
                added,
                pages,
                ranges,
            });
        }
        for old in &mut self.shards {
            if mutant::triggers(Mutant::PreferOldShard) {
                for live in &mut new {
                    live.ranges = subtract(&live.ranges, &old.ranges);
                }
                continue;
            }
            old.ranges = subtract(&old.ranges, &covered);
        }
        self.shards.append(&mut new);
        self.shards.retain(|shard| !shard.ranges.is_empty());
    }
}

/// Returns the total number of pages in `ranges`.
#[must_use]
pub fn page_count(ranges: &[PageRange]) -> u64 {
    ranges.iter().map(|range| u64::from(range.count)).sum()
}

/// Returns the pages of `ranges` that are not in `removed`. Both must be ascending and disjoint.
#[must_use]
pub fn subtract(ranges: &[PageRange], removed: &[PageRange]) -> Vec<PageRange> {
    let mut rest = Vec::new();
    for range in ranges {
        let mut first = u64::from(range.first.0);
        let holes = &removed[removed.partition_point(|hole| hole.end() <= first)..];
        for hole in holes {
            if u64::from(hole.first.0) >= range.end() {
                break;
            }
            rest.extend(PageRange::between(first, hole.first.0.into()));
            first = hole.end();
        }
        rest.extend(PageRange::between(first, range.end()));
    }
    rest
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    postcard::to_extend(value, &mut bytes).expect("integers and lists always serialize");
    bytes
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes.strip_prefix(MAGIC)?).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::ids::{PageNumber, Rank, TeamId};
    use crate::message::shards::ShardId;

    fn commit(ordinal: u32, shards: &[BTreeSet<u32>], zeros: &BTreeSet<u32>) -> ManifestUpdate {
        let shard = |(rank, pages): (u16, &BTreeSet<u32>)| {
            let id = ShardId {
                team: TeamId(1),
                epoch: 1,
                ordinal,
                rank: Rank(rank),
            };
            let ranges = PageRange::coalesce(pages.iter().copied().map(PageNumber));
            (ShardRef { id, checksum: 0 }, ranges)
        };
        ManifestUpdate::Commit {
            state: vec![1],
            copies: 2,
            shards: (0..).zip(shards).map(shard).collect(),
            zeros: PageRange::coalesce(zeros.iter().copied().map(PageNumber)),
        }
    }

    proptest! {
        #[test]
        fn each_page_maps_to_one_shard_of_the_last_checkpoint_that_has_it(
            checkpoints in vec(vec(btree_set(0..40_u32, 0..30), 1..4), 1..6),
            zeros in vec(btree_set(0..40_u32, 0..10), 5),
        ) {
            let (mut manifests, mut expected) = (TeamManifests::default(), BTreeMap::new());
            for ((ordinal, shards), zeros) in (1..).zip(&checkpoints).zip(&zeros) {
                let (before, number) = (manifests.latest.clone(), CommitNumber(ordinal.into()));
                let update = ManifestUpdate::from_bytes(&commit(ordinal, shards, zeros).to_bytes());
                manifests.apply(number, update.unwrap());
                expected.retain(|page, _| !zeros.contains(page));
                expected.extend(shards.iter().flatten().map(|page| (*page, ordinal)));
                let mut found = BTreeMap::new();
                for live in &manifests.latest.shards {
                    let id = live.shard.id;
                    prop_assert!(!live.ranges.is_empty());
                    for page in live.ranges.iter().flat_map(|range| range.pages()) {
                        let uploaded = &checkpoints[id.ordinal as usize - 1][usize::from(id.rank.0)];
                        prop_assert!(uploaded.contains(&page.0));
                        prop_assert_eq!(found.insert(page.0, id.ordinal), None);
                    }
                }
                prop_assert_eq!(&found, &expected);
                let decoded = TeamManifests::from_bytes(number, &manifests.to_bytes());
                prop_assert_eq!(decoded.as_ref(), Some(&manifests));
                let mut fallen_back = manifests.clone();
                fallen_back.apply(number.next(), ManifestUpdate::FallBack);
                prop_assert_eq!(fallen_back.latest.shards, before.shards);
            }
        }
    }
}
