//! What stations say to the coordinator of their team, and what it says to them. Where pages are named, copies
//! of them are out of date; pages of a model without such copies are never named.

use serde::{Deserialize, Serialize};

use super::{Determinant, PageRange, WeakArrival, WeakRelease};
use crate::ids::{Interval, SyncId};
use crate::message::team_checkpoint::{BarrierKind, CheckpointBarrier};

/// To the coordinator.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToCoordinator {
    /// The sender's workers have all come to the barrier that ends this interval.
    Arrive(Arrive),
    /// The sender wants a lock.
    Acquire(SyncId),
    /// Locks come back, and what was written since they were last handed over.
    ReturnLocks {
        /// At first one that somebody else wants. He gets those as well that nobody does: he may need them next.
        locks: Vec<SyncId>,
        /// Pages written, ascending.
        write_notices: Vec<PageRange>,
    },
    /// Raises a flag, and what was written before that.
    SetFlag {
        /// The flag.
        flag: SyncId,
        /// To this, if it is not higher already.
        value: u64,
        /// Pages written, ascending.
        write_notices: Vec<PageRange>,
    },
    /// The sender waits until a flag is at least so high.
    WaitFlag {
        /// The flag.
        flag: SyncId,
        /// How high.
        min_value: u64,
    },
    /// Adds to a counter.
    FetchAdd {
        /// The counter.
        counter: SyncId,
        /// What to add, modulo 2⁶⁴.
        value: u64,
        /// Who adds, if the sender keeps a log: then the coordinator notes what that worker receives.
        worker: Option<u32>,
    },
    /// The sender's workers have received this, one thing after the other.
    LogDeterminants(Vec<Determinant>),
    /// The sender waits until so many receipts of this interval have been noted.
    AwaitDeterminants(u32),
}

/// From the coordinator.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum FromCoordinator {
    /// All have come: the next interval begins.
    Release(Release),
    /// Somebody else wants the lock: the receiver shall hand it back when it can.
    Revoke(SyncId),
    /// The receiver has these locks.
    Grant {
        /// One that it wanted, and others that came back with it.
        locks: Vec<SyncId>,
        /// Pages that others wrote since the receiver was last told, ascending.
        write_notices: Vec<PageRange>,
    },
    /// A flag is as high as the receiver wanted.
    FlagSet {
        /// The flag.
        flag: SyncId,
        /// How high it is.
        value: u64,
        /// Pages that others wrote since the receiver was last told, ascending.
        write_notices: Vec<PageRange>,
    },
    /// What a counter was before the receiver's addition. Additions are replied to in order.
    FetchAddResult(u64),
    /// Receipts of this interval that were noted since the receiver was last told. Comes before all by which its workers go on,
    /// and when there are as many as it waits for. Behind [`DETERMINANTS_MAX`](super::DETERMINANTS_MAX) of them one more is told.
    Determinants(Vec<Determinant>),
}

/// A station comes to a barrier.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Arrive {
    /// The interval that ends.
    pub interval: Interval,
    /// Whether the barrier may be a cut.
    pub kind: BarrierKind,
    /// What it brings to a reduction or broadcast, if there is one.
    pub contribution: Option<Vec<u8>>,
    /// Of weak pages.
    pub weak: WeakArrival,
}

/// A barrier opens.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Release {
    /// The interval that ends.
    pub interval: Interval,
    /// The barrier is a cut: memory as it opens is to become a recovery line.
    pub checkpoint: Option<CheckpointBarrier>,
    /// What each rank brought, if anybody brought anything.
    pub contributions: Vec<Option<Vec<u8>>>,
    /// Of weak pages.
    pub weak: WeakRelease,
}
