//! Oracle: a team checkpoint equals the team's memory, flags and counters at one barrier, and after
//! a failure the team restarts from the latest checkpoint that the page server still has.
//!
//! - Every collected or stored page matches the reference memory at the barrier.
//! - When a checkpoint commits, and when a page server restarts, the pages that the manifest
//!   selects and the published pages in the heap match that barrier. Checkpoint numbers increase.
//! - Every page loaded from a checkpoint, or retained for local recovery, matches its barrier.
//! - The latest checkpoint is the last one that committed and was not lost in a page server
//!   failure. An acknowledged checkpoint is never lost in such a failure.
//!
//! Source: consistent sets of per-process states, in Randell, "System structure for software fault
//! tolerance", IEEE Transactions on Software Engineering SE-1(2), 1975.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;

use plurix_wire::message::shards::ShardId;
use plurix_wire::message::team_checkpoint::{SyncState, TeamCheckpointState};
use plurix_wire::team_manifest::Manifest;
use plurix_wire::{CommitNumber, PAGE_BYTES, PageBytes, PageNumber, SyncId};

use super::super::script::Address;
use super::counters::Counters;
use super::values::Values;
use crate::oracle::{Result, fail, first_difference, require};

pub(crate) const ORACLE: &str = "team checkpoints";

/// Identifies a checkpoint by its epoch and its ordinal within that epoch.
pub(crate) type CheckpointId = (u64, u32);

/// A page with its contents, which are `None` if the page is zero.
type Page<'a> = (PageNumber, Option<&'a PageBytes>);

/// The reference state of a team.
#[derive(Debug, Clone, Default)]
pub(crate) struct Snapshot {
    pub(crate) values: Values,
    pub(crate) counters: Counters,
    pub(crate) flags: BTreeMap<SyncId, u64>,
    /// The byte of the injected race, which may have any value.
    pub(crate) raced: Option<Address>,
}

/// The state from which an epoch starts.
#[derive(Debug, Clone, Default)]
pub(crate) struct RestorePoint {
    pub(crate) number: CommitNumber,
    /// The epoch number that the page server assigned.
    pub(crate) epoch: u64,
    /// The first interval after the checkpoint.
    pub(crate) phase: usize,
    /// The flags and counters of the checkpoint, or `None` if the team starts from scratch.
    pub(crate) sync_state: Option<SyncState>,
    pub(crate) snapshot: Arc<Snapshot>,
}

impl RestorePoint {
    /// Checks a page against the checkpoint's barrier. `context` names the page's source in errors.
    pub(crate) fn check(&self, page: Page<'_>, context: &str) -> Result<()> {
        let label = format_args!("{context}, checkpoint {}", self.number);
        self.snapshot.check(page, label)
    }
}

impl Snapshot {
    fn check(&self, (page, bytes): Page<'_>, context: impl Display) -> Result<()> {
        let mut expected = self.values.page(page);
        let found = bytes.unwrap_or(&[0; PAGE_BYTES]);
        if let Some(raced) = self.raced.filter(|address| address.page == page) {
            expected[usize::from(raced.offset)] = found[usize::from(raced.offset)];
        }
        if let Some(at) = first_difference(found, &expected) {
            let has = found[at];
            let had = expected[at];
            fail!("{context}: page {page} has {has} at offset {at}, but had {had} at the barrier");
        }
        Ok(())
    }
}

#[derive(Debug)]
struct Checkpoint {
    id: CheckpointId,
    manifest: Manifest,
    phase: usize,
    snapshot: Arc<Snapshot>,
}

impl Checkpoint {
    fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.manifest.shards.iter().map(|live| live.shard.id)
    }
}

/// The reference model of all checkpoints of a run.
#[derive(Debug, Default)]
pub(crate) struct CheckpointModel {
    /// The reference state at the last barrier where all workers arrived.
    last_barrier: Arc<Snapshot>,
    started: BTreeMap<CheckpointId, (usize, Arc<Snapshot>)>,
    /// The checkpoints that the page server has, in ascending order.
    committed: Vec<Checkpoint>,
    latest: CommitNumber,
    /// The newest checkpoint that the page server has acknowledged to a station.
    acknowledged: CommitNumber,
}

impl CheckpointModel {
    /// Records the reference state when all workers have arrived at a barrier.
    pub(crate) fn on_barrier(&mut self, snapshot: Snapshot) {
        self.last_barrier = Arc::new(snapshot);
    }

