//! Tests of replicated page servers as real processes: failures and membership changes while a
//! workload runs.
use std::fs;
use std::path::Path;

use rustix::process::Signal;
use serde_json::Value;

use crate::common::workload::Workload;
use crate::common::{
    Member, Scratch, TestPath, assert_contains, assert_fails, copy_dir, fails, files_in, flip_bit,
    join, json, json_or_null, output, page_servers, plurix, status_json, succeeds, text, verified,
    wait_for, wait_until,
};

/// Three replicated page servers, each with its own directory.
pub(crate) struct Servers {
    dir: TestPath,
    /// Additional command-line options for every server.
    options: String,
    pub(crate) members: [Option<Member>; 3],
}

impl Servers {
    /// Starts all servers with `options`, and waits until they have caught up.
    pub(crate) fn start(dir: &Path, options: &str) -> Self {
        let mut servers = Self {
            dir: TestPath(dir.to_owned()),
            options: format!("{options} --json"),
            members: Default::default(),
        };
        servers.start_all();
        servers
    }

    fn address(&self, index: usize) -> String {
        format!("unix:{}/{index}.socket", self.dir.display())
    }

    pub(crate) fn addresses(&self) -> String {
        [0, 1, 2].map(|index| self.address(index)).join(",")
    }

    fn heap(&self, index: usize) -> TestPath {
        self.dir.join(index.to_string())
    }

    pub(crate) fn launch(&mut self, index: usize) {
        let (heap, listen, peers) = (self.heap(index), self.address(index), self.addresses());
        let line = format!("page-server --dir {heap} --listen {listen} --peers {peers}");
        self.members[index] = Some(Member::start(&format!("{line} {}", self.options)));
    }

    /// Starts all servers and waits until they have caught up.
    fn start_all(&mut self) {
        (0..3).for_each(|index| self.launch(index));
        self.wait_for_catch_up();
        let running = self.members.iter_mut().flatten();
        running.for_each(|it| _ = it.next_json());
    }

    /// Returns the leader's member list, which is empty if there is no leader.
    fn list(&self) -> Vec<Value> {
        page_servers(&self.addresses())
    }

    /// Waits until all three servers are voters and have replicated nearly the whole WAL.
    pub(crate) fn wait_for_catch_up(&self) {
        wait_until("three caught-up page servers", || {
            let list = self.list();
            let is_caught_up = |server: &Value| server["lag"].as_u64().is_some_and(|it| it < 1000);
            let is_voter = |server: &Value| server["role"] == "voter" || server["role"] == "leader";
            list.len() == 3 && list.iter().all(|it| is_caught_up(it) && is_voter(it))
        });
    }

    pub(crate) fn leader(&self) -> usize {
        wait_for("a leader", || {
            let list = self.list();
            let leader = list.iter().find(|server| server["role"] == "leader")?;
            (0..3).find(|index| leader["address"] == self.address(*index).as_str())
        })
    }

    fn signal(&self, index: usize, signal: Signal) {
        self.members[index].as_ref().unwrap().signal(signal);
    }
}

#[test]
fn workload_survives_page_server_failures() {
    let dir = Scratch::new();
    let mut servers = Servers::start(&dir, "");
    let address = servers.addresses();
    let stations = [Member::station(&address), Member::station(&address)];
    let mut bank = Workload::bank(&address, None);
    bank.wait_for_commits(100);

    // Lose the leader and its disk. An empty replacement receives the heap from its peers.
    let failed = servers.leader();
    drop(servers.members[failed].take());
    fs::remove_dir_all(servers.heap(failed)).unwrap();
    bank.wait_for_commits(100);
    servers.launch(failed);
    servers.wait_for_catch_up();

    // A paused leader is replaced, and rejoins safely when it resumes.
    let silent = servers.leader();
    servers.signal(silent, Signal::STOP);
    bank.wait_for_commits(100);
    servers.signal(silent, Signal::CONT);
    servers.wait_for_catch_up();
    bank.wait_for_commits(100);

    // Kill all servers. Any two of the three have every commit.
    let leader = servers.leader();
    servers.members.iter_mut().for_each(|it| drop(it.take()));
    for index in (0..3).filter(|index| *index != leader) {
        servers.launch(index);
    }
    bank.wait_for_commits(100);
    servers.launch(leader);
    bank.finish();
    // A server that has not rejoined yet would miss the shutdown.
    servers.wait_for_catch_up();
    for station in stations {
        station.terminate();
    }
    text(&format!("cluster shutdown --join {address}"));
    for server in servers.members.into_iter().flatten() {
        assert_eq!(server.wait().0, Some(0));
    }
}

