//! Two of four hosts are lost silently with their disks, one after the other.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use plurix::net::{Address, Credentials};
use plurix::team::request_checkpoint;
use plurix::{Options, Station};
use serde_json::Value;

use super::sshd::{Cluster, HOSTS};
use super::{JACOBI, processes_using};
use crate::common::{Logged, WAIT_TIMEOUT, assert_resumed, json};

/// Returns the value of `option` in the command line of the `command` process on a host.
fn argument(cluster: &Cluster, host: usize, command: &str, option: &str) -> Option<String> {
    let mut lines = processes_using(&cluster.tmp(host)).into_iter();
    let (_, line) = lines.find(|(_, line)| line.get(1).is_some_and(|it| it == command))?;
    let mut words = line.iter().flat_map(|it| it.splitn(2, '='));
    words.position(|it| it == option)?;
    words.next().map(str::to_owned)
}

/// Waits until `condition` holds. Returns `None` if the job ends first.
fn while_running(
    run: &mut Logged,
    what: &str,
    mut condition: impl FnMut(&str) -> bool,
) -> Option<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !run.has_exited() {
        if condition(&run.log()) {
            return Some(());
        }
        assert!(Instant::now() < deadline, "no {what}: {}", run.log());
        std::thread::sleep(Duration::from_millis(50));
    }
    run.summary();
    None
}

/// Takes one checkpoint, and then destroys the `victims`. Returns the summary, or `None` if the job
/// finished too early. Moves the calling thread into the network.
fn lose_hosts(cluster: &Cluster, victims: [usize; 2], iterations: u64) -> Option<Value> {
    let switch = cluster.network.switch();
    switch.enter();
    // No periodic checkpoint replaces the shards, so only re-replication can save them.
    let options = "--dir job --failure-timeout 1s --team-checkpoint-interval 60min";
    let mut run = cluster.run(switch, &format!("{options} {JACOBI} {iterations}"));
    run.wait_for_log("started 4 stations");
    let of_station = |option| argument(cluster, 0, "station", option);
    let address: Address = of_station("--join")?.parse().unwrap();
    let credentials = Credentials::from_dir(Path::new(&of_station("--keys")?)).ok()?;
    let mut options = Options::default();
    (options.observer, options.credentials) = (true, credentials.clone());
    let mut station = Station::join(&address, options).ok()?;
    let is_safe = |hosts: usize| {
        let status = plurix::status(&address, &credentials).unwrap_or_default();
        // A voter that was lost silently keeps its role for a while, but its store stops reporting.
        let stores = &status.shards.stores;
        let servers = status.servers.iter();
        let live = servers.filter(|server| stores.iter().any(|it| it.address == server.address));
        let roles = [plurix::RaftRole::Leader, plurix::RaftRole::Voter];
        let voters = live.filter(|it| roles.contains(&it.role)).count();
        // The voter on the second victim is not replaced, because no host is left for that.
        let has_voters = hosts < 3 || (voters, status.servers.len()) == (3, 3);
        has_voters && stores.len() == hosts && status.shards.min_copies >= Some(2)
    };
    while_running(&mut run, "progress", |log| {
        log.lines()
            .any(|it| it.contains(" phases,") && !it.contains(" 0/"))
    })?;
    station.transaction(request_checkpoint).ok()?;
    drop(station);
    while_running(&mut run, "a checkpoint", |_| is_safe(HOSTS))?;
    for (lost, victim) in (1..).zip(victims) {
        let dir = argument(cluster, victim, "page-server", "--dir")?;
        cluster.network.crash(victim);
        fs::remove_dir_all(dir).unwrap();
        while_running(&mut run, "re-replication", |_| is_safe(HOSTS - lost))?;
    }
    let summary = run.summary();
    // The station of the second victim is restarted only if the job was still running.
    let restarts = summary["restarts"]["stations"][victims[1]].as_u64();
    (restarts > Some(0)).then_some(summary)
}

fn assert_survives(victims: [usize; 2]) {
    // Start over with more iterations if this machine finishes the job too early.
    for iterations in std::iter::successors(Some(1500), |it| Some(it * 4)) {
        let Some(cluster) = Cluster::start(None) else {
            return;
        };
        let run = || lose_hosts(&cluster, victims, iterations);
        if let Some(summary) = std::thread::scope(|scope| scope.spawn(run).join().unwrap()) {
            let expected = json(&format!("demo {JACOBI} {iterations} --stations 1"));
            assert_eq!(summary["facts"]["checksum"], expected["facts"]["checksum"]);
            assert_resumed(&summary);
            return;
        }
    }
}

/// Host 3 runs a store-only server, and host 0 the leader. Only they have the shard of host 3.
#[test]
#[ignore = "slow"]
fn slow_a_job_survives_the_loss_of_a_store_and_then_of_the_leader() {
    assert_survives([3, 0]);
}

/// The second loss leaves a quorum only if host 3 has replaced the first voter.
#[test]
#[ignore = "slow"]
fn slow_a_job_survives_the_loss_of_two_of_its_three_voters() {
    assert_survives([0, 1]);
}
