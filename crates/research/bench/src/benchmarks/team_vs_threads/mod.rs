//! Whole programs on two stations with one worker each, against the same programs on two threads of
//! one process.
//!
//! ```text
//!   baseline:  benchmark process, two threads          process-local memory
//!   team:      benchmark process ─┬─ page server       weak consistency
//!              helper process ────┘
//! ```
//!
//! Both times run from the first access to an array until all workers know the result. They include
//! initialization, data distribution and the checksum, and exclude process startup and joining the
//! team.

mod program;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::measurement::{Measurement, Target};
use crate::process::{Affinity, Process, Server, ServerConfig};
use crate::roles::Role;
use crate::timing::Plan;
use program::{Problem, Program, Run};

/// Number of workers in both the team and the baseline.
const WORKERS: u16 = 2;

/// The team's second station, which runs in a helper process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Member {
    join: String,
    size: Problem,
}

impl Member {
    pub(crate) fn run(self) -> Result<()> {
        let program = self.size.program()?;
        let run = program.run_station(&self.join.parse()?, WORKERS)?;
        println!("{}", run.time.as_nanos());
        Ok(())
    }
}

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let sizes = program::sizes(&plan.programs, &directory.path().join("keys"))?;
    let measured = sizes
        .iter()
        .map(|(size, target)| measure(plan, size, *target));
    measured.collect()
}

fn measure(plan: &Plan, size: &Problem, target: f64) -> Result<Measurement> {
    let program = size.program()?;
    let mut rounds = Vec::new();
    for _ in 0..plan.program_pairs {
        let threads = program.run_threads(WORKERS)?;
        let team = run_team(&*program, size)?;
        ensure!(
            team.output == threads.output,
            "{}: team result {:x?} differs from thread result {:x?}",
            size.description(),
            team.output,
            threads.output
        );
        // Use rates, so that the ratio is the relative speed.
        let rate = |run: &Run| 1.0 / run.time.as_secs_f64();
        rounds.push((rate(&team), rate(&threads)));
    }
    let name = format!("program-{}", size.name());
    let description = format!("{}, 2 stations with 1 worker each", size.description());
    let baseline = "2 threads in one process";
    Ok(
        Measurement::with_baseline(name, description, "runs/s", baseline, &rounds)
            .target(Target::RatioAtLeast(target)),
    )
}

/// Runs the program once on a new page server, with this process and a helper as the stations.
fn run_team(program: &dyn Program, size: &Problem) -> Result<Run> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), ServerConfig::default())?;
    let member = Role::ProgramMember(Member {
        join: server.address.to_string(),
        size: size.clone(),
    });
    let mut other = Process::spawn_role(&member, Affinity::Any)?;
    let mut run = program.run_station(&server.address, WORKERS)?;
    let ns = other
        .read_line()?
        .parse()
        .context("invalid run time from the helper")?;
    run.time = run.time.max(Duration::from_nanos(ns));
    other.shutdown()?;
    Ok(run)
}
