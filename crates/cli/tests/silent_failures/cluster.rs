//! Page servers and stations with default settings, each on a host of its own.

use std::collections::BTreeMap;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use serde_json::Value;

use crate::common::network::Network;
use crate::common::{Logged, items, poll_every, stations_with};

const PORT: u16 = 7700;
/// Each poll starts a process and a TLS handshake, which must not crowd out the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A fault from which a host can return with its processes intact.
#[derive(Debug, Clone, Copy)]
pub(super) enum Outage {
    Pause,
    Partition,
}

/// The page servers run on the first hosts. The station on host N has the number N.
pub(crate) struct Cluster {
    pub(crate) network: Network,
    servers: usize,
    children: BTreeMap<usize, Logged>,
}

impl Cluster {
    /// Starts `servers` page servers and two stations. One more host is left for a spare station.
    pub(crate) fn start(servers: usize) -> Option<Self> {
        let mut cluster = Self::start_servers(servers, 3)?;
        for host in cluster.workers() {
            cluster.start_station(host);
        }
        Some(cluster)
    }

    /// Starts `servers` page servers, on a network that also has some `idle` hosts.
    pub(super) fn start_servers(servers: usize, idle: usize) -> Option<Self> {
        let mut cluster = Self {
            network: Network::new(servers + idle)?,
            servers,
            children: BTreeMap::new(),
        };
        (0..servers).for_each(|host| cluster.start_server(host));
        Some(cluster)
    }

    pub(super) fn start_server(&mut self, host: usize) {
        let (dir, address) = (self.network.dir(), self.address(host));
        let extra_args = match self.servers {
            1 => format!("--listen {}", self.unix_address()),
            _ => format!("--peers {}", self.addresses()),
        };
        let line = format!("page-server --dir {dir}/heap-{host} --listen {address} {extra_args}");
        self.spawn(host, &line);
    }

    /// The hosts of the first two stations.
    pub(crate) fn workers(&self) -> [usize; 2] {
        [self.servers, self.servers + 1]
    }

    /// Starts the third station.
    pub(super) fn start_spare(&mut self) {
        self.start_station(self.servers + 2);
    }

    fn start_station(&mut self, host: usize) {
        let line = format!("station --join {} --station {host}", self.addresses());
        self.spawn(host, &line);
        wait_until("a new station", || self.incarnation(host).is_some());
    }

    fn spawn(&mut self, host: usize, arguments: &str) {
        let mut command = self.network.host(host).plurix_with_keys(arguments);
        command.env("PLURIX_LOG", "warn,plurix::team=info,plurix::session=info");
        self.children.insert(host, Logged::spawn(command));
    }

    /// What the process on `host` has logged.
    pub(super) fn log(&self, host: usize) -> String {
        self.children[&host].log()
    }

    pub(super) fn address(&self, host: usize) -> String {
        format!("{}:{PORT}", self.network.host(host).ip)
    }

    fn addresses(&self) -> String {
        Vec::from_iter((0..self.servers).map(|host| self.address(host))).join(",")
    }

    /// The Unix socket of a standalone page server. The test process can reach it from outside the
    /// hosts' network namespaces.
    pub(super) fn unix_address(&self) -> String {
        format!("unix:{}/socket", self.network.dir().display())
    }

    /// A client command, such as `status`, with further `arguments`.
    pub(crate) fn client(&self, command: &str, arguments: &str) -> Command {
        let line = format!("cluster {command} --join {} {arguments}", self.addresses());
        self.network.switch().plurix_with_keys(&line)
    }

    /// The JSON output of a client command, which is retried during an election.
    pub(crate) fn query(&self, command: &str) -> Value {
        wait_for(command, || {
            let output = self.client(command, "--json").output().unwrap();
            serde_json::from_slice(&output.stdout).ok()
        })
    }

    /// The number and incarnation of every station that is a member, including job workers.
    pub(super) fn members(&self) -> Vec<(u64, u64)> {
        stations_with(&self.query("status"), "observer", false)
    }

    fn incarnation(&self, host: usize) -> Option<u64> {
        let mut members = self.members().into_iter();
        members.find_map(|(number, incarnation)| (number == host as u64).then_some(incarnation))
    }

    /// Returns the host of the leader.
    pub(super) fn leader(&self) -> usize {
        wait_for("a leader", || {
            let members = self.query("members list");
            let leader = items(&members).find(|member| member["role"] == "leader")?;
            (0..self.servers).find(|host| leader["address"] == self.address(*host))
        })
    }

    /// Starts an outage of `host`.
    pub(super) fn begin_outage(&self, outage: Outage, host: usize) {
        match outage {
            Outage::Pause => self.network.host(host).pause(),
            Outage::Partition => self.network.detach(host),
        }
    }

    /// Waits until the cluster has declared the station on `host` failed.
    pub(super) fn wait_for_removal(&self, host: usize) {
        wait_until("a station's removal", || self.incarnation(host).is_none());
    }

    /// Ends the outage of `host`, and waits until its station has joined again.
    pub(super) fn end_outage(&self, outage: Outage, host: usize) {
        match outage {
            Outage::Pause => self.network.host(host).resume(),
            Outage::Partition => self.network.attach(host),
        }
        wait_until("a station's return", || self.incarnation(host).is_some());
    }

    /// Suspends every host for much longer than the failure timeout, as a batch system does.
    pub(super) fn suspend(&self) {
        let hosts = self.network.hosts();
        hosts.iter().for_each(|host| host.pause());
        sleep(Duration::from_secs(5));
        // Resume the page servers first, so that they see that every station has been silent.
        hosts.iter().for_each(|host| host.resume());
    }
}

/// Like [`crate::common::wait_for`], but polls only every [`POLL_INTERVAL`].
#[track_caller]
pub(super) fn wait_for<T>(what: &str, poll: impl FnMut() -> Option<T>) -> T {
    poll_every(POLL_INTERVAL, what, poll)
}

#[track_caller]
pub(super) fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    wait_for(what, || holds().then_some(()));
}
