//! The platform abstraction of a station: a clock, connections to the page server, and a background
//! service that keeps the session alive while the program computes.
//!
//! ```text
//!   Station, Transaction, tasks
//!      |
//!   driver: retries, waits, reconnects
//!      |  calls
//!   Platform -- connect --> Link
//!      \__ operating system: sockets, shared memory, a thread    (Station::join)
//!      \__ simulator: virtual time, faulty links                 (Station::join_on)
//! ```
//!
//! Applications use [`Station::join`](crate::Station::join) and do not need this module. The
//! deterministic simulator implements its own platform, so that it can inject faults into the
//! unmodified driver, allocator and task queue.

use std::cell::Cell;
use std::fmt;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Weak;
use std::sync::mpsc::Receiver;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plurix_net::{ConnectError, Connection, NetError, SHM_POLLS_PER_SOCKET_POLL};
use plurix_wire::ClusterId;
use plurix_wire::message::{ToLeader, ToStation};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Default interval at which the background service polls the session while the program computes.
pub const SERVICE_PERIOD: Duration = Duration::from_millis(20);
/// Polling interval for threads that accompany a program and have nothing urgent to do. Each
/// wake-up takes time from the program, and evicts a part of its caches.
pub const IDLE_PERIOD: Duration = Duration::from_millis(100);
/// Polling interval in invalidate mode, in which other stations may be waiting for dirty pages.
const RECALL_PERIOD: Duration = Duration::from_millis(1);

/// The operating-system services that one station needs.
pub trait Platform: fmt::Debug + Send {
    /// Returns the current time, which never decreases.
    fn now(&self) -> Instant;

    /// Connects to the page server and completes the handshake. If `cluster` is given, the server
    /// must belong to that cluster. Returns the connection and the server's cluster id.
    ///
    /// # Errors
    /// A [`ConnectError`], which indicates whether a retry can succeed.
    fn connect(
        &mut self,
        cluster: Option<ClusterId>,
    ) -> Result<(Box<dyn Link>, ClusterId), ConnectError>;

    /// Starts to connect to the current leader of the cluster without blocking. The channel
    /// delivers the connection, or is closed if the attempt fails. Returns `None` if a second
    /// connection cannot work better than the existing one.
    fn find_leader(&mut self, _cluster: ClusterId) -> Option<Receiver<Box<dyn Link>>> {
        None
    }

    /// An id shared by exactly the stations of this process, or zero if a process never has more
    /// than one station.
    fn process_id(&self) -> u64 {
        0
    }

    /// Sleeps for `duration`. Used when there is no connection to wait on.
    fn sleep(&mut self, duration: Duration);

    /// Arranges for `service` to be polled periodically, on a new thread if necessary, until
    /// polling returns false. Unparking the returned thread triggers an immediate poll.
    fn start_service(&mut self, service: Service) -> std::io::Result<Option<JoinHandle<()>>>;
}

/// An ordered, bidirectional message connection to a page server.
pub trait Link: fmt::Debug + Send {
    /// Appends a message to the send queue.
    fn queue(&mut self, message: &ToLeader) -> Result<(), NetError>;

    /// Sends as much of the send queue as possible without blocking. Returns whether the queue is
    /// now empty.
    fn flush(&mut self) -> Result<bool, NetError>;

    /// Whether the send queue is non-empty.
    fn is_sending(&self) -> bool;

    /// Receives available data without blocking, and returns whether there was any. It may not
    /// report a closed connection until [`check_closed`](Self::check_closed) has been called.
    fn poll_input(&mut self) -> Result<bool, NetError>;

    /// Busy-polls for up to `times` rounds. Returns whether data arrived.
    fn spin_poll_input(&mut self, times: u32) -> bool;

    /// Returns the next received message, if any.
    fn next(&mut self) -> Result<Option<ToStation>, NetError>;

    /// Checks whether the peer has closed the connection, so that [`poll_input`](Self::poll_input)
    /// reports it from now on.
    fn check_closed(&mut self) -> Result<(), NetError>;

    /// Blocks until data arrives, queued data can be sent, or `timeout` expires.
    fn wait(&mut self, timeout: Duration) -> Result<(), NetError>;

    /// Receives data, blocking for a short bounded time. Returns whether there was any.
    fn receive_blocking(&mut self) -> Result<bool, NetError>;

    /// Whether a closed connection proves that the peer's process has exited, as it does within one
    /// host.
    fn close_proves_failure(&self) -> bool;

