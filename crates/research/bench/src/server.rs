//! A benchmark's page server: its configuration, its helper process and the events that it prints.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use plurix::net::Address;
use plurix::{
    CheckpointOptions, Durability, Options, PageServer, ServerEvent, ServerOptions, Station,
};
use plurix_wire::{CheckpointStrategy, Compression, PAGE_BYTES};
use serde::{Deserialize, Serialize};

use crate::process::{Process, print_event};
use crate::roles::Role;
use crate::timing::monotonic_ns;
use crate::transport::Transport;

/// An interval that is longer than any benchmark.
pub(crate) const NEVER: Duration = Duration::from_secs(24 * 3600);
/// Benchmarks pause servers and stations, which must not count as a failure.
const DEFAULT_FAILURE_TIMEOUT: Duration = Duration::from_secs(60);

/// Configuration of a benchmark's page server.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct ServerConfig {
    pub(crate) transport: Transport,
    /// How long the server busy-polls before sleeping. `None` uses the server's default.
    pub(crate) spin: Option<Duration>,
    pub(crate) durable: bool,
    /// `None` disables checkpoints. Otherwise, a clean shutdown takes one.
    pub(crate) checkpoints: Option<CheckpointStrategy>,
    /// Time between checkpoints. `None` disables periodic checkpoints.
    pub(crate) interval: Option<Duration>,
    /// Number of changed pages that triggers a checkpoint.
    pub(crate) changed_pages: Option<u64>,
    pub(crate) compression: Option<Compression>,
    /// Time after which a silent station is removed. `None` selects a timeout that is longer than
    /// any pause in a benchmark.
    pub(crate) failure_timeout: Option<Duration>,
    /// Whether to load all pages into memory after startup. The server then prints the value of
    /// [`monotonic_ns`].
    pub(crate) preload: bool,
}

impl From<Transport> for ServerConfig {
    fn from(transport: Transport) -> Self {
        Self {
            transport,
            ..Self::default()
        }
    }
}

impl From<CheckpointStrategy> for ServerConfig {
    fn from(strategy: CheckpointStrategy) -> Self {
        Self {
            checkpoints: Some(strategy),
            ..Self::default()
        }
    }
}

/// A page server in a child process.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) process: Process,
    pub(crate) address: Address,
    /// Number of WAL records that the server replayed at startup.
    pub(crate) replayed_records: u64,
}

impl Server {
    /// Starts a page server that stores its heap in `directory`, which no other server may use.
    pub(crate) fn start(directory: &Path, config: impl Into<ServerConfig>) -> Result<Self> {
        let config: ServerConfig = config.into();
        let role = Role::PageServer(ServerRole {
            dir: directory.join("heap"),
            listen: config.transport.listen_address(directory),
            config,
            peers: Vec::new(),
            address: None,
        });
        let mut process = role.spawn()?;
        let (address, replayed_records): (String, u64) = process.read_event()?;
        // Given a loopback address, stations prefer the server's Unix socket. `0.0.0.0` reaches the
        // same port and forces TCP.
        let address = address.replace("127.0.0.1", "0.0.0.0").parse()?;
        Ok(Self {
            process,
            address,
            replayed_records,
        })
    }

    /// Joins the server's cluster as a station with the default options.
    pub(crate) fn join(&self) -> plurix::Result<Station> {
        Station::join(&self.address, Options::default())
    }

    /// Waits for the server's next checkpoint to complete.
    pub(crate) fn next_checkpoint(&mut self) -> Result<CheckpointEvent> {
        self.process.read_event()
    }
}

/// Reports that a checkpoint is durable. The times are values of [`monotonic_ns`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct CheckpointEvent {
    pub(crate) started_at_ns: u64,
    pub(crate) completed_at_ns: u64,
    /// Number of pages that were written because they had changed.
    pub(crate) changed: u64,
    /// Size of the checkpoint file.
    pub(crate) bytes: u64,
}

/// The helper process of a page server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ServerRole {
    pub(crate) dir: PathBuf,
    pub(crate) listen: String,
    pub(crate) config: ServerConfig,
    /// Addresses of all page servers in a replicated cluster. Empty for a standalone server.
    pub(crate) peers: Vec<String>,
    /// The address at which the other page servers reach this one.
    pub(crate) address: Option<String>,
}

impl ServerRole {
    /// Prints the listen address and the number of replayed WAL records, and then serves until
    /// stdin is closed.
    pub(crate) fn run(self) -> Result<()> {
        let mut server = PageServer::open(self.options()?)?;
        let address = server.addresses().pop();
        let address = address.context("the page server has no listen address")?;
        print_event(&(address.to_string(), server.startup_info().replayed_records));
        server.on_event(|event| report(&event));
        let stop = server.stop_handle();
        std::thread::spawn(move || {
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            stop.stop();
        });
        Ok(server.run()?)
    }

    fn options(self) -> Result<ServerOptions> {
        let config = self.config;
        let mut options = ServerOptions::new(self.dir, self.listen.parse()?);
        for peer in self.peers {
            options.servers.push(peer.parse()?);
        }
        options.address = self.address.as_deref().map(str::parse).transpose()?;
        options.failure_timeout = config.failure_timeout.unwrap_or(DEFAULT_FAILURE_TIMEOUT);
        options.checkpoint = config.checkpoints.map(|strategy| {
            let mut options = CheckpointOptions::new(strategy);
            options.interval = config.interval.unwrap_or(NEVER);
            let pages = config.changed_pages;
            options.changed_bytes = pages.map_or(u64::MAX, |pages| pages * PAGE_BYTES as u64);
            options
        });
        options.compression = config.compression.unwrap_or(Compression::None);
        options.preload = config.preload;
        options.spin = config.spin.unwrap_or(options.spin);
        if config.durable {
            options.durability = Durability::Durable;
        }
        Ok(options)
    }
}

/// Prints an event that has just occurred, if benchmarks need it.
fn report(event: &ServerEvent) {
    let now_ns = monotonic_ns();
    match event {
        ServerEvent::CheckpointCompleted(checkpoint) => print_event(&CheckpointEvent {
            started_at_ns: now_ns - checkpoint.duration_us * 1000,
            completed_at_ns: now_ns,
            changed: checkpoint.changed,
            bytes: checkpoint.bytes,
        }),
        ServerEvent::CheckpointFailed { .. } => {
            eprintln!("error: {event}");
            std::process::exit(1);
        }
        ServerEvent::Preloaded { .. } => print_event(&now_ns),
        _ => {}
    }
}
