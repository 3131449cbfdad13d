//! Accepts connections without exhausting the process's file descriptors.
//!
//! The kernel assigns the lowest free descriptor. The page server stops accepting when that number
//! approaches the limit, so the highest descriptors remain for the WAL and for checkpoints.
//! Unauthenticated connections are shed, oldest first. They may hold only an eighth of the limit,
//! because the server opens its files and its links to other servers without shedding any.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};

use plurix_net::Connection;
use plurix_net::handshake::{ClientKind, ServerHandshake};
use plurix_protocol::ConnectionId;
use plurix_wire::frame::HANDSHAKE_BYTES_MAX;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::io::fcntl_dupfd_cloexec;
use rustix::process::{Resource, getrlimit};
use tracing::{debug, warn};

use super::close_reason::{self, CloseReason};
use super::peer::Stage;
use super::{EPOLL_EVENTS_MAX, LISTENER, Peers};

/// Maximum number of unauthenticated connections.
pub(super) const UNAUTHENTICATED_MAX: usize = 256;
/// Time that a connection has for its handshake before it may be shed. Also limits the rate at
/// which a flood of connections is accepted.
const GRACE: Duration = Duration::from_millis(20);
/// Pause after `accept` has failed for lack of descriptors or memory.
const BACK_OFF: Duration = Duration::from_millis(100);
/// A warning is logged again only after its cause has been absent for this long.
const QUIET: Duration = Duration::from_secs(60);

/// Back-off and logging state of the listeners.
#[derive(Debug, Default)]
pub(super) struct Admission {
    /// End of the current pause, during which the listeners are not polled.
    paused_until: Option<Instant>,
    shed: Option<Instant>,
    refused: Option<Instant>,
    failed: Option<Instant>,
}

/// Logs a warning, unless `last` shows that its cause has occurred recently.
fn warn_once(last: &mut Option<Instant>, reason: impl Display) {
    let previous = last.replace(Instant::now());
    if previous.is_none_or(|previous| previous.elapsed() > QUIET) {
        warn!(target: "plurix::progress", %reason, "connections are being refused");
    }
}

fn descriptor_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

impl Peers {
    /// Returns whether the next descriptor would be among the highest `1 / fraction` of the limit.
    /// The limit is read each time, because `prlimit` can change it.
    fn is_in_reserve(&self, fraction: u64) -> bool {
        let limit = descriptor_limit();
        let next = fcntl_dupfd_cloexec(&self.epoll, 0);
        !next.is_ok_and(|next| (next.as_raw_fd() as u64) < limit - limit / fraction)
    }

    /// Returns whether the only free file descriptors are those reserved for the WAL and
    /// checkpoints.
    fn lacks_descriptors(&self) -> bool {
        self.is_in_reserve(6)
    }

    /// Accepts some pending connections; epoll reports the listener again if there are more.
    pub(super) fn accept(&mut self, index: usize) {
        for attempt in 0..EPOLL_EVENTS_MAX {
            if self.admission.paused_until.is_some() {
                return;
            }
            while self.is_crowded() {
                // Close an unauthenticated connection to make room only in the first iteration. In
                // later ones, there may be no new connection waiting to be accepted.
                if attempt > 0 || !self.shed_oldest() {
                    return;
                }
            }
            let is_full = self.peers.len() >= self.peers_max || self.lacks_descriptors();
            match self.listeners[index].accept(HANDSHAKE_BYTES_MAX) {
                Ok(None) => return,
                // Accept and close the connection, so that the client fails immediately instead of
                // waiting in the listen backlog.
                Ok(Some(_)) if is_full => {
                    let reason = CloseReason::TooManyConnections(self.peers.len());
                    warn_once(&mut self.admission.refused, reason);
                }
                Ok(Some(connection)) => self.admit(connection),
                Err(error) if concerns_one_connection(&error) => {}
                Err(error) => {
                    let limit = descriptor_limit();
                    let reason = format_args!("cannot accept: {error} (ulimit -n is {limit})");
                    warn_once(&mut self.admission.failed, reason);
                    return self.pause_until(Instant::now() + BACK_OFF);
                }
            }
        }
    }

    /// Returns whether an unauthenticated connection must be shed before another one is accepted.
    fn is_crowded(&self) -> bool {
        let count = self.unauthenticated.len();
        let is_full = count >= UNAUTHENTICATED_MAX || self.peers.len() >= self.peers_max;
        count > 0 && (is_full || count as u64 >= descriptor_limit() / 8 || self.is_in_reserve(4))
    }

    /// Closes the oldest unauthenticated connection, or pauses until its grace period has ended.
    fn shed_oldest(&mut self) -> bool {
        let oldest = self.unauthenticated[0];
        if let Stage::Handshaking { since, .. } = self.peers[&oldest].stage
            && since.elapsed() < GRACE
        {
            self.pause_until(since + GRACE);
            return false;
        }
        let reason = CloseReason::Shed(descriptor_limit());
        debug!(target: "plurix::server", connection = oldest.0, %reason, "refused");
        warn_once(&mut self.admission.shed, reason);
        self.remove(oldest);
        true
    }

    fn admit(&mut self, connection: Connection) {
        let id = ConnectionId(self.next_id);
        debug!(target: "plurix::server", connection = id.0, "accepted");
        let handshake = ServerHandshake::new(self.cluster, self.credentials.clone());
        let stage = Stage::Handshaking {
            handshake: handshake.role(self.role.clone()),
            since: Instant::now(),
        };
        match self.insert(connection, ClientKind::Station, stage) {
            Ok(id) => self.unauthenticated.push_back(id),
            Err(error) => close_reason::log(id, &CloseReason::Connection(error.into())),
        }
    }

    fn pause_until(&mut self, until: Instant) {
        self.admission.paused_until = Some(until);
        self.watch_listeners(EventFlags::empty());
    }

    /// Ends an expired pause. Returns `timeout`, limited to the remainder of an ongoing pause.
    pub(super) fn resume_accepting(&mut self, timeout: Duration) -> Duration {
        let Some(until) = self.admission.paused_until else {
            return timeout;
        };
        if let Some(left) = until.checked_duration_since(Instant::now()) {
            return timeout.min(left);
        }
        self.admission.paused_until = None;
        self.watch_listeners(EventFlags::IN);
        timeout
    }

    fn watch_listeners(&self, flags: EventFlags) {
        for (index, listener) in self.listeners.iter().enumerate() {
            let data = EventData::new_u64(LISTENER + index as u64);
            epoll::modify(&self.epoll, listener, data, flags).expect("the listener is registered");
        }
    }
}

fn concerns_one_connection(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset | ErrorKind::Interrupted
    )
}
