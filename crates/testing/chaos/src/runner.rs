//! Runs a chaos test to completion or to its first failure.
//!
//! ```text
//!   set up ─► round: inject faults ─► repair ─► workers finish ─► check ─┐
//!                ▲                                                       │
//!                └───────────────────────────────────────────────────────┤
//!                           shut down ◄── new station verifies heap ◄────┘
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use plurix::{HeapReport, Station};

use crate::checker::Checker;
use crate::checker::evidence::InitialState;
use crate::cluster::{Cluster, RunDir};
use crate::final_check;
use crate::plan::Scenario;
use crate::tables::Tables;
use crate::topology::Topology;
use crate::worker::Directive;

/// Maximum time for all workers to finish after the last fault is repaired. A restarted page server
/// is detected within a second, and a station number becomes free after the failure timeout. The
/// rest is margin for loaded machines.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval at which the runner checks for faults to inject or repair.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Runs `rounds` rounds, each of which injects faults for `length`.
pub(crate) fn run(
    scenario: Scenario,
    topology: Topology,
    files: RunDir,
    rounds: u64,
    length: Duration,
) -> Result<()> {
    // A termination signal ends the run with an error, so that all processes are killed.
    let interrupted = Arc::new(AtomicBool::new(false));
    for signal in signal_hook::consts::TERM_SIGNALS {
        signal_hook::flag::register(*signal, Arc::clone(&interrupted))?;
    }
    let mut cluster = Cluster::start(scenario, topology, files)?;
    let (tables, initial, heap) = set_up(&mut cluster.observer()?)?;
    fs::write(cluster.files.initial_state(), serde_json::to_vec(&initial)?)?;
    let mut checker = Checker::new(initial);
    cluster.start_workers()?;
    for round in 0..rounds {
        run_round(&mut cluster, round, length, &interrupted)?;
        check_round(&mut cluster, &mut checker)?;
    }
    let mut station = cluster.observer()?;
    station.latest()?;
    let pages = final_check::compare_with_wal(&mut station, &checker)?;
    final_check::free_and_check_leaks(&mut station, &tables, &checker, &heap)?;
    println!("checked {pages} pages and {:#?}", checker.counts);
    drop(station);
    cluster.stop(LIVENESS_TIMEOUT)
}

/// Runs the workload for one round while injecting faults.
fn run_round(cluster: &mut Cluster, round: u64, length: Duration, stop: &AtomicBool) -> Result<()> {
    let schedule = cluster.scenario.schedule(round, length);
    let mut faults = schedule.into_iter().peekable();
    let mut injected = BTreeMap::<_, u64>::new();
    cluster.broadcast(Directive::Run);
    let begin = Instant::now();
    while begin.elapsed() < length {
        ensure!(!stop.load(Ordering::Acquire), "interrupted");
        while let Some(fault) = faults.next_if(|it| it.at <= begin.elapsed()) {
            *injected.entry(fault.kind).or_default() += u64::from(cluster.inject(fault)?);
        }
        cluster.repair(false)?;
        cluster.monitor()?;
        thread::sleep(POLL_INTERVAL);
    }
    println!("round {} injected {injected:?}", round + 1);
    Ok(())
}

/// Repairs all faults, waits for the workers to finish, and checks the results.
fn check_round(cluster: &mut Cluster, checker: &mut Checker) -> Result<()> {
    let begin = Instant::now();
    cluster.repair(true)?;
    // Pause all workers first, so that none spawns new root tasks while the others drain.
    for directive in [Directive::Pause, Directive::Drain] {
        cluster.broadcast(directive);
        cluster.wait_for_workers(LIVENESS_TIMEOUT)?;
    }
    println!("the workers finished {:.1?} later", begin.elapsed());
    let stations = cluster.status()?.stations;
    let connected = stations.iter().filter(|it| it.connected).count();
    let is_complete = connected == cluster.scenario.workers.len();
    ensure!(is_complete, "membership: {connected} are connected");
    cluster.copy_heap()?;
    let files = &cluster.files;
    let evidence = checker.collect_evidence(&files.histories(), &files.heap_copy())?;
    checker.check(&evidence).context("consistency check failed")
}

/// Creates the tables, and records the state of the heap before the workers start.
pub(crate) fn set_up(station: &mut Station) -> Result<(Tables, InitialState, HeapReport)> {
    let tables = Tables::create(station)?;
    let heap = station.check_heap()?;
    let initial = InitialState::new(station.snapshot().0, &tables);
    Ok((tables, initial, heap))
}
