//! How commands print a page server's checkpoints, and parse their ids.

use std::time::{Duration, UNIX_EPOCH};

use plurix::{CheckpointId, CheckpointStatus};
use serde::Serialize;

use crate::units::format_age;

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
pub(crate) fn age(status: &CheckpointStatus) -> Duration {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    now.saturating_sub(Duration::from_millis(status.taken_at_ms))
}

pub(crate) fn age_ms(status: &CheckpointStatus) -> u64 {
    u64::try_from(age(status).as_millis()).unwrap_or(u64::MAX)
}

/// Describes a checkpoint in one phrase, with its id, position and age.
pub(crate) fn describe_checkpoint(status: &CheckpointStatus) -> String {
    let age = format_age(age(status));
    let id = status.id;
    let commit = status.commit;
    match status.generation {
        0 => format!("checkpoint {id} at commit {commit}, {age} old"),
        number => format!("checkpoint {id} at commit {commit} of generation {number}, {age} old"),
    }
}

/// Formats a checkpoint's generation and commit number, such as `g0c17`.
pub(crate) fn format_position(status: &CheckpointStatus) -> String {
    format!("g{}c{}", status.generation, status.commit)
}

/// Parses the id of a checkpoint, which counts from 1.
pub(crate) fn parse_id(text: &str) -> Result<CheckpointId, String> {
    match text.parse() {
        Ok(id @ 1..) => Ok(CheckpointId(id)),
        _ => Err(format!(
            "invalid checkpoint id '{text}': use an id from 'plurix cluster checkpoint list'"
        )),
    }
}
