//! Tests the checker on a fault-free, in-process run and on every falsification of that run.

use std::path::Path;
use std::thread;

use plurix::net::Address;
use plurix::{Options, PageServer, ServerOptions, Station};

use super::evidence::{HEAP_BYTES, InitialState};
use super::falsify::FALSIFICATIONS;
use super::*;
use crate::cluster::copy_dir;
use crate::final_check;
use crate::history::{Entry, HistoryWriter};
use crate::runner::set_up;
use crate::workload::Workload;

const WORKERS: u32 = 3;
const STEPS: u32 = 250;

/// Runs `STEPS` transactions as one worker, then finishes the remaining tasks.
fn run_worker(address: &Address, directory: &Path, worker: u32) {
    let mut station = Station::join(address, Options::default()).unwrap();
    let history = HistoryWriter::create(&directory.join(format!("{worker}"))).unwrap();
    let mut workload = Workload::new(&mut station, 1, (worker, 1), history).unwrap();
    for _ in 0..STEPS {
        workload.step(&mut station).unwrap();
    }
    workload.drain(&mut station).unwrap();
    workload.audit(&mut station, true).unwrap();
}

/// Returns a new checker, and the evidence that a run left in `directory`.
fn collect(directory: &Path, initial: &InitialState) -> (Checker, Evidence) {
    let mut checker = Checker::new(initial.clone());
    let evidence = checker.collect_evidence(&directory.join("histories"), &directory.join("copy"));
    (checker, evidence.unwrap())
}

/// Runs the workload to completion, leaving the histories and the heap in `directory`.
fn run(directory: &Path) -> InitialState {
    let address = Address::Unix(directory.join("socket"));
    let mut options = ServerOptions::new(directory.join("heap"), address.clone());
    options.heap_bytes = Some(HEAP_BYTES);
    let server = PageServer::open(options).unwrap();
    let stop = server.stop_handle();
    let server = thread::spawn(move || server.run());
    let mut observer = Station::join(&address, Options::default()).unwrap();
    let (tables, initial, heap) = set_up(&mut observer).unwrap();
    let histories = directory.join("histories");
    std::fs::create_dir(&histories).unwrap();
    thread::scope(|scope| {
        for worker in 1..=WORKERS {
            let (address, histories) = (&address, &histories);
            scope.spawn(move || run_worker(address, histories, worker));
        }
    });
    observer.latest().unwrap();

    // The live heap must match the checker's replay of the live WAL.
    copy_dir(&directory.join("heap"), &directory.join("copy")).unwrap();
    let (mut checker, evidence) = collect(directory, &initial);
    checker.check(&evidence).unwrap();
    assert!(final_check::compare_with_wal(&mut observer, &checker).unwrap() > 0);
    final_check::free_and_check_leaks(&mut observer, &tables, &checker, &heap).unwrap();
    drop(observer);
    stop.stop();
    server.join().unwrap().unwrap();
    initial
}

#[test]
fn accepts_valid_run_and_detects_every_falsification() {
    let directory = tempfile::tempdir().unwrap();
    let initial = run(directory.path());
    let (mut checker, mut evidence) = collect(directory.path(), &initial);
    checker.check(&evidence).unwrap();
    for name in ["Task", "Audit", "outcome Failed"] {
        assert!(checker.counts.contains_key(name), "{name}");
    }
    for (index, (oracle, falsify)) in FALSIFICATIONS.iter().enumerate() {
        let (mut checker, mut evidence) = collect(directory.path(), &initial);
        assert!(falsify(&mut evidence).is_some(), "{index} has no target");
        let verdict = checker.check(&evidence);
        assert_eq!(verdict.map_err(|it| it.oracle), Err(*oracle), "{index}");
    }
    // A WAL that has lost a record since the previous check is a durability violation.
    evidence.histories.clear();
    checker.check(&evidence).unwrap();
    evidence.records.pop();
    assert_eq!(checker.check(&evidence).unwrap_err().oracle, "durability");
}

#[test]
fn reported_corruption_is_a_violation() {
    let description = "a block".to_owned();
    let history = History {
        path: "history".into(),
        entries: vec![Entry::Corruption { description }],
    };
    let verdict = exactly_once::check_effects(&history, &BTreeMap::new());
    assert_eq!(verdict.unwrap_err().oracle, "allocator");
}
