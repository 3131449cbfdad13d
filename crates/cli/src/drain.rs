//! `plurix drain` and `plurix add-host`: remove a host from a running cluster, or add one.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use plurix::net::Address;
use plurix_launcher::admin::drain_servers;
use plurix_launcher::cluster::Cluster;
use plurix_launcher::hosts::drain_and_add;

use crate::client::args::SecurityArgs;
use crate::control_directory::{recorded_ssh, stored_record};
use crate::units::parse_duration;
use crate::{Exit, output};

const DRAIN_EXAMPLES: &str = "\
Examples:
  plurix drain c --dir job
      Remove host c from the job of 'plurix run --hosts a,b,c,d --dir job'
  plurix drain node-3 --join node-1:7700 --keys keys
      In a manually started cluster, move the shards off node-3 and remove its page server

Exits with code 0 once the host can be switched off. After an interruption, repeat the command to
continue.";

const ADD_EXAMPLES: &str = "\
Examples:
  plurix add-host e --dir job
      Add host e to the job of 'plurix run --hosts a,b,c,d --dir job'";

#[derive(Debug, Args)]
#[command(after_help = DRAIN_EXAMPLES)]
pub(crate) struct DrainOptions {
    /// The host, as listed in --hosts. With --join, the host or address of a page server.
    host: String,
    /// The --dir of the running 'plurix run --hosts'.
    #[arg(long, required_unless_present = "join")]
    dir: Option<PathBuf>,
    /// Address of a page server of a manually started cluster, whose stations are not moved.
    #[arg(long, value_name = "ADDR", conflicts_with_all = ["dir", "ssh"])]
    join: Option<Address>,
    #[command(flatten)]
    common: CommonArgs,
    #[command(flatten)]
    security: SecurityArgs,
}

#[derive(Debug, Args)]
#[command(after_help = ADD_EXAMPLES)]
pub(crate) struct AddOptions {
    /// The host to add: a new one, or one that was drained or lost.
    host: String,
    /// Any host on which the job is running. Required if --dir is not on a shared file system.
    #[arg(long, value_name = "HOST")]
    via: Option<String>,
    /// The --dir of the running 'plurix run --hosts'.
    #[arg(long)]
    dir: PathBuf,
    #[command(flatten)]
    common: CommonArgs,
}

/// The options of both commands.
#[derive(Debug, Args)]
pub(crate) struct CommonArgs {
    /// Remote shell, called as `COMMAND HOST ARGS...` [default: that of the job].
    #[arg(long, value_name = "COMMAND")]
    pub(crate) ssh: Option<String>,
    /// Maximum time to wait for each stage, such as the checkpoint or the copying of shards.
    #[arg(long, value_name = "TIME", default_value = "30min", value_parser = parse_duration)]
    pub(crate) timeout: Duration,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

impl CommonArgs {
    /// Returns the launcher's options for changing the hosts of the job in `dir`.
    fn resize(&self, dir: Option<&Path>) -> drain_and_add::Options {
        drain_and_add::Options {
            ssh: self.ssh.clone().or_else(|| recorded_ssh(dir?)),
            timeout: self.timeout,
            print: output::eprint_line,
        }
    }
}

/// Moves all work and data off a host, in the job in `--dir` or in the cluster at `--join`.
pub(crate) fn drain(options: &DrainOptions) -> anyhow::Result<Exit> {
    let host = &options.host;
    let common = &options.common;
    let report = match (&options.dir, &options.join) {
        (Some(dir), _) => drain_and_add::drain(host, dir, &common.resize(Some(dir)))?,
        (_, Some(address)) => {
            let cluster = Cluster::new(address.clone(), options.security.load_credentials()?);
            drain_servers(host, cluster, &common.resize(None))?
        }
        _ => unreachable!("clap requires --dir or --join"),
    };
    let remaining = match report.moved_stations {
        Some(_) => "",
        None => "; this command does not manage its stations, so stop them and its page server",
    };
    output::print_result(common.json, &report, |_| {
        output::print_line(format_args!("host {host} has been drained{remaining}"));
    })
}

/// Adds a host to a running job, which is reached through `--via` or one of its recorded hosts.
pub(crate) fn add_host(options: &AddOptions) -> anyhow::Result<Exit> {
    let host = &options.host;
    let common = &options.common;
    let dir = &options.dir;
    let resize = common.resize(Some(&options.dir));
    // Some of the recorded hosts may have been drained or lost.
    let runs_job =
        |it: &String| it != host && drain_and_add::locate(it, dir, resize.ssh.clone()).is_ok();
    let recorded = || stored_record(dir).hosts.into_iter().find(runs_job);
    let via = options.via.clone().or_else(recorded).with_context(|| {
        let dir = dir.display();
        format!("found no host that runs a job in {dir}; name one with --via")
    })?;
    let report = drain_and_add::add(host, &via, dir, &resize)?;
    output::print_result(common.json, &report, |report| {
        let count = report.moved_stations.as_ref().map_or(0, Vec::len);
        let noun = if count == 1 { "station" } else { "stations" };
        output::print_line(format!("host {host} has joined, and runs {count} {noun}"));
    })
}
