//! Oracle: a recovery line is the memory of the team at one barrier, with its flags and counters, and a team
//! that lost a member goes on from the newest line that the page server still has.
//!
//! - what is collected of a page is what the model has of it at the barrier;
//! - when a line is taken, and when a page server starts from a checkpoint, the heap has all weak pages as
//!   they were at the barrier, and numbers of lines ascend;
//! - what is loaded of a line is that, too;
//! - the newest line is the last one that was taken and not lost with a page server.
//!
//! Source: a set of states, one of each process, is a recovery line if it is consistent: Randell, "System
//! structure for software fault tolerance", IEEE Transactions on Software Engineering SE-1(2), 1975.

use std::collections::BTreeMap;
use std::sync::Arc;

use plurix_wire::message::team_checkpoint::{SyncState, TeamCheckpointState};
use plurix_wire::{CommitNumber, PAGE_BYTES, PageBytes, PageNumber, SyncId};

use super::super::script::Address;
use super::counters::Counters;
use super::values::Values;
use crate::oracle::{Violation, demand};

pub(crate) const ORACLE: &str = "lines";

/// A cut: which life of the team, and which of it.
pub(crate) type CheckpointId = (u64, u32);

/// What the oracles know at a barrier.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) values: Values,
    pub(crate) counters: Counters,
    pub(crate) flags: BTreeMap<SyncId, u64>,
}

/// What a team begins from.
#[derive(Debug, Clone, Default)]
pub(crate) struct RestorePoint {
    pub(crate) number: CommitNumber,
    /// What the page server calls the team.
    pub(crate) epoch: u64,
    /// The interval that follows.
    pub(crate) phase: usize,
    /// If there is a line at all.
    pub(crate) sync_state: Option<SyncState>,
    pub(crate) snapshot: Arc<Snapshot>,
}

impl RestorePoint {
    /// A page, as it was found somewhere, must be as at the barrier.
    pub(crate) fn check(
        &self,
        page: PageNumber,
        bytes: Option<&PageBytes>,
        raced: Option<Address>,
        context: &str,
    ) -> Result<(), Violation> {
        let label = format_args!("{context}, of line {}", self.number);
        self.snapshot.check(page, bytes, raced, &label)
    }
}

impl Snapshot {
    fn check(
        &self,
        page: PageNumber,
        bytes: Option<&PageBytes>,
        raced: Option<Address>,
        context: &dyn std::fmt::Display,
    ) -> Result<(), Violation> {
        let mut expected = self.values.page(page);
        let found = bytes.unwrap_or(&[0; PAGE_BYTES]);
        if let Some(raced) = raced.filter(|address| address.page == page) {
            expected[usize::from(raced.offset)] = found[usize::from(raced.offset)];
        }
        let differs = (0..PAGE_BYTES).find(|at| found[*at] != expected[*at]);
        demand!(
            differs.is_none(),
            "{context}: page {page} has {} at {}, and had {} at the barrier",
            found[differs.unwrap_or_default()],
            differs.unwrap_or_default(),
            expected[differs.unwrap_or_default()]
        );
        Ok(())
    }
}

#[derive(Debug)]
struct Checkpoint {
    number: CommitNumber,
    phase: usize,
    snapshot: Arc<Snapshot>,
}

/// All lines that there were.
#[derive(Debug, Default)]
pub(crate) struct CheckpointModel {
    /// The barrier that all have come to last.
    last_barrier: Arc<Snapshot>,
    started: BTreeMap<CheckpointId, (usize, Arc<Snapshot>)>,
    /// Those that the page server has, ascending.
    committed: Vec<Checkpoint>,
    latest: CommitNumber,
}

impl CheckpointModel {
    /// All workers have come to a barrier.
    pub(crate) fn on_barrier(&mut self, snapshot: Snapshot) {
        self.last_barrier = Arc::new(snapshot);
    }

    /// A station has left a barrier that is a cut, and all others are there or have left it, too.
    pub(crate) fn begin_checkpoint(&mut self, begin_checkpoint: CheckpointId, phase: usize) {
        let barrier = &self.last_barrier;
        self.started
            .entry(begin_checkpoint)
            .or_insert_with(|| (phase, Arc::clone(barrier)));
    }

    /// A page is handed over.
    pub(crate) fn check_collected(
        &self,
        id: CheckpointId,
        page: PageNumber,
        bytes: Option<&PageBytes>,
        raced: Option<Address>,
        station: usize,
    ) -> Result<(), Violation> {
        let context = format_args!("what station {station} hands over");
        match self.started.get(&id) {
            Some((_, snapshot)) => snapshot.check(page, bytes, raced, &context),
            None => Ok(()),
        }
    }

