//! `plurix checkpoint prune`: removes old checkpoints.

use std::path::PathBuf;

use clap::Args;
use plurix::checkpoints;
use serde::Serialize;

use super::listing::{self, CheckpointRow};
use crate::units::format_bytes;
use crate::{Exit, output};

const PRUNE_EXAMPLES: &str = "\
Example:
  plurix checkpoint prune --dir heap --keep 2

A running page server removes old checkpoints automatically, according to --keep-checkpoints.";

#[derive(Debug, Args)]
#[command(after_help = PRUNE_EXAMPLES)]
pub(super) struct PruneOptions {
    /// Data directory of the page server, which must be stopped.
    #[arg(long)]
    dir: PathBuf,
    /// Number of checkpoints to retain. At least 2, in case the newest is damaged.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(2..=1000))]
    keep: u32,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// JSON output of `plurix checkpoint prune`.
#[derive(Debug, Serialize)]
struct Pruned {
    freed_bytes: u64,
    removed: Vec<CheckpointRow>,
    remaining: Vec<CheckpointRow>,
}

pub(super) fn prune(options: &PruneOptions) -> anyhow::Result<Exit> {
    let pruned = checkpoints::prune(&options.dir, options.keep as usize)?;
    let pruned = Pruned {
        freed_bytes: pruned.freed_bytes,
        removed: listing::rows(&pruned.removed),
        remaining: listing::rows(&pruned.remaining),
    };
    output::print_result(options.json, &pruned, |pruned| {
        output::print_line(format_args!(
            "removed {} of {} checkpoints, freeing {} of checkpoint files and log segments",
            pruned.removed.len(),
            pruned.removed.len() + pruned.remaining.len(),
            format_bytes(pruned.freed_bytes)
        ));
        listing::print_table(&pruned.remaining);
    })
}
