//! The `--join` option of the examples that use transactions: `kv` and `chat`. Without it,
//! a process runs a page server with a temporary heap, which other processes can join.
//!
//! The examples that run a team need none of this: they call [`plurix::team::launch`].

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use plurix::net::Address;
use plurix::{Cluster, ClusterOptions, Options, Station, TemporaryDir};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

/// Which heap to use.
#[derive(Debug, Args)]
pub struct Join {
    /// Join a running cluster, as host:port or unix:path
    #[arg(long, value_name = "ADDRESS")]
    pub join: Option<Address>,
}

/// A heap to join. If this process serves it, it is deleted when this value is dropped.
pub struct Heap {
    /// The address of the page server.
    pub address: Address,
    _server: Option<(Cluster, TemporaryDir)>,
}

impl Join {
    /// Starts a page server, unless `--join` names one.
    pub fn open(&self) -> Result<Heap> {
        if let Some(address) = self.join.clone() {
            let _server = None;
            return Ok(Heap { address, _server });
        }
        let dir = TemporaryDir::new()?;
        let cluster = Cluster::start(ClusterOptions::new(0).in_dir(dir.heap()))?;
        let (mut signals, path) = (Signals::new([SIGINT, SIGTERM])?, dir.path().to_owned());
        std::thread::spawn(move || {
            signals.forever().next();
            // Best effort: the process is about to exit.
            let _ = std::fs::remove_dir_all(path);
            std::process::exit(130)
        });
        let address = cluster.address().clone();
        eprintln!("other processes can join with: --join {address}");
        let _server = Some((cluster, dir));
        Ok(Heap { address, _server })
    }
}

impl Heap {
    /// Opens a station on this heap.
    pub fn station(&self) -> plurix::Result<Station> {
        let mut options = Options::default();
        // Give up reconnecting early, because a temporary heap is gone once its process exits.
        options.connect_timeout = Duration::from_secs(3);
        Station::join(&self.address, options)
    }
}
