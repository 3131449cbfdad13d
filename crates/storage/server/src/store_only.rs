//! The store-only page server, which holds shards of team checkpoints. It has no heap and does not
//! vote, so any number of them can join and leave without a membership change.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use plurix_net::handshake::{Client, ServerRole, connect};
use plurix_net::{Address, Listener};
use plurix_store::StoreOnlyDirectory;
use plurix_wire::ClusterId;

use crate::events::EventReporter;
use crate::final_backup::{await_final_backups, ignore_stop};
use crate::peers::{PeerEventKind, Peers};
use crate::shards::{RemoteShards, ShardService};
use crate::{ServerError, ServerEvent, ServerOptions, StopHandle, Wakers, spawn, system_error};

/// Delay between two attempts to reach the leader at startup.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// A server that has not reached the leader after this long reports that it is waiting.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// Interval between checks for warnings and for expired connections.
const TICK: Duration = Duration::from_millis(100);

/// A page server that only stores shards of team checkpoints.
pub struct StoreServer {
    /// Declared before `directory`, so that it stops before the directory is unlocked.
    shards: ShardService,
    directory: StoreOnlyDirectory,
    peers: Peers,
    cluster: ClusterId,
    address: Address,
    remote: RemoteShards,
    events: EventReporter,
    stop: Arc<StopHandle>,
}

impl StoreServer {
    /// Opens `options.dir`, waits until the leader among the page servers `join` is reachable, and
    /// starts to report to it. The process can safely be killed while it waits.
    ///
    /// Stations and other stores connect to `options.address`, or else to the last address in
    /// `options.listen`. The options that concern the heap are ignored.
    ///
    /// # Errors
    /// Returns a [`ServerError`] if any of this fails, in particular if the directory belongs to
    /// another cluster. The shards on disk are unchanged.
    pub fn open(options: &ServerOptions, join: &Address) -> Result<Self, ServerError> {
        let address = options.address.as_ref().or(options.listen.last());
        let socket = address.and_then(|it| it.to_string().parse::<SocketAddr>().ok());
        let is_wildcard = socket.is_some_and(|it| it.ip().is_unspecified());
        let Some(address) = address.filter(|_| !is_wildcard) else {
            return Err(ServerError::Refused(
                "stations cannot connect to a wildcard address; --listen on one address of this \
                 machine, or advertise one with --address"
                    .into(),
            ));
        };
        for address in &options.listen {
            Listener::check_credentials(address, &options.credentials)?;
        }
        let (directory, stored) = StoreOnlyDirectory::open(&options.dir)?;
        let cluster = find_cluster(options, join)?;
        match stored {
            None => directory.set_cluster(cluster)?,
            Some(stored) if stored == cluster => {}
            // The leader of another cluster would order the deletion of all shards.
            Some(stored) => return Err(ServerError::wrong_cluster(&options.dir, stored, cluster)),
        }
        let wakers = Wakers::new()?;
        let mut peers = Peers::listen(options, cluster, &wakers)?;
        let voters = join.clone().into_vec();
        peers.role = ServerRole {
            servers: voters.iter().map(ToString::to_string).collect(),
            redirect: Some(None),
        };
        // With port 0, advertise the port that the operating system has assigned.
        let assigned = peers.addresses().pop();
        let assigned = assigned.filter(|_| address.to_string().ends_with(":0"));
        let address = assigned.unwrap_or_else(|| address.clone());
        let remote = RemoteShards::for_server(options, cluster, join);
        Ok(Self {
            shards: ShardService::start(
                options,
                &remote,
                address.to_string(),
                peers.snoop_cache(),
            )?,
            directory,
            peers,
            cluster,
            address,
            remote,
            events: EventReporter::default(),
            stop: Arc::new(StopHandle { wake: wakers.stop }),
        })
    }

    /// Returns the id of the cluster that this server belongs to.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the advertised address, which identifies this store in the cluster's status.
    #[must_use]
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Sets the callback for events of interest to an operator. It is called on the thread that
    /// calls [`run`](Self::run).
    pub fn on_event(&mut self, callback: impl FnMut(ServerEvent) + Send + 'static) {
        self.events.callback = Some(Box::new(callback));
    }

    /// Returns a handle through which other threads can stop the server.
    #[must_use]
    pub fn stop_handle(&self) -> Arc<StopHandle> {
        Arc::clone(&self.stop)
    }

    /// Serves shards until the server is stopped and no final backup needs it. It outlives any
    /// leader, and reports to the next.
    ///
    /// # Errors
    /// Returns a [`ServerError`] if the server can no longer wait for its sockets.
    pub fn run(mut self) -> Result<(), ServerError> {
        let mut events = Vec::new();
        let mut stopping = None;
        while !stopping.as_ref().is_some_and(JoinHandle::is_finished) {
            if self.peers.stopped {
                ignore_stop(&self.stop, &mut self.peers);
                if stopping.is_none() {
                    let remote = self.remote.clone();
                    let wait = move || await_final_backups(&remote, Instant::now());
                    let thread = spawn("plurix-stop", wait);
                    stopping = Some(thread.map_err(system_error("cannot start a thread"))?);
                }
            }
            self.peers.wait(TICK, &mut events)?;
            for (connection, kind) in events.drain(..) {
                if !matches!(kind, PeerEventKind::ShardClient) {
                    self.peers.close(connection);
                } else if let Some(connection) = self.peers.remove(connection) {
                    self.shards.serve(connection);
                }
            }
            self.peers.expire();
            while let Some(warning) = self.shards.take_warning() {
                self.events.emit(ServerEvent::Warning(warning));
            }
        }
        drop((self.shards, self.directory));
        self.peers.shut_down();
        Ok(())
    }
}

/// Waits until the leader among `join` accepts a connection, and returns its cluster id.
fn find_cluster(options: &ServerOptions, join: &Address) -> Result<ClusterId, ServerError> {
    let client = Client::new(&options.credentials, None, options.failure_timeout);
    let mut report_at = Some(Instant::now() + REPORT_AFTER);
    loop {
        match connect(join, &client) {
            Ok((_, cluster)) => return Ok(cluster),
            Err(error) if !error.is_transient() => {
                return Err(ServerError::IncompatiblePeer(error));
            }
            Err(error) if report_at.take_if(|at| *at <= Instant::now()).is_some() => {
                tracing::warn!(target: "plurix::progress", %error, "waiting for the leader");
            }
            Err(_) => thread::sleep(RETRY_INTERVAL),
        }
    }
}
