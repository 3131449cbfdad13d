//! `plurix checkpoint`: takes checkpoints, and looks at, moves and removes those of a directory.
//!
//! ```text
//!   now, servers ──ask──► page server ──writes──► DIR ◄──reads── list, show, verify, diff
//!                                                  │ ▲
//!                                     FILE ◄─export┘ └─prune, if no page server runs there
//!                                       └──import──► NEWDIR
//! ```

pub(crate) mod calendar;
mod diff;
mod export_import;
mod listing;
mod progress;
mod servers;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use plurix::CheckpointId;

use crate::connect_args::{ConnectArgs, QueryArgs};
use crate::units::parse_duration;
use crate::{Exit, output};
pub(crate) use export_import::Imported;
use listing::{CheckpointRow, print_table};
pub(crate) use listing::{age_ms, describe_checkpoint};
use progress::Spinner;
pub(crate) use progress::with_progress;

const EXAMPLES: &str = "\
Examples:
  plurix checkpoint now --join 127.0.0.1:7700
  plurix checkpoint servers --join one:7700
  plurix checkpoint list --dir heap
  plurix checkpoint diff 16 17 --dir heap
  plurix page-server --dir heap --restore 16
      the heap goes back to checkpoint 16
  plurix checkpoint export heap.plurix --dir heap
  plurix checkpoint import heap.plurix --dir copy
      the same heap in another directory, or on another machine

Exit codes: 0 done, 1 failed or damaged, 2 wrong usage.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(subcommand)]
    what: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Have a page server take a checkpoint now; returns when it is on disk.
    Now(NowOptions),
    /// Show how far the disks of several page servers reach together, and what each of them adds.
    Servers(QueryArgs),
    /// List the checkpoints of a directory.
    List(DirArgs),
    /// Show all there is to know of one checkpoint.
    Show(ShowOptions),
    /// Read every byte of checkpoints, and compare the checksums.
    Verify(VerifyOptions),
    /// Show which pages differ between two checkpoints.
    Diff(diff::DiffOptions),
    /// Remove all but the newest checkpoints of a directory that no page server uses.
    Prune(export_import::PruneOptions),
    /// Write a checkpoint as one file that needs nothing else.
    Export(export_import::ExportOptions),
    /// Make a directory of an exported checkpoint, from which a page server can start.
    Import(export_import::ImportOptions),
}

const NOW_EXAMPLES: &str = "\
Examples:
  plurix checkpoint now --join 127.0.0.1:7700
  plurix checkpoint now --join node-1:7700 --keys keys --json | jq .id

It holds everything that was committed before the command. If nothing was since the newest one, that
is the answer.";

#[derive(Debug, Args)]
#[command(after_help = NOW_EXAMPLES)]
struct NowOptions {
    #[command(flatten)]
    contact: ConnectArgs,
    /// How long to wait for it.
    #[arg(long, value_name = "TIME", default_value = "10min", value_parser = parse_duration)]
    timeout: Duration,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The directory, and how to print.
#[derive(Debug, Args)]
struct DirArgs {
    /// The page server's directory; it may be running.
    #[arg(long)]
    dir: PathBuf,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct ShowOptions {
    /// Which one [default: the newest].
    #[arg(value_name = "N", value_parser = parse_id)]
    id: Option<CheckpointId>,
    #[command(flatten)]
    place: DirArgs,
}

const VERIFY_EXAMPLES: &str = "\
Examples:
  plurix checkpoint verify --dir heap
      reads the images of all checkpoints, each once
  plurix checkpoint verify 17 --dir heap --json

Exit code 1 says that something is damaged.";

#[derive(Debug, Args)]
#[command(after_help = VERIFY_EXAMPLES)]
struct VerifyOptions {
    /// Which one [default: all].
    #[arg(value_name = "N", value_parser = parse_id)]
    id: Option<CheckpointId>,
    #[command(flatten)]
    place: DirArgs,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    match &options.what {
        Action::Now(options) => take_now(options),
        Action::Servers(query) => servers::show(query),
        Action::List(args) => listing::list(args),
        Action::Show(options) => listing::show(options),
        Action::Verify(options) => listing::verify(options),
        Action::Diff(options) => diff::diff(options),
        Action::Prune(options) => export_import::prune(options),
        Action::Export(options) => export_import::export(options),
        Action::Import(options) => export_import::import(options),
    }
}

fn take_now(options: &NowOptions) -> anyhow::Result<Exit> {
    let credentials = options.contact.credentials()?;
    let spinner = Spinner::start("taking a checkpoint");
    let taken = plurix::checkpoint(&options.contact.address, credentials, options.timeout);
    spinner.finish();
    output::print_result(options.json, &CheckpointRow::new(taken?), |row| {
        print_table([row]);
    })
}

pub(crate) fn parse_id(text: &str) -> Result<CheckpointId, String> {
    match text.parse() {
        Ok(id @ 1..) => Ok(CheckpointId(id)),
        _ => Err(format!(
            "'{text}' is no number of a checkpoint; 'plurix checkpoint list' shows them"
        )),
    }
}
