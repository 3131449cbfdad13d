//! What the stations of one team say to each other: to the coordinator and back about barriers, locks, flags
//! and counters; directly about pages, in the way of each consistency model.
//!
//! A connection belongs to one team in one generation, so that nothing here needs to say which. On a
//! connection everything arrives in the order in which it was sent; between connections there is no
//! order, and `Interval`s make up for it.

mod determinants;
mod sequential;
mod snoop;
mod sync;
mod weak;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::PageRange;
use crate::Error;
use crate::diff::Diffs;
use crate::frame::Message;
use crate::ids::{Interval, PAGE_BYTES, PageBytes, PageNumber, Rank};
pub use determinants::{
    DETERMINANTS_MAX, Determinant, DeterminantLog, PhaseDeterminants, SyncEvent,
};
pub use sequential::{Grant, GrantContent, PageRequest, SequentialMessage};
pub use snoop::SnoopMessage;
pub use sync::{Arrive, FromCoordinator, Release, ToCoordinator};
pub use weak::{DiffBatch, Home, Subscription, WeakArrival, WeakMessage, WeakRelease, WriteNotice};

/// Most pages in one [`Pages`].
pub const SERVED_PAGES_MAX: u32 = 256;
/// Most stations in a team of real processes, of which each has a connection to each other one. The protocol itself has no such
/// bound, and thousands are simulated.
pub const TEAM_SIZE_MAX: u16 = 64;

/// The first words of a station that connects to another of its team, once hands are shaken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PeerHello {
    /// What names the team: it follows from the lives of all its stations.
    pub team: u64,
    /// The sender's place in it.
    pub rank: Rank,
}

/// Whether the station that was introduced to belongs to the same team.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PeerHelloAck(pub bool);

impl Message for PeerHello {}
impl Message for PeerHelloAck {}

/// From one station of a team to another.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToPeer {
    /// To whoever coordinates barriers, locks, flags and counters.
    ToCoordinator(ToCoordinator),
    /// From there.
    FromCoordinator(FromCoordinator),
    /// About weak pages.
    Weak(WeakMessage),
    /// About sequential pages.
    Sequential(SequentialMessage),
    /// About pages that go as datagrams.
    Snoop(SnoopMessage),
    /// The sender needs nothing of the receiver any more, and will not be asked for anything.
    Leave,
    /// The sender gives the team up.
    Abort,
    /// Shows the receiver's failure detector that the link works.
    Heartbeat,
}

impl From<ToCoordinator> for ToPeer {
    fn from(message: ToCoordinator) -> Self {
        Self::ToCoordinator(message)
    }
}

impl From<FromCoordinator> for ToPeer {
    fn from(message: FromCoordinator) -> Self {
        Self::FromCoordinator(message)
    }
}

impl ToPeer {
    /// The interval that the sender is in, if that matters: a station that is in the one before takes the message
    /// when it has come there.
    #[must_use]
    pub fn interval(&self) -> Option<Interval> {
        match self {
            Self::Weak(message) => message.interval(),
            Self::Sequential(message) => message.interval(),
            _ => None,
        }
    }

    /// The whole pages in the message, if it brings any.
    #[must_use]
    pub fn pages(&self) -> Option<&Pages> {
        match self {
            Self::Weak(WeakMessage::Pages { pages, .. })
            | Self::Sequential(
                SequentialMessage::ReadCopies(pages) | SequentialMessage::Push(pages),
            )
            | Self::Snoop(SnoopMessage::Retransmit(pages)) => Some(pages),
            Self::Sequential(SequentialMessage::Grant(grant)) => Some(&grant.pages),
            _ => None,
        }
    }

    /// The same, to be changed.
    pub fn pages_mut(&mut self) -> Option<&mut Pages> {
        match self {
            Self::Weak(WeakMessage::Pages { pages, .. })
            | Self::Sequential(
                SequentialMessage::ReadCopies(pages) | SequentialMessage::Push(pages),
            )
            | Self::Snoop(SnoopMessage::Retransmit(pages)) => Some(pages),
            Self::Sequential(SequentialMessage::Grant(grant)) => Some(&mut grant.pages),
            _ => None,
        }
    }

    /// Whether nobody but a worker of the receiver's can want this, who looks for it when he does: so nobody who computes need
    /// be disturbed.
    #[must_use]
    pub fn can_wait(&self) -> bool {
        matches!(
            self,
            Self::ToCoordinator(ToCoordinator::Arrive(_))
                | Self::Weak(WeakMessage::Pages { .. } | WeakMessage::DiffAck(_))
                | Self::Sequential(
                    SequentialMessage::InvalidateAck(_) | SequentialMessage::Push(_)
                )
        )
    }
}

impl From<SequentialMessage> for ToPeer {
    fn from(message: SequentialMessage) -> Self {
        Self::Sequential(message)
    }
}

impl From<WeakMessage> for ToPeer {
    fn from(message: WeakMessage) -> Self {
        Self::Weak(message)
    }
}

/// Consecutive pages as their home has them.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct Pages {
    /// The pages.
    pub range: PageRange,
    /// The pages' bytes, one page after the other; empty if they were never written.
    #[serde(skip)]
    pub bytes: Bytes,
}

impl Pages {
    pub(super) fn attach(&mut self, bytes: Bytes) -> Result<(), Error> {
        let expected_len = self.range.count as usize * PAGE_BYTES;
        if self.range.count > SERVED_PAGES_MAX || !(bytes.is_empty() || bytes.len() == expected_len)
        {
            return Err(Error::Invalid("pages with too many or too few bytes"));
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Each page with its bytes; `None` where they are all zero.
    pub fn iter(&self) -> impl Iterator<Item = (PageNumber, Option<&PageBytes>)> {
        let (pages, _) = self.bytes.as_chunks::<PAGE_BYTES>();
        let bytes = pages.iter().map(Some).chain(std::iter::repeat(None));
        self.range.pages().zip(bytes)
    }

    /// The bytes of some of the pages; none if they are all zero.
    ///
    /// # Panics
    /// If the run leaves that of the pages.
    #[must_use]
    pub fn bytes_of(&self, range: PageRange) -> &[u8] {
        if self.bytes.is_empty() {
            return &[];
        }
        let first = (range.first.0 - self.range.first.0) as usize;
        &self.bytes[first * PAGE_BYTES..][..range.count as usize * PAGE_BYTES]
    }

    /// Some of the pages.
    ///
    /// # Panics
    /// If the run leaves that of the pages.
    #[must_use]
    pub fn slice(&self, range: PageRange) -> Self {
        let bytes = self.bytes.slice_ref(self.bytes_of(range));
        Self { range, bytes }
    }
}

impl Message for ToPeer {
    fn attachments<'a>(&'a self, mut visit: impl FnMut(&'a [u8])) {
        match self {
            Self::Weak(WeakMessage::Diffs(batch)) => visit(batch.diffs.as_bytes()),
            _ => self
                .pages()
                .into_iter()
                .for_each(|pages| visit(&pages.bytes)),
        }
    }

    fn attach(&mut self, mut take: impl FnMut() -> Result<Bytes, Error>) -> Result<(), Error> {
        match self {
            Self::Weak(WeakMessage::Diffs(batch)) => batch.diffs = Diffs::parse(take()?)?,
            _ => {
                if let Some(pages) = self.pages_mut() {
                    pages.attach(take()?)?;
                }
            }
        }
        Ok(())
    }
}