#[test]
fn page_server_is_replaced_while_workload_runs() {
    let dir = Scratch::new();
    let servers = Servers::start(&dir, "");
    let address = servers.addresses();
    let station = Member::station(&address);
    let mut bank = Workload::bank(&address, None);
    bank.wait_for_commits(50);
    let (heap, fourth) = (servers.heap(3), servers.address(3));
    text(&format!("cluster members add {fourth} --join {address}"));
    let line = format!("page-server --dir {heap} --listen {fourth} --peers {address},{fourth}");
    let (new, _) = Member::start_ready(&line);
    wait_until("the fourth server to become a voter", || {
        let list = servers.list();
        list.len() == 4 && list.iter().all(|server| server["role"] != "learner")
    });
    let old = servers.leader();
    let removed = servers.address(old);
    let command = format!("cluster members remove {removed} --join {address}");
    text(&command);
    wait_until("the removal of the old leader", || {
        let list = servers.list();
        list.len() == 3 && list.iter().all(|it| it["address"] != removed)
    });
    servers.signal(old, Signal::KILL);
    bank.wait_for_commits(50);
    bank.finish();
    station.terminate();
    new.terminate();
}

#[test]
fn removal_that_would_lose_quorum_is_rejected() {
    let dir = Scratch::new();
    let mut servers = Servers::start(&dir, "");
    let all = servers.addresses();
    let members = |change: &str, server: &str| {
        output(&format!("cluster members {change} {server} --join {all}"))
    };
    let leader = servers.leader();
    let (healthy, failed) = ((leader + 1) % 3, (leader + 2) % 3);
    servers.members[failed] = None;
    // Adding an unreachable server succeeds, but that server does not count toward the quorum.
    let absent = format!("unix:{dir}/absent.socket");
    assert!(members("add", &absent).status.success());
    for server in [healthy, leader] {
        let refused = members("remove", &servers.address(server));
        assert_fails(&refused, 1, &["quorum", &servers.address(failed)]);
    }
    assert_fails(&members("remove", "typo:7700"), 1, &["not a member"]);
    for server in [absent, servers.address(failed), servers.address(healthy)] {
        let removed = members("remove", &server);
        assert!(removed.status.success(), "{removed:?}");
    }
    let refused = members("remove", &servers.address(leader));
    assert_fails(&refused, 1, &["last page server"]);
}

#[test]
fn cluster_restarts_at_new_addresses() {
    let dir = Scratch::new();
    let mut before = Servers::start(&dir, "");
    drop(Workload::bank(&before.addresses(), None));
    text(&format!("cluster shutdown --join {}", before.addresses()));
    // The followers hold their directories until they have exited.
    for server in before.members.iter_mut().filter_map(Option::take) {
        assert_eq!(server.wait().0, Some(0));
    }
    let moved = Scratch::new();
    for index in 0..3 {
        fs::rename(before.heap(index), moved.join(index.to_string())).unwrap();
    }
    let after = Servers::start(&moved, "");
    wait_until("the new addresses", || {
        let list = after.list();
        (0..3).all(|index| list.iter().any(|it| it["address"] == after.address(index)))
    });
    let status = status_json(&after.address(0));
    assert!(status["commit"].as_u64() > Some(0), "{status}");
}

