//! `plurix cluster members`: lists the page servers of a running cluster, and adds or removes one.

use clap::{Args, Subcommand};
use plurix::Status;
use plurix::net::Address;
use plurix_launcher::admin::{MembershipChange, change_membership};
use plurix_launcher::cluster::Cluster;

use crate::checkpoint_format::describe_checkpoint;
use crate::client::args::QueryArgs;
use crate::units::or_dash;
use crate::{Exit, output, table};

const EXAMPLES: &str = "\
Examples:
  plurix cluster members list --join one:7700
  plurix cluster members add four:7700 --join one:7700
      Then run on host four: plurix cluster page-server --dir heap --peers one:7700,two:7700,four:7700
  plurix cluster members remove three:7700 --join one:7700";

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
        Action::Add(change) => (&change.query, Some((&change.server, MembershipChange::Add))),
        Action::Remove(change) => (
            &change.query,
            Some((&change.server, MembershipChange::Remove)),
        ),
    };
    let (address, credentials) = (&query.server.address, query.server.credentials()?);
    let status = match change {
        None => plurix::status(address, credentials)?,
        Some((server, change)) => {
            change_membership(&Cluster::new(address.clone(), credentials), server, change)?
        }
    };
    anyhow::ensure!(
        !status.servers.is_empty(),
        "the page server is standalone; start it with --peers to enable replication"
    );
    let table = server_table(&status).join("\n");
    output::print_result(query.json, &status.servers, |_| output::print_line(table))
}

pub(crate) fn server_table(status: &Status) -> Vec<String> {
    let rows = status.servers.iter().map(|it| {
        let newest = or_dash(it.checkpoint.as_ref().map(describe_checkpoint));
        let (role, lag) = (it.role.to_string(), or_dash(it.lag));
        vec![it.address.clone(), role, lag, newest]
    });
    table::format("page server|role|records behind|newest checkpoint", rows)
}
