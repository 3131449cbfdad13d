//! Decides whether a member can be removed without losing the quorum.
//!
//! An open connection does not prove that a member is alive: its host may have just crashed. The
//! leader therefore counts only members that acknowledge a heartbeat sent after the request.

use plurix_wire::server_membership::{Role, Server};

use super::Replica;
use super::membership::LAG_MAX;
use crate::{Span, Time};

/// A queued request to add or remove a member.
#[derive(Debug, Clone)]
pub(super) struct MembershipRequest {
    pub(super) address: String,
    pub(super) joins: bool,
    /// When the first heartbeat was sent after the request reached the front of the queue.
    pub(super) probed: Option<Time>,
}

/// Why the leader refused to remove a member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemovalRefused {
    /// No voter would remain.
    #[error("it is the last page server that stores the heap; add another one first")]
    LastServer,
    /// Too few of the remaining voters are available.
    #[error(
        "the cluster would lose its quorum, because only {available} of the {remaining} remaining \
         members are responding and up to date; first restart or remove {}",
        unavailable.join(", ")
    )]
    Quorum {
        /// Number of remaining voters that are available.
        available: usize,
        /// Number of remaining voters.
        remaining: usize,
        /// Addresses of the remaining voters that are unavailable.
        unavailable: Vec<String>,
    },
}

impl Replica {
    /// Why the latest request to remove the member at `address` was refused, if it was.
    #[must_use]
    pub fn removal_refused(&self, address: &str) -> Option<&RemovalRefused> {
        self.refused_removals.get(address)
    }

    /// Decides whether `request` may remove its server. Returns `None` while the leader is still
    /// waiting for the remaining voters to acknowledge a heartbeat.
    pub(super) fn check_removal(
        &self,
        request: &MembershipRequest,
    ) -> Option<Result<(), RemovalRefused>> {
        let voters = self.servers.with_roles(&[Role::Voter]);
        let (leaving, remaining): (Vec<_>, Vec<_>) =
            voters.partition(|server| server.address == request.address);
        if leaving.is_empty() {
            return Some(Ok(()));
        }
        if remaining.is_empty() {
            return Some(Err(RemovalRefused::LastServer));
        }
        let probed = request.probed?;
        let (available, unavailable): (Vec<&Server>, Vec<_>) =
            (remaining.iter()).partition(|server| self.is_available(server, probed));
        if 2 * available.len() > remaining.len() {
            return Some(Ok(()));
        }
        let waited = self.leadership.as_ref()?.last_heartbeat?.since(probed);
        (waited > Span(2 * self.settings.election_timeout.0)).then(|| {
            Err(RemovalRefused::Quorum {
                available: available.len(),
                remaining: remaining.len(),
                unavailable: unavailable.iter().map(|it| it.address.clone()).collect(),
            })
        })
    }

    /// Whether `server` is up to date and has acknowledged a message sent at `since` or later.
    pub(super) fn is_available(&self, server: &Server, since: Time) -> bool {
        if server.id == self.id() {
            return true;
        }
        let leadership = self.leadership.as_ref();
        let acked_at = leadership.and_then(|it| it.acked_at.get(&server.id));
        let matched = self.match_index(server.id);
        let end = self.log.last_position().index;
        self.is_connected_to(server.id)
            && acked_at.is_some_and(|acked_at| *acked_at >= since)
            && matched.is_some_and(|matched| matched > 0 && matched + LAG_MAX >= end)
    }
}
