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

impl Change {
    /// Adds or removes the page server, and returns the cluster's status after that.
    fn apply(&self, change: MembershipChange) -> anyhow::Result<Status> {
        let leader = &self.query.server;
        let cluster = Cluster::new(leader.address.clone(), leader.credentials()?);
        Ok(change_membership(&cluster, &self.server, change)?)
    }
}

/// Applies the requested change, if any, and prints the cluster's page servers.
pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let (query, status) = match &options.action {
        Action::List(query) => {
            let server = &query.server;
            (
                query,
                plurix::status(&server.address, server.credentials()?)?,
            )
        }
        Action::Add(change) => (&change.query, change.apply(MembershipChange::Add)?),
        Action::Remove(change) => (&change.query, change.apply(MembershipChange::Remove)?),
    };
    anyhow::ensure!(
        !status.servers.is_empty(),
        "the page server is standalone; start it with --peers to enable replication"
    );
    let table = server_table(&status).join("\n");
    output::print_result(query.json, &status.servers, |_| output::print_line(table))
}

/// Formats a table of the page servers, with their roles and their replication lag.
pub(crate) fn server_table(status: &Status) -> Vec<String> {
    let rows = status.servers.iter().map(|it| {
        let newest = or_dash(it.checkpoint.as_ref().map(describe_checkpoint));
        let role = it.role.to_string();
        let lag = or_dash(it.lag);
        vec![it.address.clone(), role, lag, newest]
    });
    table::format("page server|role|records behind|newest checkpoint", rows)
}
