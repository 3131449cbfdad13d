//! Chaos testing: injects faults into real processes and checks the result with the simulator's
//! oracles. This covers what the simulator leaves out: sockets, shared memory, signals, clocks,
//! threads, and the kernel state that a killed process leaves behind.
//!
//! ```text
//!   seed --> plan: faults, transports, workload mix
//!               |
//!               v
//!   runner --starts, kills, freezes--> plurix cluster page-server, workers (this executable)
//!       |  --closes, stalls, drops---> their connections
//!       |                                   |
//!       |   after each round, faults stop   | histories (JSON lines), WAL
//!       v   and all workers must finish     v
//!   checker: every attempt, reply and side effect must be consistent with the WAL
//! ```

pub mod checker;
mod cluster;
mod final_check;
mod history;
mod plan;
mod process;
mod proxy;
mod recorder;
pub mod runner;
mod tables;
mod topology;
mod wal_archive;
pub mod worker;
mod workload;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use checker::{CheckStats, Checker};
use runner::Settings;
use topology::Topology;

/// Prints the scenario of a run, and then its fault schedule with one line per fault.
pub fn print_fault_schedule(settings: &Settings) {
    let scenario = settings.scenario();
    println!("{scenario:?}");
    for round in 0..settings.rounds() {
        println!("round {}", round + 1);
        for fault in scenario.schedule(settings.seed, round, settings.round_duration) {
            println!("{fault}");
        }
    }
}

/// Creates the run's network namespaces as a trial. Returns the reason if `netem` is unavailable,
/// and an error if the namespaces cannot be created.
pub fn probe_netem(settings: &Settings) -> Result<Option<String>, String> {
    let topology = Topology::namespaces(&settings.scenario())?;
    Ok(topology.netem_error().map(str::to_owned))
}

/// Checks the files that a run left in `directory`.
pub fn recheck(directory: &Path) -> Result<CheckStats> {
    let files = cluster::RunDir(directory.to_owned());
    let initial =
        fs::read(files.initial_state()).context("the directory does not contain a chaos run")?;
    let mut checker = Checker::new(serde_json::from_slice(&initial)?);
    let evidence = checker.collect_evidence(&files.histories(), &files.heap_copy())?;
    checker.check(&evidence)?;
    Ok(checker.stats())
}
