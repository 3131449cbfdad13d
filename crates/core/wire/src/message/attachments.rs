//! The bulk data of each message, which a [frame](crate::frame) carries after the serialized
//! fields so that it is not copied.

use bytes::Bytes;

use super::team_checkpoint::{TeamCheckpointRequest, TeamCheckpointResponse};
use super::{PageContent, Request, StreamItem, ToLeader, ToStation};
use crate::Error;
use crate::frame::Message;
use crate::write_set::WriteSet;

impl Message for ToLeader {
    fn attachments<'a>(&'a self, mut visit: impl FnMut(&'a [u8])) {
        match self {
            Self::Request(_, Request::Commit(commit)) => visit(commit.sent_writes().as_bytes()),
            Self::Request(_, Request::WriteBack(write_back)) => visit(write_back.writes.as_bytes()),
            Self::TeamCheckpoint(_, TeamCheckpointRequest::Pages(pages)) => visit(&pages.bytes),
            // No wildcard, so that the attachments of a new variant cannot be overlooked.
            Self::Request(
                _,
                Request::Fetch { .. }
                | Request::Evict { .. }
                | Request::Latest
                | Request::Durable { .. }
                | Request::Watch
                | Request::Token { .. }
                | Request::ReturnToken
                | Request::Heartbeat
                | Request::Leave
                | Request::Disconnect
                | Request::Stats(_),
            )
            | Self::TeamCheckpoint(..)
            | Self::Join(_)
            | Self::Resume(_)
            | Self::Status
            | Self::Shutdown
            | Self::Checkpoint
            | Self::Query(_)
            | Self::FollowerRead(_)
            | Self::ChangeServers { .. } => {}
        }
    }

    fn attach(&mut self, mut take: impl FnMut() -> Result<Bytes, Error>) -> Result<(), Error> {
        match self {
            Self::Request(_, Request::Commit(commit)) => attach(&mut commit.writes, take),
            Self::Request(_, Request::WriteBack(write_back)) => {
                attach(&mut write_back.writes, take)
            }
            Self::TeamCheckpoint(_, TeamCheckpointRequest::Pages(pages)) => pages.attach(take()?),
            _ => Ok(()),
        }
    }
}

impl Message for ToStation {
    fn attachments<'a>(&'a self, mut visit: impl FnMut(&'a [u8])) {
        let batch = match self {
            Self::Batch(batch) => batch,
            Self::TeamCheckpoint(TeamCheckpointResponse::Pages(pages)) => {
                return visit(&pages.bytes);
            }
            Self::FollowerPages(reply) => {
                let contents = reply.pages.iter().map(|page| &page.content);
                return contents
                    .filter_map(PageContent::bytes)
                    .for_each(|bytes| visit(bytes));
            }
            _ => return,
        };
        for item in &batch.items {
            match item {
                StreamItem::Delta(delta) => visit(delta.writes.as_bytes()),
                StreamItem::CacheLines(lines) => visit(lines.writes.as_bytes()),
                StreamItem::Page(page) => {
                    page.content
                        .bytes()
                        .into_iter()
                        .for_each(|bytes| visit(bytes));
                    for delta in &page.deltas {
                        visit(delta.writes.as_bytes());
                    }
                }
                StreamItem::Committed { .. }
                | StreamItem::Rejected { .. }
                | StreamItem::Invalidated(_)
                | StreamItem::Recall(_)
                | StreamItem::WriteBackAck
                | StreamItem::Latest
                | StreamItem::Token
                | StreamItem::Joined(_)
                | StreamItem::Left(_) => {}
            }
        }
    }

    fn attach(&mut self, mut take: impl FnMut() -> Result<Bytes, Error>) -> Result<(), Error> {
        let batch = match self {
            Self::Batch(batch) => batch,
            Self::TeamCheckpoint(TeamCheckpointResponse::Pages(pages)) => {
                return pages.attach(take()?);
            }
            Self::FollowerPages(reply) => {
                for page in &mut reply.pages {
                    if let PageContent::Bytes(bytes) = &mut page.content {
                        *bytes = take()?;
                    }
                }
                return Ok(());
            }
            _ => return Ok(()),
        };
        for item in &mut batch.items {
            match item {
                StreamItem::Delta(delta) => attach(&mut delta.writes, &mut take)?,
                StreamItem::CacheLines(lines) => attach(&mut lines.writes, &mut take)?,
                StreamItem::Page(page) => {
                    if let PageContent::Bytes(bytes) = &mut page.content {
                        *bytes = take()?;
                    }
                    for delta in &mut page.deltas {
                        attach(&mut delta.writes, &mut take)?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn attach(
    writes: &mut WriteSet,
    mut take: impl FnMut() -> Result<Bytes, Error>,
) -> Result<(), Error> {
    *writes = WriteSet::parse(take()?)?;
    Ok(())
}
