//! The graceful end of a session.

use std::time::Duration;

use super::{BACKOFF_MIN, Driver};

/// Maximum time that a leaving station waits for the write-back of its dirty pages, and the
/// additional time for each page.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(10);
const WRITE_BACK_TIMEOUT_PER_PAGE: Duration = Duration::from_millis(1);

impl Driver {
    /// Closes the session gracefully, on a best-effort basis.
    pub(crate) fn leave(&mut self) {
        self.write_back_all();
        self.machine.leave();
        // If this message is lost, the leader notices the closed connection.
        self.send_pending();
        self.connection = None;
    }

    /// Writes back all dirty pages, of which this station may have the only copy, and waits until
    /// the page server has them.
    pub(crate) fn write_back_all(&mut self) {
        let begin = self.platform.now();
        let pages = self.machine.dirty_pages() as u32;
        let timeout = WRITE_BACK_TIMEOUT + WRITE_BACK_TIMEOUT_PER_PAGE * pages;
        while self.machine.needs_write_back()
            && self.connection.is_some()
            && self.platform.now() - begin < timeout
        {
            self.machine.write_back_all();
            if self.step(false).is_err() {
                return;
            }
            if let Some(connection) = &mut self.connection {
                let _ = connection.wait(BACKOFF_MIN);
            }
        }
    }
}
