//! Tests of the commands and HTTP endpoints that inspect a running cluster.
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use plurix::Result;
use plurix::task::{Done, Task, TaskContext};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::common::http::{get, send_request};
use crate::common::{
    Member, PLURIX, Scratch, assert_contains, assert_fails, join, json, output, server_args,
    socket_address, text, wait_for,
};

/// A task that no station in these tests runs, so it stays pending.
struct PendingTask;

impl Task for PendingTask {
    const NAME: &'static str = "waits";
    type Argument = u64;
    type Output = u64;

    fn run(context: TaskContext<'_, Self>, number: u64) -> Result<Done<Self>> {
        context.complete(|_| Ok(number))
    }
}

#[test]
fn inspect_lists_roots_and_pages() {
    let (_server, address) = Member::temporary_server("");
    let roots = json(&format!("cluster inspect roots {address} --json"));
    assert_eq!(roots, serde_json::json!([]));
    let mut station = join(&address);
    let table = station.transaction(|tx| {
        let table = tx.alloc_slice_from(&[7u64; 3000])?;
        tx.set_root("table", table)?;
        let again = tx.alloc_slice_from(&[7u64; 3])?;
        tx.set_root("again", again)?;
        Ok(table)
    });
    let table = table.unwrap();
    let roots = json(&format!("cluster inspect roots {address} --json"));
    let [again, found] = roots.as_array().unwrap().as_slice() else {
        panic!("{roots}")
    };
    assert_eq!(found["name"], "table");
    assert_eq!(found["offset"], table.offset());
    assert_eq!(found["bytes"], 24_000);
    assert_eq!(found["fingerprint"], again["fingerprint"]);
    assert!(text(&format!("cluster inspect roots {address}")).contains("table"));

    let page = table.offset() / 4096;
    let range = format!("{page}..{}", page + 1);
    let line = format!("cluster inspect pages {address} --range {range} --json");
    let pages = json(&line);
    let [extent] = pages.as_array().unwrap().as_slice() else {
        panic!("{pages}")
    };
    assert_eq!(extent["use"], "extent");
    assert_eq!(extent["pages"], 6);
    assert_eq!(extent["held_pages"], 6, "{extent}");
    assert_eq!(extent["holders"][0], station.incarnation().0);
    assert!(extent["last_commit"].as_u64() > Some(0));
    let all = text(&format!("cluster inspect pages {address} --limit 8"));
    assert_contains(&all, "name directory");
    assert_eq!(all.lines().count(), 9, "{all}");
}

#[test]
fn tasks_are_listed() {
    let (_server, address) = Member::temporary_server("");
    let mut station = join(&address);
    let spawned = station.transaction(|tx| tx.spawn::<PendingTask>(5));
    spawned.unwrap();
    let reported = json(&format!("cluster tasks {address} --json"));
    assert_eq!(reported["pending"], 1);
    assert_eq!(reported["claimed"], 0);
    assert_eq!(reported["list"][0]["name"], "waits");
    assert_eq!(reported["list"][0]["state"], "pending");
    assert!(text(&format!("cluster tasks {address}")).contains("1 pending"));
}

#[test]
fn false_sharing_is_reported_with_its_root() {
    let (_server, address) = Member::temporary_server("");
    assert!(text(&format!("cluster inspect conflicts {address}")).starts_with("0 transactions"));
    let (mut first, mut second) = (join(&address), join(&address));
    let cells = first.transaction(|tx| {
        let cells = tx.alloc_slice_from(&[0u64; 2])?;
        tx.set_root("cells", cells).map(|()| cells)
    });
    let cells = cells.unwrap();
    for round in 0..10 {
        second.latest().unwrap();
        let mut attempts = 0;
        let committed = second.transaction(|tx| {
            attempts += 1;
            tx.get_mut(cells)?[1] += 1;
            if attempts == 1 {
                first.transaction(|tx| tx.get_mut(cells).map(|cells| cells[0] += 1))?;
            }
            Ok(())
        });
        committed.unwrap();
        assert_eq!(attempts, 2, "round {round}");
    }
    let table = text(&format!("cluster inspect conflicts {address}"));
    assert_contains(&table, "false sharing");
    assert_contains(&table, "root cells");
    assert_contains(&table, "repr(align(64))");
    let command = format!("cluster inspect conflicts {address} --json --reset");
    let reported = json(&command);
    let line = &reported["cache_lines"][0];
    assert_eq!(line["kind"], "false_sharing");
    assert!(line["count"].as_u64() >= Some(10), "{reported}");
    assert_eq!(line["root"], "cells");
    assert_eq!(line["block"], cells.offset());
    assert_eq!(reported["rejected"], line["count"], "{reported}");
    let reported = json(&format!("cluster inspect conflicts {address} --json"));
    assert_eq!(reported["cache_lines"], serde_json::json!([]));
}

