//! An embedded cluster: a page server thread and stations in one process. It runs the same code as
//! a networked cluster, over a Unix socket.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

use plurix_net::Address;
use plurix_server::{PageServer, ServerError, ServerOptions, StopHandle, TemporaryDir};

use crate::error::{ErrorKind, Result};
use crate::session::Options;
use crate::station::Station;
use crate::threading::spawn_named;

/// A page server that runs on a thread of this process, together with its stations.
///
/// ```
/// # fn main() -> plurix::Result<()> {
/// let mut cluster = plurix::Cluster::local(2)?;
/// let [first, second] = cluster.stations() else { unreachable!() };
/// let greeting = first.transaction(|tx| tx.alloc([7u32; 4]))?;
/// second.latest()?;
/// assert_eq!(second.transaction(|tx| Ok(*tx.get(greeting)?))?, [7; 4]);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Cluster {
    /// Declared first, so that the stations leave while the page server is still running.
    stations: Vec<Station>,
    address: Address,
    options: Options,
    stop: Arc<StopHandle>,
    server: Option<JoinHandle<Result<(), ServerError>>>,
    /// Temporary data directory, removed on drop. `None` if the caller chose a directory.
    _temporary: Option<TemporaryDir>,
}

/// How to start a [`Cluster`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ClusterOptions {
    /// Number of stations that join at startup.
    pub stations: usize,
    /// Options for each station.
    pub station: Options,
    /// Options for the page server. If `dir` is empty, `dir` and `listen` are replaced by temporary
    /// paths.
    pub server: ServerOptions,
}

impl ClusterOptions {
    /// Options for `stations` stations and a temporary heap that is deleted with the cluster.
    #[must_use]
    pub fn new(stations: usize) -> Self {
        let placeholder = Address::Unix(PathBuf::new());
        Self {
            stations,
            station: Options::default(),
            server: ServerOptions::new(PathBuf::new(), placeholder),
        }
    }

    /// Stores the heap in `dir`, so that a later cluster can reopen it.
    #[must_use]
    pub fn in_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.server.dir = dir.into();
        self.server.listen = vec![Address::in_directory(&self.server.dir)];
        self
    }
}

impl Cluster {
    /// Starts a page server and `stations` stations on a temporary heap that is deleted with the
    /// cluster.
    pub fn local(stations: usize) -> Result<Self> {
        Self::start(ClusterOptions::new(stations))
    }

    /// Starts the page server thread and joins the stations.
    pub fn start(options: ClusterOptions) -> Result<Self> {
        let mut server = options.server;
        let mut temporary = None;
        if server.dir.as_os_str().is_empty() {
            let temp_dir = TemporaryDir::new().map_err(ErrorKind::system)?;
            server.dir = temp_dir.heap();
            server.listen = vec![Address::in_directory(temp_dir.path())];
            temporary = Some(temp_dir);
        }
        let server = PageServer::open(server).map_err(ErrorKind::system)?;
        let address = server.addresses().remove(0);
        let stop = server.stop_handle();
        let thread = spawn_named("plurix-page-server", move || server.run())?;
        let mut cluster = Self {
            stations: Vec::with_capacity(options.stations),
            address,
            options: options.station,
            stop,
            server: Some(thread),
            _temporary: temporary,
        };
        for _ in 0..options.stations {
            let station = cluster.join()?;
            cluster.stations.push(station);
        }
        Ok(cluster)
    }

    /// The stations that joined at startup. Each can be borrowed by a different thread.
    pub fn stations(&mut self) -> &mut [Station] {
        &mut self.stations
    }

    /// Joins an additional station, which the caller owns.
    pub fn join(&self) -> Result<Station> {
        Station::join(&self.address, self.options.clone())
    }

    /// The address at which other processes on this host can join.
    #[must_use]
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Shuts the cluster down gracefully.
    pub fn stop(mut self) -> Result<()> {
        self.shut_down()
    }

    fn shut_down(&mut self) -> Result<()> {
        self.stations.clear();
        self.stop.stop();
        match self.server.take().map(JoinHandle::join) {
            None | Some(Ok(Ok(()))) => Ok(()),
            Some(Ok(Err(error))) => Err(ErrorKind::system(error).into()),
            Some(Err(panic)) => std::panic::resume_unwind(panic),
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            // Callers that need the result use `stop`.
            let _ = self.shut_down();
        }
    }
}
