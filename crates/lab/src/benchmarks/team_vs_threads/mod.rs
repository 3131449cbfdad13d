//! Whole programs of two stations with one worker each, against the same programs on two threads of one
//! process.
//!
//! ```text
//!   lab          threads of this process          memory of its own
//!   lab ───────┐
//!              ├── a team: each a process         weak memory
//!   lab member ┘        page server beside them
//! ```
//!
//! Both times begin before the first array is touched, and end when the result is known to all: that
//! includes the arrays' initialisation, their distribution and the checksum. What processes cost before,
//! to start and to find each other, is in neither.

mod program;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::measurement::{Measurement, Target};
use crate::process::{Affinity, Process, Server, ServerConfig};
use crate::roles::Role;
use crate::timing::Plan;
use program::{Problem, Program, Run};

/// Workers on either side.
const WORKERS: u16 = 2;

/// The station of a team that is not this process.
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
            "{}: the team has found {:x?}, and the threads {:x?}",
            size.description(),
            team.output,
            threads.output
        );
        // As rates, so that the ratio is that of the speeds.
        let rate = |run: &Run| 1.0 / run.time.as_secs_f64();
        rounds.push((rate(&team), rate(&threads)));
    }
    let name = format!("program-{}", size.name());
    let description = format!("{}, 2 stations with 1 worker", size.description());
    let baseline = "the same by 2 threads of one process";
    Ok(
        Measurement::with_baseline(name, description, "runs/s", baseline, &rounds)
            .target(Target::RatioAtLeast(target)),
    )
}

/// One run by a team of two, of which this process is one, with a page server of its own.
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
        .context("a time in nanoseconds")?;
    run.time = run.time.max(Duration::from_nanos(ns));
    other.shutdown()?;
    Ok(run)
}
