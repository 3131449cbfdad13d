//! The end of a connection that the page server closes, so that its last word arrives.
//!
//! ```text
//!   flush what is queued ──► shut down our side ──► read and discard ──► the peer closes, or
//!        │                                                               nobody waits any more
//!        └─ Unix socket: closed here, the kernel keeps what was sent
//! ```
//!
//! A TCP socket that is closed while input is unread is reset, and a reset destroys what the peer
//! has not received. Requests that are under way are the rule, so they are read although nobody
//! will answer them.

use std::time::{Duration, Instant};

use plurix_protocol::ConnectionId;
use rustix::event::{PollFd, Timespec, poll};
use rustix::io::Errno;

use super::Peers;
use super::peer::{Peer, Stage, mark_awake, prepare_sleep};

/// How long all peers together may take at the page server's end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Reads of one connection at a time, so that a peer that never stops sending holds nobody up.
const DISCARDS_MAX: usize = 4;

impl Peers {
    /// Whether the connection is served: what it said before it was told to go changes nothing.
    pub(crate) fn is_open(&self, id: ConnectionId) -> bool {
        let peer = self.peers.get(&id);
        peer.is_some_and(|peer| matches!(peer.stage, Stage::Open))
    }

    /// Closes the connection once what is queued has arrived.
    pub(crate) fn close(&mut self, id: ConnectionId) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.start_close();
            self.hot.retain(|hot| *hot != id);
            self.advance_close(id);
        }
    }

    /// Goes on with the end of a connection.
    pub(super) fn advance_close(&mut self, id: ConnectionId) {
        let flushed = self.flush(id);
        if let Some(peer) = self.peers.get_mut(&id)
            && (flushed.is_err() || !peer.advance_close())
        {
            self.remove(id);
        }
    }

    /// Stops accepting and closes all connections. Who takes too long is cut off.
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

    /// Begins the end of a connection that was not let in, over TCP; returns whether it is one. It has no
    /// more time than it has for the handshake.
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

    /// Does what can be done without waiting; returns whether anything is left.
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

/// Waits until something can be done; returns whether that makes sense.
fn wait(closing: &[Peer], limit: Duration) -> bool {
    let mut poll_fds: Vec<PollFd<'_>> = closing
        .iter()
        .map(|peer| PollFd::new(&peer.connection, peer.connection.interest()))
        .collect();
    let limit = Timespec::try_from(limit).expect("less than a minute");
    if !prepare_sleep(closing.iter()) {
        return true;
    }
    let woken = poll(&mut poll_fds, Some(&limit));
    mark_awake(closing.iter());
    matches!(woken, Ok(_) | Err(Errno::INTR))
}
