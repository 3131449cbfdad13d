//! Connections between the page servers of a replicated cluster.
//!
//! Each server dials every peer to which it has no connection, and retries with exponential
//! backoff. Two servers that dial each other simultaneously end up with two connections, which is
//! harmless. Each attempt runs on its own thread, because an unresponsive address blocks until the
//! timeout.
//!
//! A peer's process is known to have exited if a local connection to it closes, or if its address
//! refuses connections.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use plurix_net::handshake::{Client, ClientKind, ConnectError, Connected, connect_to};
use plurix_net::{Address, Credentials};
use plurix_protocol::ConnectionId;
use plurix_protocol::replication::Event;
use plurix_wire::handshake::Rejection;
use plurix_wire::message::replication::ToServer;
use plurix_wire::{ClusterId, ServerId};
use rustix::fd::OwnedFd;
use tracing::{debug, info, warn};

use crate::peers::Peers;
use crate::{ServerError, ServerOptions, spawn, wake};

/// Initial timeout of a connection attempt. It is short so that a link returns soon after a
/// partition heals.
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// Maximum timeout of a connection attempt. The timeout doubles while the peer accepts connections
/// but is too slow for the handshake.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(4);
/// Initial delay between two connection attempts. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(200);
/// Interval between heartbeats on each connection.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// A connection between hosts is closed after this many heartbeat intervals without a received
/// byte. Counting intervals instead of time keeps a stall of this process from being blamed on its
/// peers.
const SILENT_PERIODS_MAX: u32 = 6;

/// The address and the result of a finished connection attempt.
type DialResult = (String, Result<Connected, ConnectError>);

/// The dialing state for the address of another page server.
#[derive(Debug)]
struct Target {
    server: Option<ServerId>,
    /// The cluster of the server at this address, if the latest attempt found a different one.
    other_cluster: Option<ClusterId>,
    is_dialing: bool,
    retry_at: Instant,
    backoff: Duration,
    timeout: Duration,
}

#[derive(Debug, Default)]
struct Link {
    server: Option<ServerId>,
    /// The address that `server` has announced.
    address: String,
    /// Bytes received as of the previous heartbeat.
    received: u64,
    silent_periods: u32,
    is_rejected: bool,
}

/// Maintains a connection to every other page server.
pub(crate) struct ReplicaLinks {
    own_address: String,
    id: ServerId,
    cluster: ClusterId,
    credentials: Credentials,
    targets: BTreeMap<String, Target>,
    links: BTreeMap<ConnectionId, Link>,
    /// The addresses that have announced an id which was already in use, with that id.
    duplicates: BTreeMap<String, ServerId>,
    dialed: Receiver<DialResult>,
    dialer: Sender<DialResult>,
    wake: Arc<OwnedFd>,
    last_heartbeat: Instant,
}

impl ReplicaLinks {
    /// Creates an instance that will connect to `options.servers`. `wake` is signaled whenever a
    /// connection attempt finishes.
    pub(super) fn new(
        own_address: String,
        id: ServerId,
        cluster: ClusterId,
        options: &ServerOptions,
        wake: Arc<OwnedFd>,
    ) -> Self {
        let (dialer, dialed) = channel();
        let mut links = Self {
            own_address,
            id,
            cluster,
            credentials: options.credentials.clone(),
            targets: BTreeMap::new(),
            links: BTreeMap::new(),
            duplicates: BTreeMap::new(),
            dialed,
            dialer,
            wake,
            last_heartbeat: Instant::now(),
        };
        links.add_targets(&options.servers);
        links
    }

    /// Adds addresses of page servers to stay connected to.
    pub(super) fn add_targets(&mut self, addresses: impl IntoIterator<Item = impl ToString>) {
        let addresses = addresses.into_iter().map(|address| address.to_string());
        for address in addresses.filter(|address| *address != self.own_address) {
            self.targets.entry(address).or_insert_with(|| Target {
                server: None,
                other_cluster: None,
                is_dialing: false,
                retry_at: Instant::now(),
                backoff: BACKOFF_MIN,
                timeout: CONNECT_TIMEOUT_MIN,
            });
        }
    }

    /// Returns the most recent connection to `server`.
    fn connection(&self, server: ServerId) -> Option<ConnectionId> {
        let mut links = self.links.iter().rev();
        let link = links.find(|(_, link)| link.server == Some(server));
        link.map(|(id, _)| *id)
    }

    /// Sends `message` to `server`, or drops it if there is no connection.
    pub(crate) fn send(&self, peers: &mut Peers, server: ServerId, message: &ToServer) {
        if message.is_election() {
            debug!(target: "plurix::server", to = %server, ?message, "election message");
        }
        if let Some(connection) = self.connection(server) {
            peers.send(connection, message);
        }
    }

    /// Sends `message` on all connections.
    pub(crate) fn broadcast(&self, peers: &mut Peers, message: &ToServer) {
        for connection in self.links.keys() {
            peers.send(*connection, message);
        }
    }

