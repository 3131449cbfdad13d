//! `plurix cluster checkpoint`: takes checkpoints, and inspects those in a data directory.
//!
//! ```text
//!            now ──ask──► page server ──writes──► DIR ◄──reads── list, show, verify
//! ```

mod listing;
mod verify;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use plurix::CheckpointId;

use crate::checkpoint_format::{CheckpointRow, parse_id};
use crate::client::args::ConnectArgs;
use crate::progress_bar::with_spinner;
use crate::units::parse_duration;
use crate::{Exit, output};
use listing::print_table;

const EXAMPLES: &str = "\
Examples:
  plurix cluster checkpoint now --join 127.0.0.1:7700
  plurix cluster checkpoint list --dir heap
  plurix cluster page-server --dir heap --restore 16
      Roll the heap back to checkpoint 16

Exit codes: 0 success, 1 failure or damaged data, 2 usage error.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(subcommand)]
    what: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Take a checkpoint now, and wait until it is on disk.
    Now(NowOptions),
    /// List the checkpoints in a data directory.
    List(DirArgs),
    /// Show the details of one checkpoint.
    Show(ShowOptions),
    /// Read checkpoints and their shards completely, and verify their checksums.
    Verify(VerifyOptions),
}

const NOW_EXAMPLES: &str = "\
Examples:
  plurix cluster checkpoint now --join 127.0.0.1:7700
  plurix cluster checkpoint now --join node-1:7700 --keys keys --json | jq .id

The checkpoint includes every commit made before this command. If nothing was committed since the
newest checkpoint, that checkpoint is reported instead.";

#[derive(Debug, Args)]
#[command(after_help = NOW_EXAMPLES)]
struct NowOptions {
    #[command(flatten)]
    server: ConnectArgs,
    /// Maximum time to wait for the checkpoint.
    #[arg(long, value_name = "TIME", default_value = "10min", value_parser = parse_duration)]
    timeout: Duration,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Options of the subcommands that read a data directory.
#[derive(Debug, Args)]
struct DirArgs {
    /// Data directory of the page server, which may be running.
    #[arg(long)]
    dir: PathBuf,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct ShowOptions {
    /// Checkpoint to show [default: the newest].
    #[arg(value_name = "N", value_parser = parse_id)]
    id: Option<CheckpointId>,
    #[command(flatten)]
    place: DirArgs,
}

const VERIFY_EXAMPLES: &str = "\
Examples:
  plurix cluster checkpoint verify --dir heap
      Verify all checkpoints, reading each checkpoint file once
  plurix cluster checkpoint verify 17 --dir heap --json

Exits with code 1 if a checkpoint is damaged, or if one of its shards is not in the directory.";

#[derive(Debug, Args)]
#[command(after_help = VERIFY_EXAMPLES)]
struct VerifyOptions {
    /// Checkpoint to verify [default: all].
    #[arg(value_name = "N", value_parser = parse_id)]
    id: Option<CheckpointId>,
    /// Accept shards that are not in the directory, because other page servers may store them.
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    place: DirArgs,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    match &options.what {
        Action::Now(options) => take_now(options),
        Action::List(args) => listing::list(args),
        Action::Show(options) => listing::show(options),
        Action::Verify(options) => verify::run(options),
    }
}

fn take_now(options: &NowOptions) -> anyhow::Result<Exit> {
    let credentials = options.server.credentials()?;
    let taken = with_spinner("taking a checkpoint", || {
        plurix::checkpoint(&options.server.address, credentials, options.timeout)
    })?;
    let row = CheckpointRow::new(taken);
    output::print_result(options.json, &row, |row| print_table([row]))
}
