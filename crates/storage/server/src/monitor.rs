//! Status queries from other threads of the page server's process.
//!
//! The event loop replies between two iterations. The status is only computed on request.

use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use plurix_wire::message::Status;
use rustix::fd::OwnedFd;

use super::{lock, wake};

/// A handle for querying the status of a [`PageServer`](crate::PageServer) in this process.
#[derive(Debug, Clone)]
pub struct Monitor {
    wake: Arc<OwnedFd>,
    /// The reply channel of each unanswered query.
    waiting: Arc<Mutex<Vec<Sender<Arc<Status>>>>>,
}

impl Monitor {
    /// Creates a monitor that wakes the event loop through `wake`.
    pub(super) fn new(wake: Arc<OwnedFd>) -> Self {
        let waiting = Arc::default();
        Self { wake, waiting }
    }

    /// Returns the current status of the page server.
    ///
    /// Returns `None` if the server does not reply within `timeout`, because it is not running or
    /// is blocked on its disk.
    #[must_use]
    pub fn status(&self, timeout: Duration) -> Option<Arc<Status>> {
        let (sender, reply) = channel();
        lock(&self.waiting).push(sender);
        wake(&self.wake);
        reply.recv_timeout(timeout).ok()
    }

    /// Delivers `status` to all waiting threads.
    pub(super) fn publish(&self, status: Status) {
        let status = Arc::new(status);
        for sender in lock(&self.waiting).drain(..) {
            // The receiver is disconnected if its query has timed out.
            let _ = sender.send(Arc::clone(&status));
        }
    }
}
