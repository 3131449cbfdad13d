//! Tests of `plurix cluster page-server --store-only`, and of runs whose shards are missing.

use std::fs;

use rustix::process::Signal;

use crate::common::job::stencil;
use crate::common::{
    Member, Scratch, assert_contains, fails, files_in, json_or_null, plurix, socket_address,
    status_json, text, wait_until, write_file,
};

const JACOBI: &str = "demo jacobi --side 64 --iterations 100000000 --checkpoint-interval 100ms \
                      --failure-timeout 1s";

/// Starts a job whose page server listens on `leader`, and stops it once it has a checkpoint.
fn preempt(line: &str, leader: &str) {
    let run = Member::start(line);
    let status = format!("cluster status --join {leader} --json");
    wait_until("a checkpoint", || {
        json_or_null(plurix(&status))["shards"]["min_copies"] == 1
    });
    run.assert_stops(Signal::TERM, 85);
}

#[test]
fn a_store_only_server_receives_copies_and_refuses_another_cluster() {
    let dir = Scratch::new();
    let (heap, shards) = (dir.join("heap"), dir.join("shards"));
    let (leader, own) = (socket_address(&heap), socket_address(&shards));
    preempt(&format!("{JACOBI} --dir {heap} --listen {leader}"), &leader);
    let resized = format!("{JACOBI} --dir {heap} --page-servers 3");
    fails(&resized, 1, &["resume it with --page-servers 1"]);

    // No team runs any more, so only re-replication can make the second copies.
    let store = |join: &str| format!("page-server --store-only --join {join} --dir {shards}");
    let mut server = Member::start(&format!("{} --listen {own} --json", store(&leader)));
    let (_leader, _) = Member::server(&heap, "--failure-timeout 1s");
    assert_eq!(server.next_json()["address"], own);
    wait_until("two copies", || {
        status_json(&leader)["shards"]["min_copies"] == 2
    });
    let redirected = text(&format!("cluster status --join {own}"));
    assert_contains(&redirected, "stores: 2; copies: 2 of 2");
    let second = format!("{} --listen {own}2", store(&leader));
    fails(&second, 1, &["is in use"]);
    server.terminate();

    let stored = files_in(&shards.join("shards"));
    let (_other, other) = Member::temporary_server("");
    let foreign = format!("{} --listen {own}", store(&other));
    fails(&foreign, 1, &["holds data of cluster"]);
    assert!(!stored.is_empty() && stored.iter().all(|it| fs::exists(it).unwrap()));
    let wildcard = format!("{} --listen 0.0.0.0:0", store(&leader));
    fails(&wildcard, 1, &["--address"]);
}

#[test]
#[ignore = "slow"]
fn slow_an_executable_whose_shards_are_missing_ends_the_run_and_stays_resumable() {
    let dir = Scratch::new();
    let (program, heap) = (stencil(&dir, 1500, 50), dir.join("heap"));
    // The program sleeps in each iteration while the file `slow` exists.
    let slow = write_file(&dir, "slow", b"");
    let leader = socket_address(&heap);
    let line = format!(
        "demo run --dir {heap} --listen {leader} --checkpoint-interval 100ms --failure-timeout 1s \
         --timeout 3min {program}"
    );
    preempt(&line, &leader);
    fs::remove_file(&*slow).unwrap();
    fs::rename(heap.join("shards"), dir.join("away")).unwrap();
    fails(&line, 1, &["cannot resume the team from its checkpoint"]);
    fs::rename(dir.join("away"), heap.join("shards")).unwrap();
    // The program fails if it starts over while this file exists.
    write_file(&dir, "checkpointed", b"");
    text(&line);
}

#[test]
fn a_run_whose_page_servers_cannot_elect_a_leader_is_refused() {
    let dir = Scratch::new();
    let (heap, moved) = (dir.join("heap"), dir.join("moved"));
    let run = |heap: &dyn std::fmt::Display, servers: u32| {
        format!("demo jacobi --side 64 --iterations 5 --dir {heap} --page-servers {servers}")
    };
    text(&run(&heap, 3));
    for servers in [2, 5] {
        let resized = run(&heap, servers);
        fails(&resized, 1, &["resume it with --page-servers 3"]);
    }
    fs::remove_dir_all(heap.join("server-3")).unwrap();
    fs::rename(&heap, &moved).unwrap();
    fails(&run(&moved, 3), 1, &["resume once with the previous --dir"]);
    fs::rename(&moved, &heap).unwrap();
    text(&run(&heap, 3));
    for lost in ["server-1", "server-3"] {
        fs::remove_dir_all(heap.join(lost)).unwrap();
    }
    fails(&run(&heap, 3), 1, &["not a quorum", "--force-new-cluster"]);
}
