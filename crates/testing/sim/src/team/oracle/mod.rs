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

use super::script::InjectedRace;
use barriers::Barriers;
use checkpoints::{RestorePoint, Snapshot};
use coherence::Coherence;
use injected_race::InjectedRaceOracle;
use locks::Locks;

/// The stateful oracles of one epoch.
#[derive(Debug)]
pub(super) struct Oracles {
    /// The reference memory, counters and flags.
    pub(super) state: Snapshot,
    pub(super) locks: Locks,
    pub(super) barriers: Barriers,
    pub(super) coherence: Coherence,
    pub(super) injected_race: InjectedRaceOracle,
}

impl Oracles {
    /// Creates the oracles for an epoch that starts from `start`.
    pub(super) fn new(race: Option<InjectedRace>, workers: usize, start: &RestorePoint) -> Self {
        Self {
            state: Snapshot {
                raced: race.map(|race| race.address),
                ..Snapshot::clone(&start.snapshot)
            },
            locks: Locks::default(),
            barriers: Barriers::new(workers, start.phase),
            coherence: Coherence::default(),
            injected_race: InjectedRaceOracle::new(race),
        }
    }
}
