//! `plurix restore`: creates a page server's data directory from a backup.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use plurix::CheckpointId;
use plurix_backup::{Backup, Backups, Location, Selection, TimelineChoice};
use serde::Serialize;

use crate::backup::{DEFAULT_TIMEOUT, parse_timeout};
use crate::checkpoint_format::{CheckpointRow, age_ms, format_position, parse_id};
use crate::progress_bar::with_progress;
use crate::units::{format_age, format_bytes, parse_bytes};
use crate::{Exit, output, table};

const EXAMPLES: &str = "\
Examples:
  plurix restore --from s3://bucket/heap --dir heap
  plurix cluster page-server --dir heap
      Resume from the newest backup written by 'plurix cluster page-server --backup-to'
  plurix restore --from /mnt/backup --list
  plurix restore --from /mnt/backup --verify
      Read every backup and check its checksums; exits with 1 if one cannot be restored
  plurix restore --from /mnt/backup --timeline-id 1 --checkpoint-id 17 --dir heap

The backups of a restored directory start a new timeline. The default is the newest checkpoint of
the latest timeline. If an older timeline was written to after that one started, --timeline-id is
required.

Commits made after the backup are lost, and existing stations get a `RolledBack` error. Stop the
original page server first, because the restored one has the same cluster id.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Backup location: s3://BUCKET/PREFIX, file:///PATH, or a path.
    #[arg(long, value_name = "URL")]
    from: Location,
    /// Data directory to create. Must be empty if it exists.
    #[arg(long, required_unless_present_any = ["list", "verify"])]
    dir: Option<PathBuf>,
    /// Checkpoint to restore [default: the newest].
    #[arg(long = "checkpoint-id", value_name = "N", value_parser = parse_id)]
    checkpoint: Option<CheckpointId>,
    /// Number or id of the timeline, as shown by --list [default: the latest].
    #[arg(long = "timeline-id", value_name = "N")]
    timeline: Option<TimelineChoice>,
    /// List the backups, and show which of them have missing objects.
    #[arg(long, conflicts_with_all = ["dir", "checkpoint", "timeline"])]
    list: bool,
    /// Download all backups, or the selected ones, and check their checksums.
    #[arg(long, conflicts_with_all = ["dir", "list"])]
    verify: bool,
    /// Fail if the location makes no progress for this long.
    #[arg(long, value_name = "TIME", default_value = DEFAULT_TIMEOUT, value_parser = parse_timeout)]
    timeout: Duration,
    /// Size of the first segment of the write-ahead log.
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = parse_bytes)]
    segment_bytes: u64,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Restores a backup into `--dir`, or else lists or verifies the backups.
pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let backups = Backups::open(&options.from, options.timeout)?;
    if backups.list()?.is_empty() {
        output::eprint_line(format_args!(
            "note: a run with several page servers writes its backups to {}/server-N",
            options.from
        ));
    }
    let selection = Selection {
        timeline: options.timeline,
        checkpoint: options.checkpoint.map(|id| id.0.into()),
    };
    match &options.dir {
        Some(dir) => restore(options, &backups, selection, dir),
        None => list_or_verify(options, &backups, selection),
    }
}

/// Prints the state of all backups, or with `--verify` reads the `selection` of them. The latter
/// fails if a backup is damaged.
fn list_or_verify(
    options: &Options,
    backups: &Backups,
    selection: Selection,
) -> anyhow::Result<Exit> {
    let found = if options.verify {
        with_progress("verifying", |progress| backups.verify(selection, progress))?
    } else {
        backups.list()?
    };
    let default = Selection::default().choose(&found);
    let mut rows = Vec::new();
    for backup in &found {
        let mut row = Row::new(backup, options);
        row.default = options.list && default.as_ref().is_ok_and(|it| std::ptr::eq(*it, backup));
        rows.push(row);
    }
    output::print_result(options.json, &rows, |rows| match rows[..] {
        [] => output::print_line(format_args!("{} holds no backup", options.from)),
        _ => print(rows),
    })?;
    let damaged = rows.iter().filter(|row| !row.problems.is_empty()).count();
    if options.verify && damaged > 0 {
        anyhow::bail!("{damaged} of {} backups cannot be restored", rows.len());
    }
    if options.list
        && !rows.is_empty()
        && let Err(error) = default
    {
        output::eprint_line(format_args!("warning: {error}"));
    }
    Ok(Exit::Done)
}

