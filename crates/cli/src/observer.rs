//! What the commands share that look at a heap: who is asked, and joining as an observer.

use clap::Args;
use plurix::net::{Address, Credentials};
use plurix::{Options, Station};

use crate::connect_args::SecurityArgs;
use crate::join::join_running;

#[derive(Debug, Args)]
pub(crate) struct ObserverArgs {
    /// The page server: HOST:PORT, or unix:PATH.
    #[arg(value_name = "ADDRESS", required_unless_present = "join")]
    address: Option<Address>,
    /// The page server, as other commands are told of it.
    #[arg(long, value_name = "ADDR", conflicts_with = "address")]
    join: Option<Address>,
    #[command(flatten)]
    protection: SecurityArgs,
}

impl ObserverArgs {
    pub(crate) fn address(&self) -> &Address {
        let address = self.address.as_ref().or(self.join.as_ref());
        address.expect("the grammar asks for one of them")
    }

    /// What is shown to the page server.
    pub(crate) fn credentials(&self) -> anyhow::Result<Credentials> {
        self.protection.load_credentials()
    }

    /// A station that only looks, and sees all that was committed before.
    pub(crate) fn join_observer(&self) -> anyhow::Result<Station> {
        self.join(false)
    }

    fn join(&self, snapshot: bool) -> anyhow::Result<Station> {
        let mut options = Options::default();
        options.observer = true;
        options.snapshot = snapshot;
        options.credentials = self.credentials()?;
        let mut station = join_running(self.address(), &options)?;
        station.latest()?;
        Ok(station)
    }
}

/// A heap as it is, or as its newest checkpoint has it.
#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    #[command(flatten)]
    target: ObserverArgs,
    /// Look at the newest checkpoint, which any page server can show, and do not trouble the one that leads.
    #[arg(long)]
    snapshot: bool,
}

impl InspectArgs {
    /// A station that only looks.
    pub(crate) fn join_observer(&self) -> anyhow::Result<Station> {
        self.target.join(self.snapshot)
    }
}
