//! Tests of servers that run out of file descriptors while idle connections accumulate.

use std::fs;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::Command;

use rustix::process::{Resource, Rlimit, Signal, prlimit};

use crate::common::http::get;
use crate::common::ledger::Ledger;
use crate::common::{Member, PLURIX, output, port, text, wait_for, wait_until};

const IDLE_CONNECTIONS: usize = 60;

fn with_fd_limit(arguments: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -n 32 && exec \"$@\"", "sh", PLURIX]);
    command.args(arguments.split_whitespace());
    command
}

fn open_idle_connections<T>(connect: impl Fn() -> std::io::Result<T>) -> Vec<T> {
    (0..IDLE_CONNECTIONS)
        .map(|_| wait_for("a connection", || connect().ok()))
        .collect()
}

#[test]
fn idle_connections_block_neither_clients_nor_checkpoints() {
    let dir = tempfile::tempdir().unwrap();
    let heap = dir.path().join("heap");
    let heap = heap.display();
    let line = format!("page-server --dir {heap} --listen 127.0.0.1:0 --metrics 127.0.0.1:0");
    let (server, ready) = Member::spawn_ready(with_fd_limit(&line));
    let address = format!("127.0.0.1:{}", port(&ready));
    let metrics = ready["metrics"].as_str().unwrap();
    let _idle = [&address, metrics].map(|to| open_idle_connections(|| TcpStream::connect(to)));

    text(&format!("status --join {address}"));
    assert_eq!(get(metrics, "/healthz").0, 200);
    Ledger::join(&address).unwrap().change_until(5);
    text(&format!("checkpoint now --join {address}"));
    let (code, errors) = server.stop_with(Signal::TERM);
    assert_eq!(code, Some(0), "{errors}");
    assert_eq!(errors.matches("unauthenticated").count(), 1, "{errors}");
}

#[test]
fn server_without_free_descriptors_backs_off_and_recovers() {
    let dir = tempfile::tempdir().unwrap();
    let heap = dir.path().join("heap");
    let (server, address) = Member::server(&heap, "");
    let limit = |current| {
        let (current, maximum) = (Some(current), Some(64));
        prlimit(
            Some(server.pid()),
            Resource::Nofile,
            Rlimit { current, maximum },
        )
        .unwrap();
    };
    // A server that spins on its listener never sleeps, and so never gives up the CPU voluntarily.
    let sleeps = || -> u64 {
        let status = format!("/proc/{}/status", server.pid().as_raw_nonzero());
        let status = fs::read_to_string(status).unwrap();
        let (_, rest) = status.split_once("\nvoluntary_ctxt_switches:").unwrap();
        rest.split_whitespace().next().unwrap().parse().unwrap()
    };
    text(&format!("status --join {address}"));
    limit(3);
    let _idle = open_idle_connections(|| UnixStream::connect(heap.with_extension("socket")));
    let before = sleeps();
    wait_until("the server to back off", || sleeps() > before + 5);
    limit(64);
    text(&format!("status --join {address}"));
    let (_, errors) = server.stop_with(Signal::TERM);
    assert_eq!(errors.matches("cannot accept").count(), 1, "{errors}");
}

#[test]
fn cluster_with_witness_forms_despite_idle_connections() {
    let dir = tempfile::tempdir().unwrap();
    let socket = |name: &str| dir.path().join(format!("{name}.socket"));
    let address = |name: &str| format!("unix:{}", socket(name).display());
    let peers = ["a", "b", "w"].map(address).join(",");
    // Each member is flooded while it waits for its peers. The founder, `a`, starts last.
    let _members =
        [("witness", "w"), ("page-server", "b"), ("page-server", "a")].map(|(role, name)| {
            let (heap, listen) = (dir.path().join(name), address(name));
            let line = format!(
                "{role} --dir {} --listen {listen} --peers {peers}",
                heap.display()
            );
            let member = Member::spawn(with_fd_limit(&line));
            (
                member,
                open_idle_connections(|| UnixStream::connect(socket(name))),
            )
        });
    wait_until("all members", || {
        let list = output(&format!("members list --join {peers}")).stdout;
        let list = String::from_utf8_lossy(&list);
        ["leader", "voter", "witness"]
            .iter()
            .all(|role| list.contains(role))
    });
}
