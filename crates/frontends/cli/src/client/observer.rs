//! Options shared by the commands that inspect a heap by joining the cluster as an observer.

use clap::Args;
use plurix::Station;
use plurix::net::{Address, Credentials};

use crate::client::args::SecurityArgs;
use crate::client::join::{join_running, observer_options};

#[derive(Debug, Args)]
pub(crate) struct ObserverArgs {
    /// Address of the page server: HOST:PORT or unix:PATH.
    #[arg(value_name = "ADDRESS", required_unless_present = "join")]
    address: Option<Address>,
    /// Alternative to the ADDRESS argument, for consistency with other commands.
    #[arg(long, value_name = "ADDR", conflicts_with = "address")]
    join: Option<Address>,
    #[command(flatten)]
    security: SecurityArgs,
}

impl ObserverArgs {
    pub(crate) fn address(&self) -> &Address {
        let address = self.address.as_ref().or(self.join.as_ref());
        address.expect("clap requires ADDRESS or --join")
    }

    /// Loads the credentials for authenticating to the page server.
    pub(crate) fn credentials(&self) -> anyhow::Result<Credentials> {
        self.security.load_credentials()
    }

    /// Joins as an observer whose snapshot includes all earlier commits.
    pub(crate) fn join_observer(&self) -> anyhow::Result<Station> {
        self.join(false)
    }

    fn join(&self, snapshot: bool) -> anyhow::Result<Station> {
        let mut options = observer_options(self.credentials()?);
        options.snapshot = snapshot;
        let mut station = join_running(self.address(), &options)?;
        station.latest()?;
        Ok(station)
    }
}

/// Options that select the live heap or its newest checkpoint.
#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    #[command(flatten)]
    target: ObserverArgs,
    /// Read the newest checkpoint instead of the live heap. Any page server can serve it, which
    /// avoids load on the leader.
    #[arg(long)]
    snapshot: bool,
}

impl InspectArgs {
    /// Joins as an observer of the live heap or, with `--snapshot`, of the newest checkpoint.
    pub(crate) fn join_observer(&self) -> anyhow::Result<Station> {
        self.target.join(self.snapshot)
    }
}
