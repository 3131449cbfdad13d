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

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plurix_apps::sort;
use serde::{Deserialize, Serialize};

use crate::measurement::{Measurement, Target};
use crate::process::{Affinity, Process, Server, ServerConfig};
use crate::roles::Role;
use crate::timing::{Plan, Scale};
use program::{Problem, Program, Run, key_count, problems};

/// Number of workers in both the team and the baseline.
const WORKERS: u16 = 2;

/// The team's second station, which runs in a helper process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Member {
    join: String,
    scale: Scale,
    /// The input file of the sample sort.
    keys: PathBuf,
    /// Index of the problem to run, in the result of [`problems`].
    problem: usize,
}

impl Member {
    pub(crate) fn run(self) -> Result<()> {
        let problem = &problems(self.scale, &self.keys)?[self.problem];
        let run = problem.program.run_station(&self.join.parse()?)?;
        println!("{}", run.time.as_nanos());
        Ok(())
    }
}

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let keys = directory.path().join("keys");
    sort::generate(&keys, key_count(plan.scale), 1)?;
    let measure = |(index, problem)| measure(plan, &keys, index, &problem);
    let problems = problems(plan.scale, &keys)?.into_iter();
    problems.enumerate().map(measure).collect()
}

fn measure(plan: &Plan, keys: &Path, index: usize, problem: &Problem) -> Result<Measurement> {
    let mut rounds = Vec::new();
    for _ in 0..plan.program_pairs {
        let threads = problem.program.run_threads()?;
        let team = run_team(&*problem.program, |join| Member {
            join,
            scale: plan.scale,
            keys: keys.to_owned(),
            problem: index,
        })?;
        ensure!(
            team.output == threads.output,
            "{}: team result {:x?} differs from thread result {:x?}",
            problem.description,
            team.output,
            threads.output
        );
        // Record runs per second rather than times, so that value / baseline is the team's speed
        // relative to threads.
        let rate = |run: &Run| 1.0 / run.time.as_secs_f64();
        rounds.push((rate(&team), rate(&threads)));
    }
    let name = format!("program-{}", problem.name);
    let description = format!("{}, 2 stations with 1 worker each", problem.description);
    let baseline = "2 threads in one process";
    let result = Measurement::with_baseline(name, description, "runs/s", baseline, &rounds);
    Ok(result.target(Target::RatioAtLeast(problem.min_speed)))
}

/// Runs the program once on a new page server, with this process and a helper as the stations.
/// `member` builds the helper's role from the server's address.
fn run_team(program: &dyn Program, member: impl FnOnce(String) -> Member) -> Result<Run> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), ServerConfig::default())?;
    let member = Role::ProgramMember(member(server.address.to_string()));
    let mut other = Process::spawn_role(&member, Affinity::Any)?;
    let mut run = program.run_station(&server.address)?;
    let line = other.read_line()?;
    let ns = line.parse().context("invalid run time from the helper")?;
    run.time = run.time.max(Duration::from_nanos(ns));
    other.shutdown()?;
    Ok(run)
}
