//! Parks a message whose pages are on disk until they are loaded. Later messages on the same
//! connection are parked with it.
//!
//! ```text
//!   message ──all of its pages are in memory──────────────────▶ handled
//!      └─ some are on disk ─▶ head of the queue ──loaded──────▶ handled, then the rest
//!   later messages on the connection ─▶ appended to the queue
//!   the connection closes ─▶ the queue is dropped, as if the network had lost it
//! ```
//!
//! **Invariants**
//! 1. The messages of a connection are handled in order, each with its pages in memory. A leader
//!    with pages on disk therefore behaves like an in-memory leader on a slower network, and
//!    replies in the same order.
//! 2. A connection never waits for another connection's pages. The one exception is a commit whose
//!    pages were evicted while it waited for the token, which is still decided before later
//!    commits.
//! 3. Loaded pages stay pinned while their message waits for further pages. A page that is
//!    modified, checkpointed and evicted in the meantime is requested again.
//!
//! Only one message per connection loads pages at a time, so connections share the disk fairly.
//! Collapsed backlogs wait for pages in their update streams, and checkpoints in the page table.
//! Log replay reads pages synchronously, because it serves no stations.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use plurix_wire::PageBytes;
use plurix_wire::message::team_checkpoint::TeamCheckpointRequest;
use plurix_wire::message::{FETCH_PAGES_MAX, Request, ToLeader};

use super::Sessions;
use crate::ConnectionId;
use crate::leader::context::Context;
use crate::leader::pages::Waiter;
use crate::leader::sequencer::{Sequencer, commit_size, load_dirty_pages};

/// The queue of each connection whose next message is waiting for pages.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct ParkedMessages(BTreeMap<ConnectionId, ParkedQueue>);

/// The parked messages of one connection.
#[derive(Debug, Clone, Default, Hash)]
struct ParkedQueue {
    messages: VecDeque<ToLeader>,
    bytes: usize,
    /// Number of pages that the first message is still waiting for.
    missing: usize,
    /// The pages loaded so far for the first message, pinned against eviction.
    pinned_pages: Vec<Arc<PageBytes>>,
}

impl ParkedMessages {
    /// Returns whether `message` must wait behind earlier messages on its connection.
    pub(crate) fn must_queue(&self, connection: ConnectionId, message: &ToLeader) -> bool {
        // Parking a write-back could deadlock, because two stations may be waiting for each other's
        // pages.
        self.0.contains_key(&connection)
            && !matches!(message, ToLeader::Request(_, Request::WriteBack(_)))
    }

    /// Parks a message that waits for `missing` further pages. Returns the size of the connection's
    /// queue in bytes.
    pub(crate) fn push(&mut self, from: ConnectionId, message: ToLeader, missing: usize) -> usize {
        let queue = self.0.entry(from).or_default();
        queue.missing += missing;
        queue.bytes += message_size(&message);
        queue.messages.push_back(message);
        queue.bytes
    }

    /// Pins a page that was loaded for a connection. Returns whether it was the last missing one.
    pub(crate) fn on_loaded(&mut self, connection: ConnectionId, bytes: Arc<PageBytes>) -> bool {
        self.0.get_mut(&connection).is_some_and(|queue| {
            queue.pinned_pages.push(bytes);
            queue.missing = queue.missing.saturating_sub(1);
            queue.missing == 0
        })
    }

    /// Removes and returns a connection's next message, unless it has to wait for pages.
    pub(crate) fn pop_ready(
        &mut self,
        connection: ConnectionId,
        sessions: &Sessions,
        sequencer: &Sequencer,
        cx: &mut Context,
    ) -> Option<ToLeader> {
        let queue = self.0.get_mut(&connection)?;
        let Some(message) = queue.messages.front() else {
            self.0.remove(&connection);
            return None;
        };
        queue.missing = Self::load_pages(connection, message, sessions, sequencer, cx);
        if queue.missing > 0 {
            return None;
        }
        queue.bytes -= message_size(message);
        queue.pinned_pages.clear();
        queue.messages.pop_front()
    }

    /// Drops a connection's messages. Returns `Some(true)` if one of them ends the session,
    /// `Some(false)` if one only closes the connection, and `None` otherwise.
    pub(crate) fn remove(&mut self, connection: ConnectionId) -> Option<bool> {
        let queue = self.0.remove(&connection)?;
        queue.messages.iter().find_map(|message| match message {
            ToLeader::Request(_, Request::Leave) => Some(true),
            ToLeader::Request(_, Request::Disconnect) => Some(false),
            _ => None,
        })
    }

    /// Requests the pages that `message` needs and that are not in memory. Returns their number.
    pub(crate) fn load_pages(
        connection: ConnectionId,
        message: &ToLeader,
        sessions: &Sessions,
        sequencer: &Sequencer,
        cx: &mut Context,
    ) -> usize {
        let waiter = Waiter::Connection(connection);
        match message {
            ToLeader::Request(_, Request::Commit(commit)) => {
                let mut missing = cx.pages.load(commit.sent_writes().pages(), waiter);
                // A retransmitted commit does not wait for its dirty pages to be recalled, because
                // the station may be unable to write them back until it gets the reply.
                if !commit.dirty.is_empty()
                    && let Some(slot) = sessions.find_by_connection(connection)
                    && !sequencer.outcomes(slot).is_decided(commit.sequence)
                {
                    let dirty = commit.dirty.iter().copied();
                    missing += load_dirty_pages(slot, dirty, waiter, &mut cx.pages);
                }
                missing
            }
            ToLeader::Request(_, Request::Fetch { range, .. })
                if range.count <= FETCH_PAGES_MAX =>
            {
                cx.pages.load(range.pages(), waiter)
            }
            _ => 0,
        }
    }
}

/// Returns the number of bytes that a parked message counts toward the queue limit.
fn message_size(message: &ToLeader) -> usize {
    let payload = match message {
        ToLeader::Request(_, Request::Commit(commit)) => commit_size(commit),
        ToLeader::Request(_, Request::Evict { pages }) => size_of_val(&pages[..]),
        ToLeader::TeamCheckpoint(_, request) => match request {
            TeamCheckpointRequest::Pages(pages) => pages.bytes.len(),
            TeamCheckpointRequest::EndShard(it) => it.state.len() + size_of_val(&it.ranges[..]),
            _ => 0,
        },
        ToLeader::Resume(resume) => size_of_val(&resume.pages[..]),
        _ => 0,
    };
    size_of::<ToLeader>() + payload
}
