//! `plurix members`: lists the page servers of a running cluster, and adds or removes one.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use plurix::Status;
use plurix::net::{Address, Credentials};

use crate::checkpoint::describe_checkpoint;
use crate::client::args::QueryArgs;
use crate::units::or_dash;
use crate::{Exit, output, table};

const EXAMPLES: &str = "\
Examples:
  plurix members list --join one:7700
  plurix members add four:7700 --join one:7700
      Then run on host four: plurix page-server --dir heap --peers one:7700,two:7700,four:7700
  plurix members remove three:7700 --join one:7700";

/// Deadline for a membership change. A healthy quorum commits it within milliseconds, but removing
/// a server can take longer.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const RESEND_INTERVAL: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the page servers with their roles, replication lag and newest checkpoints.
    List(QueryArgs),
    /// Add a page server, which need not be running yet. Returns when a quorum has the change.
    Add(Change),
    /// Remove a page server, unless that would lose the quorum; returns when it can be stopped.
    Remove(Change),
}

#[derive(Debug, Args)]
struct Change {
    /// Address at which the other page servers reach this one.
    #[arg(value_name = "ADDR")]
    server: Address,
    #[command(flatten)]
    query: QueryArgs,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let (query, change) = match &options.action {
        Action::List(query) => (query, None),
        Action::Add(change) => (&change.query, Some((&change.server, true))),
        Action::Remove(change) => (&change.query, Some((&change.server, false))),
    };
    let (address, credentials) = (&query.server.address, query.server.credentials()?);
    let status = match change {
        None => plurix::status(address, credentials)?,
        Some((server, is_add)) => change_membership(address, &credentials, server, is_add)?,
    };
    anyhow::ensure!(
        !status.servers.is_empty(),
        "the page server is standalone; start it with --peers to enable replication"
    );
    output::print_result(query.json, &status.servers, |_| print_servers(&status))
}

/// Requests that a page server be added or removed, and waits until a quorum has accepted the
/// change.
pub(crate) fn change_membership(
    address: &Address,
    credentials: &Credentials,
    server: &Address,
    is_add: bool,
) -> anyhow::Result<Status> {
    let (started_at, name) = (Instant::now(), server.to_string());
    let is_member = |status: &Status| status.servers.iter().any(|it| it.address == name);
    if !is_add {
        let status = plurix::status(address, credentials.clone())?;
        anyhow::ensure!(
            status.servers.is_empty() || is_member(&status),
            "{name} is not a member; use an address that 'plurix members list' shows"
        );
    }
    let mut sent_at = started_at;
    let mut status = plurix::change_servers(address, credentials.clone(), server, is_add)?;
    while !status.servers.is_empty() && is_member(&status) != is_add {
        let mut named = status.servers.iter().filter(|it| it.address == name);
        if let Some(reason) = named.find_map(|it| it.removal_refused.as_ref()) {
            anyhow::bail!("refusing to remove {name}: {reason}");
        }
        anyhow::ensure!(
            started_at.elapsed() < CHANGE_TIMEOUT,
            "the membership change was not committed within {CHANGE_TIMEOUT:?}, but may still \
             complete; check with 'plurix members list'"
        );
        std::thread::sleep(POLL_INTERVAL);
        let result = match sent_at.elapsed() > RESEND_INTERVAL {
            // Resend the request, because the leader may have changed before completing it.
            true => {
                sent_at = Instant::now();
                plurix::change_servers(address, credentials.clone(), server, is_add)
            }
            false => plurix::status(address, credentials.clone()),
        };
        // Requests fail while a departing leader transfers its leadership.
        status = result.unwrap_or(status);
    }
    Ok(status)
}

/// Prints the page servers.
pub(crate) fn print_servers(status: &Status) {
    let rows = status.servers.iter().map(|it| {
        let newest = or_dash(it.checkpoint.as_ref().map(describe_checkpoint));
        vec![it.address.clone(), it.role.clone(), or_dash(it.lag), newest]
    });
    table::print("page server|role|records behind|newest checkpoint", rows);
}
