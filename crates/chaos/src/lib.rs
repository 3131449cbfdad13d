//! Real processes under real faults, judged by the oracles of the simulator: what the simulator
//! leaves out is sockets, shared memory, signals, clocks, threads and the kernel's own idea of what
//! a dead process leaves behind.
//!
//! ```text
//!   seed --> plan: faults, transports, mix of programs
//!               |
//!               v
//!   conductor --starts, kills, freezes--> plurix page-server, and workers (this program again)
//!       |       --cuts, stalls, loses---> what they say to each other
//!       |                                    |
//!       |   each round: faults end,          | histories (one line a step), log
//!       v   everybody must finish            v
//!   judge: the log is the truth; every attempt, every answer and every effect must fit it
//! ```

pub mod checker;
mod cluster;
mod final_check;
pub mod history;
pub mod namespace;
mod plan;
mod process;
mod proxy;
mod recorder;
pub mod runner;
pub mod tables;
mod topology;
mod wal_archive;
pub mod worker;
mod workload;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use plurix_sim::oracle::Violation;

use checker::falsify::Falsification;
use checker::{CheckStats, Checker};
use runner::Settings;
use topology::Topology;

/// Which faults would strike when, a line for each.
#[must_use]
pub fn fault_schedule(settings: &Settings) -> Vec<String> {
    let scenario = settings.scenario();
    let mut lines = vec![format!("{scenario:?}")];
    let rounds = settings.rounds();
    for round in 0..rounds {
        lines.push(format!("round {}", round + 1));
        let faults = scenario.schedule(settings.seed, round, settings.round_duration);
        lines.extend(faults.iter().map(ToString::to_string));
    }
    lines
}

/// What the machines of a run with networks of their own cannot have here.
pub fn probe_netem(settings: &Settings) -> Result<Option<String>, String> {
    let topology = Topology::namespaces(&settings.scenario())?;
    Ok(topology.netem_error().map(str::to_owned))
}

/// Judges what a run has left in `directory`, perhaps after telling a lie about it.
pub fn recheck(
    directory: &Path,
    falsification: Option<Falsification>,
) -> Result<Result<CheckStats, Violation>> {
    let files = cluster::RunDir {
        root: directory.to_owned(),
    };
    let initial = fs::read(files.initial_state()).context("no run has left anything there")?;
    let mut checker = Checker::new(serde_json::from_slice(&initial)?);
    let mut evidence = checker.collect_evidence(&files.histories(), &files.heap_copy())?;
    let applied = falsification.is_none_or(|falsification| falsification.apply(&mut evidence));
    ensure!(
        applied,
        "there is nothing that {falsification:?} could be about"
    );
    Ok(checker.check(&evidence).map(|()| checker.stats()))
}
