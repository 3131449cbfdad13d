//! `plurix checkpoint export`, `import` and `prune`.

use std::path::{Path, PathBuf};

use clap::Args;
use plurix::checkpoints::{self, RemoteShards, ShardReader, inspect};
use plurix::net::Address;
use plurix::{CheckpointId, Compression};
use serde::Serialize;

use super::listing::{self, CheckpointRow};
use super::parse_id;
use super::progress::with_progress;
use crate::client::args::SecurityArgs;
use crate::units::{format_bytes, one_of, parse_bytes};
use crate::{Exit, output};

const EXPORT_EXAMPLES: &str = "\
Examples:
  plurix checkpoint export heap.plurix --dir heap
      Export the newest checkpoint; the page server may keep running
  plurix checkpoint export old.plurix 12 --dir heap --compress zstd --force
  plurix checkpoint export heap.plurix --dir heap --join one:7700 --keys keys
      Fetch the shards of team checkpoints that only other page servers have";

#[derive(Debug, Args)]
#[command(after_help = EXPORT_EXAMPLES)]
pub(super) struct ExportOptions {
    /// The file to write.
    file: PathBuf,
    /// Checkpoint to export [default: the newest].
    #[arg(value_name = "N", value_parser = parse_id)]
    id: Option<CheckpointId>,
    /// Data directory of the page server, which may be running.
    #[arg(long)]
    dir: PathBuf,
    /// Address of the running cluster, which provides the shards of team checkpoints that are not
    /// in --dir, and protects all of them from deletion during the export.
    #[arg(long, value_name = "ADDR")]
    join: Option<Address>,
    #[command(flatten)]
    security: SecurityArgs,
    /// Compression of the heap's pages and of fetched shards. Local shards are copied unchanged.
    #[arg(long, default_value_t, value_parser = one_of(Compression::ALL, Compression::name))]
    compress: Compression,
    /// Overwrite the file if it exists.
    #[arg(long)]
    force: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

const IMPORT_EXAMPLES: &str = "\
Examples:
  plurix checkpoint import heap.plurix --dir copy
  plurix page-server --dir copy
      Resume from the imported checkpoint
  plurix checkpoint import heap.plurix --dir clone --new-cluster
      Create a separate cluster that can run at the same time as the original

Without --new-cluster, the copy has the same cluster id, so run only the copy or only the original.
If both run, they assign the same numbers to different commits, and a station that connects to both
mixes their data.";

#[derive(Debug, Args)]
#[command(after_help = IMPORT_EXAMPLES)]
pub(super) struct ImportOptions {
    /// File written by 'plurix checkpoint export'.
    file: PathBuf,
    /// Data directory to create. Must be empty if it exists.
    #[arg(long)]
    dir: PathBuf,
    /// Generate a new cluster id, so that stations cannot mistake the copy for the original.
    #[arg(long)]
    new_cluster: bool,
    /// Size of the first segment of the write-ahead log.
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = parse_bytes)]
    segment_bytes: u64,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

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

/// JSON output of `plurix checkpoint export`.
#[derive(Debug, Serialize)]
struct Exported {
    file: String,
    file_bytes: u64,
    checkpoint: CheckpointRow,
}

pub(super) fn export(options: &ExportOptions) -> anyhow::Result<Exit> {
    let inspector = inspect(&options.dir)?;
    let settings = checkpoints::ExportOptions {
        compression: options.compress,
        overwrite: options.force,
    };
    let mut remote = None;
    if let Some(servers) = &options.join {
        let scratch = format!(".plurix-export-{}", std::process::id());
        let scratch = options.file.with_file_name(scratch);
        let (cluster, credentials) = (inspector.cluster(), options.security.load_credentials()?);
        let remote = remote.insert(RemoteShards::new(servers, cluster, credentials, scratch));
        remote.compression = options.compress;
    }
    let shards = &mut ShardReader::new(&options.dir, remote);
    let exported = with_progress("exporting", |progress| {
        inspector.export(options.id, &options.file, settings, shards, progress)
    })?;
    let exported = Exported {
        file: options.file.display().to_string(),
        file_bytes: exported.bytes,
        checkpoint: CheckpointRow::new(exported.checkpoint.status()),
    };
    output::print_result(options.json, &exported, |exported| {
        let status = &exported.checkpoint.status;
        output::print_line(format_args!(
            "exported checkpoint {} at {}, {} pages, to {} ({})",
            status.id,
            listing::format_position(status),
            status.pages,
            exported.file,
            format_bytes(exported.file_bytes)
        ));
    })
}

/// JSON output of `plurix checkpoint import` and `plurix restore`.
#[derive(Debug, Serialize)]
pub(crate) struct Imported {
    dir: String,
    cluster: String,
    heap_bytes: u64,
    exported_as: u32,
    checkpoint: CheckpointRow,
}

impl Imported {
    pub(crate) fn new(dir: &Path, imported: &checkpoints::Imported) -> Self {
        Self {
            dir: dir.display().to_string(),
            cluster: imported.cluster.to_string(),
            heap_bytes: imported.heap_bytes,
            exported_as: imported.source_id.0,
            checkpoint: CheckpointRow::new(imported.checkpoint.status()),
        }
    }

    pub(crate) fn print(&self, json: bool) -> anyhow::Result<Exit> {
        output::print_result(json, self, |imported| {
            let (dir, status) = (&imported.dir, &imported.checkpoint.status);
            output::print_line(format_args!(
                "{dir} holds cluster {} at {}, {} pages; start it with: plurix page-server --dir \
                 {dir}",
                imported.cluster,
                listing::format_position(status),
                status.pages
            ));
        })
    }
}

pub(super) fn import(options: &ImportOptions) -> anyhow::Result<Exit> {
    let (file, dir, new_cluster) = (&options.file, &options.dir, options.new_cluster);
    let imported = with_progress("importing", |progress| {
        checkpoints::import(file, dir, options.segment_bytes, new_cluster, progress)
    })?;
    Imported::new(dir, &imported).print(options.json)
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
