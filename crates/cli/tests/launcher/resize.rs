//! The commands that connect to a running job: `drain`, `add-host`, `status` and `top`.

use std::fs;
use std::path::Path;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::shell::{ENDLESS, Hosts};
use super::sshd::Cluster;
use super::{JACOBI, assert_clean, processes_using, words_of};
use crate::common::job::{stencil, stencil_output};
use crate::common::signals::children;
use crate::common::{
    Logged, Member, Scratch, TestPath, assert_contains, assert_fails, assert_succeeds, fails,
    items, json_of, status_json, text, wait_for, wait_until, write_file,
};

/// Few and slow steps leave much time for the commands, and little work after them.
const STEPS: u64 = 300;

/// A job that runs until [`finish`](Self::finish) is called, and fails if it ever starts over.
/// Its checkpoint interval is an hour, so it relies on the checkpoints that the commands request.
struct Stencil {
    dir: TestPath,
    run: Logged,
}

impl Stencil {
    fn start(dir: &TestPath, run: impl Fn(&str) -> Logged) -> Self {
        write_file(dir, "slow", b"");
        let starting = write_file(dir, "starting", b"");
        let options = "--dir job --team-checkpoint-interval 1h";
        let job = stencil(dir, STEPS, 500);
        let run = run(&format!("{options} run --workers 4 {job}"));
        wait_until("the program to start", || !starting.exists());
        write_file(dir, "checkpointed", b"");
        let dir = dir.to_owned();
        Self { dir, run }
    }

    /// Lets the job end, and compares its output with that of the serial program.
    fn finish(mut self) {
        fs::remove_file(self.dir.join("slow")).unwrap();
        self.run.assert_exits(0);
        assert!(self.run.output() == stencil_output(STEPS).as_bytes());
    }
}

/// Returns the process of a station, and that of its agent.
fn find_station(tmp: &Path, number: u32) -> (Pid, Pid) {
    let argument = format!("--station={number}");
    wait_for(&argument, || {
        let mut all = processes_using(tmp).into_iter();
        let (pid, line) = all.find(|(_, line)| line.contains(&argument))?;
        let mut arguments = line.iter();
        let agent = arguments.find_map(|it| it.strip_prefix("--supervisor="))?;
        Some((pid, Pid::from_raw(agent.parse().ok()?)?))
    })
}

/// Returns whether a station runs a worker process of the stencil job.
fn has_worker(station: Pid) -> bool {
    !children(station).is_empty()
}

#[test]
#[ignore = "slow"]
fn slow_drained_hosts_hand_over_stations_shards_and_votes() {
    let hosts = Hosts::new();
    // With a single copy of each shard, the job fails if a drained host keeps one.
    let start = |line: &str| hosts.run(&format!("--hosts a,b,c,d --replicas 1 {line}"));
    let mut job = Stencil::start(&hosts.dir.join(""), start);
    let resize = |line: &str| json_of(hosts.command(&format!("{line} --dir job --json")));
    let directories = || fs::read_dir(hosts.dir.join("job")).unwrap().flatten();
    let replicas = || directories().filter(|it| it.path().join("cluster").exists());
    let (_, agent) = find_station(&hosts.tmp, 1);

    let report = json!({"host": "a", "moved_stations": [1], "voters": 3});
    assert_eq!(resize("drain a"), report, "{}", job.run.log());
    wait_until("the agent to exit", || words_of(agent, "cmdline") == [""]);
    assert_eq!(replicas().count(), 3);
    let is_deleted = |it: fs::DirEntry| !it.file_name().to_string_lossy().contains("server-1-");
    assert!(directories().all(is_deleted));
    kill_process(find_station(&hosts.tmp, 2).0, Signal::KILL).unwrap();
    job.run.wait_for_log("station 2 recovered");

    // No host is left to replace this voter, until host a returns.
    assert_eq!(resize("drain b")["voters"], 2, "{}", job.run.log());
    let report = resize("add-host a --via c");
    assert_eq!(report["voters"], 3, "{}", job.run.log());
    assert_eq!(report["moved_stations"][0], 1);
    job.finish();
    assert_clean(&hosts.tmp);
}

