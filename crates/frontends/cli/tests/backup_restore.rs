//! Tests of `--backup-to` and `plurix restore`: checkpoints are backed up while stations run, and a
//! heap whose directory is lost resumes from its backup.

use std::fs;
use std::path::Path;

use rustix::process::Signal;

use crate::common::ledger::{Ledger, wait_for_checkpoint};
use crate::common::{Member, assert_fails, flip_bit, json, output, text, wait_until};

/// Returns the backup URL: a local directory, or an S3 bucket under `cargo xtask s3`.
fn location(dir: &Path) -> String {
    let bucket = std::env::var("PLURIX_TEST_S3");
    let name = dir.file_name().unwrap().to_str().unwrap();
    bucket.map_or_else(
        |_| format!("file://{}/copies", dir.display()),
        |bucket| format!("s3://{bucket}/{name}"),
    )
}

fn backup_commits(location: &str) -> Vec<u64> {
    let found = json(&format!("restore --from {location} --list --json"));
    let found = found.as_array().unwrap().iter();
    found
        .map(|backup| backup["commit"].as_u64().unwrap())
        .collect()
}

#[test]
fn heap_is_restored_after_its_directory_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let (heap, restored, third) = ["heap", "again", "third"]
        .map(|name| dir.path().join(name))
        .into();
    let location = location(dir.path());
    let options = format!(
        "--checkpoint-interval 20ms --backup-to {location} --backup-interval 20ms --backup-keep 2"
    );

    let (server, address) = Member::server(&heap, &options);
    let mut ledger = Ledger::join(&address).unwrap();
    for number in (10..=50).step_by(10) {
        ledger.change_until(number);
        wait_for_checkpoint(&address);
    }
    let newest = crate::common::ledger::status(&address).commit;
    wait_until("a backup of the latest checkpoint", || {
        backup_commits(&location)
            .last()
            .is_some_and(|commit| *commit >= newest)
    });
    assert!(
        backup_commits(&location).len() <= 3,
        "at most two retained backups and one new one"
    );
    server.stop_with(Signal::KILL);
    fs::remove_dir_all(&heap).unwrap();

    let printed = text(&format!(
        "restore --from {location} --dir {}",
        restored.display()
    ));
    assert!(
        printed.contains("start it with: plurix page-server"),
        "{printed}"
    );
    let (server, address) = Member::server(&restored, &options);
    let mut ledger = Ledger::join(&address).unwrap();
    assert_eq!(ledger.check().unwrap(), 50);
    // The restored server backs up to the same location, including its final checkpoint.
    ledger.change_until(60);
    drop(ledger);
    assert_eq!(server.stop_with(Signal::TERM).0, Some(0));

    text(&format!(
        "restore --from {location} --dir {}",
        third.display()
    ));
    let (server, address) = Member::server(&third, "");
    assert_eq!(Ledger::join(&address).unwrap().check().unwrap(), 60);
    server.stop_with(Signal::TERM);
}

#[test]
fn run_backs_up_its_checkpoints() {
    let dir = tempfile::tempdir().unwrap();
    let backup_url = location(dir.path());
    json(&format!(
        "run bank --transfers 500 --backup-to {backup_url} --json"
    ));
    assert!(backup_commits(&backup_url).last() > Some(&500));
    // Replicated page servers checkpoint independently, and take no final checkpoint.
    json(&format!(
        "run bank --seconds 3 --page-servers 3 --backup-to {backup_url} --json"
    ));
    for server in 1..=3 {
        let backups = backup_commits(&format!("{backup_url}/server-{server}"));
        assert!(backups.last() > Some(&0), "{server}: {backups:?}");
    }
}

#[test]
fn failed_restore_reports_cause_and_creates_no_heap() {
    let dir = tempfile::tempdir().unwrap();
    let (heap, backups, restored) = ["heap", "copies", "again"]
        .map(|name| dir.path().join(name))
        .into();
    let restore = format!(
        "restore --from {} --dir {}",
        backups.display(),
        restored.display()
    );
    assert_fails(&output(&restore), 1, &["found no backup"]);

    let options = format!(
        "--checkpoint-interval 20ms --backup-to {}",
        backups.display()
    );
    let (server, address) = Member::server(&heap, &options);
    Ledger::join(&address).unwrap().change_until(5);
    server.stop_with(Signal::TERM);
    assert_fails(
        &output(&format!("{restore} --checkpoint 999")),
        1,
        &["no backup of checkpoint 999"],
    );
    assert_fails(
        &output(&format!(
            "restore --from http://a --dir {}",
            restored.display()
        )),
        2,
        &["s3://"],
    );

    // A different heap refuses to back up to the same location.
    let other = dir.path().join("other");
    let (server, address) = Member::server(&other, &format!("{options} --backup-interval 20ms"));
    Ledger::join(&address).unwrap().change_until(5);
    wait_for_checkpoint(&address);
    std::thread::sleep(std::time::Duration::from_millis(300));
    let (_, printed) = server.stop_with(Signal::TERM);
    assert!(printed.contains("choose another location"), "{printed}");

    let entries = fs::read_dir(backups.join("images")).unwrap();
    let checkpoint_file = entries.map(|entry| entry.unwrap().path()).max().unwrap();
    flip_bit(&checkpoint_file, |_| 5000);
    assert_fails(&output(&restore), 1, &["damaged"]);
    assert!(!restored.join("cluster").exists());
    flip_bit(&checkpoint_file, |_| 5000);

    // An unreadable backup descriptor does not prevent later backups.
    let entries = fs::read_dir(backups.join("checkpoints")).unwrap();
    let descriptor = entries.map(|entry| entry.unwrap().path()).max().unwrap();
    flip_bit(&descriptor, |_| 100);
    assert_fails(&output(&restore), 1, &["damaged", "--list"]);
    let (server, address) = Member::server(&heap, &options);
    Ledger::join(&address).unwrap().change_until(9);
    server.stop_with(Signal::TERM);
    text(&restore);
}

#[test]
fn latest_backup_reflects_rollback() {
    let dir = tempfile::tempdir().unwrap();
    let (heap, restored) = ["heap", "again"].map(|name| dir.path().join(name)).into();
    let location = location(dir.path());
    let options = format!("--checkpoint-interval 60min --backup-to {location}");
    let (server, address) = Member::server(&heap, &options);
    for changes in [10, 20] {
        Ledger::join(&address).unwrap().change_until(changes);
        text(&format!("checkpoint now --join {address}"));
    }
    server.stop_with(Signal::TERM);
    let known = json(&format!("checkpoint list --dir {} --json", heap.display()));
    let first = known[0]["id"].as_u64().unwrap();
    let (server, _) = Member::server(&heap, &format!("{options} --restore {first}"));
    server.stop_with(Signal::TERM);
    text(&format!(
        "restore --from {location} --dir {}",
        restored.display()
    ));
    let (server, address) = Member::server(&restored, "");
    assert_eq!(Ledger::join(&address).unwrap().check().unwrap(), 10);
    server.stop_with(Signal::TERM);
}
