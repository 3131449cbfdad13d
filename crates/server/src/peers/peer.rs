//! One connection of the page server: a stranger that shakes hands, a station or another server, or one that gets its
//! last word.

use std::time::{Duration, Instant};

use plurix_net::handshake::{ClientKind, Progress, ServerHandshake};
use plurix_net::{Connection, NetError};
use plurix_wire::message::replication::ToServer;
use rustix::event::epoll::EventFlags;

use super::PeerEventKind;
use super::close_reason::CloseReason;

/// Messages taken from a connection at a time, so that others have their turn.
const MESSAGES_PER_READ: usize = 64;
/// A stranger that takes longer to shake hands is turned away.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes that a peer may ask for beyond what its socket takes.
const UNREAD_BYTES_MAX: usize = 1 << 20;
/// The same for another page server. Replication has its own, larger window, and a leader that
/// stopped reading on a saturated link would miss the acknowledgements that keep it in office.
const SERVER_UNREAD_BYTES_MAX: usize = 128 << 20;
/// Who has asked for more and does not read for so long is turned away.
pub(super) const UNREAD_TIMEOUT: Duration = Duration::from_secs(30);

/// A message that takes longer to arrive delays heartbeats noticeably.
const SLOW_TRANSFER: Duration = Duration::from_millis(100);

/// A way to take what a connection has received.
pub(super) type ReceiveFn = fn(&mut Connection) -> Result<bool, NetError>;

/// One connection.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) connection: Connection,
    /// What is at the other end, once it was let in.
    pub(super) kind: ClientKind,
    /// When a message of another page server began to arrive, or was last reported as slow.
    pub(super) in_transit: Option<Instant>,
    pub(super) stage: Stage,
    pub(super) send_state: SendState,
    /// What epoll tells of its socket.
    pub(super) interest: EventFlags,
}

/// Whether a peer takes what is sent to it.
#[derive(Debug)]
pub(super) enum SendState {
    Ready,
    /// The socket took less than was queued; epoll tells when it takes more.
    Blocked {
        /// Only replies to a peer that goes on asking make the queue longer than this.
        bytes_max: usize,
        /// Since when it is longer.
        exceeded_since: Option<Instant>,
    },
    /// Nothing reaches the peer any more. What it said before is still taken.
    Broken,
}

#[derive(Debug)]
pub(super) enum Stage {
    Handshaking {
        handshake: ServerHandshake,
        since: Instant,
    },
    Open,
    /// It gets its last word; see [`close`](super::close).
    Closing {
        since: Instant,
        /// Everything is sent, and our side is shut down.
        is_flushed: bool,
        /// It was never let in.
        is_unauthenticated: bool,
    },
}

/// Lets all `peers` know that this process is about to sleep; returns whether it may. If not, they
/// know that it is awake.
pub(super) fn prepare_sleep<'a>(peers: impl Iterator<Item = &'a Peer> + Clone) -> bool {
    let may_sleep = peers.clone().all(|peer| peer.connection.prepare_sleep());
    if !may_sleep {
        mark_awake(peers);
    }
    may_sleep
}

/// Lets all `peers` know that this process is awake.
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

    /// Whether it has asked for so much without reading it that nothing more is taken from it.
    pub(super) fn is_throttled(&self) -> bool {
        let is_full = matches!(self.send_state, SendState::Blocked { exceeded_since, .. } if exceeded_since.is_some());
        is_full && matches!(self.stage, Stage::Open)
    }

    /// What epoll should tell of it.
    pub(super) fn desired_interest(&self) -> EventFlags {
        let mut flags = EventFlags::empty();
        flags.set(EventFlags::IN, !self.is_throttled());
        let is_blocked = matches!(self.send_state, SendState::Blocked { .. });
        flags.set(EventFlags::OUT, is_blocked);
        flags
    }

    /// Notes whether everything was `sent`; nothing if that failed.
    pub(super) fn update_send_state(&mut self, sent: Option<bool>) {
        let queued = self.connection.queued_bytes();
        self.send_state = match (sent, &self.send_state) {
            (None, _) => SendState::Broken,
            (Some(true), _) => SendState::Ready,
            (
                Some(false),
                SendState::Blocked {
                    bytes_max,
                    exceeded_since,
                },
            ) => SendState::Blocked {
                bytes_max: *bytes_max,
                exceeded_since: (queued > *bytes_max)
                    .then(|| exceeded_since.unwrap_or_else(Instant::now)),
            },
            (Some(false), _) => SendState::Blocked {
                bytes_max: queued
                    + match self.kind {
                        ClientKind::Server => SERVER_UNREAD_BYTES_MAX,
                        _ => UNREAD_BYTES_MAX,
                    },
                exceeded_since: None,
            },
        };
    }

    /// Why it is not waited for any longer, if it is late.
    pub(super) fn check_timeout(&self, now: Instant) -> Option<CloseReason> {
        let (since, limit, reason) = match (&self.stage, &self.send_state) {
            (Stage::Handshaking { since, .. }, _) => {
                (since, HANDSHAKE_TIMEOUT, CloseReason::HandshakeTimeout)
            }
            (Stage::Closing { since, .. }, _) => {
                (since, HANDSHAKE_TIMEOUT, CloseReason::CloseTimeout)
            }
            (
                Stage::Open,
                SendState::Blocked {
                    exceeded_since: Some(since),
                    ..
                },
            ) => (since, UNREAD_TIMEOUT, CloseReason::SendTimeout),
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

    /// Takes what `receive` brings; returns whether there is more than is taken at a time.
    pub(super) fn read(
        &mut self,
        receive: ReceiveFn,
        mut emit: impl FnMut(PeerEventKind),
    ) -> Result<bool, CloseReason> {
        // What is here already comes first; so no more than one read brings is ever here.
        let has_more = matches!(self.stage, Stage::Open) && self.connection.has_frame();
        let received = match has_more {
            true => Ok(true),
            false => receive(&mut self.connection),
        };
        if let Stage::Handshaking { handshake, .. } = &mut self.stage {
            let progress = handshake.advance(&mut self.connection);
            // A stranger that does not read its answer is not worth waiting for.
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
                    ClientKind::Reader => self.connection.next()?.map(PeerEventKind::Reader),
                    ClientKind::Server => self.connection.next()?.map(PeerEventKind::Server),
                };
                let Some(message) = next else {
                    if received? && self.kind == ClientKind::Server && self.is_slow_transfer() {
                        // A broken connection shows itself in the next read.
                        let _ = self.connection.send(&ToServer::Stalled);
                        emit(PeerEventKind::Server(ToServer::Stalled));
                    }
                    return Ok(false);
                };
                self.in_transit = None;
                emit(message);
            }
            // Its end, too, is noticed behind the rest.
            return Ok(true);
        }
        received?;
        Ok(false)
    }
}
