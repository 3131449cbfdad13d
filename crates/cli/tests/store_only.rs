//! Tests of `plurix cluster page-server --store-only`, and of runs that lack a quorum.

use std::fs;

use rustix::process::Signal;

use crate::common::{
    Member, Scratch, assert_contains, fails, files_in, socket_address, status_json, text,
    wait_until,
};
use crate::shards::shard_status;

const JACOBI: &str = "demo jacobi --side 64 --iterations 100000000 --checkpoint-interval 100ms \
                      --failure-timeout 1s";

#[test]
fn a_store_only_server_receives_copies_and_refuses_another_cluster() {
    let dir = Scratch::new();
    let (heap, shards) = (dir.join("heap"), dir.join("shards"));
    let (leader, own) = (socket_address(&heap), socket_address(&shards));
    let run = Member::start(&format!("{JACOBI} --dir {heap} --listen {leader}"));
    wait_until("a checkpoint", || {
        shard_status(&leader).min_copies == Some(1)
    });
    run.assert_stops(Signal::TERM, 85);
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
