//! Finds the leader among the page servers of a cluster. Every page server knows the others, so one
//! reachable address is enough.
//!
//! ```text
//!   known: a, b, c     a: no reply yet     b: "c is leader"     c: accepts; tried first next time
//! ```
//!
//! A crashed host never replies, and a slow link may reply late. To handle both, attempts overlap:
//! the next server is tried after a short delay while the earlier attempts continue, as in Happy
//! Eyeballs (RFC 8305).

use std::collections::{BTreeSet, VecDeque};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use plurix_wire::ClusterId;

use super::address::Address;
use super::connection::Connection;
use super::handshake::{Client, ClientKind, ConnectError, Connected, connect_to};

/// Delay before the next page server is tried while an earlier attempt is still pending.
const ATTEMPT_DELAY: Duration = Duration::from_millis(25);
/// Before a follower is asked again, the client pauses this many times as long as the last answer
/// took. Otherwise, waiting clients could keep slow servers busy with handshakes.
const RETRY_PAUSE_FACTOR: u32 = 2;

/// The address, duration and result of a connection attempt.
type Outcome = (Address, Duration, Result<Connected, ConnectError>);

/// Tracks the known page servers of a cluster and connects to their leader. Clones share their
/// state.
#[derive(Debug, Clone)]
pub struct LeaderLocator(Arc<Mutex<KnownServers>>);

#[derive(Debug)]
struct KnownServers {
    /// All known page servers, starting with the last known leader.
    servers: Vec<Address>,
    /// The addresses that the locator was created with.
    seeds: Vec<Address>,
}

impl LeaderLocator {
    /// Creates a locator that initially knows the page servers in `address`.
    #[must_use]
    pub fn new(address: &Address) -> Self {
        Self(Arc::new(Mutex::new(KnownServers {
            servers: address.clone().into_vec(),
            seeds: address.clone().into_vec(),
        })))
    }

    fn known(&self) -> MutexGuard<'_, KnownServers> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns all known page servers, starting with the last known leader.
    #[must_use]
    pub fn address(&self) -> Address {
        match self.known().servers.as_slice() {
            [one] => one.clone(),
            several => Address::Any(several.to_vec()),
        }
    }

    /// Connects to the leader. Each attempt is limited by the client's timeout.
    ///
    /// # Errors
    /// [`ConnectError`]. If several servers were tried, the error of a live one is preferred.
    pub fn connect(&self, client: &Client<'_>) -> Result<(Connection, ClusterId), ConnectError> {
        let servers = VecDeque::from(self.known().servers.clone());
        let (address, connected) = self.search(servers, client)?;
        self.record_leader(address, connected.servers);
        Ok((connected.connection, connected.cluster))
    }

    /// Connects to the shard store at `address`, where the empty address denotes the leader's.
    ///
    /// # Errors
    /// [`ConnectError`].
    pub fn connect_to_store(
        &self,
        address: &str,
        client: &Client<'_>,
    ) -> Result<Connection, ConnectError> {
        let leader = || self.known().servers.first().cloned();
        let address = address.parse().ok().or_else(leader);
        let address = address.ok_or_else(|| ConnectError::TimedOut(self.address()))?;
        Ok(connect_to(&address, client, ClientKind::Shards)?.connection)
    }

