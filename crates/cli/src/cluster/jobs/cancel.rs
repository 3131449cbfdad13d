//! `plurix cluster cancel`: cancels a running job.

use anyhow::bail;
use clap::Args;
use plurix_jobs::{cancel_with, find};

use super::join_observer;
use crate::Exit;
use crate::client::args::ConnectArgs;
use crate::executable::unmodified::clean_up;

const EXAMPLES: &str = "\
Example:
  plurix cluster cancel 3 --join node-1:7700";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CancelOptions {
    /// Job number.
    number: u64,
    #[command(flatten)]
    server: ConnectArgs,
}

/// Cancels a job, and deletes the backups of its files. Fails if it has already finished.
pub(crate) fn cancel(options: &CancelOptions) -> anyhow::Result<Exit> {
    let mut station = join_observer(&options.server)?;
    let number = options.number;
    let state = find(&mut station, number)?.state;
    match cancel_with(&mut station, number, |it| clean_up(it, number))? {
        Some(cleaned) => cleaned?,
        None => bail!("job {number} has already finished: {}", state.name()),
    }
    Ok(Exit::Done)
}
