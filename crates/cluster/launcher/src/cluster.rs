//! Access to the page servers of a running cluster, and queries on its leader's status.
//!
//! The address of a *replicated* cluster is `Address::Any`, a list of its page servers, of which
//! one is the Raft leader. A *standalone* page server has a single address.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use plurix::net::{Address, Credentials};
use plurix::platform::IDLE_PERIOD;
use plurix::{CheckpointTiming, Options, RaftRole, Station, Status};

use crate::admin::MembershipChange;
use crate::threads::lock;

/// The page servers of a cluster. All clones learn of a new leader or page server together.
#[derive(Debug, Clone)]
pub struct Cluster {
    address: Arc<Mutex<Address>>,
    /// The credentials for connecting to the page servers.
    pub credentials: Credentials,
}

impl Cluster {
    /// Creates a handle without connecting.
    pub fn new(address: Address, credentials: Credentials) -> Self {
        let address = Arc::new(Mutex::new(address));
        Self {
            address,
            credentials,
        }
    }

    /// Returns the page servers, with the last known leader first.
    pub fn address(&self) -> Address {
        lock(&self.address).clone()
    }

    /// Updates the page server addresses that this handle and its clones connect to. A replicated
    /// cluster keeps the known addresses, and gains the new ones in `address`. The single address
    /// of a standalone page server is replaced.
    pub(crate) fn learn(&self, address: Address) {
        match &mut *lock(&self.address) {
            Address::Any(known) => {
                let mut new = address.into_vec();
                new.retain(|it| !known.contains(it));
                known.extend(new);
            }
            standalone => *standalone = address,
        }
    }

    /// Returns the leader's status. In a replicated cluster, also updates the known addresses from
    /// it: adds new page servers, and sorts the leader first and unreachable servers last. A new
    /// connection tries them in that order, so it does not first time out on a failed server.
    pub(crate) fn status(&self) -> plurix::Result<Status> {
        let status = plurix::status(&self.address(), &self.credentials)?;
        if let Address::Any(servers) = &mut *lock(&self.address) {
            add_listed_servers(servers, &status);
            servers.sort_by_cached_key(|server| connection_order(&status, server));
        }
        Ok(status)
    }

    /// Joins the cluster as an observer.
    pub(crate) fn join(&self) -> plurix::Result<Station> {
        Station::join(&self.address(), observer_options(self.credentials.clone()))
    }

    /// Asks the leader to add a page server to the Raft membership, or to remove it.
    pub(crate) fn change_servers(
        &self,
        server: &Address,
        change: MembershipChange,
    ) -> plurix::Result<Status> {
        let is_add = change == MembershipChange::Add;
        plurix::change_servers(&self.address(), &self.credentials, server, is_add)
    }
}

/// Adds the page servers that `status` lists to `known`, unless they are in it already.
fn add_listed_servers(known: &mut Vec<Address>, status: &Status) {
    let listed = status.servers.iter().flat_map(|it| it.address.parse());
    let new: Vec<Address> = listed.filter(|it| !known.contains(it)).collect();
    known.extend(new);
}

/// Returns a sort key that is lowest for the page server that a new connection should try first.
fn connection_order(status: &Status, server: &Address) -> u8 {
    match role(status, &server.to_string()) {
        Some(RaftRole::Leader) => 0,
        Some(RaftRole::Unreachable) | None => 2,
        _ => 1,
    }
}

/// Returns the options for joining as an observer: a member that runs no tasks or jobs.
pub fn observer_options(credentials: Credentials) -> Options {
    let mut options = Options::default();
    options.observer = true;
    options.credentials = credentials;
    // Spinning and frequent polling would take processor time from the job.
    options.spin = Duration::ZERO;
    options.service_period = IDLE_PERIOD;
    options
}

/// Iterates over the stations that report the checkpoints of a running team.
pub fn checkpoint_timings(status: &Status) -> impl Iterator<Item = (u32, CheckpointTiming)> {
    let stations = status.stations.iter();
    stations.filter_map(|it| Some((it.station, it.stats.as_ref()?.team.checkpoints?)))
}

/// Returns the Raft role of the page server at `address`, if it is a member.
pub(crate) fn role(status: &Status, address: &str) -> Option<RaftRole> {
    Some(status.servers.iter().find(|it| it.address == address)?.role)
}

/// Whether `station` is a member, even if it has lost its connection.
pub(crate) fn is_listed(status: &Status, station: u32) -> bool {
    status.stations.iter().any(|it| it.station == station)
}

/// Whether `station` is a member, and connected to the leader.
pub(crate) fn is_connected(status: &Status, station: u32) -> bool {
    let mut stations = status.stations.iter();
    stations.any(|it| it.station == station && it.connected)
}