    /// Records that a station has passed a checkpoint barrier. All other stations are at that
    /// barrier or have passed it, too.
    pub(crate) fn begin_checkpoint(&mut self, id: CheckpointId, phase: usize) {
        let barrier = (phase, Arc::clone(&self.last_barrier));
        self.started.entry(id).or_insert(barrier);
    }

    /// Checks a page of a shard of checkpoint `id`. `context` names its source in errors.
    pub(crate) fn check_shard(
        &self,
        id: CheckpointId,
        page: Page<'_>,
        context: &str,
    ) -> Result<()> {
        match self.started.get(&id) {
            Some((_, snapshot)) => snapshot.check(page, context),
            None => Ok(()),
        }
    }

    /// Records that checkpoint `id` was committed with `manifest`.
    pub(crate) fn on_committed(&mut self, manifest: Manifest, id: CheckpointId) -> Result<()> {
        let number = manifest.number;
        let latest = self.latest;
        require!(
            number > latest,
            "checkpoint {number} committed after {latest}"
        );
        self.latest = number;
        let Some((phase, snapshot)) = self.started.get(&id) else {
            fail!("checkpoint {number} belongs to unknown barrier {id:?}");
        };
        self.committed.push(Checkpoint {
            id,
            manifest,
            phase: *phase,
            snapshot: Arc::clone(snapshot),
        });
        Ok(())
    }

    /// Records that the page server has acknowledged checkpoint `number` to a station.
    pub(crate) fn on_acknowledged(&mut self, number: CommitNumber) {
        self.acknowledged = self.acknowledged.max(number);
    }

    /// Discards the checkpoints after `through`, the last commit of a restarted page server.
    pub(crate) fn on_server_restart(&mut self, through: CommitNumber) -> Result<()> {
        self.committed.retain(|it| it.manifest.number <= through);
        self.latest = through.min(self.latest);
        let acknowledged = self.acknowledged;
        require!(
            acknowledged <= through,
            "checkpoint {acknowledged} was acknowledged, but the page server restarts at {through}"
        );
        Ok(())
    }

    /// Returns the latest checkpoint that the page server must have.
    pub(crate) fn latest(&self) -> Option<CommitNumber> {
        self.latest_manifest().map(|manifest| manifest.number)
    }

    pub(crate) fn latest_manifest(&self) -> Option<&Manifest> {
        self.committed.last().map(|checkpoint| &checkpoint.manifest)
    }

    /// Returns the checkpoint before the latest.
    pub(crate) fn previous(&self) -> Option<CheckpointId> {
        self.committed.iter().nth_back(1).map(|it| it.id)
    }

    /// Iterates over the shards of the checkpoint before the latest.
    pub(crate) fn previous_shards(&self) -> impl Iterator<Item = ShardId> {
        let previous = self.committed.iter().nth_back(1);
        previous.into_iter().flat_map(Checkpoint::shards)
    }

    /// Returns the shards of the checkpoints that are the latest at one of the commits `positions`,
    /// or at any commit from `first` on.
    pub(crate) fn shards_at(
        &self,
        mut positions: Vec<CommitNumber>,
        first: CommitNumber,
    ) -> BTreeSet<ShardId> {
        let up_to = |at| (self.committed).partition_point(|it| it.manifest.number <= at);
        positions.push(first);
        let ends = positions.into_iter().map(up_to);
        let latest = ends.filter_map(|end| self.committed[..end].last());
        let checkpoints = latest.chain(&self.committed[up_to(first)..]);
        checkpoints.flat_map(Checkpoint::shards).collect()
    }

    /// Returns whether the team may yet resume from a checkpoint that has shard `id`.
    pub(crate) fn may_need(&self, id: ShardId) -> bool {
        let latest = self.committed.last();
        latest.is_none_or(|latest| (id.epoch, id.ordinal) > latest.id)
            || self.shards_at(Vec::new(), self.acknowledged).contains(&id)
    }

    /// Checks a page against the latest checkpoint.
    pub(crate) fn check(&self, page: Page<'_>, context: &str) -> Result<()> {
        match self.committed.last() {
            Some(checkpoint) => {
                let label = format_args!("{context}, checkpoint {}", checkpoint.manifest.number);
                checkpoint.snapshot.check(page, label)
            }
            None => Ok(()),
        }
    }

