//! Tests of `--backup-to` and `plurix restore`: checkpoints are backed up while stations run, and a
//! heap whose directory is lost resumes from its backup.

use std::fs;
use std::path::Path;

use rustix::process::Signal;

use crate::common::ledger::{Ledger, status, wait_for_checkpoint};
use crate::common::{
    Member, Scratch, TestPath, assert_contains, assert_fails, fails, files_in, flip_bit, items,
    json, output, page_servers, text, wait_until,
};
use crate::replication::Servers;

/// Returns the backup URL: a local directory, or an S3 bucket under `cargo xtask s3`.
pub(crate) fn location(dir: &Path) -> String {
    let bucket = std::env::var("PLURIX_TEST_S3");
    let name = dir.file_name().unwrap().to_str().unwrap();
    bucket.map_or_else(
        |_| format!("file://{}/copies", dir.display()),
        |bucket| format!("s3://{bucket}/{name}"),
    )
}

fn backup_commits(location: &str) -> Vec<u64> {
    let found = json(&format!("restore --from {location} --list --json"));
    let commits = items(&found).map(|backup| backup["commit"].as_u64().unwrap());
    commits.collect()
}

/// Restores the latest backup into `heap`, whose ledger must then have this number of `changes`.
#[track_caller]
fn assert_restores(location: &str, heap: &TestPath, changes: u64) {
    text(&format!("restore --from {location} --dir {heap}"));
    let (server, address) = Member::server(heap, "");
    assert_eq!(Ledger::join(&address).unwrap().check().unwrap(), changes);
    server.stop_with(Signal::TERM);
}

#[test]
fn heap_is_restored_after_its_directory_is_lost() {
    let dir = Scratch::new();
    let [heap, restored, third] = ["heap", "again", "third"].map(|name| dir.join(name));
    let location = location(&dir);
    let options = format!(
        "--checkpoint-interval 20ms --backup-to {location} --backup-interval 20ms --backup-keep 2"
    );

    let (server, address) = Member::server(&heap, &options);
    let mut ledger = Ledger::join(&address).unwrap();
    for number in (10..=50).step_by(10) {
        ledger.change_until(number);
        wait_for_checkpoint(&address);
    }
    let latest = status(&address).commit;
    wait_until("a backup of the latest checkpoint", || {
        backup_commits(&location).last() >= Some(&latest)
    });
    // Two backups are retained, and a third may just have been added.
    assert!(backup_commits(&location).len() <= 3);
    server.stop_with(Signal::KILL);
    fs::remove_dir_all(&heap).unwrap();

    let printed = text(&format!("restore --from {location} --dir {restored}"));
    assert_contains(&printed, "start it with: plurix cluster page-server");
    let (server, address) = Member::server(&restored, &options);
    let mut ledger = Ledger::join(&address).unwrap();
    assert_eq!(ledger.check().unwrap(), 50);
    // The restored server backs up to the same location, including its final checkpoint.
    ledger.change_until(60);
    drop(ledger);
    server.terminate();

    assert_restores(&location, &third, 60);
}

#[test]
fn run_backs_up_its_checkpoints() {
    let dir = Scratch::new();
    let backup_url = location(&dir);
    let run = format!("demo bank --backup-to {backup_url} --json");
    json(&format!("{run} --transfers 500"));
    assert!(backup_commits(&backup_url).last() > Some(&500));
    // Each replicated page server writes its own backup.
    json(&format!("{run} --seconds 3 --page-servers 3"));
    for server in 1..=3 {
        let backups = backup_commits(&format!("{backup_url}/server-{server}"));
        assert!(backups.last() > Some(&0), "{server}: {backups:?}");
    }
}

#[test]
fn replica_whose_final_checkpoint_fails_reports_a_failed_backup() {
    let dir = Scratch::new();
    let mut servers = Servers::start(&dir, "--checkpoint-interval 60min");
    servers.members[0] = None;
    let (heap, peers) = (dir.join("0"), servers.addresses());
    let server = Member::start_ready(&format!(
        "page-server --dir {heap} --listen unix:{dir}/0.socket --peers {peers} \
         --checkpoint-interval 60min --backup-to {dir}/backup"
    ));
    // Server 0 may have been the leader, so the station must wait for an election.
    let station = crate::common::join(&peers);
    Ledger::open(station).unwrap().change_until(5);
    wait_until("replication", || {
        page_servers(&peers).iter().all(|it| it["lag"] == 0)
    });
    // A file instead of the directory for checkpoint files makes each checkpoint fail.
    let _ = fs::remove_dir_all(heap.join("images"));
    fs::write(heap.join("images"), "").unwrap();
    server.0.signal(Signal::TERM);
    (server.0).assert_fails(1, &["final backup failed", "lacks the latest commits"]);
}

#[test]
fn failed_restore_reports_cause_and_creates_no_heap() {
    let dir = Scratch::new();
    let [heap, backups, restored] = ["heap", "copies", "again"].map(|name| dir.join(name));
    let restore = format!("restore --from {backups} --dir {restored}");
    fails(&restore, 1, &["found no backup"]);

    let options = format!("--checkpoint-interval 20ms --backup-to {backups}");
    let (server, address) = Member::server(&heap, &options);
    Ledger::join(&address).unwrap().change_until(5);
    server.stop_with(Signal::TERM);
    let refused = output(&format!("{restore} --checkpoint-id 999"));
    assert_fails(&refused, 1, &["no backup of checkpoint 999"]);
    let refused = output(&format!("restore --from http://a --dir {restored}"));
    assert_fails(&refused, 2, &["s3://"]);

    // A different heap refuses to back up to the same location.
    let other = dir.join("other");
    let (server, address) = Member::server(&other, &format!("{options} --backup-interval 20ms"));
    Ledger::join(&address).unwrap().change_until(5);
    wait_for_checkpoint(&address);
    std::thread::sleep(std::time::Duration::from_millis(300));
    let (_, printed) = server.stop_with(Signal::TERM);
    assert_contains(&printed, "choose another location");

    let checkpoint_file = files_in(&backups.join("images")).pop().unwrap();
    flip_bit(&checkpoint_file, |_| 5000);
    fails(&restore, 1, &["damaged"]);
    assert!(!restored.join("cluster").exists());
    flip_bit(&checkpoint_file, |_| 5000);

    // An unreadable backup descriptor does not prevent later backups.
    let descriptor = files_in(&backups.join("checkpoints")).pop().unwrap();
    flip_bit(&descriptor, |_| 100);
    fails(&restore, 1, &["damaged", "--list"]);
    let (server, address) = Member::server(&heap, &options);
    Ledger::join(&address).unwrap().change_until(9);
    server.stop_with(Signal::TERM);
    text(&restore);
}

#[test]
fn latest_backup_reflects_rollback() {
    let dir = Scratch::new();
    let (heap, restored) = (dir.join("heap"), dir.join("again"));
    let location = location(&dir);
    let options = format!("--checkpoint-interval 60min --backup-to {location}");
    let (server, address) = Member::server(&heap, &options);
    for changes in [10, 20] {
        Ledger::join(&address).unwrap().change_until(changes);
        text(&format!("cluster checkpoint now --join {address}"));
    }
    server.stop_with(Signal::TERM);
    let known = json(&format!("cluster checkpoint list --dir {heap} --json"));
    let first = known[0]["id"].as_u64().unwrap();
    let (server, _) = Member::server(&heap, &format!("{options} --restore {first}"));
    server.stop_with(Signal::TERM);
    assert_restores(&location, &restored, 10);
}
