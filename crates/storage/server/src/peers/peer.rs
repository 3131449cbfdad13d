//! The state of one connection of the page server: handshaking, open or closing.

use std::time::{Duration, Instant};

use plurix_net::handshake::{ClientKind, Progress, ServerHandshake};
use plurix_net::{Connection, NetError};
use plurix_wire::message::replication::ToServer;
use rustix::event::epoll::EventFlags;

use super::PeerEventKind;
use super::close_reason::CloseReason;

/// Maximum number of messages read from one connection at a time, for fairness.
const MESSAGES_PER_READ: usize = 64;
/// A connection that has not completed its handshake after this long is dropped.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of bytes by which a peer's send queue may grow once its socket is full.
const UNREAD_BYTES_MAX: usize = 1 << 20;
/// Like [`UNREAD_BYTES_MAX`], for another page server. Replication has its own, larger window, and
/// a leader that stopped reading on a saturated link would miss the acknowledgments that it needs
/// to remain leader.
const SERVER_UNREAD_BYTES_MAX: usize = 128 << 20;
/// A peer is disconnected if its send queue exceeds the limit for this long.
pub(super) const UNREAD_TIMEOUT: Duration = Duration::from_secs(30);

/// A message that takes longer than this to arrive is reported as a stall, because it delays the
/// heartbeats that are queued after it.
const SLOW_TRANSFER: Duration = Duration::from_millis(100);

/// A function that receives pending input on a connection.
pub(super) type ReceiveFn = fn(&mut Connection) -> Result<bool, NetError>;

/// One connection and its state.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) connection: Connection,
    /// The kind of peer, which is known after the handshake.
    pub(super) kind: ClientKind,
    /// When the partly received message from another page server began to arrive, or was last
    /// reported as slow.
    pub(super) in_transit: Option<Instant>,
    pub(super) stage: Stage,
    pub(super) send_state: SendState,
    /// The events that are currently registered with `epoll`.
    pub(super) interest: EventFlags,
}

/// Whether a connection accepts outgoing data.
#[derive(Debug)]
pub(super) enum SendState {
    Ready,
    /// The socket did not accept all queued data. `epoll` reports when it becomes writable.
    Blocked {
        /// Limit of the send queue. Only replies to a peer that keeps sending requests can exceed
        /// it.
        bytes_max: usize,
        /// When the send queue started to exceed `bytes_max`.
        since: Option<Instant>,
    },
    /// Sending has failed. Messages that the peer sent earlier are still processed.
    Broken,
}

#[derive(Debug)]
pub(super) enum Stage {
    Handshaking {
        handshake: ServerHandshake,
        since: Instant,
    },
    Open,
    /// The connection is being closed gracefully. See [`close`](super::close).
    Closing {
        since: Instant,
        /// Whether all data has been sent and the write side has been shut down.
        is_flushed: bool,
        /// Whether the connection never completed its handshake.
        is_unauthenticated: bool,
    },
}

/// Notifies all `peers` that this process is about to sleep. If a connection has pending work,
/// withdraws the notification and returns `false`.
pub(super) fn prepare_sleep<'a>(peers: impl Iterator<Item = &'a Peer> + Clone) -> bool {
    let may_sleep = peers.clone().all(|peer| peer.connection.prepare_sleep());
    if !may_sleep {
        mark_awake(peers);
    }
    may_sleep
}

/// Notifies all `peers` that this process is awake.
pub(super) fn mark_awake<'a>(peers: impl Iterator<Item = &'a Peer>) {
    peers.for_each(|peer| peer.connection.mark_awake());
}

impl Peer {
    pub(super) fn is_unauthenticated(&self) -> bool {
        match self.stage {
            Stage::Handshaking { .. } => true,
            Stage::Closing {
                is_unauthenticated, ..
            } => is_unauthenticated,
            Stage::Open => false,
        }
    }

    /// Returns whether reading from the peer is suspended because its send queue exceeds the limit.
    pub(super) fn is_throttled(&self) -> bool {
        let is_full = matches!(self.send_state, SendState::Blocked { since: Some(_), .. });
        is_full && matches!(self.stage, Stage::Open)
    }

    /// Returns the events that should be registered with `epoll`.
    pub(super) fn desired_interest(&self) -> EventFlags {
        let mut flags = EventFlags::empty();
        flags.set(EventFlags::IN, !self.is_throttled());
        let is_blocked = matches!(self.send_state, SendState::Blocked { .. });
        flags.set(EventFlags::OUT, is_blocked);
        flags
    }

