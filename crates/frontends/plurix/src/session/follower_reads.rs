//! Follower reads: a second connection, to a follower, over which the station fetches pages to
//! offload the leader.
//!
//! The connection is opened once the station has requested many pages. It is kept only while the
//! follower responds quickly, because outstanding follower reads block the leader's update stream.

use std::time::{Duration, Instant};

use plurix_protocol::station::{Station as Machine, StreamError};
use plurix_wire::ClusterId;
use plurix_wire::message::ToStation;
use tracing::{debug, info};

use crate::platform::{Link, Platform};

/// If the follower is silent for this long, the station disconnects and reads from the leader.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(10);
/// Minimum time between disconnecting from a follower and connecting to one again.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// While waiting for the follower, the station checks the leader's connection at this interval.
const LEADER_POLL_INTERVAL: Duration = Duration::from_micros(200);

/// A station's connection to a follower for page reads.
#[derive(Debug)]
pub(super) struct FollowerReader {
    link: Option<Box<dyn Link>>,
    /// Time of the first pending request or the last received data. `None` if no read is pending.
    last_progress: Option<Instant>,
    retry_at: Instant,
}

impl FollowerReader {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            link: None,
            last_progress: None,
            retry_at: now,
        }
    }

    /// Sends the state machine's pending read requests and passes the responses back to it.
    ///
    /// # Errors
    /// [`StreamError`] if the connection to the leader must be closed.
    pub(super) fn poll(
        &mut self,
        machine: &mut Machine,
        platform: &mut dyn Platform,
        cluster: ClusterId,
        now: Instant,
    ) -> Result<(), StreamError> {
        let Some(link) = &mut self.link else {
            if machine.wants_follower() && now >= self.retry_at {
                self.link = platform.connect_follower(cluster);
                if self.link.is_some() {
                    info!(target: "plurix::session", "reading pages from a follower");
                    machine.on_follower_connected();
                }
            }
            return Ok(());
        };
        if let Some(request) = machine.poll_follower_read() {
            let sent = link.queue(&request).and_then(|()| link.flush());
            self.last_progress.get_or_insert(now);
            if sent.is_err() {
                return self.disconnect(machine, now);
            }
        }
        let Some(mut last_progress) = self.last_progress else {
            return Ok(());
        };
        // A large request may be only partly sent, and a large response arrives in pieces.
        let sent = link.flush();
        let received = link.poll_input();
        let mut is_healthy = sent.is_ok() && received.is_ok();
        if matches!(received, Ok(true)) {
            last_progress = now;
        }
        self.last_progress = Some(last_progress);
        while is_healthy && let Ok(Some(message)) = link.next() {
            match message {
                ToStation::FollowerPages(response) => {
                    machine.handle_follower_pages(response)?;
                    self.last_progress = machine.has_pending_follower_read().then_some(now);
                }
                _ => is_healthy = false,
            }
        }
        let is_late = now.saturating_duration_since(last_progress) > RESPONSE_TIMEOUT;
        match is_healthy && !is_late {
            true => Ok(()),
            false => self.disconnect(machine, now),
        }
    }

    fn disconnect(&mut self, machine: &mut Machine, now: Instant) -> Result<(), StreamError> {
        debug!(target: "plurix::session", "follower read timed out; falling back to the leader");
        (self.link, self.last_progress) = (None, None);
        self.retry_at = now + RETRY_AFTER;
        machine.on_follower_disconnected()
    }

    /// Whether a read is pending.
    pub(super) fn is_waiting(&self) -> bool {
        self.last_progress.is_some()
    }

    /// If a read is pending, blocks briefly for the response and returns true.
    pub(super) fn sleep(&mut self) -> bool {
        let link = self.link.as_mut().filter(|_| self.last_progress.is_some());
        // Ignore a connection error here, because the next poll reports it.
        link.map(|link| link.wait(LEADER_POLL_INTERVAL)).is_some()
    }
}
