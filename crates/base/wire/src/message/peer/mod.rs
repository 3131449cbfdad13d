//! Messages between the stations of a team.
//!
//! Barriers, flags and counters go through the coordinator, and each lock through its manager.
//! Page messages go directly between stations and depend on the consistency model.
//!
//! A connection belongs to one team in one generation, so messages identify neither. Messages are
//! ordered within a connection but not across connections. Where that matters, they carry the
//! sender's `Interval`.

mod determinants;
mod locks;
mod sequential;
mod snoop;
mod sync;
mod weak;

use std::fmt;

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
pub use locks::{LockBatch, LockMessage, Notices, ReleasedPages};
pub use sequential::{Grant, GrantContent, PageRequest, SequentialMessage};
pub use snoop::SnoopMessage;
pub use sync::{Arrive, FromCoordinator, Release, ToCoordinator};
pub use weak::{
    DiffBatch, DiffCount, Home, Subscription, WeakArrival, WeakMessage, WeakRelease, WriteNotice,
};

/// Maximum number of pages in one [`Pages`] message.
pub const SERVED_PAGES_MAX: u32 = 256;
/// Maximum number of stations in a team of real processes, which is the number that a page server
/// admits by default. The protocol itself has no such limit.
pub const TEAM_SIZE_MAX: u16 = 1024;

/// The first message that a station sends to a team peer after the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PeerHello {
    /// Identifies the team. Derived from the incarnations of all its stations.
    pub team: u64,
    /// The sender's rank.
    pub rank: Rank,
}

/// The reply to [`PeerHello`]: `true` if both stations belong to the same team.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PeerHelloAck(pub bool);

impl Message for PeerHello {}
impl Message for PeerHelloAck {}

/// A message from one station of a team to another.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum ToPeer {
    /// A barrier, flag or counter request to the coordinator.
    ToCoordinator(ToCoordinator),
    /// A synchronization message from the coordinator.
    FromCoordinator(FromCoordinator),
    /// A message of the weak consistency protocol.
    Weak(WeakMessage),
    /// A message of the sequential consistency protocol.
    Sequential(SequentialMessage),
    /// A control message for pages that are sent as datagrams.
    Snoop(SnoopMessage),
    /// The sender has finished. It needs nothing more from the receiver and expects no further
    /// requests.
    Leave,
    /// The sender is aborting the team.
    Abort,
    /// Shows the receiver's failure detector that the link works.
    Heartbeat,
    /// A message to or from the manager of a lock.
    Lock(LockMessage, Notices),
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
    /// Returns the sender's barrier interval if the message carries one. A receiver that is still
    /// in the previous interval defers the message until it has passed the barrier.
    #[must_use]
    pub fn interval(&self) -> Option<Interval> {
        match self {
            Self::Weak(message) => message.interval(),
            Self::Sequential(message) => message.interval(),
            _ => None,
        }
    }

    /// Returns the write notices and the vector clock of a message for a lock or a flag.
    #[must_use]
    pub fn notices(&self) -> Option<&Notices> {
        match self {
            Self::Lock(_, notices)
            | Self::ToCoordinator(ToCoordinator::SetFlag { notices, .. })
            | Self::FromCoordinator(FromCoordinator::FlagSet { notices, .. }) => Some(notices),
            _ => None,
        }
    }

    /// Returns the full pages that the message carries, if any.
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

    /// Mutable version of [`pages`](Self::pages).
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

    /// Returns `true` if only the receiver's own workers can be waiting for this message. They poll
    /// for it when they need it, so a receiver that is computing need not be interrupted.
    #[must_use]
    pub fn can_wait(&self) -> bool {
        matches!(
            self,
            Self::ToCoordinator(ToCoordinator::Arrive(_) | ToCoordinator::Arrivals(_))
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

/// The contents of a contiguous range of pages.
#[derive(Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct Pages {
    /// The page numbers.
    pub range: PageRange,
    /// The concatenated page contents. Empty if the pages were never written.
    #[serde(skip)]
    pub bytes: Bytes,
}

/// Abbreviates the contents to a checksum. The model checker distinguishes states by this output.
impl fmt::Debug for Pages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let checksum = crc32fast::hash(&self.bytes);
        write!(f, "{:?} crc {checksum:08x}", self.range)
    }
}

impl Pages {
    pub(super) fn attach(&mut self, bytes: Bytes) -> Result<(), Error> {
        if self.range.count > SERVED_PAGES_MAX {
            return Err(Error::Invalid("too many pages in one message"));
        }
        if !bytes.is_empty() && bytes.len() != self.range.count as usize * PAGE_BYTES {
            return Err(Error::Invalid("page count does not match the attachment"));
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Iterates over the pages and their contents. The contents are `None` if the pages were never
    /// written.
    pub fn iter(&self) -> impl Iterator<Item = (PageNumber, Option<&PageBytes>)> {
        let (pages, _) = self.bytes.as_chunks::<PAGE_BYTES>();
        let bytes = pages.iter().map(Some).chain(std::iter::repeat(None));
        self.range.pages().zip(bytes)
    }

    /// Returns the contents of the pages in `range`, or an empty slice if they were never written.
    ///
    /// # Panics
    /// If `range` is not within `self.range`.
    #[must_use]
    pub fn bytes_of(&self, range: PageRange) -> &[u8] {
        if self.bytes.is_empty() {
            return &[];
        }
        let first = (range.first.0 - self.range.first.0) as usize;
        &self.bytes[first * PAGE_BYTES..][..range.count as usize * PAGE_BYTES]
    }

    /// Returns the pages in `range`, sharing the buffer.
    ///
    /// # Panics
    /// If `range` is not within `self.range`.
    #[must_use]
    pub fn slice(&self, range: PageRange) -> Self {
        let bytes = self.bytes.slice_ref(self.bytes_of(range));
        Self { range, bytes }
    }
}

impl Message for ToPeer {
    fn attachments<'a>(&'a self, mut visit: impl FnMut(&'a [u8])) {
        if let Self::Weak(WeakMessage::Diffs(batch)) = self {
            visit(batch.diffs.as_bytes());
        } else if let Some(pages) = self.pages() {
            visit(&pages.bytes);
        }
    }

    fn attach(&mut self, mut take: impl FnMut() -> Result<Bytes, Error>) -> Result<(), Error> {
        if let Self::Weak(WeakMessage::Diffs(batch)) = self {
            batch.diffs = Diffs::parse(take()?)?;
        } else if let Some(pages) = self.pages_mut() {
            pages.attach(take()?)?;
        }
        Ok(())
    }
}
