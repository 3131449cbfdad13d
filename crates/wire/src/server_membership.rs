//! Who the page servers of a cluster are. The list is in the log, so that all of them agree on who counts for a
//! majority.
//!
//! ```text
//!            has the log          counts, too          the others know
//!   learner ────────────► joining ───────────► voter ────────────────► leaving ──► (gone)
//! ```
//!
//! While somebody joins or leaves, whatever is decided needs a majority of those before and a majority of those
//! after: joint consensus (Ongaro, Ousterhout, "In Search of an Understandable Consensus Algorithm", USENIX ATC
//! 2014, section 6).

use crate::ids::{ServerId, Term};

/// Most page servers of one cluster.
pub const SERVERS_MAX: usize = 16;
/// The longest address, in bytes.
pub const ADDRESS_BYTES_MAX: usize = 255;

/// How much a page server counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// It is sent the log, and does not count yet.
    Learner,
    /// It counts in the majority after the change under way.
    Joining,
    /// It counts.
    Voter,
    /// It counts in the majority before the change under way.
    Leaving,
}

/// What stands in the place of a role for an address that is invited.
const INVITED: usize = Role::ALL.len();

impl Role {
    const ALL: [Self; 4] = [Self::Learner, Self::Joining, Self::Voter, Self::Leaving];

    /// The name in output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Learner => "learner",
            Self::Joining => "joining",
            Self::Voter => "voter",
            Self::Leaving => "leaving",
        }
    }
}

/// One page server.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Server {
    /// Its number.
    pub id: ServerId,
    /// How much it counts.
    pub role: Role,
    /// Where the others reach it.
    pub address: String,
}

/// What one of several page servers must not forget, whatever becomes of its log: on disk before anybody hears of
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct HardState {
    /// Its number.
    pub id: ServerId,
    /// The newest term that it has heard of,
    pub term: Term,
    /// and for whom it has voted in that.
    pub voted_for: Option<ServerId>,
    /// It was the first of its cluster, and alone until others joined.
    pub is_founder: bool,
    /// Its machine has lost power, and perhaps records that it had confirmed.
    pub is_recovering: bool,
    /// The log is to end after so many records: what follows is not what the others have.
    pub truncate_to: Option<u64>,
    /// The process ended in order, with so many records on disk.
    pub synced: Option<u64>,
}

/// The page servers of a cluster; empty where there is one, which needs no others.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Servers {
    /// Those that there are.
    pub all: Vec<Server>,
    /// The addresses at which a server may join: those of all that are to stay, and of newcomers that are expected.
    pub invited: Vec<String>,
}

impl Servers {
    /// The server with this number.
    #[must_use]
    pub fn get(&self, id: ServerId) -> Option<&Server> {
        self.all.iter().find(|server| server.id == id)
    }

    /// Whether somebody joins or leaves.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        let mut roles = self.all.iter().map(|server| server.role);
        roles.any(|role| matches!(role, Role::Joining | Role::Leaving))
    }

    /// The list once the change under way is over.
    #[must_use]
    pub fn after_change(&self) -> Self {
        let remaining = self
            .all
            .iter()
            .filter(|server| server.role != Role::Leaving);
        let settle = |server: &Server| Server {
            role: match server.role {
                Role::Joining => Role::Voter,
                role => role,
            },
            ..server.clone()
        };
        Self {
            all: remaining.map(settle).collect(),
            invited: self.invited.clone(),
        }
    }

    pub(crate) fn encoded_bytes(&self) -> usize {
        let addresses = self.all.iter().map(|server| &server.address);
        let addresses = addresses.chain(&self.invited);
        addresses.map(|address| 10 + address.len()).sum()
    }

    /// Appends the list as the log has it: for each server its number (u64), its role and the length of its
    /// address (a byte each), and the address. Those who are invited have the number zero and a role of their own.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut append = |id: ServerId, role: usize, address: &str| {
            debug_assert!(address.len() <= ADDRESS_BYTES_MAX);
            out.extend_from_slice(&id.0.to_le_bytes());
            out.push(role as u8);
            out.push(address.len() as u8);
            out.extend_from_slice(address.as_bytes());
        };
        for server in &self.all {
            let role = Role::ALL.iter().position(|role| *role == server.role);
            let role = role.expect("all of them are there");
            append(server.id, role, &server.address);
        }
        for address in &self.invited {
            append(ServerId(0), INVITED, address);
        }
    }

    /// Takes what [`encode`](Self::encode) has appended, and nothing else: a list has one encoding.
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
        let server = |id, role, address: &str| Server {
            id: ServerId(id),
            role,
            address: address.to_owned(),
        };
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
        let servers = Servers::sample();
        assert!(servers.is_changing() && !servers.after_change().is_changing());
        let remaining: Vec<_> = servers
            .after_change()
            .all
            .iter()
            .map(|it| it.id.0)
            .collect();
        assert_eq!(remaining, [7, 9, 4]);
        assert_eq!(
            servers.after_change().get(ServerId(9)).unwrap().role,
            Role::Voter
        );
    }
}
