//! The description of a job's cluster that the launcher and all agents share.

pub(crate) mod keys;
pub(crate) mod layout;
pub(crate) mod mixed_cpus;
pub(crate) mod placement;
pub(crate) mod stores;

use std::ffi::OsString;
use std::ops::RangeInclusive;

use plurix::net::Address;
use plurix::{RaftRole, Status};
use serde::{Deserialize, Serialize};

use self::placement::Availability;
use crate::cluster::{Cluster, role};
use crate::config::Settings;
use crate::error::Result;
use crate::member::{MemberId, STANDALONE_SERVER};
use crate::resume_gate::Resumption;
use keys::JobKeys;
pub(crate) use layout::{HostState, Layout};

/// Station number under which the agent of the first host joins the cluster as an observer.
const FIRST_AGENT: u32 = 1_000_000;

/// Everything that is needed to run a job on any of its hosts, or to attach to it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) id: u64,
    /// Set once all page servers vote and all members have joined. Only then does the cluster
    /// tolerate the loss of a host, so an uncommitted job is never attached to.
    pub(crate) is_committed: bool,
    /// Number of changes to the job's [`Layout`] so far.
    pub(crate) revision: u64,
    pub(crate) hosts: Vec<String>,
    /// The state of each of the `hosts`.
    pub(crate) states: Vec<HostState>,
    /// Number of hosts that the job was started with. The others were added later.
    pub(crate) initial_hosts: usize,
    /// Number of voting page servers that the job was started with, and keeps if it has the hosts.
    pub(crate) voter_count: usize,
    /// Whether the job has one agent, which runs all page servers and needs no failure detector.
    pub(crate) is_local: bool,
    /// Whether the job was started on an existing heap.
    pub(crate) is_resumed: bool,
    /// The voting page servers, and the former ones of drained hosts.
    pub(crate) servers: Vec<Server>,
    /// The store-only page servers. Each of several hosts has at most one page server.
    pub(crate) stores: Vec<Server>,
    /// The host on which each station runs while that host is alive.
    pub(crate) homes: Vec<usize>,
    pub(crate) dir: Option<OsString>,
    /// The id of the run in its leases on `dir`.
    pub(crate) lease: u64,
    pub(crate) settings: Settings,
    pub(crate) keys: JobKeys,
}

/// A page server of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Server {
    pub(crate) member: MemberId,
    pub(crate) host: usize,
    /// The address as the cluster's status shows it.
    pub(crate) address: String,
    /// Name of its directory within the data directory.
    pub(crate) name: String,
    /// Set if the job was resumed from this server's replica.
    pub(crate) is_seed: bool,
    /// The directories of earlier launches whose shards are moved into this server's directory.
    pub(crate) inherited: Vec<String>,
}

impl Server {
    /// Describes page server `number`, which listens at `address` on the job's host number `host`.
    /// `name` is its subdirectory of the data directory. It takes over no data of an earlier run.
    pub(crate) fn new(number: u32, host: usize, address: impl ToString, name: String) -> Self {
        Self {
            member: MemberId::Server(number),
            host,
            address: address.to_string(),
            name,
            is_seed: false,
            inherited: Vec::new(),
        }
    }

    pub(crate) fn endpoint(&self) -> Address {
        // Only the path of a socket can fail to parse, and its page server reports that.
        (self.address.parse()).unwrap_or_else(|_| Address::Unix(self.address.clone().into()))
    }

    fn is_standalone(&self) -> bool {
        self.member == MemberId::Server(STANDALONE_SERVER)
    }

    /// Whether the server is in the Raft membership.
    pub(crate) fn is_member(&self, status: &Status) -> bool {
        role(status, &self.address).is_some()
    }

    pub(crate) fn votes(&self, status: &Status) -> bool {
        let role = role(status, &self.address);
        self.is_standalone() || matches!(role, Some(RaftRole::Leader | RaftRole::Voter))
    }

    /// Whether the server's shard store reports to the leader.
    pub(crate) fn stores_shards(&self, status: &Status) -> bool {
        // The store of a standalone leader has the empty address.
        let is_standalone = self.is_standalone();
        let address = if is_standalone { "" } else { &self.address };
        status.shards.stores.iter().any(|it| it.address == address)
    }
}

impl Job {
    /// Returns a job on `hosts`, all of them active, that has no page servers or stations yet.
    pub(crate) fn new(id: u64, hosts: Vec<String>, settings: Settings) -> Self {
        Self {
            id,
            states: vec![HostState::Active; hosts.len()],
            initial_hosts: hosts.len(),
            hosts,
            settings,
            ..Self::default()
        }
    }

    pub(crate) fn cluster(&self) -> Result<Cluster> {
        Ok(Cluster::new(self.address(), self.keys.credentials()?))
    }

    /// Returns the numbers of the stations.
    pub(crate) fn stations(&self) -> RangeInclusive<u32> {
        1..=self.homes.len() as u32
    }

    pub(crate) fn resumption(&self) -> Option<Resumption> {
        let id = self.id;
        let stations = self.homes.len() as u32;
        self.is_resumed.then_some(Resumption { id, stations })
    }

    pub(crate) fn server(&self, member: MemberId) -> Option<&Server> {
        self.all_servers().find(|it| it.member == member)
    }

    pub(crate) fn host_index(&self, name: &str) -> Option<usize> {
        self.hosts.iter().position(|it| it == name)
    }

    pub(crate) fn is_drained(&self, name: &str) -> bool {
        let host = self.host_index(name);
        host.is_some_and(|host| self.states[host] == HostState::Drained)
    }

    /// Returns, for each host, whether it is active and `is_alive`, so that it can run stations.
    pub(crate) fn availability(&self, is_alive: impl Fn(usize) -> bool) -> Vec<Availability> {
        let states = self.states.iter().enumerate();
        let classify = |(host, state): (usize, &HostState)| {
            if *state == HostState::Active && is_alive(host) {
                Availability::Usable
            } else {
                Availability::Unusable
            }
        };
        states.map(classify).collect()
    }

    /// Iterates over the voting page servers of the hosts that have not been drained.
    pub(crate) fn voters(&self) -> impl Iterator<Item = &Server> {
        let servers = self.servers.iter();
        servers.filter(|it| self.states[it.host] != HostState::Drained)
    }

    /// Iterates over the voting and the store-only page servers.
    pub(crate) fn all_servers(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter().chain(&self.stores)
    }

    /// Returns the voting or store-only page server on `host`.
    pub(crate) fn server_on(&self, host: usize) -> Option<&Server> {
        self.all_servers().find(|it| it.host == host)
    }

    /// The addresses of the voting page servers.
    pub(crate) fn address(&self) -> Address {
        match self.servers.as_slice() {
            [only] => only.endpoint(),
            all => Address::Any(all.iter().map(Server::endpoint).collect()),
        }
    }

    /// Returns whether a quorum of the page servers is on hosts for whose name `counts` returns
    /// `true`.
    pub(crate) fn has_quorum(&self, counts: impl Fn(&str) -> bool) -> bool {
        let counted = self.voters().filter(|it| counts(&self.hosts[it.host]));
        2 * counted.count() > self.voters().count()
    }
}

/// Returns the station number of the agent on `host`. Agents join the cluster so that its failure
/// detector monitors hosts as well as stations.
pub(crate) fn agent_number(host: usize) -> u32 {
    FIRST_AGENT + host as u32
}
