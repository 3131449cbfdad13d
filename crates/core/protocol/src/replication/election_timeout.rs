//! The election timeout: its default, the settings derived from it, and the timer after which a
//! follower starts an election.
//!
//! Election timeouts are staggered instead of randomized: servers with higher ids wait longer, and
//! so do recovering servers.

use plurix_wire::ServerId;

use super::Replica;
use crate::{Span, Time};

/// Timeouts and limits of a [`Replica`].
#[derive(Debug, Clone)]
pub struct Settings {
    /// Maximum interval between two messages from the leader to a follower.
    pub heartbeat_interval: Span,
    /// Time without a message from the leader after which a follower starts an election.
    pub election_timeout: Span,
    /// Maximum bytes of records retained for lagging followers. Records after the last checkpoint
    /// are always retained.
    pub log_bytes_max: u64,
    /// Maximum bytes of records in one append message.
    pub append_bytes_max: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Self::with_election_timeout(Span::from_millis(600))
    }
}

impl Settings {
    /// The default settings for followers that start an election after `timeout` without a leader.
    #[must_use]
    pub fn with_election_timeout(timeout: Span) -> Self {
        Self {
            heartbeat_interval: Span(timeout.0 / 6).min(Span::from_millis(100)),
            election_timeout: timeout,
            log_bytes_max: 64 << 20,
            append_bytes_max: 256 << 10,
        }
    }
}

impl Replica {
    /// Abandons any campaign and restarts the election timer, because a leader exists or may soon
    /// be elected.
    pub(super) fn wait_for_leader(&mut self, now: Time) {
        self.last_leader_contact = now;
        self.campaign = None;
        self.reset_election_timer(now);
    }

    pub(super) fn reset_election_timer(&mut self, now: Time) {
        let Span(timeout) = self.election_timeout;
        let stagger = self.election_rank(None) * self.settings.heartbeat_interval.0;
        let recovery_delay = u64::from(self.hard_state.is_recovering) * timeout;
        self.election_deadline = now + Span(timeout + stagger + recovery_delay);
    }

    /// Returns the number of voters, other than `without`, that have a lower id than this server.
    pub(super) fn election_rank(&self, without: Option<ServerId>) -> u64 {
        let is_ahead = |id: &ServerId| Some(*id) != without && *id < self.id();
        self.voters().map(|it| it.id).filter(is_ahead).count() as u64
    }

    /// Returns whether a leader may still hold a lease, in which case this server must not vote.
    pub(super) fn may_have_live_leader(&self, now: Time) -> bool {
        let has_recent_contact =
            !self.has_leader_exited && now.since(self.last_leader_contact) < self.election_timeout;
        has_recent_contact || self.has_lease(now)
    }
}
