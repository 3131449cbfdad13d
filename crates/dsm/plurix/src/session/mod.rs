//! A station's session with its page server. The thread that holds the driver lock runs the
//! protocol: the program's thread while it waits, and the service thread while the program
//! computes.

mod driver;
mod driver_lock;
mod metrics;
mod options;
mod os_platform;

use std::sync::{Arc, Weak};

use plurix_protocol::station::State;

use crate::platform::ServiceTarget;
pub(crate) use driver::Driver;
use driver_lock::{DriverLock, Flag};
pub(crate) use options::HANDSHAKE_TIMEOUT;
pub use options::Options;
pub(crate) use os_platform::OsPlatform;
pub(crate) use plurix_checkpoint::SessionWatch;

/// The state that the program's thread and the service thread share.
pub(crate) type Shared = DriverLock<Driver>;

impl ServiceTarget for Shared {
    fn poll(&self) -> bool {
        // The service thread does not report errors, because the program's next transaction does.
        // It stops polling once the page server has rejected the session.
        self.try_poll(|driver| {
            driver.poll().is_ok() || !matches!(driver.machine.state(), State::Rejected(_))
        })
    }

    fn recalls(&self) -> Option<(bool, Option<std::os::fd::OwnedFd>)> {
        let mut recalls = None;
        self.try_poll(|driver| {
            let is_retaining = driver.machine.retains_writes();
            let socket = is_retaining.then(|| driver.socket()).flatten();
            recalls = Some((is_retaining, socket));
            true
        });
        recalls
    }
}

/// A handle that interrupts a waiting station from another thread, such as a signal-handling
/// thread.
#[derive(Debug, Clone)]
pub struct Interrupt(Arc<Flag>);

impl Interrupt {
    /// Makes the station's current operation, and all later ones, return
    /// [`ErrorKind::Interrupted`](crate::ErrorKind::Interrupted).
    pub fn interrupt(&self) {
        self.0.set();
    }
}

/// A handle that makes a station leave its cluster from another thread. Use it before a process
/// exits without dropping its stations.
#[derive(Debug, Clone)]
pub struct LeaveHandle(pub(crate) Weak<Shared>);

impl LeaveHandle {
    /// Leaves the cluster as if the station had been dropped, after writing back its dirty pages to
    /// the page server. Later operations on the station return
    /// [`ErrorKind::Interrupted`](crate::ErrorKind::Interrupted).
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