    fn send_hello(&mut self, peers: &mut Peers, connection: ConnectionId) {
        let hello = ToServer::Hello {
            id: self.id,
            address: self.own_address.clone(),
        };
        peers.send(connection, &hello);
        self.links.insert(connection, Link::default());
    }

    /// Handles a message from another page server. Returns the event for the replica, if any.
    pub(super) fn handle_message(
        &mut self,
        peers: &mut Peers,
        connection: ConnectionId,
        message: ToServer,
    ) -> Option<Event> {
        if !self.links.contains_key(&connection) {
            self.send_hello(peers, connection);
        }
        let link = self.links.get(&connection)?;
        if message.is_election() {
            debug!(target: "plurix::server", from = ?link.server, ?message, "election message");
        }
        let ToServer::Hello { id, address } = message else {
            return link.server.map(|server| Event::Message(server, message));
        };
        if self.is_duplicate(id, &address) {
            if self.duplicates.insert(address.clone(), id).is_none() {
                warn!(target: "plurix::progress", %id, address, "ignoring a page server whose id is in use at another address");
            }
            // Keep the connection until `poll`, so that the peer receives this server's `Hello`.
            self.links.get_mut(&connection)?.is_rejected = true;
            return None;
        }
        let link = self.links.get_mut(&connection)?;
        (link.server, link.address) = (Some(id), address.clone());
        info!(target: "plurix::server", %id, address, "connected to page server");
        self.add_targets([&address]);
        if let Some(target) = self.targets.get_mut(&address) {
            (target.server, target.backoff) = (Some(id), BACKOFF_MIN);
        }
        let server = id;
        Some(Event::Connected { server, address })
    }

    /// Whether this server or a connected one has the id `id` at another address than `address`.
    fn is_duplicate(&self, id: ServerId, address: &str) -> bool {
        let linked = self.links.values().map(|it| (it.server, &it.address));
        let mut known = linked.chain([(Some(self.id), &self.own_address)]);
        known.any(|(server, known)| server == Some(id) && known != address)
    }

    /// Fails if another server has this server's id, or if most of `options.servers` belong to
    /// another cluster.
    pub(super) fn check_identity(&self, options: &ServerOptions) -> Result<(), ServerError> {
        if let Some((address, _)) = self.duplicates.iter().find(|(_, id)| **id == self.id) {
            return Err(ServerError::other_member(&options.dir, address));
        }
        let other_cluster = |it: &Address| self.targets.get(&it.to_string())?.other_cluster;
        let mut others = options.servers.iter().filter_map(other_cluster);
        match others.nth(options.servers.len() / 2) {
            Some(joined) => Err(ServerError::wrong_cluster(
                &options.dir,
                self.cluster,
                joined,
            )),
            None => Ok(()),
        }
    }

    /// Handles a closed connection. Returns an event for the replica if it was the last connection
    /// to that server.
    pub(super) fn on_closed(
        &mut self,
        connection: ConnectionId,
        process_exited: bool,
    ) -> Option<Event> {
        let server = self.links.remove(&connection)?.server?;
        if self.connection(server).is_some() {
            return None;
        }
        warn!(target: "plurix::server", %server, process_exited, "lost connection to page server");
        let mut targets = self.targets.values_mut();
        if let Some(target) = targets.find(|target| target.server == Some(server)) {
            (target.retry_at, target.backoff) = (Instant::now(), BACKOFF_MIN);
        }
        Some(Event::Disconnected {
            server,
            process_exited,
        })
    }

    /// Returns a `Connected` event for each connected server, to initialize a restarted replica.
    pub(super) fn connected_events(&self) -> Vec<Event> {
        let targets = self.targets.iter();
        let linked = targets.filter_map(|(address, target)| {
            let server = target.server?;
            self.connection(server)?;
            let address = address.clone();
            Some(Event::Connected { server, address })
        });
        linked.collect()
    }

    /// Returns the address of `server`, if known.
    pub(super) fn address(&self, server: ServerId) -> Option<&str> {
        let mut targets = self.targets.iter();
        let target = targets.find(|(_, target)| target.server == Some(server));
        target.map(|(address, _)| address.as_str())
    }

    /// Returns the targets that have neither a connection nor a pending connection attempt.
    fn disconnected(&self) -> impl Iterator<Item = (&String, &Target)> {
        self.targets.iter().filter(|(_, target)| {
            let connection = target.server.and_then(|server| self.connection(server));
            connection.is_none() && !target.is_dialing
        })
    }

    /// Returns when [`poll`](Self::poll) must be called next.
    pub(super) fn next_timeout(&self) -> Instant {
        let retries = self.disconnected().map(|(_, target)| target.retry_at);
        retries.fold(self.last_heartbeat + HEARTBEAT_INTERVAL, Instant::min)
    }

