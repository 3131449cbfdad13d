//! Tests that backups and rollbacks include the shards of team checkpoints.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use plurix::checkpoints::{ShardReader, inspect, required_shards};
use rustix::process::Signal;

use crate::common::{
    Member, Scratch, TestPath, assert_contains, assert_resumed, assert_succeeds, fails, files_in,
    flip_bit, items, json, text, verified, wait_until,
};

/// Runs a job in `dir/heap`, and preempts it with SIGTERM once its team has started. Returns the
/// job's command line without `options`. The job is rerun with more iterations until it is long
/// enough for this build and machine load.
fn preempt(dir: &TestPath, options: &str, address: &str) -> String {
    let mut iterations = 400;
    loop {
        let job = format!("demo jacobi --side 64 --stations 3 --json --iterations {iterations}");
        let mut run = Member::start(&format!("{job} --dir {dir}/heap {options}"));
        wait_until("the team", || run.has_exited() || has_started(address));
        if !run.has_exited() {
            run.signal(Signal::TERM);
        }
        let (code, errors) = run.wait();
        assert_ne!(code, Some(1), "{errors}");
        assert!(!errors.contains("final backup"), "{errors}");
        if code == Some(85) && has_phases_left(dir, &job, options) {
            return job;
        }
        (files_in(dir).iter()).for_each(|it| fs::remove_dir_all(it).unwrap());
        iterations *= 3;
        assert!(iterations < 1_000_000, "no preempted job has resumed");
    }
}

/// Returns whether the team of the stopped `job` is unfinished. It keeps running during the final
/// backup, and a finished team only reports its first run when it is resumed.
fn has_phases_left(dir: &TestPath, job: &str, options: &str) -> bool {
    let (heap, copy) = (dir.join("heap"), Scratch::new());
    assert_succeeds(Command::new("cp").arg("-a").args([&heap, &*copy]));
    let servers = options.split("--backup-to").next().unwrap();
    json(&format!("{job} --dir {copy}/heap {servers}"))["facts"]["first_phase"] != 0
}

/// Returns whether a station of the cluster at `address` has reported that it runs a team.
fn has_started(address: &str) -> bool {
    let status = plurix::status(&address.parse().unwrap(), None);
    let status = serde_json::to_value(status.unwrap_or_default()).unwrap();
    items(&status["stations"]).any(|it| it["stats"]["team"]["checkpoints"].is_object())
}

fn shard_files(dir: &Path) -> Vec<PathBuf> {
    files_in(&dir.join("shards"))
}

/// Returns the ids of the shards of the latest checkpoint in `heap` that are in this `state`.
fn shards_in_state(heap: &TestPath, state: &str) -> Vec<String> {
    let line = format!("cluster checkpoint verify --dir {heap} --local --json");
    let verified = json(&line);
    let latest = &items(&verified["checkpoints"]).last().unwrap()["id"];
    let shards = items(&verified["shards"]).filter(|it| it["state"] == state);
    let shards = shards.filter(|it| items(&it["checkpoints"]).any(|id| id == latest));
    let ids = shards.map(|it| it["id"].as_str().unwrap().to_owned());
    ids.collect()
}

#[test]
fn job_resumes_from_a_backup_only_if_its_shards_are_intact() {
    let dir = Scratch::new();
    let [heap, backup, restored] = ["heap", "backup", "restored"].map(|name| dir.join(name));
    let options = format!("--backup-to {backup} --backup-keep 1");
    let job = preempt(&dir, &options, &format!("unix:{heap}/socket"));
    let id = shards_in_state(&heap, "intact").pop().unwrap();
    let restore = format!("restore --from {backup} --dir {restored}");
    let verify = format!("restore --from {backup} --verify");
    text(&verify);

    let mut objects = shard_files(&backup).into_iter();
    let object = objects.find(|it| it.to_str().unwrap().contains(&id));
    let object = object.unwrap();
    flip_bit(&object, |_| 5000);
    fails(&verify, 1, &["cannot be restored"]);
    fails(&restore, 1, &[&id, "damaged"]);
    assert!(!restored.join("cluster").exists());
    fs::remove_file(&object).unwrap();
    let listed = text(&format!("restore --from {backup} --list"));
    assert_contains(&listed, "is missing");
    fails(&restore, 1, &[&id, "is missing"]);

    // A page server uploads the shard again, and expires an object that no backup needs.
    let unneeded = object.with_extension("unneeded");
    fs::write(&unneeded, "").unwrap();
    Member::server(&heap, &options).0.terminate();
    assert!(object.exists() && !unneeded.exists());
    fs::remove_dir_all(&heap).unwrap();
    text(&restore);
    assert_resumed(&verified(&format!("{job} --dir {restored}")));
}

