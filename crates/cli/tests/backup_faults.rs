//! Tests of backups with lost objects, unresponsive backup locations and diverging timelines.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use serde_json::Value;

use crate::common::http::metric;
use crate::common::ledger::Ledger;
use crate::common::{
    Member, Scratch, TestPath, assert_contains, assert_fails, copy_dir, fails, files_in, flip_bit,
    json, output, plurix, server_args, socket_address, stderr_text, succeeds, text, wait_until,
};

/// Data directories that back up to one location.
struct Site(Scratch);

impl Site {
    fn path(&self, name: &str) -> TestPath {
        self.0.join(name)
    }

    fn options(&self) -> String {
        let backup = self.path("backup");
        format!("--segment-bytes 17MiB --backup-to {backup} --backup-interval 50ms")
    }

    /// Runs a page server on `heap` until the test ledger has had `changes` updates, and shuts it
    /// down.
    fn run_until(&self, heap: &str, changes: u64) {
        let (server, address) = Member::server(&self.path(heap), &self.options());
        let mut ledger = Ledger::join(&address).unwrap();
        if ledger.check().unwrap() < changes {
            ledger.change_until(changes);
        }
        drop(ledger);
        server.terminate();
    }

    fn command(&self, more: &str) -> String {
        format!("restore --from {} {more}", self.path("backup").display())
    }

    fn restore_command(&self, heap: &str, more: &str) -> String {
        let heap = self.path(heap);
        self.command(&format!("--segment-bytes 17MiB --dir {heap} {more}"))
    }

    /// Restores into `heap`, and returns how many changes the restored ledger has.
    fn restore(&self, heap: &str, more: &str) -> u64 {
        text(&self.restore_command(heap, more));
        let (_server, address) = Member::server(&self.path(heap), "--segment-bytes 17MiB");
        Ledger::join(&address).unwrap().check().unwrap()
    }

    fn list(&self) -> Vec<Value> {
        serde_json::from_value(json(&self.command("--list --json"))).unwrap()
    }

    fn objects(&self, folder: &str) -> Vec<PathBuf> {
        let mut paths = files_in(&self.path("backup").join(folder));
        paths.retain(|path| path.extension().is_none());
        paths
    }
}

fn with_metrics(heap: &Path, options: &str) -> Command {
    let line = server_args(heap);
    plurix(&format!("{line} --metrics 127.0.0.1:0 {options}"))
}

#[test]
fn restore_skips_abandoned_timeline() {
    let site = Site(Scratch::new());
    site.run_until("original", 4);
    let older = site.list().last().unwrap()["id"].clone();
    site.run_until("original", 5);
    // Restore a copy, run it twice and abandon it. Each page server start raises the term, so this
    // backup timeline gets the highest term, although it is not the latest one.
    text(&site.restore_command("abandoned", ""));
    site.run_until("abandoned", 5);
    site.run_until("abandoned", 5);
    text(&site.restore_command("current", &format!("--checkpoint-id {older}")));
    site.run_until("current", 10);
    assert_eq!(site.restore("first", ""), 10);
    for changes in [20, 25, 30, 40] {
        site.run_until("current", changes);
    }
    assert_eq!(site.restore("newest", ""), 40);
    // Deleting old backups of the current timeline must not have damaged the other timelines.
    text(&site.command("--verify"));
    assert_eq!(site.restore("second", "--timeline-id 2"), 5);

    site.run_until("original", 6);
    let refused = output(&site.restore_command("chosen", ""));
    assert_fails(&refused, 1, &["ambiguous", "--timeline-id"]);
    let reused = site.list().into_iter().rfind(|it| it["timeline"] == 1);
    let reused = format!("--checkpoint-id {}", reused.unwrap()["id"]);
    let refused = output(&site.restore_command("chosen", &reused));
    assert_fails(&refused, 1, &["differs", "--timeline-id"]);
    assert_eq!(site.restore("chosen", "--timeline-id 1"), 6);
}

#[test]
fn directory_reset_to_snapshot_starts_new_timeline() {
    let site = Site(Scratch::new());
    site.run_until("heap", 4);
    copy_dir(&site.path("heap"), &site.path("snapshot"));
    for changes in [5, 6, 7] {
        site.run_until("heap", changes);
    }
    site.run_until("snapshot", 20);
    assert_eq!(site.restore("newest", ""), 20);
}