#[test]
fn directory_of_another_member_or_cluster_is_refused() {
    let (dir, other) = (Scratch::new(), Scratch::new());
    drop(Servers::start(&other, ""));
    let mut servers = Servers::start(&dir, "");
    servers.members[1..].fill_with(|| None);
    let copy = dir.join("copy");
    copy_dir(&servers.heap(1), &copy);
    let [first, second, third, new] = [0, 1, 2, 3].map(|index| servers.address(index));
    let assert_refused = |heap: &TestPath, listen: &str, peers: &str, reason: &str| {
        let line = format!("page-server --dir {heap} --listen {listen} --peers {peers}");
        Member::start(&line).assert_fails(1, &[reason]);
    };
    let all = servers.addresses();
    assert_refused(&copy, &third, &all, &second);
    (1..3).for_each(|index| servers.launch(index));
    servers.wait_for_catch_up();
    servers.members[2] = None;
    assert_refused(&other.join("2"), &third, &all, "data of cluster");
    // With these peers, only the running original shows that the server has not simply moved.
    assert_refused(&copy, &new, &format!("{first},{new},{third}"), &second);
    servers.launch(2);
    servers.wait_for_catch_up();
}

#[test]
fn standalone_server_grows_to_three_replicas() {
    let dir = Scratch::new();
    let (standalone, address) = Member::server(&dir.join("0"), "");
    drop(Workload::bank(&address, None));
    let before = status_json(&address)["commit"].as_u64();
    standalone.terminate();
    let mut servers = Servers::start(&dir, "");
    // Restart each server. Each must rejoin as a replica instead of running standalone, including
    // the two that were initialized from a snapshot.
    for index in [1, 2, 0] {
        drop(servers.members[index].take());
        servers.launch(index);
        servers.wait_for_catch_up();
        let status = status_json(&servers.addresses());
        assert!(status["commit"].as_u64() >= before, "{status}");
    }
}

#[test]
fn last_replica_can_be_forced_to_run_standalone() {
    let dir = Scratch::new();
    let mut servers = Servers::start(&dir, "");
    drop(Workload::bank(&servers.addresses(), None));
    let before = status_json(&servers.addresses());
    servers.members.iter_mut().for_each(|it| drop(it.take()));

    let (heap, listen) = (servers.heap(2), servers.address(2));
    let line = format!("page-server --dir {heap} --listen {listen}");
    // Standalone mode must be forced, because the other replicas might still be running.
    let parts = ["replicated cluster", "--peers", "--force-new-cluster"];
    fails(&line, 1, &parts);
    let (standalone, _) = Member::start_ready(&format!("{line} --force-new-cluster"));
    let now = status_json(&servers.address(2));
    // The generation increases, because commits that only the other replicas had may be lost.
    assert!(now["generation"].as_u64() > before["generation"].as_u64());
    assert!(now["commit"].as_u64() > Some(0), "{now}");
    standalone.terminate();

    // If the lost replicas return after all, the server that was forced to run standalone must
    // refuse to create a competing cluster.
    (0..2).for_each(|index| servers.launch(index));
    wait_until("the other replicas", || !servers.list().is_empty());
    let refounded = output(&format!("{line} --peers {}", servers.addresses()));
    assert_fails(&refounded, 1, &["already has a heap", "empty directory"]);
    servers.members.iter_mut().for_each(|it| drop(it.take()));

    // The surviving server's heap can seed a new cluster whose other servers start empty.
    fs::rename(&heap, servers.heap(0).with_extension("kept")).unwrap();
    (0..2).for_each(|index| fs::remove_dir_all(servers.heap(index)).unwrap());
    fs::rename(servers.heap(0).with_extension("kept"), servers.heap(0)).unwrap();
    servers.start_all();
    let later = status_json(&servers.addresses());
    let commit = |status: &Value| status["commit"].as_u64();
    assert!(commit(&later) >= commit(&now), "{later}");
}

