//! `plurix cluster shutdown`: gracefully stops a local or remote page server and its stations.

use crate::Exit;
use crate::client::args::ConnectArgs;

pub(crate) const EXAMPLES: &str = "\
Example:
  plurix cluster shutdown --join node-1:7700 --keys keys

The heap remains in the page server's directory. Restart the page server to resume.";

pub(crate) fn run(server: &ConnectArgs) -> anyhow::Result<Exit> {
    plurix::shutdown(&server.address, server.credentials()?)?;
    Ok(Exit::Done)
}