#[test]
fn deleted_and_truncated_objects_are_uploaded_again() {
    let site = Site(Scratch::new());
    site.run_until("heap", 4);
    let (server, ready) = Member::spawn_ready(with_metrics(&site.path("heap"), &site.options()));
    let newest = || metric(&ready, "plurix_backup_checkpoint_commit_number");
    wait_until("the first round", || newest().is_some());
    let faults: [&dyn Fn(); 4] = [
        &|| fs::remove_file(site.objects("images").last().unwrap()).unwrap(),
        &|| fs::write(site.objects("images").last().unwrap(), "short").unwrap(),
        &|| fs::remove_file(site.objects("checkpoints").last().unwrap()).unwrap(),
        &|| fs::rename(site.path("backup"), site.path("deleted")).unwrap(),
    ];
    for inject in faults {
        let repaired = || metric(&ready, "plurix_backup_objects_repaired_total");
        let before = repaired();
        inject();
        wait_until("the repair", || {
            repaired() > before && succeeds(&site.command("--verify"))
        });
    }
    let (_, errors) = server.stop_with(Signal::KILL);
    assert_contains(&errors, "uploaded again");
    assert_eq!(site.restore("restored", ""), 4);
}

#[test]
fn list_and_verify_report_broken_backups() {
    let site = Site(Scratch::new());
    let verify = site.command("--verify --json");
    fails(&verify, 1, &["no backup"]);
    site.run_until("heap", 4);
    assert_eq!(json(&verify)[0]["state"], "verified");

    let image = site.objects("images").pop().unwrap();
    flip_bit(&image, |_| 5000);
    let damaged = output(&verify);
    assert_eq!(damaged.status.code(), Some(1));
    let rows: Vec<Value> = serde_json::from_slice(&damaged.stdout).unwrap();
    assert_eq!(rows.last().unwrap()["state"], "damaged");

    fs::remove_file(&image).unwrap();
    assert_eq!(site.list().last().unwrap()["state"], "damaged");
    assert_eq!(output(&verify).status.code(), Some(1));
    fails(&site.restore_command("restored", ""), 1, &["is missing"]);
}

#[test]
fn unresponsive_location_blocks_neither_checkpoints_nor_shutdown() {
    let site = Site(Scratch::new());
    // The kernel accepts connections on this socket, but no request is ever answered.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", silent.local_addr().unwrap());
    // Opening a FIFO blocks like a file on an unreachable network file system.
    let folder = site.path("backup/checkpoints");
    fs::create_dir_all(&folder).unwrap();
    let fifo = folder.join("t000001-0000000000000001-0000000000-0000000001-0000000001-000001");
    assert!(Command::new("mkfifo").arg(fifo).status().unwrap().success());

    let directory = site.path("backup").to_string();
    for (name, location) in [("s3", "s3://bucket/heap"), ("files", &directory)] {
        let heap = site.path(name);
        let options =
            format!("--backup-to {location} --backup-interval 50ms --backup-timeout 200ms");
        let mut command = with_metrics(&heap, &options);
        command.env("AWS_ENDPOINT_URL", &endpoint);
        let (server, ready) = Member::spawn_ready(command);
        let address = socket_address(&heap);
        for changes in [1, 2] {
            Ledger::join(&address).unwrap().change_until(changes);
            text(&format!("cluster checkpoint now --join {address}"));
            wait_until("the failure", || {
                metric(&ready, "plurix_backups_failing") == Some(1.0)
            });
        }
        let errors = server.assert_stops(Signal::TERM, 1);
        assert_contains(&errors, "final backup failed");

        let mut list = plurix(&format!("restore --from {location} --list --timeout 200ms"));
        let list = list.env("AWS_ENDPOINT_URL", &endpoint).output().unwrap();
        assert_fails(&list, 1, &["timed out"]);
    }
}

#[test]
fn run_reports_failed_backup() {
    let run = output("demo bank --transfers 50 --backup-to /dev/null/backup");
    let errors = stderr_text(&run);
    assert_eq!(run.status.code(), Some(1), "{errors}");
    assert_contains(&errors, "backups are failing");
    assert_contains(&errors, "final backup failed");
}
