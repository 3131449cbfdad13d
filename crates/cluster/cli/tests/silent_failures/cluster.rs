//! Page servers and stations with default settings, each on a host of its own.

use std::fs::{self, File};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use serde_json::Value;

use crate::common::network::Network;
use crate::common::{KillOnDrop, TestPath, poll_every, stations_with};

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
    children: Vec<KillOnDrop>,
}

impl Cluster {
    /// Starts `servers` page servers and two stations. One more host is left for a spare station.
    pub(crate) fn start(servers: usize) -> Option<Self> {
        let mut cluster = Self {
            network: Network::new(servers + 3)?,
            servers,
            children: Vec::new(),
        };
        for host in 0..servers {
            let (dir, ip) = (cluster.network.dir(), &cluster.network.host(host).ip);
            let extra_args = match servers {
                1 => format!("--listen {}", cluster.unix_address()),
                _ => format!("--peers {}", cluster.addresses()),
            };
            let line =
                format!("page-server --dir {dir}/heap-{host} --listen {ip}:{PORT} {extra_args}");
            cluster.spawn(host, &line);
        }
        for host in cluster.workers() {
            cluster.start_station(host);
        }
        Some(cluster)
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
        let log = File::create(self.log_path(host)).unwrap();
        let mut command = self.network.host(host).plurix_with_keys(arguments);
        command.env("PLURIX_LOG", "warn,plurix::team=info,plurix::session=info");
        command.stdout(log.try_clone().unwrap()).stderr(log);
        self.children.push(KillOnDrop(command.spawn().unwrap()));
    }

    fn log_path(&self, host: usize) -> TestPath {
        self.network.dir().join(format!("host-{host}.log"))
    }

    /// What the process on `host` has printed.
    pub(super) fn log(&self, host: usize) -> String {
        fs::read_to_string(self.log_path(host)).unwrap_or_default()
    }

    fn addresses(&self) -> String {
        let servers = self.network.hosts()[..self.servers].iter();
        let addresses: Vec<_> = servers.map(|host| format!("{}:{PORT}", host.ip)).collect();
        addresses.join(",")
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
            let mut members = members.as_array()?.iter();
            let leader = members.find(|member| member["role"] == "leader")?;
            let mut addresses = self.addresses();
            addresses.truncate(addresses.find(leader["address"].as_str()?)?);
            Some(addresses.matches(',').count())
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

impl Drop for Cluster {
    fn drop(&mut self) {
        for (number, host) in self.network.hosts().iter().enumerate() {
            if std::thread::panicking() {
                eprintln!("--- host {number} ({})\n{}", host.ip, self.log(number));
            }
            host.kill_all();
        }
    }
}
