//! `plurix checkpoint list`, `show` and `verify`.

use std::time::Duration;

use plurix::CheckpointStatus;
use plurix::checkpoints::{CheckpointFileInfo, FileState, FileVerification, Inspector, inspect};
use serde::Serialize;

use super::progress::with_progress;
use super::{DirArgs, ShowOptions, VerifyOptions, calendar};
use crate::units::{format_bytes, format_duration};
use crate::{Exit, output, table};

/// A checkpoint's status and age, as printed in tables and JSON.
#[derive(Debug, Serialize)]
pub(crate) struct CheckpointRow {
    #[serde(flatten)]
    pub(super) status: CheckpointStatus,
    age_ms: u64,
}

impl CheckpointRow {
    pub(crate) fn new(status: CheckpointStatus) -> Self {
        let age_ms = age_ms(&status);
        Self { status, age_ms }
    }
}

fn age(status: &CheckpointStatus) -> Duration {
    calendar::age(Duration::from_millis(status.taken_at_ms))
}

/// Returns the age of a checkpoint in milliseconds.
pub(crate) fn age_ms(status: &CheckpointStatus) -> u64 {
    u64::try_from(age(status).as_millis()).unwrap_or(u64::MAX)
}

/// Describes a checkpoint in one phrase, with its id, position and age.
pub(crate) fn describe_checkpoint(status: &CheckpointStatus) -> String {
    let age = calendar::format_age(age(status));
    let (id, commit) = (status.id, status.commit);
    match status.generation {
        0 => format!("checkpoint {id} at commit {commit}, {age} old"),
        number => format!("checkpoint {id} at commit {commit} of generation {number}, {age} old"),
    }
}

/// Prints a table with one row per checkpoint.
pub(crate) fn print_table<'a>(checkpoints: impl IntoIterator<Item = &'a CheckpointRow>) {
    let rows = checkpoints.into_iter().map(|CheckpointRow { status, .. }| {
        vec![
            status.id.to_string(),
            format_position(status),
            status.strategy.clone(),
            status.pages.to_string(),
            status.changed.to_string(),
            status
                .snooped_percent
                .map_or_else(String::new, |percent| format!("{percent} %")),
            status.compacted.to_string(),
            format_bytes(status.bytes),
            format_duration(Duration::from_micros(status.duration_us)),
            calendar::format_age(age(status)),
        ]
    });
    let header = "id|commit|strategy|pages|changed|snooped|moved|size|time|age";
    table::print(header, rows);
}

/// Formats a checkpoint's generation and commit number, such as `g0c17`.
pub(super) fn format_position(status: &CheckpointStatus) -> String {
    format!("g{}c{}", status.generation, status.commit)
}

pub(super) fn list(args: &DirArgs) -> anyhow::Result<Exit> {
    let inspector = inspect(&args.dir)?;
    warn_skipped(&inspector);
    let checkpoints = inspector.checkpoints().iter();
    let rows: Vec<_> = checkpoints
        .map(|it| CheckpointRow::new(it.status()))
        .collect();
    output::print_result(args.json, &rows, |rows| match rows[..] {
        [] => output::print_line("no checkpoints yet; take one with 'plurix checkpoint now'"),
        _ => print_table(rows),
    })
}

/// Warns about damaged data that was skipped in favor of a redundant copy.
fn warn_skipped(inspector: &Inspector) {
    for skipped in inspector.skipped() {
        output::eprint_line(format_args!(
            "warning: {}; using the other copy",
            skipped.reason
        ));
    }
}

/// JSON description of a checkpoint file.
#[derive(Debug, Serialize)]
struct FileRow {
    id: u32,
    bytes: u64,
    pages: u64,
    is_marked_damaged: bool,
}

impl From<&CheckpointFileInfo> for FileRow {
    fn from(file: &CheckpointFileInfo) -> Self {
        Self {
            id: file.id.0,
            bytes: file.bytes,
            pages: file.pages,
            is_marked_damaged: file.is_marked_damaged,
        }
    }
}

/// JSON output of `plurix checkpoint show`.
#[derive(Debug, Serialize)]
struct CheckpointDetails {
    #[serde(flatten)]
    row: CheckpointRow,
    cluster: String,
    heap_bytes: u64,
    files: Vec<FileRow>,
}

