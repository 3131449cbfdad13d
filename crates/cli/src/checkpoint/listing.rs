//! `plurix cluster checkpoint list`, `show` and `verify`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use plurix::checkpoints::{
    CheckpointFileInfo, FileState, FileVerification, Inspector, ShardFile, StoreError, inspect,
    required_shards,
};
use plurix::{Checkpoint, CheckpointStatus};
use serde::Serialize;
use serde_json::{Value, json};

use super::progress::{with_progress, with_spinner};
use super::{DirArgs, ShowOptions, VerifyOptions};
use crate::units::{format_age, format_bytes, format_date, format_duration};
use crate::{Exit, output, table};

/// A checkpoint's status and age, as printed in tables and JSON.
#[derive(Debug, Serialize)]
pub(crate) struct CheckpointRow {
    #[serde(flatten)]
    pub(crate) status: CheckpointStatus,
    age_ms: u64,
}

impl CheckpointRow {
    pub(crate) fn new(status: CheckpointStatus) -> Self {
        let age_ms = age_ms(&status);
        Self { status, age_ms }
    }
}

/// Returns the time since a checkpoint was taken, or zero if that is in the future.
fn age(status: &CheckpointStatus) -> Duration {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    now.saturating_sub(Duration::from_millis(status.taken_at_ms))
}

pub(crate) fn age_ms(status: &CheckpointStatus) -> u64 {
    u64::try_from(age(status).as_millis()).unwrap_or(u64::MAX)
}

/// Describes a checkpoint in one phrase, with its id, position and age.
pub(crate) fn describe_checkpoint(status: &CheckpointStatus) -> String {
    let age = format_age(age(status));
    let (id, commit) = (status.id, status.commit);
    match status.generation {
        0 => format!("checkpoint {id} at commit {commit}, {age} old"),
        number => format!("checkpoint {id} at commit {commit} of generation {number}, {age} old"),
    }
}

pub(crate) fn print_table<'a>(checkpoints: impl IntoIterator<Item = &'a CheckpointRow>) {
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

/// Formats a checkpoint's generation and commit number, such as `g0c17`.
pub(crate) fn format_position(status: &CheckpointStatus) -> String {
    format!("g{}c{}", status.generation, status.commit)
}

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
fn open(args: &DirArgs) -> anyhow::Result<Inspector> {
    let inspector = inspect(&args.dir)?;
    for reason in inspector.skipped().iter().map(|it| &it.reason) {
        output::eprint_line(format_args!("warning: {reason}; using the other copy"));
    }
    Ok(inspector)
}

fn file_json(file: &CheckpointFileInfo) -> Value {
    let (id, bytes, pages) = (file.id.0, file.bytes, file.pages);
    json!({"id": id, "bytes": bytes, "pages": pages, "is_marked_damaged": file.is_marked_damaged})
}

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

fn print_details(inspector: &Inspector, checkpoint: &Checkpoint) {
    let (status, cluster) = (&checkpoint.status(), inspector.cluster());
    let (id, commit, pages) = (status.id, status.commit, status.pages);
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
        let state = file.is_marked_damaged.then_some("damaged");
        let (size, state) = (format_bytes(file.bytes), state.unwrap_or("").to_owned());
        vec![file.id.0.to_string(), file.pages.to_string(), size, state]
    });
    table::print("file|pages|size|", rows);
}

/// The state of a shard that the team checkpoints in the verified checkpoints consist of.
#[derive(Debug, Serialize)]
struct ShardResult {
    id: String,
    /// The checkpoints that need the shard.
    checkpoints: Vec<u32>,
    /// `intact`, `damaged`, or `absent` if the shard is not in this directory.
    state: &'static str,
    reason: Option<String>,
}

