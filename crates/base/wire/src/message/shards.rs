//! Messages of the shard stores, which hold the pages of team checkpoints.
//!
//! A *shard* is the immutable set of pages that one station contributes to one checkpoint. Every
//! page server runs a *shard store*. Page data travels directly between stations and stores. The
//! leader only logs the [manifest](crate::team_manifest) and learns from periodic reports which
//! store holds which shard, as the master of GFS does (Ghemawat, Gobioff and Leung, SOSP 2003).
//!
//! ```text
//!   station ── StoreRequest ──► shard store ── StoreReport ──► leader
//!           ◄─ StoreResponse ──             ◄─ StoreOrders ───
//! ```

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::PageRange;
use super::peer::{Pages, SERVED_PAGES_MAX};
use crate::Error;
use crate::digest::Digest;
use crate::frame::Message;
use crate::ids::{HostId, PageNumber, Rank, TeamId, Term};

/// Identifies a shard by the checkpoint and the station that produced it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ShardId {
    /// The team that was checkpointed.
    pub team: TeamId,
    /// The team's membership epoch.
    pub epoch: u64,
    /// Ordinal of the checkpoint barrier within the epoch.
    pub ordinal: u32,
    /// Rank of the station.
    pub rank: Rank,
}

impl ShardId {
    /// Returns the term of the leader that started the shard's membership epoch.
    #[must_use]
    pub fn term(self) -> Term {
        Term(self.epoch >> 32)
    }

    /// Parses the output of [`Display`](fmt::Display).
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split('-');
        let id = Self {
            team: TeamId(u64::from_str_radix(fields.next()?, 16).ok()?),
            epoch: u64::from_str_radix(fields.next()?, 16).ok()?,
            ordinal: fields.next()?.parse().ok()?,
            rank: Rank(fields.next()?.parse().ok()?),
        };
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (team, rank) = (self.team.0, self.rank.0);
        write!(f, "{team:x}-{:x}-{}-{rank}", self.epoch, self.ordinal)
    }
}

/// Identifies a shard and its contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ShardRef {
    /// The shard's id.
    pub id: ShardId,
    /// Checksum of the shard's pages. It does not depend on their order or compression.
    pub checksum: u64,
}

/// The address of a shard store, which also identifies it. The empty address denotes the store of
/// a standalone leader, which is reached in the same way as that leader.
pub type StoreAddress = String;

/// A shard store that has a copy of a shard.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Holder {
    /// The store's address.
    pub address: StoreAddress,
    /// The store's host.
    pub host: HostId,
}

/// A page range with the digest of each page.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PageDigests {
    /// The pages that the digests describe.
    pub range: PageRange,
    /// One digest per page, in page order.
    pub digests: Vec<Digest>,
}

impl PageDigests {
    /// Iterates over the page numbers and their digests.
    pub fn iter(&self) -> impl Iterator<Item = (PageNumber, &Digest)> {
        self.range.pages().zip(&self.digests)
    }
}

/// A request to a shard store. Requests that have a response are answered in order, either as
/// documented or with [`StoreResponse::Failed`].
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum StoreRequest {
    /// Starts the upload of a shard, and cancels any unfinished upload on this connection.
    Begin(ShardId),
    /// Adds pages to the upload.
    Pages(Pages),
    /// Adds those pages to the upload that the store has snooped. The response is
    /// [`StoreResponse::Missing`].
    Digests(Vec<PageDigests>),
    /// Completes the upload. The response is [`StoreResponse::Stored`].
    Finish {
        /// Number of pages in the shard.
        pages: u64,
    },
    /// Cancels the unfinished upload, if any.
    Cancel,
    /// Checks the progress of the upload. The response is [`StoreResponse::Done`].
    Ping,
    /// Reads ranges of pages that the shard contains, with at most [`SERVED_PAGES_MAX`] pages in
    /// total. The response is [`StoreResponse::Pages`].
    Read(ShardRef, Vec<PageRange>),
    /// Lists the pages of a shard. The response is [`StoreResponse::Ranges`].
    Describe(ShardRef),
    /// Asks the store to have its shards copied elsewhere and to accept no new ones, until it is
    /// restarted. The response is [`StoreResponse::Done`].
    Drain,
    /// Asks for the store's data directory, from which a process on the same host can read shards
    /// itself. The response is [`StoreResponse::Directory`].
    Directory,
}

