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
//! Collapsed backlogs wait for pages in [`collapsed_backlog`](super::collapsed_backlog), and
//! checkpoints in [`pages`](super::pages). Log replay reads pages synchronously, because it serves
//! no stations.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use plurix_wire::message::peer::SERVED_PAGES_MAX;
use plurix_wire::message::team_checkpoint::TeamCheckpointRequest;
use plurix_wire::message::{FETCH_PAGES_MAX, Request, ToLeader};
use plurix_wire::{PageBytes, PageNumber};

use super::pages::Waiter;
use super::{Command, Leader, commit_token};
use crate::{ConnectionId, Time};

/// The queue of each connection whose next message is waiting for pages.
pub(super) type ParkedMessages = BTreeMap<ConnectionId, ParkedQueue>;

/// The parked messages of one connection.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct ParkedQueue {
    messages: VecDeque<ToLeader>,
    bytes: usize,
    /// Number of pages that the first message is still waiting for.
    missing: usize,
    /// The pages loaded so far for the first message, pinned against eviction.
    pinned_pages: Vec<Arc<PageBytes>>,
}

impl ParkedQueue {
    /// Returns `Some(true)` if a parked message ends the session, `Some(false)` if one only closes
    /// the connection, and `None` otherwise.
    pub(super) fn has_left(&self) -> Option<bool> {
        self.messages.iter().find_map(|message| match message {
            ToLeader::Request(_, Request::Leave) => Some(true),
            ToLeader::Request(_, Request::Disconnect) => Some(false),
            _ => None,
        })
    }
}

impl Leader {
    /// Handles a message, or parks it if it has to wait for pages.
    pub(super) fn handle_or_park(
        &mut self,
        now: Time,
        connection: ConnectionId,
        message: ToLeader,
    ) {
        if let ToLeader::Request(_, Request::WriteBack(_)) = message {
            // Parking a write-back could deadlock, because two stations may be waiting for each
            // other's pages.
            return self.message(now, connection, message);
        }
        if let Some(queue) = self.parked.get_mut(&connection) {
            queue.bytes += message_size(&message);
            queue.messages.push_back(message);
            if queue.bytes > self.settings.reply_bytes_max {
                // The station retransmits its unanswered requests after it reconnects.
                self.close(connection);
                self.on_closed(now, connection, false);
            } else if let Some(slot) = self.members.find_by_connection(connection) {
                self.members.record_contact(slot, now);
            }
            return;
        }
        match self.load_pages_for(connection, &message) {
            0 => self.message(now, connection, message),
            missing => {
                let queue = ParkedQueue {
                    bytes: message_size(&message),
                    messages: VecDeque::from([message]),
                    missing,
                    pinned_pages: Vec::new(),
                };
                self.parked.insert(connection, queue);
            }
        }
    }

    /// Requests the pages that `message` needs and that are not in memory. Returns their number.
    fn load_pages_for(&mut self, connection: ConnectionId, message: &ToLeader) -> usize {
        let waiter = Waiter::Connection(connection);
        match message {
            ToLeader::Request(_, Request::Commit(commit)) => {
                let pages = commit
                    .sent_writes()
                    .sections()
                    .map(|section| section.page());
                let missing = self.pages.load(pages, waiter);
                if commit.dirty.is_empty() {
                    return missing;
                }
                let Some(slot) = self.members.find_by_connection(connection) else {
                    return missing;
                };
                if self.members.get(slot).outcomes.is_decided(commit.sequence) {
                    // The station may be unable to write back this commit's data until it gets the
                    // reply.
                    return missing;
                }
                let dirty = commit.dirty.iter().map(|changed| changed.page);
                let dirty: Vec<_> = dirty
                    .filter(|page| !self.pages.is_exclusive_to(*page, slot))
                    .collect();
                missing + self.pages.load(dirty.into_iter(), waiter)
            }
            ToLeader::Request(_, Request::Fetch { range, .. }) if range.count > FETCH_PAGES_MAX => {
                0
            }
            ToLeader::Request(
                _,
                Request::Fetch {
                    range,
                    snapshot,
                    allow_follower_read,
                },
            ) => {
                let is_redirected = |page: &PageNumber| {
                    *allow_follower_read
                        && !self.is_invalidate_mode()
                        && self.is_unchanged_since(*page, *snapshot)
                };
                let pages: Vec<_> = range.pages().filter(|page| !is_redirected(page)).collect();
                self.pages.load(pages.into_iter(), waiter)
            }
            ToLeader::TeamCheckpoint(_, TeamCheckpointRequest::Load { range, .. })
                if range.count <= SERVED_PAGES_MAX =>
            {
                self.pages.load(range.pages(), waiter)
            }
            _ => 0,
        }
    }

