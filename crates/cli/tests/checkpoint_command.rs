//! Tests of `plurix cluster checkpoint` and `--restore` with real page servers: taking, inspecting
//! and restoring checkpoints, and the error messages.

use plurix::{ErrorKind, Station};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::namespace::{Kind, Namespace};
use crate::common::{
    Member, Scratch, TestPath, assert_contains, assert_fails, fails, files_in, flip_bit, increment,
    items, join, json, output, server_args, socket_address, text, verified, wait_for,
};

/// Disables automatic checkpoints, and uses small WAL segments to save disk space.
const SETTINGS: &str = "--checkpoint none --segment-bytes 20MiB --keep-checkpoints 4";

/// A temporary heap directory that holds one counter.
struct Heap {
    scratch: Scratch,
    server: Option<(Member, String)>,
}

impl Heap {
    fn new() -> Self {
        let (scratch, server) = (Scratch::new(), None);
        Self { scratch, server }
    }

    fn path(&self, name: &str) -> TestPath {
        self.scratch.join(name)
    }

    fn dir(&self) -> String {
        self.path("heap").to_string()
    }

    /// Starts a page server on the heap and returns a station that has joined it.
    fn start(&mut self, extra_args: &str) -> Station {
        let started = Member::server(&self.path("heap"), &format!("{SETTINGS} {extra_args}"));
        join(&self.server.insert(started).1)
    }

    fn address(&self) -> &str {
        &self.server.as_ref().unwrap().1
    }

    fn kill(&mut self) {
        let (server, _) = self.server.take().unwrap();
        server.stop_with(Signal::KILL);
    }

    fn checkpoint_now(&self) -> Value {
        let address = self.address();
        json(&format!("cluster checkpoint now --json --join {address}"))
    }

    /// Runs a subcommand of `plurix cluster checkpoint` on the heap's directory.
    fn inspect(&self, subcommand: &str) -> Value {
        let dir = self.dir();
        json(&format!(
            "cluster checkpoint {subcommand} --json --dir {dir}"
        ))
    }

    /// Backs up the heap, whose page server must be stopped. Returns the backup location.
    fn back_up(&self) -> TestPath {
        let backup = self.path("backup");
        let options = format!("--segment-bytes 20MiB --backup-to {backup}");
        let (server, address) = Member::server(&self.path("heap"), &options);
        text(&format!("cluster checkpoint now --join {address}"));
        server.terminate();
        backup
    }

    /// Creates a heap with checkpoints at the counter values 1, 2 and 3, and a current value of 4.
    /// Its page server is stopped.
    fn with_three_checkpoints() -> Self {
        let mut heap = Self::new();
        let mut station = heap.start("");
        for value in 1..=3 {
            assert_eq!(increment(&mut station), value);
            assert_eq!(heap.checkpoint_now()["id"], value);
        }
        assert_eq!(increment(&mut station), 4);
        drop(station);
        heap.kill();
        heap
    }
}

fn ids(rows: &Value) -> Vec<u64> {
    items(rows).map(|row| row["id"].as_u64().unwrap()).collect()
}

