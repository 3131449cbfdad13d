//! Status queries from other threads of the page server's process.
//!
//! The event loop replies between two iterations. The status is only computed on request.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use plurix_wire::message::Status;
use rustix::fd::OwnedFd;

use super::{lock, wake};

/// A handle for querying the status of a [`PageServer`](crate::PageServer) in this process.
#[derive(Debug, Clone)]
pub struct Monitor(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    wake: Arc<OwnedFd>,
    replies: Mutex<Replies>,
    replied: Condvar,
}

/// The latest status, and the number of replies so far.
#[derive(Debug, Default)]
struct Replies {
    count: u64,
    latest: Option<Arc<Status>>,
}

impl Monitor {
    /// Creates a monitor that wakes the event loop through `wake`.
    pub(super) fn new(wake: Arc<OwnedFd>) -> Self {
        Self(Arc::new(Shared {
            wake,
            replies: Mutex::default(),
            replied: Condvar::new(),
        }))
    }

    /// Returns the current status of the page server.
    ///
    /// Returns `None` if the server does not reply within `timeout`, because it is not running or
    /// is blocked on its disk.
    #[must_use]
    pub fn status(&self, timeout: Duration) -> Option<Arc<Status>> {
        let shared = &self.0;
        let replies = lock(&shared.replies);
        let before = replies.count;
        wake(&shared.wake);
        let is_stale = |replies: &mut Replies| replies.count == before;
        let replied = &shared.replied;
        let waited = replied.wait_timeout_while(replies, timeout, is_stale);
        let (replies, _) = waited.unwrap_or_else(PoisonError::into_inner);
        (replies.count > before).then(|| replies.latest.clone())?
    }

    /// Delivers `status` to all waiting threads.
    pub(super) fn publish(&self, status: Status) {
        let mut replies = lock(&self.0.replies);
        replies.count += 1;
        replies.latest = Some(Arc::new(status));
        self.0.replied.notify_all();
    }
}
