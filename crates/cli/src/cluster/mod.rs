//! The subcommands of `plurix cluster`, which run and administer a manually started cluster.
//! `plurix run` starts its processes with [`page_server`] and [`station`] too.

mod checkpoint;
mod inspect;
mod jobs;
mod keys;
mod members;
pub(crate) mod page_server;
mod shutdown;
pub(crate) mod station;
mod status;
mod tasks;
mod top;

use clap::{ArgMatches, Subcommand};

use crate::Exit;
use crate::client::args::{ConnectArgs, QueryArgs};
use crate::client::observer::InspectArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Run a page server, which orders commits, serves pages and stores the heap.
    PageServer(Box<page_server::Options>),
    /// Run a station, a compute process that executes tasks and jobs.
    Station(station::Options),
    /// Create and inspect the TLS certificates of a cluster.
    Keys(keys::Options),
    /// List, add or remove page servers.
    Members(members::Options),
    /// Take and inspect checkpoints of a heap.
    Checkpoint(checkpoint::Options),
    /// Shut down a page server and its stations gracefully.
    #[command(after_help = shutdown::EXAMPLES)]
    Shutdown(ConnectArgs),
    /// Submit an executable as a job and print the job number.
    Submit(jobs::SubmitOptions),
    /// List jobs and their states.
    #[command(after_help = jobs::LIST_EXAMPLES)]
    Jobs(QueryArgs),
    /// Print the output of a job.
    Logs(jobs::LogsOptions),
    /// Cancel a running job.
    Cancel(jobs::CancelOptions),
    /// Show the status of a page server and its stations.
    #[command(after_help = status::EXAMPLES)]
    Status(InspectArgs),
    /// Show live statistics of stations and teams.
    Top(top::Options),
    /// List pending, running and failed tasks.
    Tasks(tasks::Options),
    /// Show the roots, pages and transaction conflicts of a heap.
    #[command(subcommand)]
    Inspect(inspect::Command),
}

/// Executes `command`, which was parsed from `matches`.
pub(crate) fn run(command: &ClusterCommand, matches: &ArgMatches) -> anyhow::Result<Exit> {
    match command {
        ClusterCommand::PageServer(options) => page_server::run(options, matches),
        ClusterCommand::Station(options) => station::run(options),
        ClusterCommand::Status(options) => status::run(options),
        ClusterCommand::Top(options) => top::run(options),
        ClusterCommand::Inspect(command) => inspect::run(command),
        ClusterCommand::Tasks(options) => tasks::run(options),
        ClusterCommand::Checkpoint(options) => checkpoint::run(options),
        ClusterCommand::Keys(options) => keys::run(options),
        ClusterCommand::Members(options) => members::run(options),
        ClusterCommand::Shutdown(options) => shutdown::run(options),
        ClusterCommand::Submit(options) => jobs::submit(options),
        ClusterCommand::Jobs(options) => jobs::list_jobs(options),
        ClusterCommand::Logs(options) => jobs::logs(options),
        ClusterCommand::Cancel(options) => jobs::cancel(options),
    }
}