#[test]
fn manual_checkpoint_can_be_inspected_while_server_runs() {
    let mut heap = Heap::new();
    let mut station = heap.start("");
    increment(&mut station);
    let taken = heap.checkpoint_now();
    let status = plurix::status(&heap.address().parse().unwrap(), None).unwrap();
    assert_eq!(taken["commit"], status.commit);
    assert_eq!(taken["strategy"], "nonblocking");
    assert!(taken["bytes"].as_u64().unwrap() > 0, "{taken}");
    assert!(taken["age_ms"].as_u64().unwrap() < 60_000, "{taken}");
    // Nothing has been committed since, so no new checkpoint is taken.
    assert_eq!(heap.checkpoint_now()["id"], taken["id"]);
    let reported = json(&format!("cluster status --json --join {}", heap.address()));
    let newest = &reported["checkpoint"];
    assert_eq!(newest["id"], taken["id"]);
    assert_eq!(newest["commit"], taken["commit"]);
    let age_ms = reported["checkpoint_age_ms"].as_u64().unwrap();
    assert!(age_ms < 60_000, "{reported}");
    // The WAL is synced up to the checkpoint position before the manifest is written.
    assert_eq!(reported["durable"], taken["commit"]);
    increment(&mut station);
    assert_eq!(heap.checkpoint_now()["id"], 2);
    let dir = heap.dir();
    assert_eq!(ids(&heap.inspect("list")), [1, 2]);
    let shown = heap.inspect("show 1");
    assert_eq!(shown["commit"], taken["commit"]);
    assert_eq!(shown["files"].as_array().unwrap().len(), 1);
    assert_eq!(heap.inspect("verify")["is_intact"], true);
    // Human-readable output fits an 80-column terminal.
    for subcommand in ["list", "show", "verify"] {
        let printed = text(&format!("cluster checkpoint {subcommand} --dir {dir}"));
        let fits = |line: &str| line.chars().count() <= 80;
        assert!(printed.lines().all(fits), "{printed}");
    }
}

#[test]
fn restore_rolls_back_heap_and_notifies_stations() {
    let mut heap = Heap::new();
    let mut station = heap.start("");
    increment(&mut station);
    heap.checkpoint_now();
    increment(&mut station);
    heap.checkpoint_now();
    increment(&mut station);
    heap.kill();
    let mut fresh = heap.start("--restore 1");
    assert_eq!(increment(&mut fresh), 2);
    // The station from before the restore must fail, because it saw the rolled-back value 3.
    let error = wait_for("the old station to fail", || station.latest().err());
    let is_rollback = matches!(error.kind(), ErrorKind::RolledBack { .. });
    assert!(is_rollback, "{error}");
    let listed = heap.inspect("list");
    assert_eq!(ids(&listed), [1, 2, 3]);
    assert_eq!(listed[2]["strategy"], "restored");
    assert_eq!(listed[2]["commit"], listed[0]["commit"]);
    // A normal restart continues from the restored state. Abandoned checkpoints stay restorable.
    heap.kill();
    assert_eq!(increment(&mut heap.start("")), 3);
    heap.kill();
    assert_eq!(increment(&mut heap.start("--restore 2")), 3);
    heap.kill();
    // Without an ID, `--restore` uses the latest checkpoint.
    assert_eq!(increment(&mut heap.start("--restore")), 3);
}

#[test]
fn run_resumes_from_checkpoint() {
    let heap = Heap::new();
    let run = format!("demo bank --transfers 300 --json --dir {}", heap.dir());
    verified(&run);
    let newest = ids(&heap.inspect("list")).pop().unwrap();
    verified(&format!("{run} --restore {newest}"));
}

#[test]
fn run_with_invalid_restore_starts_nothing() {
    let heap = Heap::with_three_checkpoints();
    let (dir, missing) = (heap.dir(), heap.path("nowhere").to_string());
    let files = std::fs::read_dir(&dir).unwrap().count();
    let no_store = [&missing, "not a page server data directory"];
    for (line, expected) in [
        (format!("--restore 77 --dir {dir}"), ["77", "1, 2, 3"]),
        (format!("--restore 1 --dir {missing}"), no_store),
        (format!("--restore --dir {missing}"), no_store),
        ("--restore 1".to_owned(), ["--restore", "--dir"]),
    ] {
        fails(&format!("demo bank {line}"), 2, &expected);
    }
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), files);
    assert!(!heap.path("nowhere").exists());
}

