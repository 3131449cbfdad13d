//! `plurix checkpoint export`, `import` and `prune`.

use std::path::{Path, PathBuf};

use clap::Args;
use plurix::checkpoints::{self, inspect};
use plurix::{CheckpointId, Compression};
use serde::Serialize;

use super::progress::with_progress;
use super::{listing, parse_id};
use crate::units::one_of;
use crate::units::{format_bytes, parse_bytes};
use crate::{Exit, output};

const EXPORT_EXAMPLES: &str = "\
Examples:
  plurix checkpoint export heap.plurix --dir heap
      the newest one; the page server may go on meanwhile
  plurix checkpoint export old.plurix 12 --dir heap --compress zstd --force";

#[derive(Debug, Args)]
#[command(after_help = EXPORT_EXAMPLES)]
pub(super) struct ExportOptions {
    /// The file to write.
    file: PathBuf,
    /// Which checkpoint [default: the newest].
    #[arg(value_name = "N", value_parser = parse_id)]
    id: Option<CheckpointId>,
    /// The page server's directory; it may be running.
    #[arg(long)]
    dir: PathBuf,
    /// How pages are compressed in the file.
    #[arg(long, default_value_t, value_parser = one_of(Compression::ALL, Compression::name))]
    compress: Compression,
    /// Replace the file if there is one.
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
      goes on from there
  plurix checkpoint import heap.plurix --dir twin --new-cluster
      another cluster, which may run beside the first

Without --new-cluster the copy is the same cluster: run either it or the original from now on. If both
run, commits of the one have the numbers of the other, and a station that has been in both mixes them.";

#[derive(Debug, Args)]
#[command(after_help = IMPORT_EXAMPLES)]
pub(super) struct ImportOptions {
    /// The file that 'plurix checkpoint export' has written.
    file: PathBuf,
    /// The directory to make; it must be empty, if it is there.
    #[arg(long)]
    dir: PathBuf,
    /// Draw another cluster id, so that stations of the original never take the copy for it.
    #[arg(long)]
    new_cluster: bool,
    /// Size of the first segment of the log.
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = parse_bytes)]
    segment_bytes: u64,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

const PRUNE_EXAMPLES: &str = "\
Example:
  plurix checkpoint prune --dir heap --keep 2

A running page server removes old checkpoints itself, and keeps as many as its own --keep says.";

#[derive(Debug, Args)]
#[command(after_help = PRUNE_EXAMPLES)]
pub(super) struct PruneOptions {
    /// The page server's directory; none may be running there.
    #[arg(long)]
    dir: PathBuf,
    /// How many are kept, two at least: the newest may turn out to be damaged.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(2..=1000))]
    keep: u32,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// What was written, in JSON.
#[derive(Debug, Serialize)]
struct Exported {
    file: String,
    file_bytes: u64,
    checkpoint: listing::CheckpointRow,
}

pub(super) fn export(options: &ExportOptions) -> anyhow::Result<Exit> {
    let inspector = inspect(&options.dir)?;
    let settings = checkpoints::ExportOptions {
        compression: options.compress,
        overwrite: options.force,
    };
    let exported = with_progress("exporting", |progress| {
        inspector.export(options.id, &options.file, settings, progress)
    })?;
    let exported = Exported {
        file: options.file.display().to_string(),
        file_bytes: exported.bytes,
        checkpoint: listing::CheckpointRow::new(exported.checkpoint.status()),
    };
    output::print_result(options.json, &exported, |exported| {
        let status = &exported.checkpoint.status;
        output::print_line(format_args!(
            "checkpoint {} at {}, {} pages, is in {}: {}",
            status.id,
            listing::format_position(status),
            status.pages,
            exported.file,
            format_bytes(exported.file_bytes)
        ));
    })
}

/// What was made, in JSON.
#[derive(Debug, Serialize)]
pub(crate) struct Imported {
    dir: String,
    cluster: String,
    heap_bytes: u64,
    exported_as: u32,
    checkpoint: listing::CheckpointRow,
}

impl Imported {
    pub(crate) fn new(dir: &Path, imported: &checkpoints::Imported) -> Self {
        Self {
            dir: dir.display().to_string(),
            cluster: imported.cluster.to_string(),
            heap_bytes: imported.heap_bytes,
            exported_as: imported.source_id.0,
            checkpoint: listing::CheckpointRow::new(imported.checkpoint.status()),
        }
    }

    pub(crate) fn print(&self, json: bool) -> anyhow::Result<Exit> {
        output::print_result(json, self, |imported| {
            let (dir, status) = (&imported.dir, &imported.checkpoint.status);
            output::print_line(format_args!(
                "{dir} holds cluster {} at {}, {} pages; go on with: plurix page-server --dir {dir}",
                imported.cluster,
                listing::format_position(status),
                status.pages
            ));
        })
    }
}

pub(super) fn import(options: &ImportOptions) -> anyhow::Result<Exit> {
    let (file, dir) = (&options.file, &options.dir);
    let imported = with_progress("importing", |progress| {
        checkpoints::import(
            file,
            dir,
            options.segment_bytes,
            options.new_cluster,
            progress,
        )
    })?;
    Imported::new(dir, &imported).print(options.json)
}

/// What was removed, in JSON.
#[derive(Debug, Serialize)]
struct Pruned {
    freed_bytes: u64,
    removed: Vec<listing::CheckpointRow>,
    remaining: Vec<listing::CheckpointRow>,
}

pub(super) fn prune(options: &PruneOptions) -> anyhow::Result<Exit> {
    let pruned = checkpoints::prune(&options.dir, options.keep as usize)?;
    let rows = |all: &[plurix::Checkpoint]| {
        let rows = all
            .iter()
            .map(|it| listing::CheckpointRow::new(it.status()));
        rows.collect::<Vec<_>>()
    };
    let pruned = Pruned {
        freed_bytes: pruned.freed_bytes,
        removed: rows(&pruned.removed),
        remaining: rows(&pruned.remaining),
    };
    output::print_result(options.json, &pruned, |pruned| {
        output::print_line(format_args!(
            "removed {} of {} checkpoints, {} of images and log",
            pruned.removed.len(),
            pruned.removed.len() + pruned.remaining.len(),
            format_bytes(pruned.freed_bytes)
        ));
        listing::print_table(&pruned.remaining);
    })
}