    /// Dials disconnected servers, sends heartbeats and closes silent connections. Returns the
    /// resulting events for the replica.
    pub(super) fn poll(&mut self, peers: &mut Peers) -> Vec<Event> {
        let mut events = Vec::new();
        while let Ok((address, connected)) = self.dialed.try_recv() {
            events.extend(self.on_dialed(peers, &address, connected));
        }
        let now = Instant::now();
        let due = self.disconnected().filter(|(_, it)| it.retry_at <= now);
        let due: Vec<_> = due.map(|(address, _)| address.clone()).collect();
        due.into_iter().for_each(|address| self.dial(address));
        if now.duration_since(self.last_heartbeat) >= HEARTBEAT_INTERVAL {
            self.last_heartbeat = now;
            self.broadcast(peers, &ToServer::Heartbeat);
            let mut silent = Vec::new();
            for (id, link) in &mut self.links {
                let received = peers.traffic(*id).map_or(0, |(_, it)| it.received);
                link.silent_periods = link.silent_periods.saturating_add(1);
                if std::mem::replace(&mut link.received, received) != received {
                    link.silent_periods = 0;
                }
                // A local connection also expires if its peer has sent no `Hello`, because a server
                // that is still starting completes handshakes but then ignores the connection.
                let may_expire = peers.is_remote(*id) || link.server.is_none();
                if link.is_rejected || (may_expire && link.silent_periods >= SILENT_PERIODS_MAX) {
                    silent.push(*id);
                }
            }
            for connection in silent {
                peers.remove(connection);
                events.extend(self.on_closed(connection, false));
            }
        }
        events
    }

    fn dial(&mut self, address: String) {
        let target = self.targets.get_mut(&address).expect("the target is known");
        let (timeout, credentials) = (target.timeout, self.credentials.clone());
        let (cluster, dialer, wake_up) = (self.cluster, self.dialer.clone(), self.wake.clone());
        let attempt = move || {
            let connected = connect_with_timeout(&address, &credentials, Some(cluster), timeout);
            // The receiver has been dropped if the server has shut down.
            let _ = dialer.send((address, connected));
            wake(&wake_up);
        };
        target.is_dialing = spawn("plurix-dial", attempt).is_ok();
        target.retry_at = Instant::now() + target.backoff;
    }

    fn on_dialed(
        &mut self,
        peers: &mut Peers,
        address: &str,
        connected: Result<Connected, ConnectError>,
    ) -> Option<Event> {
        let target = self.targets.get_mut(address)?;
        target.is_dialing = false;
        target.retry_at = Instant::now() + target.backoff;
        target.backoff = (target.backoff * 2).min(BACKOFF_MAX);
        target.other_cluster = match connected {
            Err(ConnectError::Rejected {
                reason: Rejection::WrongCluster(cluster),
                ..
            }) => Some(cluster),
            _ => None,
        };
        target.timeout = match connected {
            Err(ConnectError::TimedOut(_)) => (target.timeout * 2).min(CONNECT_TIMEOUT_MAX),
            _ => CONNECT_TIMEOUT_MIN,
        };
        match connected {
            Ok(connected) if connected.cluster != ClusterId::default() => {
                let connection = peers.register(connected.connection).ok()?;
                self.send_hello(peers, connection);
                None
            }
            // Drop the connection, because the peer has no heap yet. It will request a snapshot
            // itself.
            Ok(_) => None,
            Err(error) => {
                let server = target.server?;
                let is_disconnected = self.connection(server).is_none();
                let process_exited = is_refused(&error) && is_disconnected;
                process_exited.then_some(Event::Disconnected {
                    server,
                    process_exited,
                })
            }
        }
    }
}

/// Connects to the page server at `address`, whichever cluster it belongs to.
pub(super) fn connect(address: &str, credentials: &Credentials) -> Result<Connected, ConnectError> {
    connect_with_timeout(address, credentials, None, CONNECT_TIMEOUT_MAX / 2)
}

fn connect_with_timeout(
    address: &str,
    credentials: &Credentials,
    cluster: Option<ClusterId>,
    timeout: Duration,
) -> Result<Connected, ConnectError> {
    let parsed: Address = address.parse().map_err(|_| {
        let source = std::io::Error::new(ErrorKind::InvalidInput, "invalid address");
        let address = Address::Tcp(address.to_owned());
        ConnectError::Unreachable { address, source }
    })?;
    let client = Client {
        credentials,
        cluster,
        shm_transport: true,
        timeout,
    };
    connect_to(&parsed, &client, ClientKind::Server)
}

/// Returns whether `error` shows that no process is listening at the address.
fn is_refused(error: &ConnectError) -> bool {
    let kinds = [ErrorKind::ConnectionRefused, ErrorKind::NotFound];
    matches!(error, ConnectError::Unreachable { source, .. } if kinds.contains(&source.kind()))
}
