//! Tests of links between page servers, and of administrative commands, when hosts fail silently.

use crate::common::network::Network;
use crate::common::{Member, assert_fails, json_or_null, wait_for, wait_until};

/// Three page servers on three hosts.
struct Cluster {
    network: Network,
    servers: Vec<Member>,
}

impl Cluster {
    fn start() -> Option<Self> {
        let mut cluster = Self {
            network: Network::new(3)?,
            servers: Vec::new(),
        };
        (0..3).for_each(|host| cluster.launch(host));
        cluster.wait_until_healthy();
        Some(cluster)
    }

    fn address(&self, host: usize) -> String {
        format!("{}:7700", self.network.host(host).ip)
    }

    fn peers(&self) -> String {
        [0, 1, 2].map(|host| self.address(host)).join(",")
    }

    fn launch(&mut self, host: usize) {
        let (dir, peers) = (self.network.dir().display(), self.peers());
        let line = format!("page-server --dir {dir}/heap{host} --peers {peers}");
        let command = self.network.host(host).plurix_with_keys(&line);
        self.servers.push(Member::spawn(command));
    }

    fn client(&self, arguments: &str) -> std::process::Command {
        let line = format!("{arguments} --join {}", self.peers());
        self.network.switch().plurix_with_keys(&line)
    }

    /// Returns the role of each host's page server. The result is empty while there is no leader or
    /// a member is catching up.
    fn roles(&self) -> Vec<String> {
        let list = json_or_null(self.client("cluster members list --json"));
        let role = |host| {
            let mut members = list.as_array()?.iter();
            let member = members.find(|it| it["address"] == self.address(host))?;
            let role = member["role"].as_str()?;
            (role == "unreachable" || member["lag"] == 0).then(|| role.to_owned())
        };
        let roles: Option<_> = (0..3).map(role).collect();
        roles.unwrap_or_default()
    }

    fn leader(&self) -> usize {
        wait_for("a leader", || {
            self.roles().iter().position(|it| it == "leader")
        })
    }

    fn wait_until_failed(&self, host: usize) {
        wait_until("the failure to be detected", || {
            self.roles().get(host).is_some_and(|it| it == "unreachable")
        });
    }

    fn wait_until_healthy(&self) {
        wait_until("three members", || {
            let mut roles = self.roles();
            roles.sort();
            roles == ["leader", "voter", "voter"]
        });
    }
}

#[test]
fn links_return_after_a_one_way_partition_and_after_a_reboot() {
    let Some(mut cluster) = Cluster::start() else {
        return;
    };
    let leader = cluster.leader();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let network = &cluster.network;
    others.iter().for_each(|it| network.block(*it, leader));
    cluster.wait_until_failed(leader);
    others.iter().for_each(|it| network.unblock(*it, leader));
    cluster.wait_until_healthy();

    // Crash and restart the leader's host while its peers still have half-open connections to it.
    let leader = cluster.leader();
    cluster.network.crash(leader);
    cluster.network.attach(leader);
    cluster.launch(leader);
    cluster.wait_until_healthy();
}

#[test]
fn removal_right_after_silent_crash_is_rejected() {
    let Some(cluster) = Cluster::start() else {
        return;
    };
    let leader = cluster.leader();
    let (healthy, failed) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.network.crash(failed);
    let remove = format!("cluster members remove {}", cluster.address(healthy));
    let refused = cluster.client(&remove).output().unwrap();
    assert_fails(&refused, 1, &["quorum", &cluster.address(failed)]);
}

#[test]
#[ignore = "waits for TCP keepalive probes"]
fn command_fails_when_page_server_host_crashes() {
    let Some(network) = Network::new(2) else {
        return;
    };
    let (host, dir) = (network.host(0), network.dir().display());
    let address = format!("{}:7700", host.ip);
    let line = format!(
        "page-server --dir {dir}/heap --listen {address} --listen unix:{dir}/socket --checkpoint-interval 60min"
    );
    let (server, _) = Member::spawn_ready(host.plurix_with_keys(&line));
    let mut options = plurix::Options::default();
    options.credentials = plurix::net::Credentials::from_dir(&host.keys).unwrap();
    let socket = format!("unix:{dir}/socket").parse().unwrap();
    let mut station = plurix::Station::join(&socket, options).unwrap();
    station.transaction(|tx| tx.alloc(7u64)).unwrap();
    // Delays the checkpoint, so that the command is still waiting when the host crashes.
    if !plurix_skip::require_program("strace", &["-V"]) {
        return;
    }
    let _strace = server.delay_fsync();
    let command = format!("cluster checkpoint now --join {address}");
    let client = Member::spawn(network.host(1).plurix_with_keys(&command));
    std::thread::sleep(std::time::Duration::from_secs(2));
    network.detach(0);
    client.assert_exits(1);
}
