//! What stations say to each other about weak pages.

use serde::{Deserialize, Serialize};

use super::{PageRange, Pages};
use crate::diff::Diffs;
use crate::ids::{Interval, Rank};

/// About weak pages. What is asked carries the sender's interval: a station that is in the one before takes
/// it when it has come there.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum WeakMessage {
    /// Makes the sender home of those pages of the run that have none; to the run's manager.
    Claim {
        /// The sender's interval.
        interval: Interval,
        /// The pages, all with this manager.
        range: PageRange,
    },
    /// The homes of a run that was claimed.
    Claimed(Vec<Home>),
    /// Asks a home for pages.
    Fetch {
        /// The sender's interval, in which it will have the reply.
        interval: Interval,
        /// The pages.
        range: PageRange,
        /// What is to be sent of them later.
        subscription: Subscription,
    },
    /// Some of the pages that were asked for, or that are sent anew.
    Pages {
        /// The interval in which the receiver may load from them.
        interval: Interval,
        /// The pages.
        pages: Pages,
    },
    /// What the sender has changed in pages whose home the receiver is.
    Diffs(DiffBatch),
    /// All [`Changes`] of the receiver through this one, counted from 1, are in their pages.
    DiffAck(u64),
}

impl WeakMessage {
    /// The sender's interval, if it matters.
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

/// How a page that is out of date is sent anew, unasked, when a barrier has opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Subscription {
    /// So many times,
    pub pushes: u8,
    /// so many barriers after the one behind which it was out of date.
    pub delay: u8,
}

/// The home of a run of pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Home {
    /// The pages.
    pub range: PageRange,
    /// Who keeps them.
    pub rank: Rank,
}

/// Changed bytes on their way home.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct DiffBatch {
    /// The interval in which they were made.
    pub interval: Interval,
    /// The bytes.
    #[serde(skip)]
    pub diffs: Diffs,
}

/// What a station says of weak pages when it comes to a barrier.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct WeakArrival {
    /// Pages that it wrote and others may have copies of, ascending.
    pub write_notices: Vec<PageRange>,
    /// Those of them that it would be a better home for, ascending.
    pub migration_requests: Vec<PageRange>,
    /// How many [`Changes`] it has sent to each rank so far.
    pub diffs_sent: Vec<u64>,
}

/// What a station hears of weak pages when a barrier opens.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct WeakRelease {
    /// Pages written in the interval, ascending: all copies but a sole writer's are out of date.
    pub write_notices: Vec<WriteNotice>,
    /// Pages that move to their sole writer, ascending.
    pub migrations: Vec<Home>,
    /// How many [`Changes`] each rank has sent to the receiver so far.
    pub diffs_expected: Vec<u64>,
}

/// Pages that were written in an interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WriteNotice {
    /// The pages.
    pub range: PageRange,
    /// Who wrote them, if it was one alone.
    pub sole_writer: Option<Rank>,
}
