//! Checkpoints are copied elsewhere while stations work, and a new machine goes on from there when the directory is gone.

use std::fs;
use std::path::Path;

use rustix::process::Signal;

use crate::common::ledger::{Ledger, wait_for_checkpoint};
use crate::common::{Member, assert_fails, flip, json, output, text, wait_until};

/// Where copies go in these tests, unless an object store is there: see `cargo xtask s3`.
fn location(dir: &Path) -> String {
    let bucket = std::env::var("PLURIX_TEST_S3");
    let name = dir.file_name().unwrap().to_str().unwrap();
    bucket.map_or_else(
        |_| format!("file://{}/copies", dir.display()),
        |bucket| format!("s3://{bucket}/{name}"),
    )
}

fn copies(location: &str) -> Vec<u64> {
    let found = json(&format!("restore --from {location} --list --json"));
    let found = found.as_array().unwrap().iter();
    found.map(|copy| copy["commit"].as_u64().unwrap()).collect()
}

#[test]
fn a_heap_goes_on_elsewhere_when_its_directory_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let (heap, again, third) = ["heap", "again", "third"]
        .map(|name| dir.path().join(name))
        .into();
    let location = location(dir.path());
    let images = format!("--every 20ms --images {location} --images-every 20ms --images-keep 2");

    let (server, address) = Member::server(&heap, &images);
    let mut ledger = Ledger::join(&address).unwrap();
    for number in (10..=50).step_by(10) {
        ledger.change_through(number);
        wait_for_checkpoint(&address);
    }
    let newest = crate::common::ledger::status(&address).commit;
    wait_until("the newest checkpoint to be copied", || {
        copies(&location)
            .last()
            .is_some_and(|commit| *commit >= newest)
    });
    assert!(
        copies(&location).len() <= 3,
        "two are kept, and one may be added"
    );
    server.end_by(Signal::KILL);
    fs::remove_dir_all(&heap).unwrap();

    let said = text(&format!(
        "restore --from {location} --dir {}",
        again.display()
    ));
    assert!(said.contains("go on with: plurix page-server"), "{said}");
    let (server, address) = Member::server(&again, &images);
    let mut ledger = Ledger::join(&address).unwrap();
    assert_eq!(ledger.check().unwrap(), 50);
    // What follows is copied to the same place, the last checkpoint when the page server ends.
    ledger.change_through(60);
    drop(ledger);
    assert_eq!(server.end_by(Signal::TERM).0, Some(0));

    text(&format!(
        "restore --from {location} --dir {}",
        third.display()
    ));
    let (server, address) = Member::server(&third, "");
    assert_eq!(Ledger::join(&address).unwrap().check().unwrap(), 60);
    server.end_by(Signal::TERM);
}

#[test]
fn a_run_leaves_copies_of_what_it_has_done() {
    let dir = tempfile::tempdir().unwrap();
    let place = location(dir.path());
    json(&format!("run bank --transfers 500 --images {place} --json"));
    assert!(copies(&place).last() > Some(&500));
    // Each of several takes checkpoints when it likes, and none at the end.
    json(&format!(
        "run bank --seconds 3 --page-servers 3 --images {place} --json"
    ));
    for server in 1..=3 {
        let copies = copies(&format!("{place}/server-{server}"));
        assert!(copies.last() > Some(&0), "{server}: {copies:?}");
    }
}

#[test]
fn what_cannot_be_restored_is_said_and_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (heap, copies, again) = ["heap", "copies", "again"]
        .map(|name| dir.path().join(name))
        .into();
    let restore = format!(
        "restore --from {} --dir {}",
        copies.display(),
        again.display()
    );
    assert_fails(&output(&restore), 1, &["found no backup"]);

    let images = format!("--every 20ms --images {}", copies.display());
    let (server, address) = Member::server(&heap, &images);
    Ledger::join(&address).unwrap().change_through(5);
    server.end_by(Signal::TERM);
    assert_fails(
        &output(&format!("{restore} --checkpoint 999")),
        1,
        &["no backup of checkpoint 999"],
    );
    assert_fails(
        &output(&format!(
            "restore --from http://a --dir {}",
            again.display()
        )),
        2,
        &["s3://"],
    );

    // Another heap does not mix its copies with these.
    let other = dir.path().join("other");
    let (server, address) = Member::server(&other, &format!("{images} --images-every 20ms"));
    Ledger::join(&address).unwrap().change_through(5);
    wait_for_checkpoint(&address);
    std::thread::sleep(std::time::Duration::from_millis(300));
    let (_, said) = server.end_by(Signal::TERM);
    assert!(said.contains("choose another place"), "{said}");

    let entries = fs::read_dir(copies.join("images")).unwrap();
    let image = entries.map(|entry| entry.unwrap().path()).max().unwrap();
    flip(&image, |_| 5000);
    assert_fails(&output(&restore), 1, &["damaged"]);
    assert!(!again.join("cluster").exists());
    flip(&image, |_| 5000);

    // A description that cannot be read keeps no later one from being made.
    let entries = fs::read_dir(copies.join("checkpoints")).unwrap();
    let description = entries.map(|entry| entry.unwrap().path()).max().unwrap();
    flip(&description, |_| 100);
    assert_fails(&output(&restore), 1, &["damaged", "--list"]);
    let (server, address) = Member::server(&heap, &images);
    Ledger::join(&address).unwrap().change_through(9);
    server.end_by(Signal::TERM);
    text(&restore);
}

#[test]
fn the_newest_copy_is_of_what_the_heap_went_back_to() {
    let dir = tempfile::tempdir().unwrap();
    let (heap, again) = ["heap", "again"].map(|name| dir.path().join(name)).into();
    let location = location(dir.path());
    let images = format!("--images {location} --images-every 20ms");
    let (server, address) = Member::server(&heap, &images);
    for changes in [10, 20] {
        Ledger::join(&address).unwrap().change_through(changes);
        text(&format!("checkpoint now --join {address}"));
    }
    server.end_by(Signal::TERM);
    let known = json(&format!("checkpoint list --dir {} --json", heap.display()));
    let first = known[0]["id"].as_u64().unwrap();
    let (server, _) = Member::server(&heap, &format!("{images} --restore {first}"));
    server.end_by(Signal::TERM);
    text(&format!(
        "restore --from {location} --dir {}",
        again.display()
    ));
    let (server, address) = Member::server(&again, "");
    assert_eq!(Ledger::join(&address).unwrap().check().unwrap(), 10);
    server.end_by(Signal::TERM);
}
