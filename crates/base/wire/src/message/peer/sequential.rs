//! Messages of the sequential consistency protocol.

use serde::{Deserialize, Serialize};

use super::{PageRange, Pages};
use crate::RankSet;
use crate::ids::{Interval, Rank};

/// A message about sequentially consistent pages.
///
/// A request carries the sender's interval. All other messages belong to the interval of the
/// request that caused them.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum SequentialMessage {
    /// Requests pages. A receiver that does not own them forwards the request.
    Request(PageRequest),
    /// Read-only copies of requested pages.
    ReadCopies(Pages),
    /// Update push: new copies of pages that the receiver had cached and will need again after the
    /// next barrier.
    Push(Pages),
    /// Transfers ownership of requested pages to the receiver.
    Grant(Grant),
    /// Invalidates the receiver's copies because `new_owner` is about to write.
    Invalidate {
        /// The pages to invalidate.
        range: PageRange,
        /// The station that expects the acknowledgment.
        new_owner: Rank,
    },
    /// Confirms that the sender has invalidated its copies of these pages.
    InvalidateAck(PageRange),
}

impl SequentialMessage {
    /// Returns the sender's barrier interval if the message is a request.
    #[must_use]
    pub fn interval(&self) -> Option<Interval> {
        match self {
            Self::Request(request) => Some(request.interval),
            _ => None,
        }
    }
}

/// A request for read copies or ownership of pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PageRequest {
    /// The barrier interval in which the requester will receive the pages.
    pub interval: Interval,
    /// The requesting station.
    pub requester: Rank,
    /// The requested pages.
    pub range: PageRange,
    /// `true` to request ownership for writing, `false` to request read copies.
    pub is_write: bool,
}

/// A transfer of page ownership.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct Grant {
    /// The pages, which include their contents only for [`GrantContent::Attached`].
    pub pages: Pages,
    /// Where the new owner gets the page contents.
    pub content: GrantContent,
    /// The stations that still have read copies. Each sends the new owner an invalidation
    /// acknowledgment.
    pub copyset: RankSet,
}

/// The source of the page contents in an ownership transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum GrantContent {
    /// No station has accessed the pages. They are as in the checkpoint that the team resumed from,
    /// or zero if there is none.
    Untouched,
    /// The receiver already has valid copies.
    Cached,
    /// The contents are attached to the grant.
    Attached,
}
