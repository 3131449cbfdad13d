//! One connection of the page server: a stranger that shakes hands, a station or another server, or one that gets its
//! last word.

use std::time::{Duration, Instant};

use plurix_net::handshake::{Caller, Progress, ServerHandshake};
use plurix_net::{Connection, NetError};
use plurix_wire::message::replication::ToServer;
use rustix::event::epoll::EventFlags;

use super::What;
use super::refusal::Refusal;

/// Messages taken from a connection at a time, so that others have their turn.
const HEARD_MAX: usize = 64;
/// A stranger that takes longer to shake hands is turned away.
pub(super) const HANDSHAKE_MAX: Duration = Duration::from_secs(5);
/// Bytes that a peer may ask for beyond what its socket takes.
const UNREAD_BYTES_MAX: usize = 1 << 20;
/// The same for another page server. Replication has its own, larger window, and a leader that
/// stopped reading on a saturated link would miss the acknowledgements that keep it in office.
const SERVER_UNREAD_BYTES_MAX: usize = 128 << 20;
/// Who has asked for more and does not read for so long is turned away.
pub(super) const UNREAD_MAX: Duration = Duration::from_secs(30);

/// A message that takes longer to arrive delays heartbeats noticeably.
const SLOW_TRANSFER: Duration = Duration::from_millis(100);

/// A way to take what a connection has received.
pub(super) type Receive = fn(&mut Connection) -> Result<bool, NetError>;

/// One connection.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) connection: Connection,
    /// What is at the other end, once it was let in.
    pub(super) caller: Caller,
    /// When a message of another page server began to arrive, or was last reported as slow.
    pub(super) in_transit: Option<Instant>,
    pub(super) stage: Stage,
    pub(super) outflow: Outflow,
    /// What epoll tells of its socket.
    pub(super) watched: EventFlags,
}

/// Whether a peer takes what is sent to it.
#[derive(Debug)]
pub(super) enum Outflow {
    Flows,
    /// The socket took less than was queued; epoll tells when it takes more.
    Waits {
        /// Only replies to a peer that goes on asking make the queue longer than this.
        bytes_max: usize,
        /// Since when it is longer.
        exceeded: Option<Instant>,
    },
    /// Nothing reaches the peer any more. What it said before is still taken.
    Broken,
}

#[derive(Debug)]
pub(super) enum Stage {
    Stranger {
        handshake: ServerHandshake,
        since: Instant,
    },
    Open,
    /// It gets its last word; see [`farewell`](super::farewell).
    Closing {
        since: Instant,
        /// Everything is sent, and our side is shut down.
        is_said: bool,
        /// It was never let in.
        is_stranger: bool,
    },
}

/// Lets all `peers` know that this process is about to sleep; returns whether it may. If not, they
/// know that it is awake.
pub(super) fn doze<'a>(peers: impl Iterator<Item = &'a Peer> + Clone) -> bool {
    let may_sleep = peers.clone().all(|peer| peer.connection.doze());
    if !may_sleep {
        rouse(peers);
    }
    may_sleep
}

/// Lets all `peers` know that this process is awake.
pub(super) fn rouse<'a>(peers: impl Iterator<Item = &'a Peer>) {
    peers.for_each(|peer| peer.connection.rouse());
}

impl Peer {
    pub(super) fn is_stranger(&self) -> bool {
        match self.stage {
            Stage::Stranger { .. } => true,
            Stage::Closing { is_stranger, .. } => is_stranger,
            Stage::Open => false,
        }
    }

    /// Whether it has asked for so much without reading it that nothing more is taken from it.
    pub(super) fn is_held_back(&self) -> bool {
        let is_full = matches!(self.outflow, Outflow::Waits { exceeded, .. } if exceeded.is_some());
        is_full && matches!(self.stage, Stage::Open)
    }

    /// What epoll should tell of it.
    pub(super) fn interest(&self) -> EventFlags {
        let mut flags = EventFlags::empty();
        flags.set(EventFlags::IN, !self.is_held_back());
        let waits = matches!(self.outflow, Outflow::Waits { .. });
        flags.set(EventFlags::OUT, waits);
        flags
    }

    /// Notes whether everything was `sent`; nothing if that failed.
    pub(super) fn flowed(&mut self, sent: Option<bool>) {
        let queued = self.connection.queued_bytes();
        self.outflow = match (sent, &self.outflow) {
            (None, _) => Outflow::Broken,
            (Some(true), _) => Outflow::Flows,
            (
                Some(false),
                Outflow::Waits {
                    bytes_max,
                    exceeded,
                },
            ) => Outflow::Waits {
                bytes_max: *bytes_max,
                exceeded: (queued > *bytes_max).then(|| exceeded.unwrap_or_else(Instant::now)),
            },
            (Some(false), _) => Outflow::Waits {
                bytes_max: queued
                    + match self.caller {
                        Caller::Server => SERVER_UNREAD_BYTES_MAX,
                        _ => UNREAD_BYTES_MAX,
                    },
                exceeded: None,
            },
        };
    }

    /// Why it is not waited for any longer, if it is late.
    pub(super) fn lateness(&self, now: Instant) -> Option<Refusal> {
        let (since, limit, why) = match (&self.stage, &self.outflow) {
            (Stage::Stranger { since, .. }, _) => (since, HANDSHAKE_MAX, Refusal::Slow),
            (Stage::Closing { since, .. }, _) => (since, HANDSHAKE_MAX, Refusal::Stays),
            (
                Stage::Open,
                Outflow::Waits {
                    exceeded: Some(since),
                    ..
                },
            ) => (since, UNREAD_MAX, Refusal::Unread),
            (Stage::Open, _) => return None,
        };
        (now.duration_since(*since) > limit).then_some(why)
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
        receive: Receive,
        mut hear: impl FnMut(What),
    ) -> Result<bool, Refusal> {
        // What is here already comes first; so no more than one read brings is ever here.
        let has_more = matches!(self.stage, Stage::Open) && self.connection.has_frame();
        let received = match has_more {
            true => Ok(true),
            false => receive(&mut self.connection),
        };
        if let Stage::Stranger { handshake, .. } = &mut self.stage {
            let progress = handshake.advance(&mut self.connection);
            // A stranger that does not read its answer is not worth waiting for.
            let _ = self.connection.flush();
            match progress? {
                Progress::Waiting => {}
                Progress::Accepted => {
                    self.caller = handshake.caller();
                    self.stage = Stage::Open;
                }
                Progress::Rejected(why) => return Err(why.into()),
                Progress::Elsewhere => return Err(Refusal::Elsewhere),
            }
        }
        if matches!(self.stage, Stage::Open) {
            for _ in 0..HEARD_MAX {
                let next = match self.caller {
                    Caller::Station => self.connection.next()?.map(What::Message),
                    Caller::Reader => self.connection.next()?.map(What::Reader),
                    Caller::Server => self.connection.next()?.map(What::Server),
                };
                let Some(message) = next else {
                    if received? && self.caller == Caller::Server && self.is_slow_transfer() {
                        // A broken connection shows itself in the next read.
                        let _ = self.connection.send(&ToServer::Stalled);
                        hear(What::Server(ToServer::Stalled));
                    }
                    return Ok(false);
                };
                self.in_transit = None;
                hear(message);
            }
            // Its end, too, is noticed behind the rest.
            return Ok(true);
        }
        received?;
        Ok(false)
    }
}
