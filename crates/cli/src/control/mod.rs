//! The commands that name a job by its directory.
//!
//! They exchange files with `plurix run`, so they work on any host that shares the directory, and
//! after the run has ended.
//!
//! ```text
//!                  DIR/plurix-control/
//!   plurix run ──► status       the latest Record     ──► status, top
//!              ──► events       one Event per line    ──► report
//!              ──► output       the recent output     ──► logs
//!              ──► invocation   the command line      ──► resume, clean
//!              ◄── requests     one per line          ◄── checkpoint, stop
//! ```
//!
//! No recovery depends on these files, so a failure to write them does not stop the job.

mod directory;
mod logs;
mod publisher;
mod record;
mod report;
mod requests;
mod resume;
mod status;

use clap::{Args, Subcommand};

use crate::Exit;
use directory::Directory;
pub(crate) use directory::Invocation;
pub(crate) use publisher::{OutputTail, Publisher};
pub(crate) use record::{Event, Execution, Method, Process, Record, State, unix_ms};
pub(crate) use status::describe_transfer;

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
    Stop(requests::StopOptions),
    /// Continue a job with the command that started it.
    #[command(after_help = "Example:\n  plurix resume job >> job.out")]
    Resume(resume::ResumeOptions),
    /// Delete a job's directory, and its backups of the program's files.
    #[command(after_help = "Example:\n  plurix clean job")]
    Clean(resume::CleanOptions),
}

#[derive(Debug, Args)]
pub(crate) struct QueryArgs {
    #[command(flatten)]
    job: Directory,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(command: &Command) -> anyhow::Result<Exit> {
    match command {
        Command::Status(options) => status::status(options),
        Command::Top(options) => status::top(options),
        Command::Logs(options) => logs::run(options),
        Command::Report(options) => report::run(options),
        Command::Checkpoint(options) => requests::checkpoint(options),
        Command::Stop(options) => requests::stop(options),
        Command::Resume(options) => resume::resume(options),
        Command::Clean(options) => resume::clean(options),
    }
}

/// Returns the hosts and the `--ssh` option of the job in `dir`, as far as this host can read them.
pub(crate) fn recorded_hosts(dir: &std::path::Path) -> (Vec<String>, Option<String>) {
    let dir = dir.to_owned();
    let directory = Directory { dir };
    let record = directory.load::<Record>(directory::STATUS);
    let mut options = directory.invocation().into_iter().flat_map(|it| it.options);
    let ssh = options.find_map(|it| Some(it.to_str()?.strip_prefix("--ssh=")?.to_owned()));
    (record.unwrap_or_default().hosts, ssh)
}

/// Quotes a word for the shell, if necessary.
pub(crate) fn quote(word: &std::ffi::OsStr) -> String {
    let word = word.to_string_lossy();
    let is_plain = |it: char| it.is_alphanumeric() || "%+,-./:=@_".contains(it);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.into();
    }
    let escaped = word.replace('\'', r"'\''").replace(char::is_control, " ");
    format!("'{escaped}'")
}
