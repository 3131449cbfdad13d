//! One-line summaries of protocol messages for the trace. Page contents are omitted.

use std::fmt;

use plurix_wire::frame::Message;
use plurix_wire::message::peer::{
    FromCoordinator, Home, SequentialMessage, SnoopMessage, ToCoordinator, ToPeer, WeakMessage,
};
use plurix_wire::message::shards::{StoreRequest, StoreResponse};
use plurix_wire::message::team_checkpoint::TeamCheckpointRequest;
use plurix_wire::message::{PageRange, Request, StreamItem, ToLeader, ToStation, WriteBack};

use crate::oracle::CommitPoint;
use crate::trace::ShortIncarnation;

/// A message that can be summarized in the trace.
pub(crate) trait Summarize: Message {
    /// Writes a one-line summary of the message.
    fn fmt_summary(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result;
}

/// Displays the summary of a message. Costs nothing unless it is formatted.
pub(crate) struct MessageSummary<'a, M>(pub(crate) &'a M);

impl<M: Summarize> fmt::Display for MessageSummary<'_, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt_summary(f)
    }
}

impl Summarize for ToLeader {
    fn fmt_summary(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Request(sender, request) = self else {
            return fmt_session(self, f);
        };
        let (incarnation, generation) = (ShortIncarnation(sender.incarnation), sender.generation);
        let commit = match request {
            Request::Commit(commit) => commit,
            Request::Fetch {
                range, snapshot, ..
            } => {
                return write!(f, "{incarnation} fetch {} at {snapshot}", Range(*range));
            }
            Request::Evict { pages } => return write!(f, "{incarnation} evict {}", Ranges(pages)),
            Request::Stats(_) => return write!(f, "{incarnation} stats"),
            Request::WriteBack(WriteBack { through, writes }) => {
                return write!(f, "{incarnation} write-back through {through} {writes:?}");
            }
            other => return write!(f, "{incarnation} {other:?}"),
        };
        let (sequence, at) = (
            commit.sequence,
            CommitPoint::new(generation, commit.snapshot),
        );
        write!(f, "commit {incarnation}{sequence} at {at} reads")?;
        for read in &commit.reads {
            write!(f, " {}:{:x}", read.page, read.cache_lines.0)?;
        }
        write!(f, " writes {:?}", commit.writes)
    }
}

impl Summarize for ToStation {
    fn fmt_summary(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let batch = match self {
            Self::Batch(batch) => batch,
            Self::Welcome(welcome) => {
                let station = welcome.station;
                let incarnation = ShortIncarnation(welcome.incarnation);
                let (term, generation) = (welcome.term, welcome.generation);
                let (through, count) = (welcome.through, welcome.members.len());
                return write!(
                    f,
                    "welcome {station} as {incarnation}, {term} {generation}{through}, \
                     {count} members"
                );
            }
            Self::Rejected(reason) => return write!(f, "rejected: {reason}"),
            _ => return write!(f, "{self:?}"),
        };
        write!(f, "{} through {} [", batch.sequence, batch.through)?;
        for (index, item) in batch.items.iter().enumerate() {
            if index > 0 {
                f.write_str(", ")?;
            }
            fmt_item(item, f)?;
        }
        f.write_str(if batch.last { "]." } else { "]…" })
    }
}

impl Summarize for StoreRequest {
    fn fmt_summary(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Begin(id) => write!(f, "begin {id}"),
            Self::Pages(pages) => write!(f, "pages {}", Range(pages.range)),
            Self::Digests(digests) => {
                let ranges: Vec<_> = digests.iter().map(|it| it.range).collect();
                write!(f, "digests of {}", Ranges(&ranges))
            }
            Self::Read(shard, range) => write!(f, "read {} of {}", Range(*range), shard.id),
            other => write!(f, "{other:?}"),
        }
    }
}

impl Summarize for StoreResponse {
    fn fmt_summary(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pages(pages) => write!(f, "pages {}", Range(pages.range)),
            other => write!(f, "{other:?}"),
        }
    }
}

/// Returns whether `item` reports the outcome of a commit request.
pub(crate) fn is_commit_reply(item: &StreamItem) -> bool {
    matches!(
        item,
        StreamItem::Committed { .. } | StreamItem::Rejected { .. }
    )
}

impl Summarize for ToPeer {
    fn fmt_summary(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Weak(message) => fmt_weak(message, f),
            Self::Sequential(message) => fmt_sequential(message, f),
            Self::ToCoordinator(ToCoordinator::Arrive(arrive)) => {
                let (interval, weak) = (arrive.interval, &arrive.weak);
                write!(
                    f,
                    "arrive {interval}, wrote {}",
                    Ranges(&weak.write_notices)
                )?;
                write!(f, ", migrate {}", Ranges(&weak.migration_requests))?;
                write!(f, ", diffs {:?}", weak.diffs_sent)
            }
            Self::ToCoordinator(ToCoordinator::ReturnLocks {
                locks,
                write_notices,
            }) => {
                write!(f, "return locks {locks:?}, wrote {}", Ranges(write_notices))
            }
            Self::FromCoordinator(FromCoordinator::Release(release)) => {
                write!(f, "release {}, write notices", release.interval)?;
                for notice in &release.weak.write_notices {
                    write!(f, " {}", Range(notice.range))?;
                    if let Some(writer) = notice.sole_writer {
                        write!(f, " (sole writer {writer})")?;
                    }
                }
                write!(f, ", migrated {}", Homes(&release.weak.migrations))?;
                write!(f, ", diffs {:?}", release.weak.diffs_expected)
            }
            Self::FromCoordinator(FromCoordinator::Grant {
                locks,
                write_notices,
            }) => {
                let written = Ranges(write_notices);
                write!(f, "grant locks {locks:?}, write notices {written}")
            }
            Self::Snoop(SnoopMessage::Retransmit(pages)) => {
                write!(f, "retransmit {}", Range(pages.range))
            }
            other => write!(f, "{other:?}"),
        }
    }
}

