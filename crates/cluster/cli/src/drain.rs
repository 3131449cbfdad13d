//! `plurix drain` and `plurix add-host`: remove a host from a running cluster, or add one.
//!
//! This module has the options and the steps that apply to any cluster. Those for a job of
//! `plurix run --hosts` are in [`resize`].

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use clap::Args;
use plurix::net::{Address, Credentials};
use plurix::team::request_checkpoint;
use plurix::{Station, Status};
use serde::Serialize;

use crate::client::args::SecurityArgs;
use crate::client::join::{join_running, observer_options};
use crate::members::change_membership;
use crate::run::hosts::resize;
use crate::run::leader_first;
use crate::status::checkpoint_timings;
use crate::units::{format_duration, parse_duration};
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
  plurix add-host e --via a --dir job
      Add host e to the job of 'plurix run --hosts a,b,c,d --dir job'";

const POLL_PERIOD: Duration = Duration::from_millis(50);
/// Interval at which a checkpoint request is repeated, because a team that restarts loses it.
pub(crate) const REQUEST_PERIOD: Duration = Duration::from_secs(1);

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
    /// Any host on which the job is running.
    #[arg(long, value_name = "HOST")]
    via: String,
    /// The --dir of the running 'plurix run --hosts'.
    #[arg(long)]
    dir: PathBuf,
    #[command(flatten)]
    common: CommonArgs,
}

/// The options of both commands.
#[derive(Debug, Args)]
pub(crate) struct CommonArgs {
    /// Remote shell, called as `COMMAND HOST ARGS...` [default: ssh in batch mode].
    #[arg(long, value_name = "COMMAND")]
    pub(crate) ssh: Option<String>,
    /// Maximum time to wait for each stage, such as the checkpoint or the copying of shards.
    #[arg(long, value_name = "TIME", default_value = "30min", value_parser = parse_duration)]
    pub(crate) timeout: Duration,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

/// The result of both commands.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    pub(crate) host: String,
    /// The stations that have left or reached the host. `None` if stations are not managed.
    pub(crate) moved_stations: Option<Vec<u32>>,
    /// Number of page servers that vote now.
    pub(crate) voters: usize,
}

