//! `plurix cluster checkpoint list` and `show`.

use std::time::Duration;

use plurix::Checkpoint;
use plurix::checkpoints::{CheckpointFileInfo, Inspector, inspect};
use serde_json::{Value, json};

use super::{DirArgs, ShowOptions};
use crate::checkpoint_format::{CheckpointRow, age, format_position};
use crate::units::{format_age, format_bytes, format_date, format_duration};
use crate::{Exit, output, table};

/// Prints a table with one row per checkpoint.
pub(super) fn print_table<'a>(checkpoints: impl IntoIterator<Item = &'a CheckpointRow>) {
    let rows = checkpoints.into_iter().map(|CheckpointRow { status, .. }| {
        let snooped = status.snooped_percent.map(|it| format!("{it} %"));
        vec![
            status.id.to_string(),
            format_position(status),
            status.strategy.clone(),
            status.pages.to_string(),
            status.changed.to_string(),
            snooped.unwrap_or_default(),
            status.compacted.to_string(),
            format_bytes(status.bytes),
            format_duration(Duration::from_micros(status.duration_us)),
            format_age(age(status)),
        ]
    });
    let header = "id|commit|strategy|pages|changed|snooped|moved|size|time|age";
    table::print(header, rows);
}

/// Prints the checkpoints in a data directory.
pub(super) fn list(args: &DirArgs) -> anyhow::Result<Exit> {
    let inspector = open(args)?;
    let statuses = inspector.checkpoints().iter().map(Checkpoint::status);
    let rows = Vec::from_iter(statuses.map(CheckpointRow::new));
    let hint = "no checkpoints yet; take one with 'plurix cluster checkpoint now'";
    output::print_result(args.json, &rows, |rows| match rows[..] {
        [] => output::print_line(hint),
        _ => print_table(rows),
    })
}

/// Opens the data directory, and warns about corrupt files for which a redundant copy is used.
pub(super) fn open(args: &DirArgs) -> anyhow::Result<Inspector> {
    let inspector = inspect(&args.dir)?;
    for reason in inspector.skipped().iter().map(|it| &it.reason) {
        output::eprint_line(format_args!("warning: {reason}; using the other copy"));
    }
    Ok(inspector)
}

pub(super) fn file_json(file: &CheckpointFileInfo) -> Value {
    let id = file.id.0;
    let bytes = file.bytes;
    let pages = file.pages;
    json!({"id": id, "bytes": bytes, "pages": pages, "is_marked_damaged": file.is_marked_damaged})
}

/// Prints the details of one checkpoint, by default the newest.
pub(super) fn show(options: &ShowOptions) -> anyhow::Result<Exit> {
    let inspector = open(&options.place)?;
    let checkpoint = inspector.checkpoint(options.id)?;
    let mut json = json!(CheckpointRow::new(checkpoint.status()));
    json["cluster"] = inspector.cluster().to_string().into();
    json["heap_bytes"] = inspector.heap_bytes().into();
    json["files"] = inspector.files(checkpoint).iter().map(file_json).collect();
    output::print_result(options.place.json, &json, |_| {
        print_details(&inspector, checkpoint)
    })
}

/// Prints the properties of `checkpoint`, and a table of the files that hold its pages.
fn print_details(inspector: &Inspector, checkpoint: &Checkpoint) {
    let status = &checkpoint.status();
    let cluster = inspector.cluster();
    let id = status.id;
    let commit = status.commit;
    let pages = status.pages;
    let date = format_date(Duration::from_millis(status.taken_at_ms));
    let age = format_age(age(status));
    let duration = format_duration(Duration::from_micros(status.duration_us));
    let [used, heap, written] =
        [pages * 4096, inspector.heap_bytes(), status.bytes].map(format_bytes);
    let snooped = match status.snooped_percent {
        Some(percent) => format!("{percent} % of the pages needed no upload"),
        None => "none".to_owned(),
    };
    output::print_line(format_args!(
        "checkpoint  {id}, {}\n\
         position    commit {commit} of generation {}, term {}\n\
         taken       {date}, {age} ago, in {duration}\n\
         heap        {pages} pages, {used}, of {heap}\n\
         written     {written}: {} changed pages, {} compacted from older files\n\
         snooped     {snooped}\n\
         cluster     {cluster}",
        status.strategy, status.generation, status.term, status.changed, status.compacted
    ));
    let rows = inspector.files(checkpoint).into_iter().map(|file| {
        let state = if file.is_marked_damaged {
            "damaged"
        } else {
            ""
        };
        let size = format_bytes(file.bytes);
        vec![
            file.id.0.to_string(),
            file.pages.to_string(),
            size,
            state.to_owned(),
        ]
    });
    table::print("file|pages|size|", rows);
}
