//! Raft membership and hard state of the page servers.
//!
//! The membership is stored in the log, so that all servers agree on what forms a quorum.
//!
//! ```text
//!            caught up            change committed       removal requested
//!   learner ───────────► joining ────────────────► voter ─────────────────► leaving ──► (removed)
//! ```
//!
//! While a server joins or leaves, every decision needs a quorum of both the old and the new
//! configuration. This is joint consensus (Ongaro, Ousterhout, "In Search of an Understandable
//! Consensus Algorithm", USENIX ATC 2014, section 6).

use serde::{Deserialize, Serialize};

use crate::ids::{ServerId, Term};
use crate::message::RaftRole;

/// Maximum number of page servers in a cluster.
pub const SERVERS_MAX: usize = 16;
/// Maximum length of a server address, in bytes.
pub const ADDRESS_BYTES_MAX: usize = 255;

/// A page server's voting status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// Receives the log but does not vote.
    Learner,
    /// Votes only in the new configuration of a membership change.
    Joining,
    /// A full voting member.
    Voter,
    /// Votes only in the old configuration of a membership change.
    Leaving,
}

/// Role code in the encoded membership for an address that may join but is not a member yet.
const INVITED: usize = Role::ALL.len();

impl Role {
    /// All roles, in the order of their declaration. A role's index is its code in the encoding.
    const ALL: [Self; 4] = [Self::Learner, Self::Joining, Self::Voter, Self::Leaving];

    /// Returns the role that a status reports for a reachable follower.
    #[must_use]
    pub fn reported(self) -> RaftRole {
        match self {
            Self::Learner => RaftRole::Learner,
            Self::Joining => RaftRole::Joining,
            Self::Voter => RaftRole::Voter,
            Self::Leaving => RaftRole::Leaving,
        }
    }
}

/// A page server's entry in the membership.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Server {
    /// The server's id.
    pub id: ServerId,
    /// The server's voting status.
    pub role: Role,
    /// The address at which other servers connect to this server.
    pub address: String,
}

impl Server {
    /// Creates a membership entry.
    #[must_use]
    pub fn new(id: ServerId, role: Role, address: &str) -> Self {
        let address = address.to_owned();
        Self { id, role, address }
    }
}

/// A replica's Raft hard state, which is stored independently of its log. It must be persisted
/// before any message that depends on it is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct HardState {
    /// This server's id.
    pub id: ServerId,
    /// The latest term that this server has seen.
    pub term: Term,
    /// The candidate that this server voted for in `term`, if any.
    pub voted_for: Option<ServerId>,
    /// Whether this server bootstrapped the cluster as its only member.
    pub is_founder: bool,
    /// Set after a power failure, which may have lost records that this server had acknowledged.
    pub is_recovering: bool,
    /// If set, the log must be truncated to this number of records, because the rest diverges from
    /// the other replicas.
    pub truncate_to: Option<u64>,
    /// Set after a clean shutdown to the number of records on disk.
    pub synced: Option<u64>,
}

/// The membership of a replicated cluster's page servers. Empty for a standalone server.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Servers {
    /// The current members.
    pub all: Vec<Server>,
    /// Addresses that are allowed to join: those of the members that will remain, and of expected
    /// new members.
    pub invited: Vec<String>,
}

impl Servers {
    /// Returns the member with the given id.
    #[must_use]
    pub fn get(&self, id: ServerId) -> Option<&Server> {
        self.all.iter().find(|server| server.id == id)
    }

