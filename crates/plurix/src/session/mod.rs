//! The session of one station with its page server: the protocol, and who drives it. Whoever holds the
//! baton does: the program while it waits, the service while the program computes.

mod baton;
mod copier;
mod driver;
mod options;
mod system;
mod tally;
mod watch;

use std::fmt;
use std::sync::{Arc, Weak};

use plurix_protocol::station::State;

use crate::host::Attend;
use baton::{Baton, Flag};
pub(crate) use driver::Driver;
pub(crate) use options::HANDSHAKE_MAX;
pub use options::Options;
pub(crate) use system::System;
pub(crate) use watch::SessionWatch;

/// What the program's thread and the service thread share.
pub(crate) type Shared = Baton<Driver>;

impl Attend for Shared {
    fn attend(&self) -> bool {
        // What fails here the program learns from its next transaction.
        self.look(|driver| {
            driver.pump().is_ok() || !matches!(driver.machine.state(), State::Ended(_))
        })
    }

    fn has_pages(&self) -> bool {
        let mut has_pages = false;
        self.look(|driver| {
            has_pages = driver.machine.owes_changes();
            true
        });
        has_pages
    }
}

/// Makes a station that waits stop waiting, from another thread or a signal handler's thread.
#[derive(Clone)]
pub struct Interrupt(Arc<Flag>);

impl Interrupt {
    /// What the station does now, and everything it is asked later, returns
    /// [`ErrorKind::Interrupted`](crate::ErrorKind::Interrupted).
    pub fn interrupt(&self) {
        self.0.raise();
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
pub struct Departure(pub(crate) Weak<Shared>);

impl Departure {
    /// Leaves, as a station does that is dropped: the page server has what was nowhere else when this returns. What the
    /// station is asked later returns [`ErrorKind::Interrupted`](crate::ErrorKind::Interrupted).
    pub fn leave(&self) {
        if let Some(shared) = self.0.upgrade() {
            let leave = |driver: &mut Driver| {
                driver.leave();
                driver.interrupt_handle().interrupt();
            };
            shared.end(leave, || {});
        }
    }
}