    /// Records the result of a send: whether the queue was flushed completely, or `None` if the
    /// send failed.
    pub(super) fn update_send_state(&mut self, sent: Option<bool>) {
        let queued = self.connection.queued_bytes();
        match (sent, &mut self.send_state) {
            (None, state) => *state = SendState::Broken,
            (Some(true), state) => *state = SendState::Ready,
            (Some(false), SendState::Blocked { bytes_max, since }) => {
                *since = (queued > *bytes_max).then(|| since.unwrap_or_else(Instant::now));
            }
            (Some(false), state) => {
                let allowance = match self.kind {
                    ClientKind::Server => SERVER_UNREAD_BYTES_MAX,
                    _ => UNREAD_BYTES_MAX,
                };
                *state = SendState::Blocked {
                    bytes_max: queued + allowance,
                    since: None,
                };
            }
        }
    }

    /// Returns the reason to drop the connection, if one of its timeouts has expired.
    pub(super) fn check_timeout(&self, now: Instant) -> Option<CloseReason> {
        let (since, limit, reason) = match (&self.stage, &self.send_state) {
            (Stage::Handshaking { since, .. }, _) => {
                (since, HANDSHAKE_TIMEOUT, CloseReason::HandshakeTimeout)
            }
            (Stage::Closing { since, .. }, _) => {
                (since, HANDSHAKE_TIMEOUT, CloseReason::CloseTimeout)
            }
            (Stage::Open, SendState::Blocked { since, .. }) => {
                (since.as_ref()?, UNREAD_TIMEOUT, CloseReason::SendTimeout)
            }
            (Stage::Open, _) => return None,
        };
        (now.duration_since(*since) > limit).then_some(reason)
    }

    /// Returns `true` once per [`SLOW_TRANSFER`] while a single message keeps arriving.
    fn is_slow_transfer(&mut self) -> bool {
        if !self.connection.is_receiving() {
            return false;
        }
        let now = Instant::now();
        let since = self.in_transit.get_or_insert(now);
        let is_slow = now - *since >= SLOW_TRANSFER;
        if is_slow {
            *since = now;
        }
        is_slow
    }

    /// Receives input and passes each message to `emit`. Returns `true` if it stopped at
    /// [`MESSAGES_PER_READ`], so that more may be buffered.
    pub(super) fn read(
        &mut self,
        receive: ReceiveFn,
        mut emit: impl FnMut(PeerEventKind),
    ) -> Result<bool, CloseReason> {
        // Read from the socket only after all buffered messages are processed, which bounds the
        // size of the input buffer.
        let has_more = matches!(self.stage, Stage::Open) && self.connection.has_frame();
        let received = if has_more {
            Ok(true)
        } else {
            receive(&mut self.connection)
        };
        if let Stage::Handshaking { handshake, .. } = &mut self.stage {
            let progress = handshake.advance(&mut self.connection);
            // Send the handshake reply on a best-effort basis, without waiting for an
            // unauthenticated peer to read it.
            let _ = self.connection.flush();
            match progress? {
                Progress::Waiting => {}
                Progress::Accepted => {
                    self.kind = handshake.caller();
                    self.stage = Stage::Open;
                }
                Progress::Rejected(reason) => return Err(reason.into()),
                Progress::Redirected => return Err(CloseReason::NotLeader),
            }
        }
        if matches!(self.stage, Stage::Open) {
            for _ in 0..MESSAGES_PER_READ {
                let next = match self.kind {
                    ClientKind::Station => self.connection.next()?.map(PeerEventKind::Message),
                    ClientKind::Server => self.connection.next()?.map(PeerEventKind::Server),
                    ClientKind::Shards => {
                        emit(PeerEventKind::ShardClient);
                        break;
                    }
                };
                let Some(message) = next else {
                    if received? && self.kind == ClientKind::Server && self.is_slow_transfer() {
                        // A broken connection is detected by the next read.
                        let _ = self.connection.send(&ToServer::Stalled);
                        emit(PeerEventKind::Server(ToServer::Stalled));
                    }
                    return Ok(false);
                };
                self.in_transit = None;
                emit(message);
            }
            // Ignore a read error for now, so that the buffered messages are delivered before the
            // close.
            return Ok(true);
        }
        received?;
        Ok(false)
    }
}