fn fmt_weak(message: &WeakMessage, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match message {
        WeakMessage::Claim { interval, range } => {
            write!(f, "claim {} in {interval}", Range(*range))
        }
        WeakMessage::Claimed(homes) => write!(f, "claimed {}", Homes(homes)),
        WeakMessage::Fetch {
            interval,
            range,
            subscription,
        } => {
            write!(f, "fetch {} in {interval}", Range(*range))?;
            match subscription.pushes {
                0 => Ok(()),
                times => write!(f, ", subscribe to {times} pushes"),
            }
        }
        WeakMessage::Pages { pages, .. } if pages.bytes.is_empty() => {
            write!(f, "zero pages {}", Range(pages.range))
        }
        WeakMessage::Pages { pages, .. } => write!(f, "pages {}", Range(pages.range)),
        WeakMessage::Diffs(changes) => {
            write!(f, "diffs of {}: {:?}", changes.interval, changes.diffs)
        }
        WeakMessage::DiffAck(count) => write!(f, "diff ack {count}"),
    }
}

fn fmt_sequential(message: &SequentialMessage, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match message {
        SequentialMessage::Request(request) => {
            let (requester, range) = (request.requester, Range(request.range));
            let purpose = if request.is_write { "write" } else { "read" };
            write!(f, "{requester} requests {purpose} access to {range}")?;
            write!(f, " in {}", request.interval)
        }
        SequentialMessage::ReadCopies(pages) => write!(f, "read copies {}", Range(pages.range)),
        SequentialMessage::Push(pages) => write!(f, "push {}", Range(pages.range)),
        SequentialMessage::Grant(grant) => {
            let (range, content) = (Range(grant.pages.range), grant.content);
            let copies: Vec<u16> = grant.copyset.iter().map(|rank| rank.0).collect();
            write!(f, "grant {range}, {content:?}, copyset {copies:?}")
        }
        SequentialMessage::Invalidate { range, new_owner } => {
            write!(f, "invalidate {} for {new_owner}", Range(*range))
        }
        SequentialMessage::InvalidateAck(range) => {
            write!(f, "invalidate ack {}", Range(*range))
        }
    }
}

/// Displays the home assignments of page ranges.
struct Homes<'a>(&'a [Home]);

impl fmt::Display for Homes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("nothing");
        }
        for (index, home) in self.0.iter().enumerate() {
            let comma = if index > 0 { "," } else { "" };
            write!(f, "{comma}{} to {}", Range(home.range), home.rank)?;
        }
        Ok(())
    }
}

fn fmt_session(message: &ToLeader, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match message {
        ToLeader::Join(join) => match join.station {
            Some(station) => write!(f, "join as {station}"),
            None => f.write_str("join"),
        },
        ToLeader::Resume(resume) => {
            let incarnation = ShortIncarnation(resume.incarnation);
            let at = CommitPoint::new(resume.generation, resume.through);
            let pages = Ranges(&resume.pages);
            write!(f, "resume {incarnation} at {at} with {pages}")
        }
        ToLeader::TeamCheckpoint(_, TeamCheckpointRequest::Pages(pages)) => {
            write!(f, "publish {}", Range(pages.range))
        }
        ToLeader::StoreReport(report) => {
            f.write_str("report")?;
            (report.shards.iter()).try_for_each(|shard| write!(f, " {}", shard.id))?;
            (report.corrupt.iter()).try_for_each(|id| write!(f, " {id} (corrupt)"))
        }
        other => write!(f, "{other:?}"),
    }
}

/// Displays a page range as `p3` or `p3-p5`.
struct Range(PageRange);

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PageRange { first, count } = self.0;
        match count {
            0 | 1 => write!(f, "{first}"),
            _ => write!(f, "{first}-p{}", u64::from(first.0) + u64::from(count) - 1),
        }
    }
}

/// Displays a comma-separated list of page ranges.
struct Ranges<'a>(&'a [PageRange]);

impl fmt::Display for Ranges<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("no pages");
        }
        for (index, range) in self.0.iter().enumerate() {
            let comma = if index > 0 { "," } else { "" };
            write!(f, "{comma}{}", Range(*range))?;
        }
        Ok(())
    }
}

fn fmt_item(item: &StreamItem, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match item {
        StreamItem::Committed { sequence, number } => write!(f, "{sequence}={number}"),
        StreamItem::Rejected { sequence, .. } => write!(f, "{sequence} rejected"),
        StreamItem::Delta(delta) => write!(f, "delta {}", delta.number),
        StreamItem::Page(page) => write!(f, "page {} {}..{}", page.page, page.base, page.held_from),
        StreamItem::CacheLines(lines) => {
            write!(f, "cache lines {} {:?}", lines.number, lines.writes)
        }
        StreamItem::Invalidated(ranges) => write!(f, "invalidated {}", Ranges(ranges)),
        StreamItem::Recall(ranges) => write!(f, "recall {}", Ranges(ranges)),
        StreamItem::WriteBackAck => f.write_str("write-back ack"),
        StreamItem::Latest => f.write_str("latest"),
        StreamItem::Token => f.write_str("token"),
        StreamItem::Joined(member) => write!(f, "joined {}", ShortIncarnation(member.incarnation)),
        StreamItem::Left(incarnation) => write!(f, "left {}", ShortIncarnation(*incarnation)),
    }
}