    /// Returns `true` if a membership change is in progress.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        let mut changing = self.with_roles(&[Role::Joining, Role::Leaving]);
        changing.next().is_some()
    }

    /// Iterates over the members that have one of `roles`.
    pub fn with_roles(&self, roles: &[Role]) -> impl Iterator<Item = &Server> {
        self.all.iter().filter(|it| roles.contains(&it.role))
    }

    /// Returns the membership that results from completing the current change.
    #[must_use]
    pub fn after_change(&self) -> Self {
        let mut after = self.clone();
        after.all.retain(|server| server.role != Role::Leaving);
        for server in after.all.iter_mut().filter(|it| it.role == Role::Joining) {
            server.role = Role::Voter;
        }
        after
    }

    pub(crate) fn encoded_bytes(&self) -> usize {
        let addresses = self.all.iter().map(|server| &server.address);
        let addresses = addresses.chain(&self.invited);
        addresses.map(|address| 10 + address.len()).sum()
    }

    /// Appends the log encoding of the membership to `out`.
    ///
    /// Each entry consists of the id (u64), the role (u8), the address length (u8) and the address.
    /// Invited addresses have id zero and a special role code.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut append = |id: ServerId, role: usize, address: &str| {
            debug_assert!(address.len() <= ADDRESS_BYTES_MAX);
            out.extend_from_slice(&id.0.to_le_bytes());
            out.push(role as u8);
            out.push(address.len() as u8);
            out.extend_from_slice(address.as_bytes());
        };
        for server in &self.all {
            append(server.id, server.role as usize, &server.address);
        }
        for address in &self.invited {
            append(ServerId(0), INVITED, address);
        }
    }

    /// Decodes the output of [`encode`](Self::encode). The encoding is canonical, and any other
    /// input returns `None`.
    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut servers = Self::default();
        while let Some((id, rest)) = bytes.split_first_chunk() {
            let ([role, length], rest) = rest.split_first_chunk()?;
            let (address, rest) = rest.split_at_checked(usize::from(*length))?;
            let address = String::from_utf8(address.to_vec()).ok()?;
            match usize::from(*role) {
                INVITED if *id == [0; 8] => servers.invited.push(address),
                role if servers.invited.is_empty() => servers.all.push(Server {
                    id: ServerId(u64::from_le_bytes(*id)),
                    role: *Role::ALL.get(role)?,
                    address,
                }),
                _ => return None,
            }
            bytes = rest;
        }
        let longest = servers.all.len().max(servers.invited.len());
        (bytes.is_empty() && longest <= SERVERS_MAX).then_some(servers)
    }

    #[cfg(test)]
    pub(crate) fn sample() -> Self {
        let server = |id, role, address| Server::new(ServerId(id), role, address);
        Self {
            all: vec![
                server(7, Role::Voter, "one:7700"),
                server(3, Role::Leaving, "two:7700"),
                server(9, Role::Joining, "two:7700"),
                server(4, Role::Learner, ""),
            ],
            invited: vec!["two:7700".to_owned(), "six:7700".to_owned()],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn membership_round_trips_and_rejects_partial_entries() {
        let mut bytes = Vec::new();
        Servers::sample().encode(&mut bytes);
        assert_eq!(bytes.len(), Servers::sample().encoded_bytes());
        assert_eq!(Servers::decode(&bytes), Some(Servers::sample()));
        let boundaries = [0, 18, 36, 54, 64, 82, 100];
        for length in 0..bytes.len() {
            let decodes = Servers::decode(&bytes[..length]).is_some();
            assert_eq!(decodes, boundaries.contains(&length), "{length} bytes");
        }
    }

    #[test]
    fn encoding_is_canonical() {
        let one = |id: u8, role: u8| [&[id, 0, 0, 0, 0, 0, 0, 0, role, 1][..], b"a"].concat();
        let (voter, invited) = (one(7, 2), one(0, INVITED as u8));
        assert!(Servers::decode(&[&voter[..], &invited].concat()).is_some());
        assert_eq!(Servers::decode(&[&invited[..], &voter].concat()), None);
        assert_eq!(Servers::decode(&one(7, INVITED as u8)), None);
    }

    #[test]
    fn completed_change_promotes_joining_and_removes_leaving() {
        let (before, after) = (Servers::sample(), Servers::sample().after_change());
        assert!(before.is_changing() && !after.is_changing());
        let remaining: Vec<_> = after.all.iter().map(|it| it.id.0).collect();
        assert_eq!(remaining, [7, 9, 4]);
        assert_eq!(after.get(ServerId(9)).unwrap().role, Role::Voter);
    }
}
