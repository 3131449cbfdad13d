//! How other threads of the page server's process ask how it stands. The loop answers between two
//! turns; nothing is collected while nobody asks.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use plurix_wire::message::Status;
use rustix::fd::OwnedFd;

use super::wake;

/// Asks a running [`PageServer`](crate::PageServer) of this process how it stands.
#[derive(Debug, Clone)]
pub struct Monitor(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    wake: Arc<OwnedFd>,
    replies: Mutex<Replies>,
    replied: Condvar,
}

/// The newest answer, and how many there were.
#[derive(Debug, Default)]
struct Replies {
    count: u64,
    latest: Option<Arc<Status>>,
}

impl Monitor {
    /// `wake` wakes the server's loop.
    pub(super) fn new(wake: Arc<OwnedFd>) -> Self {
        Self(Arc::new(Shared {
            wake,
            replies: Mutex::default(),
            replied: Condvar::new(),
        }))
    }

    /// How the page server stands now; `None` if it does not answer within `timeout`, because it does
    /// not run, not yet or not any more, or waits for its disk.
    #[must_use]
    pub fn status(&self, timeout: Duration) -> Option<Arc<Status>> {
        let shared = &self.0;
        let replies = shared.replies.lock();
        let replies = replies.unwrap_or_else(PoisonError::into_inner);
        let before = replies.count;
        wake(&shared.wake);
        let is_stale = |replies: &mut Replies| replies.count == before;
        let waited = shared
            .replied
            .wait_timeout_while(replies, timeout, is_stale);
        let (replies, _) = waited.unwrap_or_else(PoisonError::into_inner);
        (replies.count > before).then(|| replies.latest.clone())?
    }

    /// Tells all who ask.
    pub(super) fn publish(&self, status: Status) {
        let replies = self.0.replies.lock();
        let mut replies = replies.unwrap_or_else(PoisonError::into_inner);
        replies.count += 1;
        replies.latest = Some(Arc::new(status));
        self.0.replied.notify_all();
    }
}
