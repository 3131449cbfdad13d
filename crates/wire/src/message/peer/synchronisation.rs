//! What stations say to the coordinator of their team, and what it says to them. Where pages are named, copies
//! of them are out of date; pages of a model without such copies are never named.

use serde::{Deserialize, Serialize};

use super::{PageRun, Receipt, WeakArrival, WeakRelease};
use crate::ids::{Interval, SyncId};
use crate::message::recovery_line::{Boundary, Cut};

/// To the coordinator.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToCoordinator {
    /// The sender's workers have all come to the barrier that ends this interval.
    Arrive(Arrive),
    /// The sender wants a lock.
    Acquire(SyncId),
    /// Locks come back, and what was written since they were last handed over.
    HandBack {
        /// At first one that somebody else wants. He gets those as well that nobody does: he may need them next.
        locks: Vec<SyncId>,
        /// Pages written, ascending.
        written: Vec<PageRun>,
    },
    /// Raises a flag, and what was written before that.
    Raise {
        /// The flag.
        flag: SyncId,
        /// To this, if it is not higher already.
        value: u64,
        /// Pages written, ascending.
        written: Vec<PageRun>,
    },
    /// The sender waits until a flag is at least so high.
    Await {
        /// The flag.
        flag: SyncId,
        /// How high.
        least: u64,
    },
    /// Adds to a counter.
    Add {
        /// The counter.
        counter: SyncId,
        /// What to add, modulo 2⁶⁴.
        value: u64,
        /// Who adds, if the sender keeps a log: then the coordinator notes what that worker receives.
        worker: Option<u32>,
    },
    /// The sender's workers have received this, one thing after the other.
    Note(Vec<Receipt>),
    /// The sender waits until so many receipts of this interval have been noted.
    AwaitNoted(u32),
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
        written: Vec<PageRun>,
    },
    /// A flag is as high as the receiver wanted.
    Raised {
        /// The flag.
        flag: SyncId,
        /// How high it is.
        value: u64,
        /// Pages that others wrote since the receiver was last told, ascending.
        written: Vec<PageRun>,
    },
    /// What a counter was before the receiver's addition. Additions are replied to in order.
    Added(u64),
    /// Receipts of this interval that were noted since the receiver was last told. Comes before all by which its workers go on,
    /// and when there are as many as it waits for. Behind [`RECEIPTS_MAX`](super::RECEIPTS_MAX) of them one more is told.
    Noted(Vec<Receipt>),
}

/// A station comes to a barrier.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Arrive {
    /// The interval that ends.
    pub interval: Interval,
    /// Whether the barrier may be a cut.
    pub boundary: Boundary,
    /// What it brings to a reduction or broadcast, if there is one.
    pub brings: Option<Vec<u8>>,
    /// Of weak pages.
    pub weak: WeakArrival,
}

/// A barrier opens.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Release {
    /// The interval that ends.
    pub interval: Interval,
    /// The barrier is a cut: memory as it opens is to become a recovery line.
    pub cut: Option<Cut>,
    /// What each rank brought, if anybody brought anything.
    pub brought: Vec<Option<Vec<u8>>>,
    /// Of weak pages.
    pub weak: WeakRelease,
}