#[test]
#[ignore = "slow"]
fn slow_backups_of_replicas_include_the_shards_of_other_servers() {
    let dir = Scratch::new();
    let [heap, backup] = ["heap", "backup"].map(|it| dir.join(it));
    let servers = [1, 2, 3].map(|number| heap.join(format!("server-{number}")));
    let peers = servers.each_ref().map(|it| format!("unix:{it}/socket"));
    let peers = peers.join(",");
    // Each shard has one copy, and only the final backup runs after the team's checkpoint.
    let options = format!("--page-servers 3 --replicas 1 --backup-to {backup}");
    let job = preempt(&dir, &format!("{options} --backup-interval 60min"), &peers);

    let is_incomplete = |it: &&TestPath| !shards_in_state(it, "absent").is_empty();
    let incomplete = servers.iter().find(is_incomplete).unwrap();
    let verify = format!("cluster checkpoint verify --dir {incomplete}");
    fails(&verify, 1, &["shards are missing", "--local"]);
    let in_state = |state| shards_in_state(incomplete, state);
    let mut expected = ["intact", "absent"].map(in_state).concat();
    expected.sort();
    fs::remove_dir_all(&heap).unwrap();

    for number in 1..=3 {
        let restored = dir.join(format!("restored-{number}"));
        let line = format!("restore --from {backup}/server-{number} --dir {restored}");
        text(&line);
        let mut found = shards_in_state(&restored, "intact");
        found.sort();
        assert_eq!(found, expected);
        assert!(shards_in_state(&restored, "absent").is_empty());
    }
    assert_resumed(&verified(&format!("{job} --dir {dir}/restored-2")));
}

#[test]
fn damaged_shard_is_reported_and_not_offered_to_a_backup() {
    let dir = Scratch::new();
    let heap = dir.join("heap");
    preempt(&dir, "", &format!("unix:{heap}/socket"));
    let id = shards_in_state(&heap, "intact").pop().unwrap();
    flip_bit(&heap.join(format!("shards/{id}.shard")), |_| 5000);
    let verify = format!("cluster checkpoint verify --dir {heap}");
    fails(&verify, 1, &["damaged"]);

    let inspector = inspect(heap.to_path_buf()).unwrap();
    let mut reader = ShardReader::new(heap.to_path_buf(), None);
    let latest = inspector.checkpoint(None).unwrap().id;
    let shards = required_shards(&inspector, latest).unwrap();
    reader.pin(&shards).unwrap();
    let error = shards.iter().find_map(|it| reader.open(*it).err());
    let error = error.unwrap().to_string();
    assert_contains(&error, &id);
    assert_contains(&error, "no intact copy");
}

#[test]
#[ignore = "slow"]
fn slow_job_resumes_from_an_older_heap_checkpoint() {
    let dir = Scratch::new();
    let (heap, keep) = (dir.join("heap"), "--keep-checkpoints 1000");
    let job = preempt(&dir, keep, &format!("unix:{heap}/socket"));
    let checkpoints = json(&format!("cluster checkpoint list --dir {heap} --json"));
    let older = &items(&checkpoints).last().unwrap()["id"];
    // Supersede the shards, so that only the older heap checkpoint needs them.
    let resume = |options: &str| verified(&format!("{job} {options} --dir {heap}"));
    assert_resumed(&resume(&format!("{keep} --checkpoint-interval 10ms")));
    assert_resumed(&resume(&format!("--restore {older}")));
}
