//! `plurix members`: which page servers a cluster has, and how one joins or leaves while programs run.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use plurix::Status;
use plurix::net::{Address, Credentials};

use crate::connect_args::QueryArgs;
use crate::{Exit, output, table};

const EXAMPLES: &str = "\
Examples:
  plurix members list --join one:7700
  plurix members add four:7700 --join one:7700
      then, on the machine four: plurix page-server --dir heap --peers one:7700,two:7700,four:7700
  plurix members remove three:7700 --join one:7700";

/// A majority that is there agrees within milliseconds; a server that leaves may have to be waited for.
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
    /// Show all page servers, and how far each is.
    List(QueryArgs),
    /// Let a page server join that listens at an address, or will; returns when a majority knows.
    Add(Change),
    /// Remove a page server, unless that would lose the quorum; returns when it can be stopped.
    Remove(Change),
}

#[derive(Debug, Args)]
struct Change {
    /// The page server, as the others reach it.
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
    let (address, credentials) = (&query.contact.address, query.contact.credentials()?);
    let status = match change {
        None => plurix::status(address, credentials)?,
        Some((server, is_add)) => change_membership(address, &credentials, server, is_add)?,
    };
    anyhow::ensure!(
        !status.servers.is_empty(),
        "the page server is the only one; give all of them their addresses (--peers) to have several"
    );
    output::print_result(query.json, &status.servers, |_| print_servers(&status))
}

/// Has a page server join or leave, and waits until a majority has agreed to it.
fn change_membership(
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
            "a majority of the page servers has not agreed within {CHANGE_TIMEOUT:?}, and still may; plurix members \
             list tells"
        );
        std::thread::sleep(POLL_INTERVAL);
        let result = match sent_at.elapsed() > RESEND_INTERVAL {
            // Whoever led may have given way to another one before it was done.
            true => {
                sent_at = Instant::now();
                plurix::change_servers(address, credentials.clone(), server, is_add)
            }
            false => plurix::status(address, credentials.clone()),
        };
        // There is none that leads while the one that leaves gives way.
        status = result.unwrap_or(status);
    }
    Ok(status)
}

/// Prints the page servers.
pub(crate) fn print_servers(status: &Status) {
    let rows = status.servers.iter().map(|server| {
        vec![
            server.address.clone(),
            server.role.clone(),
            server
                .lag
                .map_or_else(|| "-".to_owned(), |it| it.to_string()),
        ]
    });
    table::print("page server|role|records behind", rows);
}
