//! What is said while its pages are on disk: it is set aside, with all that follows on the same connection,
//! and handled when the pages are there.
//!
//! ```text
//!   message ──all its pages are in memory──────────────────────────▶ handled
//!      └─ some are on disk ─▶ first in the queue ──they have come──▶ handled, then those behind it
//!   later messages of the connection ─▶ behind it
//!   the connection ends ─▶ the queue is dropped, as if the network had lost it
//! ```
//!
//! **Invariants**
//! 1. The messages of a connection are handled in their order, each with its pages in memory. So a leader
//!    with pages on disk does what one without does whose network is slower, and answers come in the same
//!    order.
//! 2. Nobody waits for the pages of another. One case is left: a commit that has waited for the token, and
//!    whose pages left memory meanwhile, is still decided before later ones.
//! 3. What has come for somebody who waits for more stays: whoever waits holds it, and pages that somebody
//!    holds are not evicted. A page that was changed meanwhile, written and evicted is asked for again.
//!
//! One message of a connection waits for pages at a time, so that the disk serves all connections in turn.
//! Lines of a collapsed backlog wait in [`stale`](super::stale), pages of a checkpoint in
//! [`pages`](super::pages). The replay of a log has nobody to serve meanwhile, and reads what it needs at
//! once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use plurix_wire::message::peer::SERVED_PAGES_MAX;
use plurix_wire::message::team_checkpoint::TeamCheckpointRequest;
use plurix_wire::message::{FETCH_PAGES_MAX, Request, ToLeader};
use plurix_wire::{PageBytes, PageNumber};

use super::pages::Waiter;
use super::{Command, Leader, commit_token};
use crate::{ConnectionId, Time};

/// What was said on connections whose next message waits for pages.
pub(super) type ParkedMessages = BTreeMap<ConnectionId, ParkedQueue>;

/// What was said on one of them.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct ParkedQueue {
    messages: VecDeque<ToLeader>,
    bytes: usize,
    /// How many pages the first one still waits for,
    missing: usize,
    /// and those that have come.
    pinned_pages: Vec<Arc<PageBytes>>,
}

impl ParkedQueue {
    /// Whether the station is gone for good, if it has said so or the opposite.
    pub(super) fn has_left(&self) -> Option<bool> {
        self.messages.iter().find_map(|message| match message {
            ToLeader::Request(_, Request::Leave) => Some(true),
            ToLeader::Request(_, Request::Disconnect) => Some(false),
            _ => None,
        })
    }
}

impl Leader {
    /// Handles a message, or sets it aside.
    pub(super) fn handle_or_park(
        &mut self,
        now: Time,
        connection: ConnectionId,
        message: ToLeader,
    ) {
        if let ToLeader::Request(_, Request::WriteBack(_)) = message {
            // Others may wait for it, and this station for others.
            return self.message(now, connection, message);
        }
        if let Some(queue) = self.parked.get_mut(&connection) {
            queue.bytes += message_size(&message);
            queue.messages.push_back(message);
            if queue.bytes > self.settings.reply_bytes_max {
                // A station says again what was not answered.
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

    /// Asks for the pages that a message needs and that are on disk; returns how many that are.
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
                    // What it has changed may be missing here until it is answered.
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

    /// A page has come from disk: whoever waits for it goes on.
    pub(super) fn on_loaded(&mut self, now: Time, page: PageNumber, bytes: Arc<PageBytes>) {
        let waiters = self.pages.on_loaded(page, bytes);
        self.resume_waiters(now, page, waiters);
    }

    /// A page is here: those who wait for it go on.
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

    /// Handles what was set aside of a connection, up to the next message that has to wait.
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

    /// Ends a connection; what was set aside of it is not handled any more.
    pub(super) fn close(&mut self, connection: ConnectionId) {
        self.parked.remove(&connection);
        self.commands.push_back(Command::Close { connection });
    }
}

/// What a message counts for while it waits.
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
