//! `plurix cluster checkpoint verify`: checks the files and the shards of checkpoints.

use std::collections::BTreeMap;
use std::path::Path;

use plurix::Checkpoint;
use plurix::checkpoints::{
    FileState, FileVerification, Inspector, ShardFile, StoreError, required_shards,
};
use serde::Serialize;
use serde_json::{Value, json};

use super::VerifyOptions;
use super::listing::{file_json, open};
use crate::progress_bar::{with_progress, with_spinner};
use crate::{Exit, output};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum ShardState {
    Intact,
    Damaged,
    /// The shard is not in this directory.
    Absent,
}

/// The state of a shard of a team checkpoint.
#[derive(Debug, Serialize)]
struct ShardResult {
    id: String,
    /// The page server's checkpoints that need the shard.
    checkpoints: Vec<u32>,
    state: ShardState,
    /// What is wrong with a damaged shard.
    reason: Option<String>,
}

/// The states of the files and the shards that the chosen checkpoints need.
struct Findings {
    files: Vec<FileVerification>,
    shards: Vec<ShardResult>,
    /// Set by `--local`, because other page servers may store those shards.
    accepts_absent_shards: bool,
}

/// Verifies the chosen checkpoints, and prints their states. Fails unless all are intact.
pub(super) fn run(options: &VerifyOptions) -> anyhow::Result<Exit> {
    let inspector = open(&options.place)?;
    let chosen = match options.id {
        Some(_) => vec![inspector.checkpoint(options.id)?],
        None => inspector.checkpoints().iter().collect(),
    };
    let files = with_progress("verifying", |progress| inspector.verify(&chosen, progress));
    let mut shards = with_spinner("verifying shards", || {
        verify_shards(&inspector, &chosen, &options.place.dir)
    });
    // A running page server deletes the shards of the checkpoints that it has removed meanwhile.
    let current = open(&options.place)?;
    let exists = |id: &u32| current.checkpoints().iter().any(|it| it.id.0 == *id);
    shards.retain(|it| it.state != ShardState::Absent || it.checkpoints.iter().any(exists));

    let findings = Findings {
        files,
        shards,
        accepts_absent_shards: options.local,
    };
    let json = findings.to_json(&chosen);
    output::print_result(options.place.json, &json, |_| findings.print(&chosen))?;
    if chosen.iter().all(|it| findings.is_intact(it)) {
        return Ok(Exit::Done);
    }
    output::eprint_line(if findings.has_damage() {
        "error: found damaged data; restore the listed files from a backup"
    } else {
        "error: a team cannot resume from this directory alone, because shards are missing; \
         restore a backup, or pass --local if other page servers store them"
    });
    Ok(Exit::Failed)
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
            Ok(()) => (ShardState::Intact, None),
            Err(StoreError::Missing(_)) => (ShardState::Absent, None),
            Err(error) => (ShardState::Damaged, Some(error.to_string())),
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

impl Findings {
    fn damaged_files(&self) -> impl Iterator<Item = &FileVerification> {
        self.files
            .iter()
            .filter(|it| matches!(it.state, FileState::Damaged(_)))
    }

    /// Returns the number of shards in `state` that `checkpoint` needs.
    fn count_shards(&self, checkpoint: &Checkpoint, state: ShardState) -> usize {
        let in_state = self.shards.iter().filter(|it| it.state == state);
        in_state
            .filter(|it| it.checkpoints.contains(&checkpoint.id.0))
            .count()
    }

    /// Returns whether any file or shard is damaged, as opposed to missing.
    fn has_damage(&self) -> bool {
        self.damaged_files().next().is_some()
            || self.shards.iter().any(|it| it.state == ShardState::Damaged)
    }

    /// Returns whether all files and shards of `checkpoint` are usable.
    fn is_intact(&self, checkpoint: &Checkpoint) -> bool {
        let is_needed = |it: &FileVerification| checkpoint.files.contains(&it.file.id);
        let is_damaged = self.damaged_files().any(is_needed)
            || self.count_shards(checkpoint, ShardState::Damaged) > 0;
        let is_complete = self.count_shards(checkpoint, ShardState::Absent) == 0;
        !is_damaged && (is_complete || self.accepts_absent_shards)
    }

    /// Returns the output of `--json` for the `chosen` checkpoints.
    fn to_json(&self, chosen: &[&Checkpoint]) -> Value {
        let describe = |it: &&Checkpoint| json!({"id": it.id.0, "is_intact": self.is_intact(it)});
        json!({
            "is_intact": chosen.iter().all(|it| self.is_intact(it)),
            "checkpoints": Value::from_iter(chosen.iter().map(describe)),
            "files": Value::from_iter(self.files.iter().map(verification_json)),
            "shards": self.shards,
        })
    }

    /// Prints each problem, and then the state of each of the `chosen` checkpoints.
    fn print(&self, chosen: &[&Checkpoint]) {
        let of_files = self.files.iter().filter_map(describe_problem);
        let of_shards = self.shards.iter().filter_map(|it| it.reason.clone());
        for problem in of_files.chain(of_shards) {
            output::print_line(problem);
        }
        for checkpoint in chosen {
            let id = checkpoint.id.0;
            let state = if self.is_intact(checkpoint) {
                "intact"
            } else if self.has_damage() {
                "damaged"
            } else {
                "incomplete"
            };
            let note = match self.count_shards(checkpoint, ShardState::Absent) {
                0 => String::new(),
                count => format!("; {count} of its shards are not in this directory"),
            };
            output::print_line(format_args!("checkpoint {id} is {state}{note}"));
        }
    }
}

/// Explains why a checkpoint file could not be verified. Returns `None` if it is intact.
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

/// Returns the entry of one checkpoint file in the output of `--json`.
fn verification_json(result: &FileVerification) -> Value {
    let mut json = file_json(&result.file);
    json["state"] = Value::from(match result.state {
        FileState::Intact => "intact",
        FileState::Removed => "removed",
        FileState::Damaged(_) => "damaged",
    });
    json["reason"] = describe_problem(result).into();
    json
}