pub(crate) fn drain(options: &DrainOptions) -> anyhow::Result<Exit> {
    let (host, common) = (&options.host, &options.common);
    let report = match (&options.dir, &options.join) {
        (Some(dir), _) => resize::drain(host, dir, common)?,
        (_, Some(address)) => {
            let credentials = options.security.load_credentials()?;
            drain_servers(host, Admin::join(address, credentials, common.timeout)?)?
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

pub(crate) fn add_host(options: &AddOptions) -> anyhow::Result<Exit> {
    let (host, common) = (&options.host, &options.common);
    let report = resize::add(host, &options.via, &options.dir, common)?;
    output::print_result(common.json, &report, |report| {
        let count = report.moved_stations.as_ref().map_or(0, Vec::len);
        let noun = if count == 1 { "station" } else { "stations" };
        output::print_line(format_args!(
            "host {host} has joined, and runs {count} {noun}"
        ));
    })
}

/// Drains the page servers on `host` in a manually started cluster.
fn drain_servers(host: &str, mut admin: Admin) -> anyhow::Result<Report> {
    let is_named = |address: &Address| address.to_string() == host || address.host() == host;
    let status = admin.status()?;
    ensure!(
        !status.servers.is_empty() || !is_named(&admin.address),
        "cannot drain {host}, which runs the only page server with the heap; replicate the heap \
         with --peers first"
    );
    let stores = status.shards.stores.iter().map(|it| it.address.as_str());
    let (own, others): (Vec<_>, Vec<_>) =
        stores.partition(|it| it.parse().is_ok_and(|address| is_named(&address)));
    ensure!(
        !own.is_empty(),
        "no page server on {host} reports to the leader; use an address that 'plurix status' shows"
    );
    ensure!(
        !others.is_empty(),
        "cannot drain {host}, which is the last host with a page server; add another one first"
    );
    for store in &own {
        admin.close_store(store)?;
    }
    admin.await_checkpoint()?;
    for store in &own {
        admin.await_shards(store)?;
        admin.remove_voter(&store.parse()?)?;
    }
    admin.report(host, None)
}

/// A connection to a cluster, for changes that take several stages.
pub(crate) struct Admin {
    pub(crate) address: Address,
    pub(crate) credentials: Credentials,
    pub(crate) station: Station,
    timeout: Duration,
}

impl Admin {
    /// Joins the cluster as an observer. Each later stage may take up to `timeout`.
    pub(crate) fn join(
        address: &Address,
        credentials: Credentials,
        timeout: Duration,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            station: join_running(address, &observer_options(credentials.clone()))?,
            address: address.clone(),
            credentials,
            timeout,
        })
    }

    /// Returns the leader's status. Retries during an election, for up to the connect timeout.
    pub(crate) fn status(&mut self) -> anyhow::Result<Status> {
        let (started_at, limit) = (Instant::now(), plurix::Options::default().connect_timeout);
        loop {
            match plurix::status(&self.address, &self.credentials) {
                Ok(status) => {
                    self.address = leader_first(self.address.clone(), &status);
                    return Ok(status);
                }
                Err(error) if started_at.elapsed() > limit => return Err(error.into()),
                Err(_) => std::thread::sleep(POLL_PERIOD),
            }
        }
    }

    /// Polls the status until `pending` returns `None`, and prints each new text that it returns.
    pub(crate) fn wait(
        &mut self,
        mut pending: impl FnMut(&mut Self, &Status) -> anyhow::Result<Option<String>>,
    ) -> anyhow::Result<()> {
        let (started_at, mut printed) = (Instant::now(), String::new());
        loop {
            let status = self.status()?;
            let Some(text) = pending(self, &status)? else {
                return Ok(());
            };
            if started_at.elapsed() > self.timeout {
                let timeout = format_duration(self.timeout);
                bail!("still waiting for {text} after {timeout}; repeat the command to continue");
            }
            if text != printed {
                output::eprint_line(format_args!("waiting for {text}"));
                printed = text;
            }
            std::thread::sleep(POLL_PERIOD);
        }
    }

    /// Waits until the leader places no new shards in `store`.
    pub(crate) fn close_store(&mut self, store: &str) -> anyhow::Result<()> {
        self.wait(|admin, status| Ok(admin.request_drain(store, status)))
    }

    /// Asks `store` to drain unless `status` shows that it does. Returns what is then pending.
    fn request_drain(&self, store: &str, status: &Status) -> Option<String> {
        let mut stores = status.shards.stores.iter();
        if stores.any(|it| it.address == store && it.is_draining) {
            return None;
        }
        let sent = plurix::drain_store(&self.address, &self.credentials, store);
        let problem = sent.err().map(|it| format!(" ({it})")).unwrap_or_default();
        Some(format!(
            "the store at {store} to refuse new shards{problem}"
        ))
    }

    /// Waits for a new checkpoint of each running team. After it, no checkpoint is in progress
    /// whose shards were placed before this call.
    pub(crate) fn await_checkpoint(&mut self) -> anyhow::Result<()> {
        let request = self.station.transaction(request_checkpoint)?;
        let mut requested_at = Instant::now();
        self.wait(|admin, status| {
            if requested_at.elapsed() >= REQUEST_PERIOD {
                admin.station.transaction(request_checkpoint)?;
                requested_at = Instant::now();
            }
            let is_pending = checkpoint_timings(status).any(|(_, it)| it.served_request < request);
            Ok(is_pending.then(|| "a checkpoint".to_owned()))
        })
    }

    /// Waits until the latest checkpoints are fully replicated without `store`.
    pub(crate) fn await_shards(&mut self, store: &str) -> anyhow::Result<()> {
        self.wait(|admin, status| {
            let own = status.shards.stores.iter().filter(|it| it.address == store);
            let count = own.fold(status.shards.copying, |count, it| count.max(it.needed));
            let copying = (count > 0).then(|| format!("shards to be copied ({count} left)"));
            // A store that has restarted has forgotten the request.
            Ok(admin.request_drain(store, status).or(copying))
        })
    }

    /// Removes the page server at `server` from the Raft membership, if it is a member.
    pub(crate) fn remove_voter(&mut self, server: &Address) -> anyhow::Result<()> {
        let name = server.to_string();
        if self.status()?.servers.iter().any(|it| it.address == name) {
            output::eprint_line(format_args!("removing the voting page server {name}"));
            change_membership(&self.address, &self.credentials, server, false)?;
        }
        Ok(())
    }

    /// Returns the command's result, and warns if the cluster now depends on every voter.
    pub(crate) fn report(
        &mut self,
        host: &str,
        moved_stations: Option<Vec<u32>>,
    ) -> anyhow::Result<Report> {
        let servers = self.status()?.servers;
        let voters = servers.iter().filter(|it| it.role != "invited").count();
        if matches!(voters, 1 | 2) {
            output::eprint_line(
                "warning: fewer than three page servers vote, so the cluster does not survive the \
                 loss of one; add a host",
            );
        }
        Ok(Report {
            host: host.to_owned(),
            moved_stations,
            voters: voters.max(1),
        })
    }
}
