//! `plurix cluster shutdown`: gracefully stops a local or remote page server and its stations.

use clap::Args;

use crate::Exit;
use crate::client::args::ConnectArgs;

const EXAMPLES: &str = "\
Example:
  plurix cluster shutdown --join node-1:7700 --keys keys

The heap remains in the page server's directory. Restart the page server to resume.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(flatten)]
    server: ConnectArgs,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let credentials = options.server.credentials()?;
    plurix::shutdown(&options.server.address, credentials)?;
    Ok(Exit::Done)
}
