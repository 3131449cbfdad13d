//! The launcher's record of one host: the state of its link (the remote shell that leads to the
//! host's agent), and what that agent has reported.

use std::time::Duration;

use super::LINK_TIMEOUT;
use crate::hosts::ssh::Link;
use crate::job::Job;
use crate::protocol::{Reply, Request, StationList};
use crate::threads::Sink;

/// Delay before the first reconnection attempt. It doubles up to [`LINK_TIMEOUT`].
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum State {
    Connecting,
    Up,
    Silent,
    #[default]
    Closed,
    /// Not used, and not reconnected to until the job's layout changes.
    Excluded,
}

/// One host. Times are on the connections' clock.
#[derive(Default)]
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) state: State,
    /// Why the host is not up.
    pub(crate) problem: String,
    /// The fully started job, if any, that the host's agent was running when the launcher
    /// connected.
    pub(crate) running_job: Option<Box<Job>>,
    /// The answer to the latest request.
    pub(crate) answer: Option<Reply>,
    /// The agent's latest report of its stations.
    pub(crate) stations: Option<StationList>,
    /// Set once the agent has stopped its processes, after a drain or at the end of the run.
    pub(crate) has_stopped: bool,
    pub(crate) last_seen: Duration,
    /// Set once the agent has reported that the host cannot run its part of the job. The launcher
    /// then does not start the job there again, but `plurix add-host` may.
    pub(super) has_failed: bool,
    /// Set if the host cannot run stations.
    pub(super) is_retired: bool,
    /// Set if the agent has announced that it will exit after a checkpoint.
    pub(super) is_leaving: bool,
    pub(super) link: Option<Link>,
    /// Set until the link has delivered its last event.
    pub(super) is_link_open: bool,
    pub(super) requests: Option<Sink<Request>>,
    pub(super) reconnects: u32,
}

impl Host {
    pub(super) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            problem: "the remote shell does not respond".to_owned(),
            ..Self::default()
        }
    }

    pub(crate) fn send(&self, request: Request) {
        // A link that has closed or does not drain is detected by its missing heartbeats.
        if let Some(send) = &self.requests {
            send(request);
        }
    }

    /// Returns the delay before the next reconnection, which doubles with each failed attempt.
    pub(super) fn reconnect_delay(&self) -> Duration {
        LINK_TIMEOUT.min(RECONNECT_DELAY * (1 << self.reconnects.min(16)))
    }

    /// Whether the host is up, and has not answered the latest request.
    pub(crate) fn is_awaited(&self) -> bool {
        self.state == State::Up && self.answer.is_none()
    }

    /// Stops using this host, and stops its agent if that is reachable.
    pub(crate) fn exclude(&mut self, problem: String) {
        self.send(Request::Stop);
        self.state = State::Excluded;
        self.problem = problem;
    }

    /// Stops using this host, and closes the connection without asking its agent to stop.
    pub(super) fn exclude_and_disconnect(&mut self) {
        self.state = State::Excluded;
        self.requests = None;
    }

    /// Ends the exclusion of this host, so that the launcher connects to it again.
    pub(super) fn allow_reconnection(&mut self) {
        self.reconnects = 0;
        self.state = if self.is_link_open {
            State::Connecting
        } else {
            State::Closed
        };
    }

    /// Marks the host as up after the greeting of its agent, which has named its `running_job`.
    /// Forgets what an earlier connection has reported about the agent's condition.
    pub(super) fn mark_up(&mut self, running_job: Option<Box<Job>>) {
        self.state = State::Up;
        self.running_job = running_job;
        self.has_failed = false;
        self.is_retired = false;
        self.is_leaving = false;
        self.has_stopped = false;
    }
}
