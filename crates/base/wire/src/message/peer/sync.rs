//! Synchronization messages between a team's stations and its coordinator: barriers, flags and
//! counters.

use serde::{Deserialize, Serialize};

use super::{Determinant, Notices, WeakArrival, WeakRelease};
use crate::ids::{Interval, Rank, SyncId};
use crate::message::team_checkpoint::{BarrierKind, CheckpointBarrier};

/// A synchronization request from a station to the coordinator.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToCoordinator {
    /// All of the sender's workers have reached the barrier that ends the current interval.
    Arrive(Arrive),
    /// All stations in the sender's subtree have reached that barrier. Goes to the sender's parent,
    /// and omits the stations that have sent [`Arrive`](Self::Arrive).
    Arrivals(Vec<(Rank, Arrive)>),
    /// Sets a flag and publishes the write notices for earlier writes.
    SetFlag {
        /// The flag to set.
        flag: SyncId,
        /// The new value. It is ignored if the flag's value is already higher.
        value: u64,
        /// The writes that precede the change.
        notices: Notices,
    },
    /// Waits until a flag reaches `min_value`.
    WaitFlag {
        /// The flag to wait for.
        flag: SyncId,
        /// The minimum value that ends the wait.
        min_value: u64,
    },
    /// Atomically adds to a counter and requests its previous value.
    FetchAdd {
        /// The counter to modify.
        counter: SyncId,
        /// The value to add, modulo 2⁶⁴.
        value: u64,
        /// The calling worker if message logging is enabled. The coordinator then logs the result
        /// as that worker's determinant.
        worker: Option<u32>,
    },
    /// Reports determinants of the sender's workers, in the order of their occurrence.
    LogDeterminants(Vec<Determinant>),
    /// Waits until the coordinator has logged this number of determinants in the current interval.
    AwaitDeterminants(u32),
}

impl ToCoordinator {
    /// Returns whether the message belongs to a barrier.
    #[must_use]
    pub fn is_arrival(&self) -> bool {
        matches!(self, Self::Arrive(_) | Self::Arrivals(_))
    }
}

/// A synchronization message from the coordinator to a station.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum FromCoordinator {
    /// All stations have reached the barrier, and the next interval begins.
    Release(Release),
    /// A flag has reached the value that the receiver was waiting for.
    FlagSet {
        /// The flag that was set.
        flag: SyncId,
        /// The flag's current value.
        value: u64,
        /// The writes that precede it.
        notices: Notices,
    },
    /// The counter's value before the receiver's addition. Replies are sent in request order.
    FetchAddResult(u64),
    /// Determinants of the current interval that the receiver has not been sent yet.
    ///
    /// The coordinator sends them before any message that unblocks the receiver's workers, and when
    /// an awaited count is reached. Beyond [`DETERMINANTS_MAX`](super::DETERMINANTS_MAX), only one
    /// more determinant is sent.
    Determinants(Vec<Determinant>),
}

/// A station's arrival at a barrier.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Arrive {
    /// The interval that the barrier ends.
    pub interval: Interval,
    /// Whether the barrier can be a checkpoint barrier.
    pub kind: BarrierKind,
    /// The station's contribution to a reduction or broadcast, if any.
    pub contribution: Option<Vec<u8>>,
    /// Barrier data of the weak consistency protocol.
    pub weak: WeakArrival,
}

/// The coordinator's release of a barrier.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Release {
    /// The interval that the barrier ends.
    pub interval: Interval,
    /// Set if the team must checkpoint its memory as of this barrier's release.
    pub checkpoint: Option<CheckpointBarrier>,
    /// Each rank's contribution to a reduction or broadcast. Empty if no rank contributed.
    pub contributions: Vec<Option<Vec<u8>>>,
    /// Whether the receiver passes the release on to its children.
    pub is_relayed: bool,
    /// Barrier data of the weak consistency protocol.
    pub weak: WeakRelease,
}
