//! What workers receive that nobody can foretell: who gets a lock next, and what a counter was. Stations that keep a log note
//! it, so that a phase which runs again receives the same.

use serde::{Deserialize, Serialize};

use crate::Error;
use crate::ids::SyncId;

/// Most receipts between two barriers that are kept. A phase that has more cannot be repeated.
pub const DETERMINANTS_MAX: usize = 1 << 16;

/// A worker has received something.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Determinant {
    /// Which one of the team.
    pub worker: u32,
    /// What.
    pub event: SyncEvent,
}

/// What a worker can receive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SyncEvent {
    /// A lock.
    Lock(SyncId),
    /// What a counter was before the worker's addition.
    Counter(SyncId, u64),
    /// Something that no order tells: the worker looks at memory that others may change at the same time.
    Race,
}

/// The receipts of all workers in one phase, in an order in which they can happen: a list for each barrier that they came before.
pub type PhaseDeterminants = Vec<Vec<Determinant>>;

/// What a station brings of its log to a team that begins.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeterminantLog {
    /// Those of the phases from the recovery line on. The last list of the last one is open: its barrier has not been passed.
    pub phases: Vec<PhaseDeterminants>,
    /// What its own workers have received behind that, and the coordinator has not told back.
    pub unconfirmed: Vec<Determinant>,
}

impl DeterminantLog {
    /// As they are brought to a barrier.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        postcard::to_allocvec(self).expect("lists of numbers can be encoded")
    }

    /// The orders that [`to_bytes`](Self::to_bytes) made these bytes of.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        postcard::from_bytes(bytes).map_err(Error::Message)
    }
}
