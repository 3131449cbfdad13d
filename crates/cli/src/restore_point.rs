//! The `--restore` option, shared by `plurix cluster page-server` and `plurix run`.

use std::path::Path;

use clap::Args;
use plurix::RestorePoint;
use plurix::checkpoints::{StoreError, inspect};

use crate::UsageError;

/// Value of `--restore` when no checkpoint id is given.
const NEWEST: &str = "newest";

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct RestoreArgs {
    /// Before starting, roll the heap back to checkpoint N, or to the newest one. Later commits are
    /// lost, and existing stations get a `RolledBack` error.
    #[arg(
        id = "restore", long = "restore", global = true, value_name = "N",
        num_args = 0..=1, default_missing_value = NEWEST, value_parser = parse,
    )]
    pub(crate) point: Option<RestorePoint>,
}

impl RestoreArgs {
    /// Checks that `dir` contains the requested checkpoint, before any process is started.
    pub(crate) fn check(self, dir: Option<&Path>) -> anyhow::Result<()> {
        let Some(point) = self.point else {
            return Ok(());
        };
        let Some(dir) = dir else {
            return Err(UsageError("--restore requires --dir".to_owned()).into());
        };
        let id = match point {
            RestorePoint::Latest => None,
            RestorePoint::Checkpoint(id) => Some(id),
        };
        let found = inspect(dir).and_then(|found| found.checkpoint(id).map(drop));
        match found {
            Err(error @ StoreError::NotFound(_)) => {
                Err(UsageError(format!("--restore: {error}")).into())
            }
            found => Ok(found?),
        }
    }
}

fn parse(text: &str) -> Result<RestorePoint, String> {
    match text {
        NEWEST => Ok(RestorePoint::Latest),
        _ => crate::checkpoint_format::parse_id(text).map(RestorePoint::Checkpoint),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_point_is_a_checkpoint_id_or_newest() {
        let newest = Ok(RestorePoint::Latest);
        let seventh = Ok(RestorePoint::Checkpoint(plurix::CheckpointId(7)));
        assert_eq!((parse("newest"), parse("7")), (newest, seventh));
        for text in ["", "0", "-1", "bank", "4294967296"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
