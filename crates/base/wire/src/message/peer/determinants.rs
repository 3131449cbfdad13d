//! Determinants for message logging.
//!
//! A determinant records the outcome of a nondeterministic event: which worker acquired a lock
//! next, or which value a counter returned. Stations log determinants so that a replayed phase
//! observes the same outcomes.

use serde::{Deserialize, Serialize};

use crate::Error;
use crate::ids::SyncId;

/// Maximum number of determinants logged between two barriers. A phase that exceeds it cannot be
/// replayed.
pub const DETERMINANTS_MAX: usize = 1 << 16;

/// The outcome of one nondeterministic event at a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Determinant {
    /// Index of the worker within the team.
    pub worker: u32,
    /// The event and its outcome.
    pub event: SyncEvent,
}

/// A nondeterministic event that a worker observes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SyncEvent {
    /// The worker acquired this lock.
    Lock(SyncId),
    /// The worker added to this counter and observed this previous value.
    Counter(SyncId, u64),
    /// The worker read memory that others may be modifying concurrently. No logged order can
    /// reproduce the result.
    Race,
}

/// The determinants of all workers in one phase, in a valid execution order, with one list per
/// barrier interval.
pub type PhaseDeterminants = Vec<Vec<Determinant>>;

/// The logged determinants that a station contributes when its team starts or recovers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeterminantLog {
    /// Determinants of each phase since the checkpoint. The last list of the last phase is
    /// incomplete, because its barrier has not been passed.
    pub phases: Vec<PhaseDeterminants>,
    /// Later determinants of this station's workers that the coordinator has not confirmed yet.
    pub unconfirmed: Vec<Determinant>,
}

impl DeterminantLog {
    /// Encodes the log as a barrier contribution.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("lists of integers always serialize")
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes).
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        postcard::from_bytes(bytes).map_err(Error::Message)
    }
}