#[test]
#[ignore = "slow"]
fn slow_run_with_three_page_servers_survives_leader_kills() {
    verified(
        "demo bank --stations 3 --page-servers 3 --transfers 3000 --json --timeout 60s \
         --kill leader@20ms --kill 1@50ms --kill leader@400ms",
    );
    let line = "demo jacobi --stations 2 --side 130 --iterations 400 --timeout 60s --json";
    let reference = json(line);
    let with_failure = json(&format!("{line} --page-servers 3 --kill leader@100ms"));
    let result = |run: &Value| run["facts"]["checksum"].clone();
    assert_eq!(with_failure["verified"], true, "{with_failure}");
    assert_eq!(result(&with_failure), result(&reference));
}

#[test]
fn corrupt_replica_is_rebuilt_by_snapshot_transfer() {
    let dir = Scratch::new();
    // Recovery does not read the records that a checkpoint covers.
    let mut servers = Servers::start(&dir, "--checkpoint-interval 1h");
    let address = servers.addresses();
    let _station = Member::station(&address);
    let mut bank = Workload::bank(&address, None);
    bank.wait_for_commits(100);
    let damaged = servers.leader();
    drop(servers.members[damaged].take());
    let segments = files_in(&servers.heap(damaged).join("log"));
    flip_bit(&segments[0], |_| 8000);
    bank.wait_for_commits(100);
    servers.launch(damaged);
    // The leader can list the server as caught up before it has even started.
    servers.members[damaged].as_mut().unwrap().next_json();
    servers.wait_for_catch_up();
    bank.wait_for_commits(100);
    bank.finish();
    let server = servers.members[damaged].take().unwrap();
    let errors = server.terminate();
    assert_contains(&errors, "damaged");
    assert_contains(&errors, "a snapshot from another");
}

#[test]
fn invalid_replication_options_are_reported() {
    let dir = Scratch::new();
    let server = format!("page-server --dir {dir}/heap --listen unix:{dir}/a");
    let line = format!("{server} --peers unix:{dir}/b,unix:{dir}/c");
    fails(&line, 2, &["--peers", "listen"]);
    let (_server, address) = Member::server(&dir.join("alone"), "");
    let standalone = output(&format!("cluster members list --join {address}"));
    assert_fails(&standalone, 1, &["standalone", "--peers"]);
}

#[test]
fn leader_without_quorum_steps_down_until_follower_returns() {
    let dir = Scratch::new();
    let mut servers = Servers::start(&dir, "");
    let address = servers.addresses();
    let _station = Member::station(&address);
    let mut bank = Workload::bank(&address, None);
    bank.wait_for_commits(50);
    let leader = servers.leader();
    let others: Vec<_> = (0..3).filter(|index| *index != leader).collect();
    for other in &others {
        servers.members[*other] = None;
    }
    // Without a quorum, the leader must not acknowledge commits that its successor may lack.
    let status = format!("cluster status --join {}", servers.address(leader));
    wait_until("the leader to step down", || !succeeds(&status));
    servers.launch(others[0]);
    bank.wait_for_commits(50);
    bank.finish();
}

#[test]
#[ignore = "slow"]
fn slow_fsync_neither_causes_nor_prevents_election() {
    if !plurix_skip::require_program("strace", &["-V"]) {
        return;
    }
    for durability in ["replicated", "replicated-durable"] {
        let dir = Scratch::new();
        let mut servers = Servers::start(&dir, &format!("--durability {durability}"));
        let address = servers.addresses();
        let line = format!("cluster status --join {address} --json");
        let term = || wait_for("a leader", || json_or_null(plurix(&line))["term"].as_u64());
        let mut station = join(&address);
        let (leader, first_term) = (servers.leader(), term());
        let members = servers.members.iter().flatten();
        let _tracers: Vec<_> = members.map(Member::delay_fsync).collect();
        station.transaction(|tx| tx.alloc(7u64)).unwrap();
        text(&format!("cluster checkpoint now --join {address}"));
        assert_eq!(term(), first_term, "{durability}");
        servers.members[leader] = None;
        assert_ne!(term(), first_term, "{durability}");
    }
}