    /// Installs a page that was read from disk, and resumes its waiters.
    pub(super) fn on_loaded(&mut self, now: Time, page: PageNumber, bytes: Arc<PageBytes>) {
        let waiters = self.pages.on_loaded(page, bytes);
        self.resume_waiters(now, page, waiters);
    }

    /// Resumes `waiters` now that `page` is available.
    pub(super) fn resume_waiters(&mut self, now: Time, page: PageNumber, waiters: Vec<Waiter>) {
        let waiters = waiters.into_iter();
        for waiter in waiters.filter(|waiter| *waiter != Waiter::Checkpoint) {
            let Some(bytes) = self.pages.contents(page) else {
                continue;
            };
            match waiter {
                Waiter::Connection(connection) => {
                    if let Some(queue) = self.parked.get_mut(&connection) {
                        queue.pinned_pages.push(bytes);
                        queue.missing = queue.missing.saturating_sub(1);
                        if queue.missing == 0 {
                            self.resume_parked(now, connection);
                        }
                    }
                }
                Waiter::Stream(slot) if self.members.is_occupied(slot) => {
                    self.members.get_mut(slot).pinned_pages.push(bytes);
                    self.make_urgent(slot);
                }
                Waiter::Token => self.token.pinned_pages.push(bytes),
                Waiter::Stream(_) | Waiter::Prefetch | Waiter::Checkpoint => {}
            }
        }
    }

    /// Handles a connection's parked messages until one of them has to wait for pages.
    fn resume_parked(&mut self, now: Time, connection: ConnectionId) {
        while let Some(queue) = self.parked.get_mut(&connection) {
            let Some(message) = queue.messages.pop_front() else {
                self.parked.remove(&connection);
                return;
            };
            let missing = self.load_pages_for(connection, &message);
            let Some(queue) = self.parked.get_mut(&connection) else {
                return;
            };
            if missing > 0 {
                queue.missing = missing;
                queue.messages.push_front(message);
                return;
            }
            queue.bytes -= message_size(&message);
            queue.pinned_pages.clear();
            self.message(now, connection, message);
        }
    }

    /// Closes a connection and drops its parked messages.
    pub(super) fn close(&mut self, connection: ConnectionId) {
        self.parked.remove(&connection);
        self.commands.push_back(Command::Close { connection });
    }
}

/// Returns the number of bytes that a parked message counts toward the queue limit.
fn message_size(message: &ToLeader) -> usize {
    let payload = match message {
        ToLeader::Request(_, request) => match request {
            Request::Commit(commit) => commit_token::commit_size(commit),
            Request::Evict { pages } => size_of_val(&pages[..]),
            _ => 0,
        },
        ToLeader::TeamCheckpoint(_, request) => match request {
            TeamCheckpointRequest::Pages(pages) => pages.bytes.len(),
            TeamCheckpointRequest::EndShard { state } => state.len(),
            TeamCheckpointRequest::Digests(entries) => {
                let digests = entries.iter().map(|pages| size_of_val(&pages.digests[..]));
                size_of_val(&entries[..]) + digests.sum::<usize>()
            }
            _ => 0,
        },
        ToLeader::Resume(resume) => size_of_val(&resume.pages[..]),
        _ => 0,
    };
    size_of::<ToLeader>() + payload
}