/// A shard store's response to a [`StoreRequest`].
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum StoreResponse {
    /// All earlier requests have succeeded.
    Done,
    /// The announced pages that the store has not snooped, in the order of the announcement.
    Missing(Vec<PageRange>),
    /// The shard is on disk and has this checksum.
    Stored(u64),
    /// The requested pages, with one entry for each range.
    Pages(Vec<Pages>),
    /// The pages of a shard, as ascending disjoint ranges.
    Ranges(Vec<PageRange>),
    /// The request, or the upload that it belongs to, failed with this error message.
    Failed(String),
    /// The absolute path of the store's data directory.
    Directory(String),
}

impl Message for StoreRequest {
    fn attachments<'a>(&'a self, mut visit: impl FnMut(&'a [u8])) {
        if let Self::Pages(pages) = self {
            visit(&pages.bytes);
        }
    }

    fn attach(&mut self, mut take: impl FnMut() -> Result<Bytes, Error>) -> Result<(), Error> {
        match self {
            Self::Pages(pages) => pages.attach(take()?),
            _ => Ok(()),
        }
    }
}

impl Message for StoreResponse {
    fn attachments<'a>(&'a self, mut visit: impl FnMut(&'a [u8])) {
        if let Self::Pages(ranges) = self {
            ranges.iter().for_each(|pages| visit(&pages.bytes));
        }
    }

    fn attach(&mut self, mut take: impl FnMut() -> Result<Bytes, Error>) -> Result<(), Error> {
        match self {
            Self::Pages(ranges) => ranges.iter_mut().try_for_each(|it| it.attach(take()?)),
            _ => Ok(()),
        }
    }
}

/// Groups `ranges` into the arguments of [`StoreRequest::Read`]s, and preserves their order.
pub fn group_into_reads(ranges: impl IntoIterator<Item = PageRange>) -> Vec<Vec<PageRange>> {
    let mut reads: Vec<Vec<PageRange>> = Vec::new();
    let mut room = 0;
    for range in ranges {
        for piece in range.chunks(SERVED_PAGES_MAX) {
            match reads.last_mut() {
                Some(read) if piece.count <= room => read.push(piece),
                _ => {
                    reads.push(vec![piece]);
                    room = SERVED_PAGES_MAX;
                }
            }
            room -= piece.count;
        }
    }
    reads
}

/// The complete state of a shard store, which it periodically sends to the leader. A store sends
/// its next report only after it has received the [`StoreOrders`] for the previous one.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct StoreReport {
    /// The store's address.
    pub address: StoreAddress,
    /// The store's host.
    pub host: HostId,
    /// The shards that are on disk and not known to be corrupt.
    pub shards: Vec<ShardRef>,
    /// The shards whose files are corrupt.
    pub corrupt: Vec<ShardId>,
    /// Total size of the shard files, in bytes.
    pub bytes: u64,
    /// Whether the last write failed with an I/O error, or for lack of disk space and none has been
    /// freed since. Other stores are then preferred for new copies.
    pub is_unwritable: bool,
    /// Whether the store has received [`StoreRequest::Drain`].
    pub is_draining: bool,
}

/// The leader's response to a [`StoreReport`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct StoreOrders {
    /// The shards to delete. The next report must not list them.
    pub delete: Vec<ShardId>,
    /// The shards to copy from other stores. An order is repeated until a report lists the shard.
    pub copy: Vec<CopyOrder>,
    /// The leader forgets a store that has not reported for this many milliseconds.
    pub failure_timeout_ms: u32,
}

/// An order to re-replicate a shard.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CopyOrder {
    /// The shard to copy.
    pub shard: ShardRef,
    /// The stores that have the shard.
    pub sources: Vec<StoreAddress>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PageNumber;

    #[test]
    fn short_ranges_share_a_read_and_long_ones_are_split() {
        let range = |first, count| PageRange::new(PageNumber(first), count);
        let reads = group_into_reads([range(0, 2), range(5, 1), range(10, 300), range(400, 3)]);
        let expected = [
            vec![range(0, 2), range(5, 1)],
            vec![range(10, 256)],
            vec![range(266, 44), range(400, 3)],
        ];
        assert_eq!(reads, expected);
    }

    #[test]
    fn shard_id_round_trips_through_text() {
        let id = ShardId {
            team: TeamId(0x2000),
            epoch: 3 << 32 | 10,
            ordinal: 17,
            rank: Rank(2),
        };
        assert_eq!(id.to_string(), "2000-30000000a-17-2");
        assert_eq!(ShardId::parse(&id.to_string()), Some(id));
        assert_eq!(id.term(), Term(3));
        for invalid in ["", "1-2-3", "1-2-3-4-5", "01-2-3-4", "1-2-3-x"] {
            assert_eq!(ShardId::parse(invalid), None, "{invalid}");
        }
    }
}