    /// A line is in the heap.
    pub(crate) fn on_committed(
        &mut self,
        number: CommitNumber,
        id: CheckpointId,
    ) -> Result<(), Violation> {
        demand!(
            number > self.latest,
            "line {number} is taken after {}",
            self.latest
        );
        self.latest = number;
        let known = self.started.get(&id);
        let Some((phase, snapshot)) = known else {
            let label = format!("line {number} is of a cut that there was not: {id:?}");
            return Err(Violation::new(ORACLE, label));
        };
        self.committed.push(Checkpoint {
            number,
            phase: *phase,
            snapshot: Arc::clone(snapshot),
        });
        Ok(())
    }

    /// A page server starts whose log ends with this commit.
    pub(crate) fn on_server_restart(&mut self, through: CommitNumber) {
        self.committed
            .retain(|checkpoint| checkpoint.number <= through);
        self.latest = through.min(self.latest);
    }

    /// The newest line that there must be.
    pub(crate) fn latest(&self) -> Option<CommitNumber> {
        self.committed.last().map(|checkpoint| checkpoint.number)
    }

    /// A page of the heap must be as in the newest line.
    pub(crate) fn check(
        &self,
        page: PageNumber,
        bytes: Option<&PageBytes>,
        raced: Option<Address>,
        context: &str,
    ) -> Result<(), Violation> {
        match self.committed.last() {
            Some(checkpoint) => {
                let label = format_args!("{context}, of line {}", checkpoint.number);
                checkpoint.snapshot.check(page, bytes, raced, &label)
            }
            None => Ok(()),
        }
    }

    /// What a team begins from that was told this of the newest line.
    pub(crate) fn restore_point(
        &self,
        state: Option<TeamCheckpointState>,
    ) -> Result<RestorePoint, Violation> {
        let (Some(checkpoint), Some(state)) = (self.committed.last(), state) else {
            return Ok(RestorePoint::default());
        };
        let phase = state.phase as usize;
        demand!(
            phase == checkpoint.phase,
            "line {} goes on in phase {phase}, and was cut before {}",
            checkpoint.number,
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
        demand!(
            set_flags(&state.sync_state) == set_flags(&expected)
                && state.sync_state.counters == expected.counters,
            "line {} has {:?}, and there were {expected:?}",
            checkpoint.number,
            state.sync_state
        );
        Ok(RestorePoint {
            number: checkpoint.number,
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

    const ADDRESS: Address = Address {
        page: PageNumber(2),
        offset: 9,
    };

    fn snapshot(value: u8) -> Snapshot {
        let mut snapshot = Snapshot::default();
        snapshot.values.stored(ADDRESS, value);
        snapshot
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
        assert!(
            model.on_committed(CommitNumber(1), (0, 2)).is_err(),
            "no such cut"
        );
        let mut model = CheckpointModel {
            latest: CommitNumber(0),
            ..model
        };
        assert_eq!(model.on_committed(CommitNumber(1), (0, 1)), Ok(()));
        let check = |value| model.check(ADDRESS.page, Some(&page(value)), None, "here");
        assert_eq!(check(1), Ok(()));
        assert!(check(2).is_err());
        assert!(model.check(ADDRESS.page, None, None, "here").is_err());
        assert_eq!(
            model.check(ADDRESS.page, Some(&page(7)), Some(ADDRESS), "here"),
            Ok(()),
            "a byte that is raced for may be anything"
        );
    }

    #[test]
    fn power_loss_discards_later_checkpoints() {
        let mut model = CheckpointModel::default();
        model.begin_checkpoint((0, 1), 1);
        for number in [3, 5] {
            assert_eq!(model.on_committed(CommitNumber(number), (0, 1)), Ok(()));
        }
        assert!(
            model.on_committed(CommitNumber(5), (0, 1)).is_err(),
            "ascending"
        );
        model.on_server_restart(CommitNumber(4));
        assert_eq!(model.latest(), Some(CommitNumber(3)));
        model.on_server_restart(CommitNumber(0));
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
        assert_eq!(model.on_committed(CommitNumber(1), (0, 1)), Ok(()));
        let state = |flag, phase| TeamCheckpointState {
            phase,
            sync_state: SyncState {
                flags: BTreeMap::from([(SyncId(5), flag)]),
                counters: BTreeMap::from([(SyncId(6), 4)]),
            },
        };
        assert_eq!(
            model.restore_point(Some(state(1, 3))).map(|it| it.phase),
            Ok(3)
        );
        assert!(model.restore_point(Some(state(0, 3))).is_err());
        assert!(model.restore_point(Some(state(1, 2))).is_err());
    }
}
