//! `plurix cancel`: cancels a running job.

use anyhow::bail;
use clap::Args;
use plurix_jobs::find;

use super::join_observer;
use crate::Exit;
use crate::client::args::ConnectArgs;

const EXAMPLES: &str = "\
Example:
  plurix cancel 3 --join node-1:7700";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CancelOptions {
    /// Job number.
    number: u64,
    #[command(flatten)]
    server: ConnectArgs,
}

pub(crate) fn cancel(options: &CancelOptions) -> anyhow::Result<Exit> {
    let mut station = join_observer(&options.server)?;
    let job = find(&mut station, options.number)?;
    if !plurix_jobs::cancel(&mut station, options.number)? {
        bail!(
            "job {} has already finished: {}",
            options.number,
            job.state.name()
        );
    }
    Ok(Exit::Done)
}
