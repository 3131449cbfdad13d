//! Oracles for teams. Each checks one property of shared memory, locks, barriers or counters, and
//! reports its first violation within an epoch.

pub(super) mod barriers;
pub(super) mod checkpoints;
pub(super) mod coherence;
pub(super) mod counters;
pub(super) mod determinants;
pub(super) mod injected_race;
pub(super) mod liveness;
pub(super) mod locks;
pub(super) mod progress;
pub(super) mod rejections;
pub(super) mod replay;
pub(super) mod results;
pub(super) mod shards;
pub(super) mod values;

use std::collections::BTreeMap;

use plurix_wire::SyncId;

use super::script::{Address, InjectedRace};
use barriers::Barriers;
use checkpoints::{RestorePoint, Snapshot};
use coherence::Coherence;
use counters::Counters;
use injected_race::InjectedRaceOracle;
use locks::Locks;
use values::Values;

/// The stateful oracles of one epoch.
#[derive(Debug)]
pub(super) struct Oracles {
    pub(super) values: Values,
    pub(super) locks: Locks,
    pub(super) barriers: Barriers,
    pub(super) coherence: Coherence,
    pub(super) counters: Counters,
    /// The current value of each flag.
    pub(super) flags: BTreeMap<SyncId, u64>,
    pub(super) injected_race: InjectedRaceOracle,
}

impl Oracles {
    /// Creates the oracles for an epoch that starts from `start`.
    pub(super) fn new(race: Option<InjectedRace>, workers: usize, start: &RestorePoint) -> Self {
        Self {
            values: start.snapshot.values.clone(),
            locks: Locks::default(),
            barriers: Barriers::new(workers, start.phase),
            coherence: Coherence::default(),
            counters: start.snapshot.counters.clone(),
            flags: start.snapshot.flags.clone(),
            injected_race: InjectedRaceOracle::new(race),
        }
    }

    /// Returns the reference state at a barrier where all workers have arrived.
    pub(super) fn snapshot(&self, raced: Option<Address>) -> Snapshot {
        Snapshot {
            values: self.values.clone(),
            counters: self.counters.clone(),
            flags: self.flags.clone(),
            raced,
        }
    }
}