#[test]
#[ignore = "slow"]
fn slow_a_lost_host_takes_its_worker_back_when_it_returns() {
    let hosts = Hosts::new();
    let start = |line: &str| hosts.run(&format!("--hosts a,b,c,d {line}"));
    let mut job = Stencil::start(&hosts.dir.join(""), start);
    // The loss of a host requests no checkpoint, so this one does.
    assert_succeeds(&mut hosts.command("drain c --dir job"));
    assert_succeeds(&mut hosts.command("add-host c --via a --dir job"));
    let down = write_file(&hosts.dir, "down-b", b"");
    kill_process(find_station(&hosts.tmp, 2).1, Signal::KILL).unwrap();
    job.run.wait_for_log("station 2 recovered");
    fs::remove_file(down).unwrap();
    job.run.wait_for_log("moving station 2 to host b");
    wait_until("a worker on every station", || {
        let stations = [1, 2, 3, 4].map(|number| find_station(&hosts.tmp, number));
        let is_alone =
            |(_, agent): &(Pid, Pid)| stations.iter().filter(|it| it.1 == *agent).count() == 1;
        stations.iter().all(|it| is_alone(it) && has_worker(it.0))
    });
    job.finish();
    assert_clean(&hosts.tmp);
}

#[test]
#[ignore = "slow"]
fn slow_a_host_with_a_new_address_joins_over_ssh() {
    let Some(cluster) = Cluster::start(None) else {
        return;
    };
    let command = |line: &str| cluster.command(cluster.network.switch(), line);
    let start = |line: &str| {
        let hosts = "--hosts node0,node1,node2 --stations 4";
        Logged::spawn(command(&format!("demo {hosts} {line}")))
    };
    let job = Stencil::start(cluster.network.dir(), start);
    let report = json_of(command("add-host node3 --via node1 --dir job --json"));
    assert_eq!(report["moved_stations"], json!([4]), "{}", job.run.log());
    wait_until("a worker on the new host", || {
        has_worker(find_station(&cluster.tmp(3), 4).0)
    });
    assert_succeeds(&mut command("drain node0 --dir job"));
    cluster.network.crash(0);
    job.finish();
    (1..4).for_each(|host| assert_clean(&cluster.tmp(host)));
}

#[test]
#[ignore = "slow"]
fn slow_status_and_top_reach_a_job_through_any_of_its_hosts() {
    let hosts = Hosts::new();
    let mut run = hosts.run(&format!("--hosts a,b,c --dir job {JACOBI} 100000000"));
    run.wait_for_log("commits/s");
    for line in ["cluster status --via b", "cluster top --once --via c"] {
        wait_until(line, || {
            let shown = assert_succeeds(&mut hosts.command(&format!("{line} --dir job"))).stdout;
            String::from_utf8_lossy(&shown).contains("a failure now would lose")
        });
    }
    let other = hosts.command("cluster status --via a --dir other").output();
    assert_fails(&other.unwrap(), 1, &["host a does not run a job"]);
    run.assert_stops(Signal::INT, 85);
    assert_clean(&hosts.tmp);
}

#[test]
#[ignore = "slow"]
fn slow_hosts_that_a_job_needs_are_not_drained() {
    let hosts = Hosts::new();
    let refuses = |line: &str, reason: &str| {
        assert_fails(&hosts.command(line).output().unwrap(), 1, &[reason]);
    };
    let mut run = hosts.run(&format!("--hosts a,b --dir bank {ENDLESS}"));
    run.wait_for_log("commits/s");
    refuses("drain x --dir bank", "host x does not run a job");
    refuses("drain down --dir bank", "connection refused");
    refuses("drain a --dir bank", "the only page server");
    assert_succeeds(&mut hosts.command("drain b --dir bank"));
    refuses("drain a --dir bank", "last usable host");
    run.assert_stops(Signal::INT, 130);

    let line = format!("--hosts a,b --dir team {JACOBI} 100000000 --checkpoint none");
    let mut run = hosts.run(&line);
    run.wait_for_log("commits/s");
    refuses("drain b --dir team", "takes no checkpoints");
    run.assert_stops(Signal::INT, 130);
    assert_clean(&hosts.tmp);
}

#[test]
fn a_store_of_a_manually_started_cluster_is_drained() {
    let (_server, address) = Member::temporary_server("");
    let dir = Scratch::new();
    let store = format!("unix:{}", dir.join("store.sock"));
    let line = format!("page-server --store-only --join {address} --listen {store}");
    let _store = Member::start_ready(&format!("{line} --dir {}", dir.join("store")));
    let stores = || status_json(&address)["shards"]["stores"].clone();
    wait_until("both stores", || items(&stores()).count() == 2);
    let drain = |host: &str| format!("drain {host} --join {address}");
    fails(&drain("other"), 1, &["no page server on other"]);
    fails(&drain(&address), 1, &["the only page server"]);
    assert_contains(&text(&drain(&store)), "does not manage its stations");
    for status in items(&stores()) {
        assert_eq!(status["is_draining"], status["address"] == *store);
    }
}
