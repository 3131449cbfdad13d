//! Errors in the files of keys, certificates and secrets.

use std::fmt::Display;
use std::path::Path;

/// An error while loading or generating credentials. The message names the file and a remedy.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CredentialsError(pub(crate) String);

impl CredentialsError {
    /// Reports a `problem` of the file at `path`, which is phrased as a predicate.
    pub(crate) fn in_file(path: &Path, problem: impl Display) -> Self {
        Self(format!("{} {problem}", path.display()))
    }

    pub(super) fn malformed(path: &Path, reason: impl Display) -> Self {
        let remedy = "recreate it with: plurix cluster keys issue --force";
        Self::in_file(path, format!("is invalid: {reason}; {remedy}"))
    }

    /// Reports a certificate whose validity ended at the Unix time `not_after`.
    pub(super) fn expired(path: &Path, not_after: u64) -> Self {
        let days = super::unix_now().saturating_sub(not_after) / super::SECONDS_PER_DAY;
        let remedy = "renew it with: plurix cluster keys issue --force";
        Self::in_file(path, format!("expired {days} days ago; {remedy}"))
    }
}
