//! Keeps a slow disk or a saturated link from being mistaken for a failure.
//!
//! A server that is blocked in `fsync` cannot send heartbeats, acknowledgments or votes. Its driver
//! sends `Stalled` on its behalf, and passes the same message to its own replica afterward. The
//! driver does the same while one long message is in transit, because that message delays the
//! heartbeats. `Stalled` only postpones elections and step-downs. It never extends a lease or
//! counts as an acknowledgment, so it cannot affect safety.

use plurix_wire::ServerId;

use super::Replica;
use crate::{Span, Time};

/// A disk that blocks for longer than this counts as failed.
pub const STALL_MAX: Span = Span::from_millis(20_000);

impl Replica {
    /// Handles a stall of `server`, which may be this server.
    pub(super) fn on_stall(&mut self, now: Time, server: ServerId) {
        if let Some(leadership) = &mut self.leadership {
            leadership.last_stall = Some(now);
            // Reset the count so that the stalled peer is not probed again. Resending its
            // unacknowledged records would only add to the backlog.
            if let Some(peer) = self.peers.get_mut(&server) {
                peer.progress.missed_heartbeats = 0;
            }
            return;
        }
        let is_leader = self.leader() == Some(server);
        if is_leader {
            self.last_leader_contact = now;
        }
        // An election can be slow because the candidate and each voter write their hard state to
        // disk, so a stall of either one must not restart the election.
        let is_electing = self.is_candidate() || self.hard_state.voted_for == Some(server);
        if is_leader || is_electing || server == self.id() {
            self.reset_election_timer(now);
        }
    }

    /// Returns whether a leader whose last contact with a quorum was at `contact` must step down.
    pub(super) fn has_lost_quorum(&self, now: Time, contact: Time) -> bool {
        let timeout = Span(2 * self.settings.election_timeout.0);
        let stalled = self.leadership.as_ref().and_then(|it| it.last_stall);
        let is_explained = stalled.is_some_and(|stalled| now.since(stalled) <= timeout);
        let silence = now.since(contact);
        silence > timeout && (!is_explained || silence > STALL_MAX)
    }
}
