//! Options shared by the commands that inspect a heap by joining the cluster as an observer.

use std::path::PathBuf;

use clap::Args;
use plurix::Station;
use plurix::net::{Address, Credentials};
use plurix_launcher::hosts::drain_and_add;

use crate::client::args::SecurityArgs;
use crate::client::join::{join_running, observer_options};

#[derive(Debug, Args)]
pub(crate) struct ObserverArgs {
    /// Address of the page server: HOST:PORT or unix:PATH.
    #[arg(value_name = "ADDRESS", required_unless_present_any = ["join", "via"])]
    address: Option<Address>,
    /// Alternative to the ADDRESS argument, for consistency with other commands.
    #[arg(long, value_name = "ADDR", conflicts_with = "address")]
    join: Option<Address>,
    /// Instead of an address, any host of a running 'plurix run --hosts'. The job's address and
    /// keys are requested from that host.
    #[arg(long, value_name = "HOST", conflicts_with_all = ["address", "join"], requires = "dir")]
    via: Option<String>,
    /// With --via, the --dir of the running job.
    #[arg(long, conflicts_with_all = ["address", "join"])]
    dir: Option<PathBuf>,
    /// With --via, the remote shell, called as `COMMAND HOST ARGS...` [default: ssh in batch mode].
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["address", "join"])]
    ssh: Option<String>,
    #[command(flatten)]
    security: SecurityArgs,
}

/// Options of a command that inspects a heap and prints the result.
#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    #[command(flatten)]
    pub(crate) target: ObserverArgs,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

impl ObserverArgs {
    /// Returns the address of the page server, and the credentials for authenticating to it.
    pub(crate) fn resolve(&self) -> anyhow::Result<(Address, Credentials)> {
        if let (Some(via), Some(dir)) = (&self.via, &self.dir) {
            let cluster = drain_and_add::locate(via, dir, self.ssh.clone())?;
            return Ok((cluster.address(), cluster.credentials));
        }
        let address = self.address.as_ref().or(self.join.as_ref());
        let address = address.expect("clap requires ADDRESS, --join or --via");
        Ok((address.clone(), self.security.load_credentials()?))
    }

    /// Joins as an observer whose snapshot includes all earlier commits.
    pub(crate) fn join_observer(&self) -> anyhow::Result<Station> {
        let (address, credentials) = self.resolve()?;
        let options = observer_options(credentials);
        let mut station = join_running(&address, &options)?;
        station.latest()?;
        Ok(station)
    }
}