/// Verifies each shard of `checkpoints` that is in `dir`.
fn verify_shards(
    inspector: &Inspector,
    checkpoints: &[&Checkpoint],
    dir: &Path,
) -> Vec<ShardResult> {
    let mut needed = BTreeMap::<_, Vec<_>>::new();
    for checkpoint in checkpoints {
        // The verification of the checkpoint's files reports an unreadable leader state.
        for shard in required_shards(inspector, checkpoint.id).unwrap_or_default() {
            needed.entry(shard).or_default().push(checkpoint.id.0);
        }
    }
    let results = needed.into_iter().map(|(shard, checkpoints)| {
        let file = ShardFile::open_shard(dir, shard.id);
        let (state, reason) = match file.and_then(|file| file.verify_shard(shard)) {
            Ok(()) => ("intact", None),
            Err(StoreError::Missing(_)) => ("absent", None),
            Err(error) => ("damaged", Some(error.to_string())),
        };
        ShardResult {
            id: shard.id.to_string(),
            checkpoints,
            state,
            reason,
        }
    });
    results.collect()
}

pub(super) fn verify(options: &VerifyOptions) -> anyhow::Result<Exit> {
    let inspector = open(&options.place)?;
    let chosen = match options.id {
        Some(_) => vec![inspector.checkpoint(options.id)?],
        None => inspector.checkpoints().iter().collect(),
    };
    let results = with_progress("verifying", |progress| inspector.verify(&chosen, progress));
    let is_corrupt = |it: &&FileVerification| matches!(it.state, FileState::Damaged(_));
    let corrupt = || results.iter().filter(is_corrupt);
    let mut shards = with_spinner("verifying shards", || {
        verify_shards(&inspector, &chosen, &options.place.dir)
    });
    // A running page server deletes the shards of the checkpoints that it has removed meanwhile.
    let current = open(&options.place)?;
    let exists = |id: &u32| current.checkpoints().iter().any(|it| it.id.0 == *id);
    shards.retain(|it| it.state != "absent" || it.checkpoints.iter().any(exists));
    let has_damage = corrupt().next().is_some() || shards.iter().any(|it| it.state == "damaged");
    let is_unusable =
        |it: &&ShardResult| it.reason.is_some() || it.state == "absent" && !options.local;
    let unusable_shards = || shards.iter().filter(is_unusable);
    let is_intact = |checkpoint: &&Checkpoint| {
        !corrupt().any(|it| checkpoint.files.contains(&it.file.id))
            && !unusable_shards().any(|it| it.checkpoints.contains(&checkpoint.id.0))
    };
    let checkpoints = chosen
        .iter()
        .map(|it| json!({"id": it.id.0, "is_intact": is_intact(it)}));
    let files = Vec::from_iter(results.iter().map(verification_json));
    let json = json!({
        "is_intact": chosen.iter().all(is_intact),
        "checkpoints": Value::from_iter(checkpoints),
        "files": files,
        "shards": shards,
    });
    output::print_result(options.place.json, &json, |_| {
        let problems = files.iter().filter_map(|it| it["reason"].as_str());
        let problems = problems.chain(shards.iter().filter_map(|it| it.reason.as_deref()));
        problems.for_each(output::print_line);
        for checkpoint in &chosen {
            let state = match (is_intact(checkpoint), has_damage) {
                (true, _) => "intact",
                (false, true) => "damaged",
                (false, false) => "incomplete",
            };
            let (id, absent) = (
                checkpoint.id.0,
                shards.iter().filter(|it| it.state == "absent"),
            );
            let note = match absent.filter(|it| it.checkpoints.contains(&id)).count() {
                0 => String::new(),
                count => format!("; {count} of its shards are not in this directory"),
            };
            output::print_line(format_args!("checkpoint {id} is {state}{note}"));
        }
    })?;
    if chosen.iter().all(is_intact) {
        return Ok(Exit::Done);
    }
    output::eprint_line(if has_damage {
        "error: found damaged data; restore the listed files from a backup"
    } else {
        "error: a team cannot resume from this directory alone, because shards are missing; \
         restore a backup, or pass --local if other page servers store them"
    });
    Ok(Exit::Failed)
}

fn verification_json(result: &FileVerification) -> Value {
    let mut json = file_json(&result.file);
    let (state, reason) = match &result.state {
        FileState::Intact => ("intact", None),
        FileState::Removed => {
            let reason = "was removed by the page server during verification";
            (
                "removed",
                Some(format!("checkpoint file {} {reason}", json["id"])),
            )
        }
        FileState::Damaged(error) => ("damaged", Some(error.to_string())),
    };
    (json["state"], json["reason"]) = (state.into(), reason.into());
    json
}
