//! The lines with which commands send requests to a job's run.

use plurix_launcher::UserRequest;

/// The line that requests a stop after a final checkpoint.
pub(crate) const STOP: &str = "stop\n";
const CHECKPOINT_PREFIX: &str = "checkpoint ";

/// Returns the line that requests a checkpoint. The job's record gets the answer under `id`.
pub(crate) fn checkpoint(id: u64) -> String {
    format!("{CHECKPOINT_PREFIX}{id}\n")
}

/// Parses a line with its line feed. Returns `None` for an unknown request.
pub(super) fn parse(line: &str) -> Option<UserRequest> {
    if line == STOP {
        return Some(UserRequest::Stop("'plurix stop' has requested it"));
    }
    let id = line.strip_prefix(CHECKPOINT_PREFIX)?.trim_end();
    id.parse().ok().map(UserRequest::Checkpoint)
}
