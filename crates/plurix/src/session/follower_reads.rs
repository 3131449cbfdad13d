//! The connection to a page server that does not lead, for pages that the leader need not send.
//!
//! There is one once the station has asked for many pages, and as long as the other server answers in time: what it is
//! asked for holds up the leader's stream.

use std::time::{Duration, Instant};

use plurix_protocol::station::{Station as Machine, StreamError};
use plurix_wire::ClusterId;
use plurix_wire::message::ToStation;
use tracing::{debug, info};

use crate::platform::{Link, Platform};

/// A server that says nothing for longer is left, and the leader asked for everything.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(10);
/// After that no other one is looked for before this.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Whoever waits for copies looks at least so often whether the leader has said something.
const LEADER_POLL_INTERVAL: Duration = Duration::from_micros(200);

/// See the module's text.
#[derive(Debug)]
pub(super) struct FollowerReader {
    link: Option<Box<dyn Link>>,
    /// When it was last asked or heard, while it has something to answer.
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

    /// Asks what the machine wants to know, and tells it what was answered.
    ///
    /// # Errors
    /// [`StreamError`] if the connection to the leader is of no use any more.
    pub(super) fn poll(
        &mut self,
        machine: &mut Machine,
        platform: &mut dyn Platform,
        cluster: Option<ClusterId>,
        now: Instant,
    ) -> Result<(), StreamError> {
        if self.link.is_none() {
            if machine.wants_follower() && now >= self.retry_at {
                self.link = cluster.and_then(|cluster| platform.connect_follower(cluster));
                if self.link.is_some() {
                    info!(target: "plurix::session", "another page server sends pages, too");
                    machine.on_follower_connected();
                }
            }
            return Ok(());
        }
        if let Some(request) = machine.poll_follower_read() {
            let link = self.link.as_mut().expect("there is one");
            let sent = link.queue(&request).and_then(|()| link.flush());
            self.last_progress.get_or_insert(now);
            if sent.is_err() {
                return self.disconnect(machine, now);
            }
        }
        match self.last_progress {
            Some(last_progress) => self.receive(machine, last_progress, now),
            None => Ok(()),
        }
    }

    fn receive(
        &mut self,
        machine: &mut Machine,
        last_progress: Instant,
        now: Instant,
    ) -> Result<(), StreamError> {
        let link = self.link.as_mut().expect("it was asked");
        // What is long remains to be sent, and a long answer comes in parts.
        let sent = link.flush();
        let received = link.poll_input();
        let mut is_healthy = sent.is_ok() && received.is_ok();
        let last_progress = if matches!(received, Ok(true)) {
            now
        } else {
            last_progress
        };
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
        debug!(target: "plurix::session", "the other page server does not answer in time");
        (self.link, self.last_progress) = (None, None);
        self.retry_at = now + RETRY_AFTER;
        machine.on_follower_disconnected()
    }

    /// Whether something was asked, and is not answered yet.
    pub(super) fn is_waiting(&self) -> bool {
        self.last_progress.is_some()
    }

    /// Sleeps until something is answered, if anything was asked, but not for long; returns whether that was so.
    pub(super) fn sleep(&mut self) -> bool {
        let link = self.link.as_mut().filter(|_| self.last_progress.is_some());
        // What fails here shows itself in the next turn.
        link.map(|link| link.wait(LEADER_POLL_INTERVAL)).is_some()
    }
}
