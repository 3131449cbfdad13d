//! `plurix witness`: runs a voting-only member, which gives two page servers a quorum that survives
//! one failure.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use plurix::net::Address;
use plurix::{Durability, ServerOptions, Witness};
use rustix::process::Signal;
use serde_json::json;

use crate::client::args::SecurityArgs;
use crate::reporter::supervised::SupervisorArgs;
use crate::server_settings::parse_timeout;
use crate::{Exit, output, signals};

const EXAMPLES: &str = "\
Examples:
  plurix members add three:7700 --join one:7700
  plurix witness --dir witness --listen three:7700 --peers one:7700,two:7700 --keys keys
      Run on host three; any one of the two page servers and the witness may then fail";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Directory for the witness's voting state, which takes a few kilobytes.
    #[arg(long)]
    dir: PathBuf,
    /// Address to listen on, as the page servers reach it: HOST:PORT or unix:PATH.
    #[arg(long, value_name = "ADDR")]
    listen: Address,
    /// Addresses of the page servers.
    #[arg(long, value_name = "ADDR,ADDR,...")]
    peers: Address,
    /// Sync to disk before acknowledging. Use this with --durability replicated-durable.
    #[arg(long)]
    durable: bool,
    /// The election timeout of the page servers.
    #[arg(long, value_name = "TIME", default_value = "600ms", value_parser = parse_timeout)]
    election_timeout: Duration,
    /// Print the ready message as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    security: SecurityArgs,
    #[command(flatten)]
    supervised: SupervisorArgs,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    options.supervised.exit_with_supervisor(Signal::TERM)?;
    let mut config = ServerOptions::new(&options.dir, options.listen.clone());
    config.servers = options.peers.clone().into_vec();
    if !config.servers.contains(&options.listen) {
        config.servers.push(options.listen.clone());
    }
    config.credentials = options.security.load_credentials()?;
    config.election_timeout = options.election_timeout;
    if options.durable {
        config.durability = Durability::Durable;
    }
    let witness = Witness::open(&config)?;
    let stop = witness.stop_handle();
    signals::on_stop(move || stop.stop())?;
    let addresses = witness.addresses();
    let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
    match options.json {
        true => output::print_line(json!({"ready": "witness", "addresses": addresses})),
        false => output::print_line(format_args!("witness ready on {}", addresses.join(" and "))),
    }
    witness.run()?;
    Ok(Exit::Done)
}
