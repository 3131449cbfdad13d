//! `plurix cluster jobs`: lists the jobs in a heap and their states.

use plurix_jobs::{Job, State, list};
use serde_json::{Value, json};

use super::join_observer;
use crate::client::args::QueryArgs;
use crate::units::{format_duration, or_dash};
use crate::{Exit, output, table};

pub(crate) const EXAMPLES: &str = "\
Example:
  plurix cluster jobs --join node-1:7700 --json";

/// Prints a table of the heap's jobs, and why any of them is waiting or has failed.
pub(crate) fn list_jobs(options: &QueryArgs) -> anyhow::Result<Exit> {
    let jobs = list(&mut join_observer(&options.server)?)?;
    if options.json {
        let all: Vec<Value> = jobs.iter().map(as_json).collect();
        return output::print_result(true, &all, |_| {});
    }
    if jobs.is_empty() {
        output::eprint_line("no jobs; submit one with 'plurix cluster submit'");
        return Ok(Exit::Done);
    }
    let header = "number|state|exit code|workers|checkpoints|elapsed|command";
    table::print(header, jobs.iter().map(row));
    for job in &jobs {
        if let Some(reason) = &job.waiting {
            output::print_line(format_args!("job {} is waiting for {reason}", job.number));
        }
        if let Some(failure) = job.failure.as_ref().and_then(|it| it.lines().next()) {
            output::print_line(format_args!("job {} failed: {failure}", job.number));
        }
    }
    Ok(Exit::Done)
}

/// Returns the cells of `job` in the table of jobs.
fn row(job: &Job) -> Vec<String> {
    let is_running = job.state == State::Running;
    let exit_code = or_dash((!is_running).then_some(job.exit_code));
    let workers = if is_running {
        format!("{}/{}", job.live_workers, job.workers)
    } else {
        job.workers.to_string()
    };
    vec![
        job.number.to_string(),
        job.state.name().to_owned(),
        exit_code,
        workers,
        job.progress_count.to_string(),
        format_duration(job.elapsed),
        job.command.join(" "),
    ]
}

/// Returns the entry of `job` in the output of `--json`.
fn as_json(job: &Job) -> Value {
    json!({
        "number": job.number,
        "state": job.state.name(),
        "exit_code": (job.state != State::Running).then_some(job.exit_code),
        "failure": job.failure,
        "waiting_for": job.waiting,
        "workers": job.workers,
        "live_workers": job.live_workers,
        "checkpoints": job.progress_count,
        "elapsed_s": job.elapsed.as_secs_f64(),
        "command": job.command,
    })
}
