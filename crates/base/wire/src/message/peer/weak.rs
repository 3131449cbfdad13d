//! Messages of the weak consistency protocol, home-based release consistency (HLRC).

use serde::{Deserialize, Serialize};

use super::{PageRange, Pages};
use crate::diff::Diffs;
use crate::ids::{Interval, Rank};

/// A message about weakly consistent pages.
///
/// A request carries the sender's interval. A receiver that is still in the previous interval
/// defers the request until it has advanced.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum WeakMessage {
    /// First-touch placement: asks the station that assigns homes for `range` (its manager) to make
    /// the sender the home of all pages in the range that have no home yet.
    Claim {
        /// The sender's barrier interval.
        interval: Interval,
        /// The pages that the sender asks to be the home of. The receiver must be the station that
        /// assigns homes for all of them.
        range: PageRange,
    },
    /// The reply to [`Claim`](Self::Claim): the home station of each requested page.
    Claimed(Vec<Home>),
    /// Requests pages from their home.
    Fetch {
        /// The sender's barrier interval, in which it will also receive the reply.
        interval: Interval,
        /// The requested pages.
        range: PageRange,
        /// The update pushes that the sender requests for these pages.
        subscription: Subscription,
    },
    /// Pages from their home, either in reply to a fetch or as an update push.
    Pages {
        /// The barrier interval in which the receiver may read the pages.
        interval: Interval,
        /// The page contents.
        pages: Pages,
    },
    /// The sender's diffs for pages whose home is the receiver.
    Diffs(DiffBatch),
    /// The sender has applied every [`DiffBatch`] from the receiver up to and including this one,
    /// counted from 1.
    DiffAck(u64),
}

impl WeakMessage {
    /// Returns the sender's barrier interval if the message carries one.
    #[must_use]
    pub fn interval(&self) -> Option<Interval> {
        match self {
            Self::Claim { interval, .. }
            | Self::Fetch { interval, .. }
            | Self::Pages { interval, .. } => Some(*interval),
            Self::Diffs(batch) => Some(batch.interval),
            Self::Claimed(_) | Self::DiffAck(_) => None,
        }
    }
}

/// A request that the home push a page after barriers that invalidate it, without another fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Subscription {
    /// Number of times to push the page.
    pub pushes: u8,
    /// Number of barriers between the one that invalidates the page and the push.
    pub delay: u8,
}

/// The home assignment of a page range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Home {
    /// The assigned pages.
    pub range: PageRange,
    /// The pages' home station.
    pub rank: Rank,
}

/// Diffs that a station sends to the pages' home.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct DiffBatch {
    /// The barrier interval in which the writes were made.
    pub interval: Interval,
    /// The encoded diffs.
    #[serde(skip)]
    pub diffs: Diffs,
}

/// Weak consistency data that a station sends when it arrives at a barrier.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct WeakArrival {
    /// Pages that the station wrote and that other stations may cache, in ascending order.
    pub write_notices: Vec<PageRange>,
    /// The written pages whose home should migrate to this station, in ascending order.
    pub migration_requests: Vec<PageRange>,
    /// The station's diffs for each home that has not acknowledged all of them.
    pub diffs: Vec<DiffCount>,
}

/// The total number of [`DiffBatch`] messages that one station has sent to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DiffCount {
    /// The sender.
    pub from: Rank,
    /// The home that receives them.
    pub to: Rank,
    /// Number of messages since the start of the membership epoch.
    pub count: u64,
}

/// Weak consistency data that a station receives with a barrier release.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct WeakRelease {
    /// Pages written in the interval, in ascending order. All their copies are stale, except that
    /// of a sole writer.
    pub write_notices: Vec<WriteNotice>,
    /// Pages whose home migrates to their sole writer, in ascending order.
    pub migrations: Vec<Home>,
    /// The diffs that the receiver waits for, and those of the stations that it relays to.
    pub diffs: Vec<DiffCount>,
}

/// A write notice for a range of pages that were written in an interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WriteNotice {
    /// The written pages.
    pub range: PageRange,
    /// The writing station, if there was only one.
    pub sole_writer: Option<Rank>,
}