    /// Returns a descriptor that is readable while data is available, if there is one.
    fn socket(&self) -> Option<OwnedFd> {
        None
    }

    /// Returns the number of bytes sent and received so far, or zero if they are not counted.
    fn bytes_exchanged(&self) -> u64 {
        0
    }
}

/// Returns the time until the system clock is a multiple of `period`.
///
/// Threads that poll at such times interrupt the program together, so its caches and branch
/// predictors suffer only once (Jones et al., "Improving the scalability of parallel jobs by adding
/// parallel awareness to the operating system", SC 2003).
#[must_use]
pub fn until_tick(period: Duration) -> Duration {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    let past = now.as_nanos().checked_rem(period.as_nanos());
    period - Duration::from_nanos(past.unwrap_or(0) as u64)
}

/// Keeps a station's session alive while its program computes: it answers heartbeats and queues
/// incoming messages. It never touches heap pages.
#[derive(Debug)]
pub struct Service {
    pub(crate) session: Weak<dyn ServiceTarget>,
    pub(crate) period: Duration,
    /// Whether the station retains its writes, as far as the service has last seen. The program's
    /// thread often drives the session, so this must be correct from the start.
    pub(crate) is_retaining: Cell<bool>,
}

/// The session that a [`Service`] polls.
pub(crate) trait ServiceTarget: fmt::Debug + Send + Sync {
    /// Performs pending session work unless the program's thread is already doing so. Returns
    /// whether to keep polling.
    fn poll(&self) -> bool;

    /// Returns whether the station retains its writes, and if so, the socket on which recalls
    /// arrive. Returns `None` while the program's thread drives the session.
    fn recalls(&self) -> Option<(bool, Option<OwnedFd>)>;
}

impl Service {
    /// Performs pending session work unless the program's thread is already doing so. Returns
    /// whether to keep polling.
    #[must_use]
    pub fn poll(&self) -> bool {
        self.session.upgrade().is_some_and(|session| session.poll())
    }

    /// Returns the time until the next poll is due, and a socket whose input makes it due earlier.
    fn next_pause(&self) -> (Duration, Option<OwnedFd>) {
        let recalls = self.session.upgrade().and_then(|session| session.recalls());
        let (is_retaining, socket) = recalls.unwrap_or((self.is_retaining.get(), None));
        self.is_retaining.set(is_retaining);
        if is_retaining {
            (RECALL_PERIOD, socket)
        } else {
            (until_tick(self.period), None)
        }
    }

    /// Waits until the next poll is due.
    pub(crate) fn pause(&self) {
        let (time, socket) = self.next_pause();
        match (socket, Timespec::try_from(time)) {
            // An error only ends the pause early.
            (Some(it), Ok(time)) => _ = poll(&mut [PollFd::new(&it, PollFlags::IN)], Some(&time)),
            _ => std::thread::park_timeout(time),
        }
    }
}

impl Link for Connection {
    fn socket(&self) -> Option<OwnedFd> {
        (!self.uses_shm()).then(|| self.as_fd().try_clone_to_owned().ok())?
    }

    fn bytes_exchanged(&self) -> u64 {
        self.traffic().sent + self.traffic().received
    }

    fn queue(&mut self, message: &ToLeader) -> Result<(), NetError> {
        Self::queue(self, message)
    }

    fn flush(&mut self) -> Result<bool, NetError> {
        Self::flush(self)
    }

    fn is_sending(&self) -> bool {
        Self::is_sending(self)
    }

    fn poll_input(&mut self) -> Result<bool, NetError> {
        Self::poll_input(self)
    }

    fn spin_poll_input(&mut self, times: u32) -> bool {
        let polls = if self.uses_shm() {
            SHM_POLLS_PER_SOCKET_POLL
        } else {
            1
        };
        // Ignore a connection error here, because the next read reports it.
        (0..times * polls).any(|_| Self::poll_input(self).unwrap_or(false))
    }

    fn next(&mut self) -> Result<Option<ToStation>, NetError> {
        Self::next(self)
    }

    fn check_closed(&mut self) -> Result<(), NetError> {
        Self::check_closed(self)
    }

    fn wait(&mut self, timeout: Duration) -> Result<(), NetError> {
        Self::wait(self, timeout)
    }

    fn receive_blocking(&mut self) -> Result<bool, NetError> {
        Self::receive_blocking(self)
    }

    fn close_proves_failure(&self) -> bool {
        Self::is_local(self)
    }
}
