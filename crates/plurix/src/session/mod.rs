//! The session of one station with its page server: the protocol, and who drives it. Whoever holds the
//! baton does: the program while it waits, the service while the program computes.

mod driver;
mod driver_lock;
mod follower_reads;
mod metrics;
mod options;
mod os_platform;
mod watch;

use std::fmt;
use std::sync::{Arc, Weak};

use plurix_protocol::station::State;

use crate::platform::ServiceTarget;
pub(crate) use driver::Driver;
use driver_lock::{DriverLock, Flag};
pub(crate) use options::HANDSHAKE_TIMEOUT;
pub use options::Options;
pub(crate) use os_platform::OsPlatform;
pub(crate) use watch::SessionWatch;

/// What the program's thread and the service thread share.
pub(crate) type Shared = DriverLock<Driver>;

impl ServiceTarget for Shared {
    fn poll(&self) -> bool {
        // What fails here the program learns from its next transaction.
        self.try_poll(|driver| {
            driver.poll().is_ok() || !matches!(driver.machine.state(), State::Rejected(_))
        })
    }

    fn has_dirty_pages(&self) -> bool {
        let mut has_dirty_pages = false;
        self.try_poll(|driver| {
            has_dirty_pages = driver.machine.needs_write_back();
            true
        });
        has_dirty_pages
    }
}

/// Makes a station that waits stop waiting, from another thread or a signal handler's thread.
#[derive(Clone)]
pub struct Interrupt(Arc<Flag>);

impl Interrupt {
    /// What the station does now, and everything it is asked later, returns
    /// [`ErrorKind::Interrupted`](crate::ErrorKind::Interrupted).
    pub fn interrupt(&self) {
        self.0.set();
    }
}

impl fmt::Debug for Interrupt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Interrupt")
    }
}

/// Has a station leave its cluster, from another thread than the one that works with it: before a process ends without
/// dropping its stations.
#[derive(Debug, Clone)]
pub struct LeaveHandle(pub(crate) Weak<Shared>);

impl LeaveHandle {
    /// Leaves, as a station does that is dropped: the page server has what was nowhere else when this returns. What the
    /// station is asked later returns [`ErrorKind::Interrupted`](crate::ErrorKind::Interrupted).
    pub fn leave(&self) {
        if let Some(shared) = self.0.upgrade() {
            let leave = |driver: &mut Driver| {
                driver.leave();
                driver.interrupt_handle().interrupt();
            };
            shared.shut_down(leave, || {});
        }
    }
}