pub(super) fn show(options: &ShowOptions) -> anyhow::Result<Exit> {
    let inspector = inspect(&options.place.dir)?;
    warn_skipped(&inspector);
    let checkpoint = inspector.checkpoint(options.id)?;
    let files = inspector.files(checkpoint);
    let status = checkpoint.status();
    if options.place.json {
        let details = CheckpointDetails {
            row: CheckpointRow::new(status),
            cluster: inspector.cluster().to_string(),
            heap_bytes: inspector.heap_bytes(),
            files: files.iter().map(FileRow::from).collect(),
        };
        output::print_line(serde_json::to_string_pretty(&details)?);
        return Ok(Exit::Done);
    }
    let taken = Duration::from_millis(status.taken_at_ms);
    for line in [
        format!("checkpoint  {}, {}", status.id, status.strategy),
        format!(
            "position    commit {} of generation {}, term {}",
            status.commit, status.generation, status.term
        ),
        format!(
            "taken       {}, {} ago, in {}",
            calendar::format_date(taken),
            calendar::format_age(age(&status)),
            format_duration(Duration::from_micros(status.duration_us))
        ),
        format!(
            "heap        {} pages, {}, of {}",
            status.pages,
            format_bytes(status.pages * 4096),
            format_bytes(inspector.heap_bytes())
        ),
        format!(
            "written     {}: {} changed pages, {} compacted from older files",
            format_bytes(status.bytes),
            status.changed,
            status.compacted
        ),
        match status.snooped_percent {
            Some(percent) => {
                format!("snooped     {percent} % of the pages needed no upload")
            }
            None => "snooped     none".to_owned(),
        },
        format!("cluster     {}", inspector.cluster()),
    ] {
        output::print_line(line);
    }
    let rows = files.iter().map(|file| {
        let state = if file.is_marked_damaged {
            "damaged"
        } else {
            ""
        };
        vec![
            file.id.0.to_string(),
            file.pages.to_string(),
            format_bytes(file.bytes),
            state.to_owned(),
        ]
    });
    table::print("file|pages|size|", rows);
    Ok(Exit::Done)
}

/// JSON output of `plurix checkpoint verify`.
#[derive(Debug, Serialize)]
struct VerifyOutput {
    is_intact: bool,
    checkpoints: Vec<CheckpointResult>,
    files: Vec<FileResult>,
}

#[derive(Debug, Serialize)]
struct CheckpointResult {
    id: u32,
    is_intact: bool,
}

#[derive(Debug, Serialize)]
struct FileResult {
    #[serde(flatten)]
    file: FileRow,
    state: &'static str,
    reason: Option<String>,
}

pub(super) fn verify(options: &VerifyOptions) -> anyhow::Result<Exit> {
    let inspector = inspect(&options.place.dir)?;
    warn_skipped(&inspector);
    let chosen = match options.id {
        Some(_) => vec![inspector.checkpoint(options.id)?],
        None => inspector.checkpoints().iter().collect(),
    };
    let results = with_progress("verifying", |progress| inspector.verify(&chosen, progress));
    let is_intact = |files: &[plurix::CheckpointId]| {
        let damaged = results
            .iter()
            .filter(|result| matches!(result.state, FileState::Damaged(_)));
        damaged
            .map(|result| result.file.id)
            .all(|id| !files.contains(&id))
    };
    let result_of = |checkpoint: &&plurix::Checkpoint| CheckpointResult {
        id: checkpoint.id.0,
        is_intact: is_intact(&checkpoint.files),
    };
    let checkpoints: Vec<_> = chosen.iter().map(result_of).collect();
    let all_intact = checkpoints.iter().all(|result| result.is_intact);
    if options.place.json {
        let verified = VerifyOutput {
            is_intact: all_intact,
            checkpoints,
            files: results.iter().map(FileResult::from).collect(),
        };
        output::print_line(serde_json::to_string_pretty(&verified)?);
    } else {
        for result in results.iter().filter_map(describe_problem) {
            output::print_line(result);
        }
        for CheckpointResult { id, is_intact } in checkpoints {
            let state = if is_intact { "intact" } else { "damaged" };
            output::print_line(format_args!("checkpoint {id} is {state}"));
        }
    }
    if !all_intact {
        output::eprint_line("error: found damaged data; restore the listed files from a backup");
        return Ok(Exit::Failed);
    }
    Ok(Exit::Done)
}

fn describe_problem(result: &FileVerification) -> Option<String> {
    match &result.state {
        FileState::Intact => None,
        FileState::Removed => Some(format!(
            "checkpoint file {} was removed by the page server during verification",
            result.file.id.0
        )),
        FileState::Damaged(error) => Some(error.to_string()),
    }
}

impl From<&FileVerification> for FileResult {
    fn from(result: &FileVerification) -> Self {
        let state = match &result.state {
            FileState::Intact => "intact",
            FileState::Removed => "removed",
            FileState::Damaged(_) => "damaged",
        };
        Self {
            file: FileRow::from(&result.file),
            state,
            reason: describe_problem(result),
        }
    }
}
