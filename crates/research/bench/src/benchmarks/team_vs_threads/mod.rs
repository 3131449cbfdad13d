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

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use crate::measurement::{Measurement, Target};
use crate::process::print_event;
use crate::roles::Role;
use crate::server::{Server, ServerConfig};
use crate::timing::{Plan, Scale, repeat};
use program::{Problem, Run, problems};

/// Number of workers in both the team and the baseline.
const WORKERS: u16 = 2;

/// The team's second station, which runs in a helper process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Member {
    join: String,
    scale: Scale,
    /// Index of the problem to run, in the result of [`problems`].
    problem: usize,
}

impl Member {
    pub(crate) fn run(self) -> Result<()> {
        let problem = &problems(self.scale)?[self.problem];
        let run = problem.program.run_station(&self.join.parse()?)?;
        print_event(&run.time);
        Ok(())
    }
}

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let measure = |(index, problem)| measure(plan, index, &problem);
    let problems = problems(plan.scale)?.into_iter();
    problems.enumerate().map(measure).collect()
}

fn measure(plan: &Plan, index: usize, problem: &Problem) -> Result<Measurement> {
    let rounds = repeat(plan.program_pairs, || {
        let threads = problem.program.run_threads()?;
        let team = run_team(plan.scale, index, problem)?;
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
        Ok((rate(&team), rate(&threads)))
    })?;
    let name = format!("program-{}", problem.name);
    let description = format!("{}, 2 stations with 1 worker each", problem.description);
    let baseline = "2 threads in one process";
    let result = Measurement::with_baseline(name, description, "runs/s", baseline, &rounds);
    Ok(result.goal(Target::RatioAtLeast(problem.min_speed)))
}

/// Runs the program once on a new page server, with this process and a helper as the stations.
fn run_team(scale: Scale, index: usize, problem: &Problem) -> Result<Run> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), ServerConfig::default())?;
    let member = Member {
        join: server.address.to_string(),
        scale,
        problem: index,
    };
    let mut other = Role::ProgramMember(member).spawn()?;
    let mut run = problem.program.run_station(&server.address)?;
    run.time = run.time.max(other.read_event()?);
    other.shutdown()?;
    Ok(run)
}
