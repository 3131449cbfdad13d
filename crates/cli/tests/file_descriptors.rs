//! Tests of servers that run out of file descriptors while idle connections accumulate.

use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::Command;

use rustix::process::{Resource, Rlimit, Signal, prlimit};

use crate::common::http::get;
use crate::common::ledger::Ledger;
use crate::common::{
    Member, Scratch, after_shell_setup, port, proc_status, text, wait_for, wait_for_three_voters,
    wait_until,
};

const IDLE_CONNECTIONS: usize = 60;

fn with_fd_limit(arguments: &str) -> Command {
    after_shell_setup("ulimit -n 32", arguments)
}

fn open_idle_connections<T>(connect: impl Fn() -> std::io::Result<T>) -> Vec<T> {
    (0..IDLE_CONNECTIONS)
        .map(|_| wait_for("a connection", || connect().ok()))
        .collect()
}

#[test]
fn idle_connections_block_neither_clients_nor_checkpoints() {
    let heap = Scratch::heap();
    let line = format!("page-server --dir {heap} --listen 127.0.0.1:0 --metrics 127.0.0.1:0");
    let (server, ready) = Member::spawn_ready(with_fd_limit(&line));
    let address = format!("127.0.0.1:{}", port(&ready));
    let metrics = ready["metrics"].as_str().unwrap();
    let _idle = [&address, metrics].map(|to| open_idle_connections(|| TcpStream::connect(to)));

    text(&format!("cluster status --join {address}"));
    assert_eq!(get(metrics, "/healthz").0, 200);
    // The server sheds a handshake that takes over 20 ms. A client with default options retries.
    wait_for("a session", || Ledger::join(&address).ok()).change_until(5);
    text(&format!("cluster checkpoint now --join {address}"));
    let errors = server.terminate();
    assert_eq!(errors.matches("unauthenticated").count(), 1, "{errors}");
}

#[test]
fn server_without_free_descriptors_backs_off_and_recovers() {
    let heap = Scratch::heap();
    let (server, address) = Member::server(&heap, "");
    let limit = |current| {
        let (current, maximum) = (Some(current), Some(64));
        let limit = Rlimit { current, maximum };
        prlimit(Some(server.pid()), Resource::Nofile, limit).unwrap();
    };
    // Count voluntary context switches: a server that spins on its listener makes none.
    let sleeps = || proc_status(server.pid(), "voluntary_ctxt_switches:").unwrap();
    text(&format!("cluster status --join {address}"));
    limit(3);
    let _idle = open_idle_connections(|| UnixStream::connect(heap.with_extension("socket")));
    let before = sleeps();
    wait_until("the server to back off", || sleeps() > before + 5);
    limit(64);
    text(&format!("cluster status --join {address}"));
    let (_, errors) = server.stop_with(Signal::TERM);
    assert_eq!(errors.matches("cannot accept").count(), 1, "{errors}");
}

#[test]
fn cluster_forms_despite_idle_connections() {
    let dir = Scratch::new();
    let socket = |name: &str| dir.join(format!("{name}.socket"));
    let address = |name: &str| format!("unix:{}", socket(name));
    let peers = ["a", "b", "c"].map(address).join(",");
    let start_flooded = |name: &str| {
        let (heap, listen) = (dir.join(name), address(name));
        let line = format!("page-server --dir {heap} --listen {listen} --peers {peers}");
        let member = Member::spawn(with_fd_limit(&line));
        let idle = open_idle_connections(|| UnixStream::connect(socket(name)));
        (member, idle)
    };
    // Flood each member with idle connections while it waits for its peers. Server `a`, which
    // creates the cluster, starts last.
    let _members = ["c", "b", "a"].map(start_flooded);
    wait_for_three_voters(&peers);
}
