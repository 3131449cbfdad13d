//! The commands that name a job by its directory.
//!
//! They exchange the files of the [control directory](crate::control_directory) with `plurix run`,
//! so they work on any host that shares the directory, and after the run has ended.

mod checkpoint_and_stop;
mod clean;
mod logs;
mod report;
mod resume;
mod status;

use clap::{Args, Subcommand};

use crate::Exit;
use crate::control_directory::Directory;
pub(crate) use resume::ResumeOptions;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show whether a job is protected, and how much work a failure would lose.
    #[command(
        after_help = "Examples:\n  plurix status job\n  plurix status job --json | jq .is_protected"
    )]
    Status(QueryArgs),
    /// Watch a job and its processes.
    #[command(after_help = "Example:\n  plurix top job")]
    Top(status::TopOptions),
    /// Print the recent output of a job.
    #[command(after_help = "Example:\n  plurix logs job --follow")]
    Logs(logs::Options),
    /// Write a web page with a job's processes, checkpoints, failures and repeated work.
    #[command(after_help = "Example:\n  plurix report job --output job.html")]
    Report(report::Options),
    /// Take a checkpoint of a running job, and wait until it is stored.
    #[command(after_help = "Example:\n  plurix checkpoint job")]
    Checkpoint(QueryArgs),
    /// Stop a job after a final checkpoint.
    #[command(after_help = "Example:\n  plurix stop job")]
    Stop(checkpoint_and_stop::StopOptions),
    /// Continue a job with the command that started it.
    #[command(after_help = "Example:\n  plurix resume job >> job.out")]
    Resume(ResumeOptions),
    /// Delete a job's directory, and its backups of the program's files.
    #[command(after_help = "Example:\n  plurix clean job")]
    Clean(clean::CleanOptions),
}

#[derive(Debug, Args)]
pub(crate) struct QueryArgs {
    #[command(flatten)]
    job: Directory,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Executes a command on the job in a directory.
pub(crate) fn run(command: &Command) -> anyhow::Result<Exit> {
    match command {
        Command::Status(options) => status::status(options),
        Command::Top(options) => status::top(options),
        Command::Logs(options) => logs::run(options),
        Command::Report(options) => report::run(options),
        Command::Checkpoint(options) => checkpoint_and_stop::checkpoint(options),
        Command::Stop(options) => checkpoint_and_stop::stop(options),
        Command::Resume(options) => resume::resume(options),
        Command::Clean(options) => clean::clean(options),
    }
}