#[test]
fn backup_moves_a_heap() {
    let mut heap = Heap::with_three_checkpoints();
    let (dir, copy) = (heap.dir(), heap.path("copy"));
    let restore = format!("restore --from {} --segment-bytes 20MiB", heap.back_up());
    let restored = json(&format!("{restore} --json --dir {copy}"));
    assert_eq!(restored["checkpoint"]["strategy"], "imported");
    assert_eq!(restored["cluster"], heap.inspect("show")["cluster"]);
    let (server, ready) = Member::start_ready(&format!("{} {SETTINGS}", server_args(&copy)));
    // The restored heap starts a new generation, but does not report a rollback.
    assert_eq!(ready["generation"], 1);
    assert_eq!(ready["rolled_back"], false);
    assert_eq!(increment(&mut join(&socket_address(&copy))), 5);
    server.stop_with(Signal::KILL);
    fails(&format!("{restore} --dir {dir}"), 1, &[&dir, "empty"]);
    // The original heap is unchanged.
    assert_eq!(increment(&mut heap.start("")), 5);
}

#[test]
fn corrupt_checkpoint_is_reported_and_not_used() {
    let heap = Heap::with_three_checkpoints();
    let dir = heap.dir();
    let image = heap.path("heap/images/0000000001.image");
    flip_bit(&image, |_| 5000);
    let verified = output(&format!("cluster checkpoint verify --dir {dir}"));
    assert_fails(&verified, 1, &["damage"]);
    let printed = String::from_utf8(verified.stdout).unwrap();
    assert_contains(&printed, "0000000001.image");
    let refused = output(&format!("{} --restore 1", server_args(&heap.path("heap"))));
    assert_fails(&refused, 1, &["checkpoint 1", "damaged"]);
}

#[test]
fn usage_errors_suggest_a_fix() {
    let heap = Heap::with_three_checkpoints();
    let dir = heap.dir();
    let missing = heap.path("nowhere").to_string();
    for line in [
        format!("cluster checkpoint show 9 --dir {dir}"),
        format!("cluster checkpoint verify 9 --dir {dir}"),
        format!("page-server --dir {dir} --listen unix:{dir}.s --restore 9"),
    ] {
        fails(&line, 1, &["checkpoint 9", "1, 2, 3"]);
    }
    for subcommand in ["list", "show"] {
        let refused = output(&format!("cluster checkpoint {subcommand} --dir {missing}"));
        assert_fails(&refused, 1, &[&missing, "not a page server data directory"]);
    }
    assert!(!heap.path("nowhere").exists());
    let empty = Heap::new();
    let server = Member::server(&empty.path("heap"), SETTINGS);
    assert_eq!(empty.inspect("list"), Value::Array(vec![]));
    let none = output(&format!("cluster checkpoint show --dir {}", empty.dir()));
    assert_fails(&none, 1, &["no checkpoint yet", "cluster checkpoint now"]);
    drop(server);
    let gone = format!("cluster checkpoint now --join unix:{missing}.socket");
    fails(&gone, 1, &["nowhere.socket"]);
    for line in ["show 0", "now"] {
        let wrong = output(&format!("cluster checkpoint {line} --dir {dir}"));
        assert_eq!(wrong.status.code(), Some(2), "{line}");
    }
}

#[test]
fn full_disk_is_reported_and_leaves_no_partial_file() {
    let heap = Heap::with_three_checkpoints();
    let Some(namespace) = Namespace::new(Kind::Mounts) else {
        return;
    };
    let (backup, disk) = (heap.back_up(), heap.path("disk"));
    std::fs::create_dir(&disk).unwrap();
    namespace.run("mount", &format!("-t tmpfs -o size=1m tmpfs {disk}"));
    let inside = namespace.root().join(disk.strip_prefix("/").unwrap());
    // Leave too little free space for a WAL segment.
    std::fs::write(inside.join("ballast"), vec![1; (1 << 20) - 8192]).unwrap();
    let refused = namespace.output(&format!("restore --from {backup} --dir {disk}/copy"));
    assert_fails(&refused, 1, &["not enough space", "free some disk space"]);
    for path in files_in(&inside) {
        let is_expected = path.ends_with("ballast") || path.ends_with("copy");
        assert!(is_expected, "{path:?}");
    }
}
