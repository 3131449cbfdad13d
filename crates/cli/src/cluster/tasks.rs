//! `plurix cluster tasks`: lists pending, running and failed tasks.

use clap::Args;
use plurix::task::{TaskCounts, TaskInfo, TaskState};
use serde::Serialize;

use crate::client::observer::ObserverArgs;
use crate::{Exit, output, table};

const EXAMPLES: &str = "\
Examples:
  plurix cluster tasks 127.0.0.1:7700
  plurix cluster tasks node-1:7700 --limit 1000 --json | jq '.list[] | select(.state == \"failed\")'

The heap stores no timestamps, so the age of a claim is shown as a number of commits.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(flatten)]
    state: ObserverArgs,
    /// Maximum number of tasks to list in each state (pending, running, failed).
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct Output {
    #[serde(flatten)]
    counts: TaskCounts,
    /// Commit number of the snapshot that was read.
    commit: u64,
    list: Vec<TaskInfo>,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let mut station = options.state.join_observer()?;
    let output = Output {
        counts: station.task_counts()?,
        list: station.list_tasks(options.limit)?,
        commit: station.snapshot().0,
    };
    output::print_result(options.json, &output, print_text)
}

/// Prints the numbers of tasks, and a table of the listed ones.
fn print_text(output: &Output) {
    output::print_line(format_args!(
        "{} pending, {} running, {} completed, {} failed",
        output.counts.pending, output.counts.claimed, output.counts.completed, output.counts.failed
    ));
    if output.list.is_empty() {
        return;
    }
    let rows = output.list.iter().map(|task| row(task, output.commit));
    table::print("name|state|claims|details", rows);
}

/// Returns the name, the state, the number of claims and the details of `task`.
fn row(task: &TaskInfo, newest_commit: u64) -> Vec<String> {
    let (state, claims, details) = match &task.state {
        TaskState::Pending { claims } => ("pending", claims.to_string(), String::new()),
        TaskState::Claimed {
            incarnation,
            is_alive,
            since,
            claims,
        } => {
            let state = if *is_alive { "running" } else { "orphaned" };
            let details = match since {
                0 => format!("by i{incarnation}"),
                _ => {
                    let ago = newest_commit.saturating_sub(*since);
                    format!("by i{incarnation} since commit {since}, {ago} commits ago")
                }
            };
            (state, claims.to_string(), details)
        }
        TaskState::Failed { reason } => ("failed", String::new(), reason.clone()),
        _ => ("other", String::new(), String::new()),
    };
    vec![task.name.clone(), state.to_owned(), claims, details]
}