    /// Checks the `state` that the page server returned for the latest checkpoint, and returns the
    /// restore point for the next epoch.
    pub(crate) fn restore_point(&self, state: Option<TeamCheckpointState>) -> Result<RestorePoint> {
        let (Some(checkpoint), Some(state)) = (self.committed.last(), state) else {
            return Ok(RestorePoint::default());
        };
        let (number, phase) = (checkpoint.manifest.number, state.phase as usize);
        require!(
            phase == checkpoint.phase,
            "checkpoint {number} resumes in phase {phase}, but was taken before phase {}",
            checkpoint.phase
        );
        let expected = SyncState {
            flags: checkpoint.snapshot.flags.clone(),
            counters: checkpoint.snapshot.counters.sums(),
        };
        let set_flags = |sync_state: &SyncState| -> BTreeMap<SyncId, u64> {
            let flags = sync_state.flags.iter().filter(|(_, value)| **value > 0);
            flags.map(|(flag, value)| (*flag, *value)).collect()
        };
        require!(
            set_flags(&state.sync_state) == set_flags(&expected)
                && state.sync_state.counters == expected.counters,
            "checkpoint {number} has {:?}, expected {expected:?}",
            state.sync_state
        );
        Ok(RestorePoint {
            number,
            epoch: 0,
            phase,
            sync_state: Some(state.sync_state),
            snapshot: Arc::clone(&checkpoint.snapshot),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: Address = Address::new(PageNumber(2), 9);

    fn snapshot(value: u8) -> Snapshot {
        let mut snapshot = Snapshot::default();
        snapshot.values.stored(ADDRESS, value);
        snapshot
    }

    fn manifest(number: u64) -> Manifest {
        Manifest {
            number: CommitNumber(number),
            ..Manifest::default()
        }
    }

    fn page(value: u8) -> PageBytes {
        let mut bytes = [0; PAGE_BYTES];
        bytes[9] = value;
        bytes
    }

    #[test]
    fn checkpoint_matches_memory_at_its_barrier() {
        let mut model = CheckpointModel::default();
        model.on_barrier(snapshot(1));
        model.begin_checkpoint((0, 1), 4);
        model.on_barrier(snapshot(2));
        let unknown_id = model.on_committed(manifest(1), (0, 2));
        assert!(unknown_id.is_err());
        model.latest = CommitNumber(0);
        assert_eq!(model.on_committed(manifest(1), (0, 1)), Ok(()));
        let check = |value| model.check((ADDRESS.page, Some(&page(value))), "here");
        assert_eq!(check(1), Ok(()));
        assert!(check(2).is_err());
        assert!(model.check((ADDRESS.page, None), "here").is_err());
        let mut racy = snapshot(1);
        racy.raced = Some(ADDRESS);
        let verdict = racy.check((ADDRESS.page, Some(&page(7))), "here");
        assert_eq!(verdict, Ok(()), "a racy byte may have any value");
    }

    #[test]
    fn power_loss_discards_later_checkpoints() {
        let mut model = CheckpointModel::default();
        model.begin_checkpoint((0, 1), 1);
        for number in [3, 5] {
            assert_eq!(model.on_committed(manifest(number), (0, 1)), Ok(()));
        }
        let repeated = model.on_committed(manifest(5), (0, 1));
        assert!(repeated.is_err(), "ascending");
        model.on_acknowledged(CommitNumber(3));
        assert_eq!(model.on_server_restart(CommitNumber(4)), Ok(()));
        assert_eq!(model.latest(), Some(CommitNumber(3)));
        let lost = model.on_server_restart(CommitNumber(0));
        assert!(lost.is_err(), "acknowledged");
        assert_eq!(model.latest(), None);
    }

    #[test]
    fn checkpoint_includes_flags_and_counters() {
        let mut model = CheckpointModel::default();
        let mut barrier = snapshot(1);
        barrier.flags.insert(SyncId(5), 1);
        barrier.counters.added(SyncId(6), 0, 4);
        model.on_barrier(barrier);
        model.begin_checkpoint((0, 1), 3);
        assert_eq!(model.on_committed(manifest(1), (0, 1)), Ok(()));
        let state = |flag, phase| TeamCheckpointState {
            phase,
            sync_state: SyncState {
                flags: BTreeMap::from([(SyncId(5), flag)]),
                counters: BTreeMap::from([(SyncId(6), 4)]),
            },
        };
        let start = model.restore_point(Some(state(1, 3)));
        assert_eq!(start.map(|it| it.phase), Ok(3));
        assert!(model.restore_point(Some(state(0, 3))).is_err());
        assert!(model.restore_point(Some(state(1, 2))).is_err());
    }
}
