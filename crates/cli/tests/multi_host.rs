//! Multi-host tests: a page server and two stations run in separate network namespaces, with links
//! that can be disconnected.
//!
//! The page server runs on host 0, and station N on host N.

use plurix_apps::team::Placement;
use rustix::process::Signal;

use crate::common::network::Network;
use crate::common::workload::{Workload, parse_app};
use crate::common::{
    Member, TestPath, assert_fails, assert_succeeds, concurrently, issue_machine_keys, json,
    stations_with, wait_for, wait_until, write_file,
};

const PORT: u16 = 7700;
const SERVER_IP: &str = "10.78.0.1";

/// How the hosts authenticate each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Auth {
    Secret,
    Keys,
}

/// Hosts that share only a secret or a certificate authority, and the network between them.
struct Hosts {
    network: Network,
    auth: Auth,
    secret: TestPath,
}

impl Hosts {
    fn new(auth: Auth) -> Option<Self> {
        let network = Network::new(3)?;
        let secret = match auth {
            Auth::Secret => write_file(network.dir(), "secret", b"a secret of sixteen bytes\n"),
            Auth::Keys => network.dir().join("authority/secret"),
        };
        Some(Self {
            network,
            auth,
            secret,
        })
    }

    /// Returns the authentication options for `host`.
    fn auth_args(&self, host: usize) -> String {
        match self.auth {
            Auth::Secret => format!("--insecure-plain --secret-file {}", self.secret),
            Auth::Keys => format!("--keys {}", self.network.host(host).keys.display()),
        }
    }

    fn start_server(&self) -> Member {
        let (dir, credentials) = (self.network.dir().display(), self.auth_args(0));
        let address = self.address();
        let command = self.network.host(0).plurix(&format!(
            "page-server --dir {dir}/heap --listen 0.0.0.0:{PORT} --listen {address} {credentials}"
        ));
        Member::spawn_ready(command).0
    }

    fn start_station(&self, number: usize) -> Member {
        let credentials = self.auth_args(number);
        let station = self.network.host(number).plurix(&format!(
            "station --join {SERVER_IP}:{PORT} --station {number} {credentials}"
        ));
        Member::spawn_ready(station).0
    }

    /// Returns the incarnation of station `number`, if it is connected.
    fn incarnation(&self, number: u64) -> Option<u64> {
        let (address, secret) = (self.address(), self.secret.display());
        let line = format!("cluster status --json --join {address} --secret-file {secret}");
        let mut connected = stations_with(&json(&line), "connected", true).into_iter();
        Some(connected.find(|station| station.0 == number)?.1)
    }

    /// The Unix socket at which the test reaches the page server. All hosts share the file system.
    fn address(&self) -> String {
        format!("unix:{}/socket", self.network.dir().display())
    }

    /// Asserts that the server refuses all commands of host 1 with these `credentials`.
    fn assert_refuses(&self, credentials: &str, reason: &str) {
        for command in ["station", "status", "shutdown"] {
            let line = format!("cluster {command} --join {SERVER_IP}:{PORT} {credentials}");
            let output = self.network.host(1).plurix(&line).output().unwrap();
            assert_fails(&output, 1, &[SERVER_IP, reason]);
        }
    }
}

#[test]
fn bank_survives_kills_and_partition_with_secret_or_keys() {
    concurrently([Auth::Secret, Auth::Keys], check_kills_and_partition);
}

fn check_kills_and_partition(auth: Auth) {
    let Some(hosts) = Hosts::new(auth) else {
        return;
    };
    let server = hosts.start_server();
    let (first, second) = (hosts.start_station(1), hosts.start_station(2));
    let mut bank = Workload::bank(&hosts.address(), Some(&hosts.secret));
    bank.wait_for_commits(100);

    // Kill and restart a station. A closed TCP connection does not prove that the station failed,
    // so its number becomes free only after the failure timeout.
    let before = hosts.incarnation(1).unwrap();
    first.stop_with(Signal::KILL);
    let first = hosts.start_station(1);
    assert!(hosts.incarnation(1).unwrap() > before);
    bank.wait_for_commits(100);

    // Disconnect a station until it is removed. The other station keeps working.
    let before = hosts.incarnation(2).unwrap();
    hosts.network.detach(2);
    wait_until("the removal of the disconnected station", || {
        hosts.incarnation(2).is_none()
    });
    bank.wait_for_commits(100);
    hosts.network.attach(2);
    let rejoined = wait_for("the station to rejoin", || hosts.incarnation(2));
    assert!(rejoined > before);

    // Kill the page server and restart it on the same directory.
    server.stop_with(Signal::KILL);
    let server = hosts.start_server();
    bank.wait_for_commits(100);
    bank.finish();
    server.signal(Signal::TERM);
    for member in [server, first, second] {
        member.assert_exits(0);
    }
}

/// One station reaches the page server by the loopback address, which is not valid on the other
/// station's host. Runs once per consistency model.
#[test]
fn team_forms_with_one_station_on_page_server_host() {
    let Some(hosts) = Hosts::new(Auth::Secret) else {
        return;
    };
    let _server = hosts.start_server();
    let credentials = hosts.auth_args(0);
    let local = format!("station --join 127.0.0.1:{PORT} {credentials}");
    let _local = Member::spawn_ready(hosts.network.host(0).plurix(&local));
    let _remote = hosts.start_station(2);
    for line in [
        "jacobi --side 64 --iterations 100 --model weak",
        "sor --side 64 --iterations 100 --model sequential",
        "matmul --side 64 --model transactional",
    ] {
        let app = parse_app(line, Placement::new(2));
        Workload::start(app, &hosts.address(), Some(&hosts.secret)).finish();
    }
}

#[test]
fn remote_host_without_secret_is_rejected() {
    let Some(hosts) = Hosts::new(Auth::Secret) else {
        return;
    };
    let _server = hosts.start_server();
    let wrong = write_file(hosts.network.dir(), "wrong", b"another secret of 16 bytes");
    hosts.assert_refuses("--insecure-plain", "secret");
    hosts.assert_refuses(&format!("--insecure-plain --secret-file {wrong}"), "secret");
}

#[test]
fn only_keys_from_same_authority_are_accepted() {
    let Some(hosts) = Hosts::new(Auth::Keys) else {
        return;
    };
    let server = hosts.start_server();
    let elsewhere = hosts.network.dir().join("elsewhere");
    json(&format!("cluster keys init {elsewhere} --json"));
    let foreign_keys = issue_machine_keys(&elsewhere, "node-1", "--host 10.78.0.2");
    let plain = format!("--insecure-plain --secret-file {}", hosts.secret);
    hosts.assert_refuses("", "--insecure-plain");
    hosts.assert_refuses(&plain, "--keys");
    hosts.assert_refuses(&format!("--keys {foreign_keys}"), "authority");
    let keys = hosts.auth_args(1);
    let line = format!("cluster shutdown --join {SERVER_IP}:{PORT} {keys}");
    assert_succeeds(&mut hosts.network.host(1).plurix(&line));
    assert_eq!(server.wait().0, Some(0));
}