    /// Tries the servers in `queue` and all servers that they list, until one accepts or each has
    /// failed once.
    fn search(
        &self,
        mut queue: VecDeque<Address>,
        client: &Client<'_>,
    ) -> Result<(Address, Connected), ConnectError> {
        let (sender, outcomes) = channel();
        let mut seen: BTreeSet<Address> = queue.iter().cloned().collect();
        let mut failed = BTreeSet::new();
        // Followers are tried again, because one may win an election while the attempt to reach the
        // crashed leader is still pending.
        let mut followers = VecDeque::new();
        let mut failure = None;
        let mut next_attempt = Instant::now();
        while failed.len() < seen.len() {
            if Instant::now() >= next_attempt {
                next_attempt = Instant::now() + ATTEMPT_DELAY;
                if let Some(address) = queue.pop_front().or_else(|| followers.pop_front()) {
                    attempt(address, client, seen.len() > 1, &sender);
                }
            }
            let wait = next_attempt.saturating_duration_since(Instant::now());
            let (address, took, error) = match outcomes.recv_timeout(wait) {
                Ok((address, _, Ok(connected))) => return Ok((address, connected)),
                Ok((address, took, Err(error))) => (address, took, error),
                Err(_) => continue,
            };
            if let ConnectError::NotLeader {
                leader, servers, ..
            } = &error
            {
                let listed = leader.iter().chain(servers);
                queue.extend(listed.filter(|it| seen.insert((*it).clone())).cloned());
                if let Some(at) = queue.iter().position(|it| Some(it) == leader.as_ref()) {
                    queue.swap(0, at);
                }
                followers.push_back(address.clone());
                next_attempt = next_attempt.max(Instant::now() + took * RETRY_PAUSE_FACTOR);
                failure = Some(error);
            } else {
                failure.get_or_insert(error);
            }
            failed.insert(address);
            if !queue.is_empty() {
                next_attempt = Instant::now();
            }
        }
        Err(failure.unwrap_or_else(|| ConnectError::TimedOut(self.address())))
    }

    /// Records `address` as the leader, and `servers` as the member list that it sent.
    fn record_leader(&self, address: Address, mut servers: Vec<Address>) {
        let mut known = self.known();
        if !servers.is_empty() {
            // While a cluster is bootstrapping, the leader lists only the servers that have joined
            // so far. The other seeds are still needed to find its successor.
            if known.seeds.len() > 1 {
                let unlisted = known.seeds.iter().filter(|it| !servers.contains(it));
                servers.extend(unlisted.cloned().collect::<Vec<_>>());
            }
            known.servers = servers;
        }
        known.servers.retain(|other| *other != address);
        known.servers.insert(0, address);
    }
}

/// Connects to `address` and sends the result to `outcomes`. If `overlap` is set, the attempt runs
/// on a new thread, so that other attempts can start meanwhile.
fn attempt(address: Address, client: &Client<'_>, overlap: bool, outcomes: &Sender<Outcome>) {
    let start = Instant::now();
    if overlap {
        let (address, outcomes) = (address.clone(), outcomes.clone());
        let spawned = client.spawn(move |client| {
            let outcome = connect_to(&address, client, ClientKind::Station);
            // Ignore a send error: the receiver is dropped once another attempt has succeeded.
            let _ = outcomes.send((address, start.elapsed(), outcome));
        });
        if spawned.is_ok() {
            return;
        }
    }
    let outcome = connect_to(&address, client, ClientKind::Station);
    let _ = outcomes.send((address, start.elapsed(), outcome));
}

impl Client<'_> {
    /// Runs `connect` with a copy of this client in a new, detached thread.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn spawn(&self, connect: impl FnOnce(&Client<'_>) + Send + 'static) -> std::io::Result<()> {
        let credentials = self.credentials.clone();
        let (cluster, timeout) = (self.cluster, self.timeout);
        let shares_memory = self.shm_transport;
        let thread = std::thread::Builder::new().name("plurix-connect".to_owned());
        let spawned = thread.spawn(move || {
            connect(&Client {
                credentials: &credentials,
                cluster,
                shm_transport: shares_memory,
                timeout,
            });
        });
        spawned.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_seed_servers_that_the_leader_does_not_list_yet() {
        let route = LeaderLocator::new(&"a:1,b:1,c:1".parse().unwrap());
        let founder: Address = "b:1".parse().unwrap();
        route.record_leader(founder.clone(), vec![founder]);
        assert_eq!(route.address().to_string(), "b:1,a:1,c:1");
    }
}
