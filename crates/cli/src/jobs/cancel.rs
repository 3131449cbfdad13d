//! `plurix cancel`: ends a program, wherever it runs.

use anyhow::bail;
use clap::Args;
use plurix_programs::find;

use super::join_observer;
use crate::Exit;
use crate::connect_args::ConnectArgs;

const EXAMPLES: &str = "\
Example:
  plurix cancel 3 --join node-1:7700";

/// See the module's text.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CancelOptions {
    /// The program's number.
    number: u64,
    #[command(flatten)]
    contact: ConnectArgs,
}

pub(crate) fn cancel(options: &CancelOptions) -> anyhow::Result<Exit> {
    let mut station = join_observer(&options.contact)?;
    let job = find(&mut station, options.number)?;
    if !plurix_programs::cancel(&mut station, options.number)? {
        bail!(
            "program {} has ended before: {}",
            options.number,
            job.state.name()
        );
    }
    Ok(Exit::Done)
}
