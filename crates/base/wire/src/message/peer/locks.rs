//! Messages between a lock's manager and the stations that use the lock, and the write notices that
//! travel with locks and flags.

use serde::{Deserialize, Serialize};

use super::PageRange;
use crate::ids::{Interval, Rank, SyncId};

/// A message to or from the manager of some locks.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum LockMessage {
    /// Requests a lock from its manager.
    Acquire(SyncId),
    /// Asks the holder to return a lock as soon as possible, because this rank waits for it.
    Revoke(SyncId, Rank),
    /// Returns locks to their manager.
    Return(LockBatch),
    /// Grants locks to the receiver.
    Grant(LockBatch),
}

/// Locks that have the same manager, and move together.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct LockBatch {
    /// The locks.
    pub locks: Vec<SyncId>,
    /// Set at the end of a hold window, to the station that has waited for it. That station also
    /// gets the locks that it has not requested, because it may need them next.
    pub successor: Option<Rank>,
}

/// The sender's knowledge of the *releases* of an interval. A station releases its stores when it
/// returns a lock or sets a flag, and numbers its releases from 1 in each interval.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Notices {
    /// The sender's interval. The barrier that ends it supersedes the notices.
    pub interval: Interval,
    /// A vector clock with the number of the latest known release of each station that has one.
    pub clock: Vec<(Rank, u32)>,
    /// The write notices that the receiver may lack, ordered by writer and release. Empty unless
    /// the message passes on locks or a flag.
    pub pages: Vec<ReleasedPages>,
}

/// Pages that a station has written, and whose homes have the changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReleasedPages {
    /// The station.
    pub writer: Rank,
    /// The number of its latest release that included the pages.
    pub release: u32,
    /// The pages.
    pub range: PageRange,
}
