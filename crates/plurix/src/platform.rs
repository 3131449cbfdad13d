//! What a station needs of the machine that it runs on: a clock, connections to its page server, and
//! somebody who looks after the session while the program computes.
//!
//! ```text
//!   Station, Transaction, activities
//!      |
//!   driver: retries, waits, reconnects
//!      |  asks
//!   Host -- connect --> Link
//!      \__ the system: sockets, shared memory, a thread      (Station::join)
//!      \__ the simulator: virtual time, links that break     (Station::join_on)
//! ```
//!
//! Programs use [`Station::join`](crate::Station::join) and need nothing of this. The deterministic
//! simulator brings a host of its own, so that the driver, the allocator and the activities run
//! under its faults as they are.

use std::fmt;
use std::sync::Weak;
use std::sync::mpsc::Receiver;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plurix_net::{ConnectError, Connection, NetError, SHM_POLLS_PER_SOCKET_POLL};
use plurix_wire::ClusterId;
use plurix_wire::message::{ToLeader, ToStation};

/// The service looks after the session this often while the program computes.
pub const SERVICE_PERIOD: Duration = Duration::from_millis(20);
/// And this often if others may wait for what it has.
const RECALL_PERIOD: Duration = Duration::from_millis(1);

/// The machine beneath one station.
pub trait Platform: fmt::Debug + Send {
    /// What time it is; never earlier than before.
    fn now(&self) -> Instant;

    /// Makes a connection to the page server, which must be of `cluster` if one is given. Returns
    /// after the handshake, with the cluster found.
    ///
    /// # Errors
    /// [`ConnectError`], which says whether to try again.
    fn connect(
        &mut self,
        cluster: Option<ClusterId>,
    ) -> Result<(Box<dyn Link>, ClusterId), ConnectError>;

    /// A connection to a page server of `cluster` that does not lead, as soon as there is one. Never waits for it.
    fn connect_follower(&mut self, cluster: ClusterId) -> Option<Box<dyn Link>> {
        let _ = cluster;
        None
    }

    /// Starts to connect to the current leader of `cluster` without blocking. The channel delivers
    /// the connection, or is closed if the attempt fails. Returns `None` if a second connection
    /// cannot work better than the existing one.
    fn find_leader(&mut self, cluster: ClusterId) -> Option<Receiver<Box<dyn Link>>> {
        let _ = cluster;
        None
    }

    /// A number that only the stations of this process have, or zero if it never has several.
    fn process_id(&self) -> u64 {
        0
    }

    /// Sleeps, for want of a connection to sleep on.
    fn sleep(&mut self, duration: Duration);

    /// Sees to it that `service` is asked each [`SERVICE_PERIOD`], from a thread of its own if need
    /// be: until it returns false, or the handle's thread is unparked.
    fn start_service(&mut self, service: Service) -> std::io::Result<Option<JoinHandle<()>>>;
}

/// One connection to a page server: messages in both directions, in order, until it breaks.
pub trait Link: fmt::Debug + Send {
    /// Puts a message behind those to be sent.
    fn queue(&mut self, message: &ToLeader) -> Result<(), NetError>;

    /// Sends what is queued as far as that can be done now; returns whether that was all.
    fn flush(&mut self) -> Result<bool, NetError>;

    /// Whether something waits to be sent.
    fn is_sending(&self) -> bool;

    /// Takes what has arrived, without waiting; returns whether there was anything. It need not
    /// notice the end before [`check_closed`](Self::check_closed) was called.
    fn poll_input(&mut self) -> Result<bool, NetError>;

    /// Looks so many times, until something has arrived.
    fn spin_poll_input(&mut self, times: u32) -> bool;

    /// The next message that has arrived.
    fn next(&mut self) -> Result<Option<ToStation>, NetError>;

    /// Sees to it that [`poll_input`](Self::poll_input) tells, from here on, that the peer has closed.
    fn check_closed(&mut self) -> Result<(), NetError>;

    /// Sleeps until something arrives, what is queued can be sent, or `timeout` is over.
    fn wait(&mut self, timeout: Duration) -> Result<(), NetError>;

    /// Sleeps until something arrives, but not for long, and takes it; returns whether there was
    /// anything.
    fn receive_blocking(&mut self) -> Result<bool, NetError>;

    /// Whether its end proves the end of the peer's process, as on one host.
    fn close_proves_failure(&self) -> bool;
}

/// Looks after a station's session while its program computes: answers heartbeats and queues what
/// arrives. It touches no page.
#[derive(Debug)]
pub struct Service(pub(crate) Weak<dyn ServiceTarget>);

/// What a [`Service`] looks after.
pub(crate) trait ServiceTarget: fmt::Debug + Send + Sync {
    /// Does what is due, unless the program itself is at it; returns whether to ask again.
    fn poll(&self) -> bool;

    /// Whether others may wait for pages that are here alone.
    fn has_dirty_pages(&self) -> bool;
}

impl Service {
    /// Does what is due, unless the program itself is at it; returns whether to ask again.
    #[must_use]
    pub fn poll(&self) -> bool {
        self.0.upgrade().is_some_and(|session| session.poll())
    }

    /// When to ask next.
    pub(crate) fn period(&self) -> Duration {
        let has_dirty_pages = self
            .0
            .upgrade()
            .is_some_and(|session| session.has_dirty_pages());
        if has_dirty_pages {
            RECALL_PERIOD
        } else {
            SERVICE_PERIOD
        }
    }
}

impl Link for Connection {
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
        // A failing read shows itself in the next one.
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
