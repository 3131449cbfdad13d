//! Tests of links between page servers, and of administrative commands, when hosts fail silently.

use super::cluster::{Cluster, wait_until};
use crate::common::network::Network;
use crate::common::{Member, assert_fails, items};

impl Cluster {
    /// Starts three page servers without stations.
    fn replicated() -> Option<Self> {
        Self::start_servers(3, 0).inspect(Self::wait_until_healthy)
    }

    /// Returns the role of each host's page server. The result is empty while a member is catching
    /// up.
    fn roles(&self) -> Vec<String> {
        let list = self.query("members list");
        let role = |host| {
            let member = items(&list).find(|it| it["address"] == self.address(host))?;
            let role = member["role"].as_str()?;
            (role == "unreachable" || member["lag"] == 0).then(|| role.to_owned())
        };
        let roles: Option<_> = (0..3).map(role).collect();
        roles.unwrap_or_default()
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
    let Some(mut cluster) = Cluster::replicated() else {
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
    cluster.start_server(leader);
    cluster.wait_until_healthy();
}

#[test]
fn removal_right_after_silent_crash_is_rejected() {
    let Some(cluster) = Cluster::replicated() else {
        return;
    };
    let leader = cluster.leader();
    let (healthy, failed) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.network.crash(failed);
    let mut remove = cluster.client("members remove", &cluster.address(healthy));
    let refused = remove.output().unwrap();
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