#[test]
fn metrics_are_served_on_loopback_unless_public() {
    let heap = Scratch::heap();
    let line = server_args(&heap);
    let refused = output(&format!("{line} --metrics 0.0.0.0:0"));
    assert_fails(&refused, 2, &["--metrics-public"]);
    let (_server, ready) = Member::start_ready(&format!("{line} --metrics 127.0.0.1:0"));
    let metrics_address = ready["metrics"].as_str().unwrap().to_owned();
    let address = socket_address(&heap);
    let _station = Member::station(&address);
    assert_eq!(get(&metrics_address, "/healthz").0, 200);
    assert_eq!(get(&metrics_address, "/readyz").0, 200);
    let text = wait_for("station metrics", || {
        let (code, text) = get(&metrics_address, "/metrics");
        assert_eq!(code, 200, "{text}");
        text.contains("plurix_station_attempts_total{")
            .then_some(text)
    });
    for part in [
        "# TYPE plurix_commits_total counter",
        "plurix_station_miss_seconds_bucket{station=\"1\"",
        "plurix_station_connected{station=\"1\"",
        "Content-Type: text/plain; version=0.0.4",
    ] {
        assert!(text.contains(part), "{part} in {text}");
    }
    assert_eq!(get(&metrics_address, "/").0, 404);
    let post =
        "POST /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
    assert_eq!(send_request(&metrics_address, post).0, 405);
    assert_eq!(send_request(&metrics_address, "nonsense\r\n\r\n").0, 400);
}

/// The server runs as PID 1, as in a container, where signals without a handler are ignored.
#[test]
fn starting_page_server_is_live_and_exits_on_sigterm() {
    let heap = Scratch::heap();
    std::fs::create_dir(&*heap).unwrap();
    // Reading the FIFO blocks, which keeps the server in its startup phase.
    let created = Command::new("mkfifo").arg(heap.join("cluster")).status();
    assert!(created.unwrap().success());
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr();
    let metrics_address = port.unwrap().to_string();
    let as_pid_1 = |program: &str| {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--pid", "--fork", program]);
        command
    };
    if !as_pid_1("true").status().unwrap().success() {
        plurix_skip::skip("namespaces", "cannot create a PID namespace");
        return;
    }
    let mut command = as_pid_1(PLURIX);
    command.args(["page-server", "--metrics", &metrics_address, "--dir"]);
    command.arg(&*heap);
    let server = Member::spawn(command);
    wait_for("the port", || TcpStream::connect(&metrics_address).ok());
    assert_eq!(get(&metrics_address, "/healthz").0, 200);
    assert_eq!(get(&metrics_address, "/readyz").0, 503);
    assert_eq!(get(&metrics_address, "/metrics").0, 503);
    let pid = server.pid().as_raw_nonzero();
    let children = format!("/proc/{pid}/task/{pid}/children");
    let child = std::fs::read_to_string(children).unwrap();
    let child = Pid::from_raw(child.trim().parse().unwrap()).unwrap();
    kill_process(child, Signal::TERM).unwrap();
    assert_eq!(server.wait().0, Some(0));
}

#[test]
fn run_forwards_member_logs_to_stderr() {
    let logged =
        output("demo bank --stations 1 --clients 2 --transfers 50 --json --log debug,json");
    assert!(logged.status.success(), "{logged:?}");
    let summary: Value = serde_json::from_slice(&logged.stdout).unwrap();
    assert_eq!(summary["facts"]["transfers"], 100, "{summary}");
    let lines = String::from_utf8(logged.stderr).unwrap();
    let parse = |line| serde_json::from_str(line).ok();
    let lines: Vec<Value> = lines.lines().filter_map(parse).collect();
    let has = |member: &str, name: &str| {
        lines.iter().any(|line| {
            let is_named = line["span"]["name"] == name || line["fields"]["message"] == name;
            is_named && line["member"] == member
        })
    };
    assert!(has("station 1", "session opened"), "{lines:#?}");
    assert!(has("station 1", "attempt"));
    assert!(has("page server", "membership"));
}
