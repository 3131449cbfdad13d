//! Graceful close of a connection, which ensures that the page server's last message arrives.
//!
//! ```text
//!   flush the send queue ──► shut down writing ──► read and discard ──► the peer closes,
//!        │                                                              or a timeout expires
//!        └─ Unix socket: close now, because the kernel retains the sent data
//! ```
//!
//! Closing a TCP socket with unread input resets the connection, and a reset destroys the data that
//! the peer has not received yet. Requests are usually in flight, so they are read and discarded.

use std::time::{Duration, Instant};

use plurix_protocol::ConnectionId;
use rustix::event::{PollFd, Timespec, poll};
use rustix::io::Errno;

use super::Peers;
use super::peer::{Peer, Stage, mark_awake, prepare_sleep};

/// Total time allowed for closing all connections at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of consecutive reads from one connection, so that a peer that keeps sending
/// cannot stall the server.
const DISCARDS_MAX: usize = 4;

impl Peers {
    /// Returns whether the connection is open, as opposed to handshaking or closing. Messages
    /// received earlier on a closing connection have no effect.
    pub(crate) fn is_open(&self, id: ConnectionId) -> bool {
        let peer = self.peers.get(&id);
        peer.is_some_and(|peer| matches!(peer.stage, Stage::Open))
    }

    /// Closes the connection after its queued data has been delivered.
    pub(crate) fn close(&mut self, id: ConnectionId) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.start_close();
            self.hot.retain(|hot| *hot != id);
            self.advance_close(id);
        }
    }

    /// Advances the graceful close of a connection, and removes the connection when that is done.
    pub(super) fn advance_close(&mut self, id: ConnectionId) {
        let flushed = self.flush(id);
        if let Some(peer) = self.peers.get_mut(&id)
            && (flushed.is_err() || !peer.advance_close())
        {
            self.remove(id);
        }
    }

    /// Stops accepting and closes all connections gracefully. Drops those that exceed
    /// [`SHUTDOWN_TIMEOUT`].
    pub(crate) fn shut_down(self) {
        drop(self.listeners);
        let mut closing: Vec<Peer> = self.peers.into_values().collect();
        closing.retain(|peer| !peer.is_unauthenticated());
        closing.iter_mut().for_each(Peer::start_close);
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        loop {
            closing.retain_mut(Peer::advance_close);
            let left = deadline.saturating_duration_since(Instant::now());
            if closing.is_empty() || left.is_zero() || !wait(&closing, left) {
                return;
            }
        }
    }
}

impl Peer {
    fn start_close(&mut self) {
        if !matches!(self.stage, Stage::Closing { .. }) {
            self.stage = Stage::Closing {
                since: Instant::now(),
                is_flushed: false,
                is_unauthenticated: false,
            };
        }
    }

    /// Starts closing a connection that is still in its handshake; the handshake deadline continues
    /// to apply. Returns `true` if the connection was in its handshake and uses TCP, in which case
    /// the caller must close it gracefully.
    pub(super) fn start_rejection(&mut self) -> bool {
        let Stage::Handshaking { since, .. } = self.stage else {
            return false;
        };
        self.stage = Stage::Closing {
            since,
            is_flushed: false,
            is_unauthenticated: true,
        };
        !self.connection.is_local()
    }

    /// Advances the close without blocking. Returns `true` if it is not finished yet.
    fn advance_close(&mut self) -> bool {
        if let Stage::Closing { is_flushed, .. } = &mut self.stage
            && !*is_flushed
        {
            match self.connection.flush() {
                Ok(false) => {}
                Ok(true) if self.connection.is_local() => return false,
                Ok(true) => {
                    *is_flushed = true;
                    if self.connection.shutdown_write().is_err() {
                        return false;
                    }
                }
                Err(_) => return false,
            }
        }
        for _ in 0..DISCARDS_MAX {
            match self.connection.discard() {
                Ok(true) => {}
                Ok(false) => break,
                Err(_) => return false,
            }
        }
        true
    }
}

/// Waits at most `limit` until one of the connections is ready. Returns `false` if polling failed.
fn wait(closing: &[Peer], limit: Duration) -> bool {
    let connections = closing.iter().map(|peer| &peer.connection);
    let mut poll_fds = Vec::from_iter(connections.map(|it| PollFd::new(it, it.interest())));
    let limit = Timespec::try_from(limit).expect("the timeout is bounded");
    if !prepare_sleep(closing.iter()) {
        return true;
    }
    let woken = poll(&mut poll_fds, Some(&limit));
    mark_awake(closing.iter());
    matches!(woken, Ok(_) | Err(Errno::INTR))
}
