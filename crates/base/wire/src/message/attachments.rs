//! The bulk data of each message, which a [frame](crate::frame) carries after the serialized
//! fields so that it is not copied.

use bytes::Bytes;

use super::team_checkpoint::TeamCheckpointRequest;
use super::{PageContent, Request, StreamItem, ToLeader, ToStation};
use crate::Error;
use crate::frame::Message;
use crate::write_set::WriteSet;

/// The next attachment of a frame, or the reason why it cannot be read.
type Attachment = Result<Bytes, Error>;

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
            | Self::StoreReport(_)
            | Self::PinShards(_)
            | Self::AnnounceFinalBackup
            | Self::ChangeServers { .. } => {}
        }
    }

    fn attach(&mut self, mut take: impl FnMut() -> Result<Bytes, Error>) -> Result<(), Error> {
        match self {
            Self::Request(_, Request::Commit(commit)) => attach(&mut commit.writes, take),
            Self::Request(_, Request::WriteBack(back)) => attach(&mut back.writes, take),
            Self::TeamCheckpoint(_, TeamCheckpointRequest::Pages(pages)) => pages.attach(take()?),
            _ => Ok(()),
        }
    }
}

impl Message for ToStation {
    fn attachments<'a>(&'a self, mut visit: impl FnMut(&'a [u8])) {
        let Self::Batch(batch) = self else { return };
        for item in &batch.items {
            match item {
                StreamItem::Delta(delta) => visit(delta.writes.as_bytes()),
                StreamItem::CacheLines(lines) => visit(lines.writes.as_bytes()),
                StreamItem::Page(page) => {
                    if let Some(bytes) = page.content.bytes() {
                        visit(bytes);
                    }
                    for delta in &page.deltas {
                        visit(delta.writes.as_bytes());
                    }
                }
                StreamItem::Committed { .. }
                | StreamItem::Rejected { .. }
                | StreamItem::Invalidated(_)
                | StreamItem::Recall { .. }
                | StreamItem::WriteBackAck
                | StreamItem::Latest
                | StreamItem::Token
                | StreamItem::Joined(_)
                | StreamItem::Left(_) => {}
            }
        }
    }

    fn attach(&mut self, mut take: impl FnMut() -> Result<Bytes, Error>) -> Result<(), Error> {
        let Self::Batch(batch) = self else {
            return Ok(());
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

fn attach(writes: &mut WriteSet, take: impl FnOnce() -> Attachment) -> Result<(), Error> {
    *writes = WriteSet::parse(take()?)?;
    Ok(())
}