/// Creates the data directory `dir` from the selected backup, and prints how to start it.
fn restore(
    options: &Options,
    backups: &Backups,
    selection: Selection,
    dir: &Path,
) -> anyhow::Result<Exit> {
    let found = backups.list()?;
    let backup = selection.choose(&found);
    let backup = backup.with_context(|| format!("cannot restore from {}", options.from))?;
    let restored = with_progress("restoring", |progress| {
        backups.restore(backup, dir, options.segment_bytes, progress)
    })?;
    if found.iter().any(|it| it.timeline() != backup.timeline()) {
        output::eprint_line(format_args!(
            "restored checkpoint {} of timeline {}; --list shows the other timelines",
            backup.checkpoint(),
            backup.timeline().number
        ));
    }
    let dir = dir.display();
    let cluster = restored.cluster();
    let status = restored.checkpoint(None)?.status();
    let position = format_position(&status);
    let pages = status.pages;
    let json = serde_json::json!({
        "dir": dir.to_string(),
        "cluster": cluster.to_string(),
        "heap_bytes": restored.heap_bytes(),
        "source_id": status.id,
        "checkpoint": CheckpointRow::new(status),
    });
    output::print_result(options.json, &json, |_| {
        output::print_line(format_args!(
            "{dir} holds cluster {cluster} at {position}, {pages} pages; start it with: plurix \
             cluster page-server --dir {dir}"
        ));
    })
}

/// One backup in the output of `--list` and `--verify`.
#[derive(Debug, Serialize)]
struct Row<'a> {
    timeline: u64,
    timeline_id: String,
    /// The backed-up checkpoint, or `None` if the backup's descriptor is unreadable.
    #[serde(flatten)]
    status: Option<plurix::CheckpointStatus>,
    #[serde(skip)]
    checkpoint: u64,
    age_ms: Option<u64>,
    /// `complete` if all objects exist, `verified` if they were also read, or `damaged`.
    state: &'static str,
    problems: &'a [String],
    /// Whether `restore` chooses this backup when no option selects one.
    default: bool,
}

impl<'a> Row<'a> {
    /// Describes a `backup` that the command has listed or verified.
    fn new(backup: &'a Backup, options: &Options) -> Self {
        let description = backup.description.as_ref();
        let status = description.map(|it| it.checkpoint().status());
        Self {
            timeline: backup.timeline().number,
            timeline_id: format!("{:016x}", backup.timeline().id),
            age_ms: status.as_ref().map(age_ms),
            status,
            checkpoint: backup.checkpoint(),
            state: if !backup.problems.is_empty() {
                "damaged"
            } else if options.verify {
                "verified"
            } else {
                "complete"
            },
            problems: &backup.problems,
            default: false,
        }
    }
}

/// Prints a table of the backups, followed by their problems.
fn print(rows: &[Row<'_>]) {
    let lines = rows.iter().map(|row| {
        let status = row.status.as_ref();
        let age = row.age_ms.map(Duration::from_millis);
        let default = if row.default { ", default" } else { "" };
        vec![
            row.timeline.to_string(),
            row.checkpoint.to_string(),
            status.map(|it| it.commit.to_string()).unwrap_or_default(),
            status.map(|it| it.pages.to_string()).unwrap_or_default(),
            status.map(|it| format_bytes(it.bytes)).unwrap_or_default(),
            age.map(format_age).unwrap_or_default(),
            format!("{}{default}", row.state),
        ]
    });
    table::print("timeline|checkpoint|commit|pages|size|age|state", lines);
    for row in rows {
        for problem in row.problems {
            let timeline = row.timeline;
            let checkpoint = row.checkpoint;
            output::print_line(format_args!(
                "timeline {timeline}, checkpoint {checkpoint}: {problem}"
            ));
        }
    }
}
