//! What stations say to each other about sequential pages.

use serde::{Deserialize, Serialize};

use super::{PageRange, Pages};
use crate::RankSet;
use crate::ids::{Interval, Rank};

/// About sequential pages. What is asked carries the sender's interval, as of weak pages; all else is said in the
/// interval of the question that it follows from.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum SequentialMessage {
    /// A station wants pages. Whoever does not own them passes this on.
    Request(PageRequest),
    /// Copies of pages that were wanted, to load from.
    ReadCopies(Pages),
    /// Copies of pages that the receiver had, and will need again behind the next barrier.
    Push(Pages),
    /// The receiver owns pages that it wanted.
    Grant(Grant),
    /// The receiver's copies are out of date from now on: the `new_owner` wants to store.
    Invalidate {
        /// The pages.
        range: PageRange,
        /// Who is to be told when they are gone.
        new_owner: Rank,
    },
    /// The sender has no copies of these pages any more.
    InvalidateAck(PageRange),
}

impl SequentialMessage {
    /// The interval of the question, if this is one.
    #[must_use]
    pub fn interval(&self) -> Option<Interval> {
        match self {
            Self::Request(request) => Some(request.interval),
            _ => None,
        }
    }
}

/// A wish for pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PageRequest {
    /// The interval in which they will come.
    pub interval: Interval,
    /// Who wants them.
    pub requester: Rank,
    /// The pages.
    pub range: PageRange,
    /// To own them and store; else to load.
    pub is_write: bool,
}

/// Pages change their owner.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct Grant {
    /// The pages, with their bytes if they were [`Attached`](GrantContent::Attached).
    pub pages: Pages,
    /// What the receiver is to find in them.
    pub content: GrantContent,
    /// Who has copies still, and tells the receiver when they are gone.
    pub copyset: RankSet,
}

/// Where the bytes of pages are that change their owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum GrantContent {
    /// Nobody has touched them: they are as in the recovery line that the team went on from, or else zero.
    Untouched,
    /// The receiver has copies.
    Cached,
    /// Here.
    Attached,
}
