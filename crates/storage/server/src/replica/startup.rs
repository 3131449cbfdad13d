//! Startup of a replicated page server: obtaining a heap and joining the cluster.
//!
//! ```text
//!   no local heap ─┬─ a peer has one ─────────────────► snapshot transfer ─┐
//!                  └─ no peer has one, lowest address ─► create a heap ────┴─► follower ─► voter
//! ```
//!
//! A new cluster is created only after all of its servers have reported that they have no heap. A
//! server that has lost its disk therefore never replaces the cluster's heap with an empty one.

use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use plurix_net::Address;
use plurix_net::handshake::ServerRole;
use plurix_protocol::Time;
use plurix_protocol::replication::Settings as ReplicaSettings;
use plurix_store::{install_snapshot, mark_recovering, remove_heap};
use plurix_wire::server_membership::Servers;
use plurix_wire::{ClusterId, ServerId};
use rustix::fd::OwnedFd;
use tracing::{info, warn};

use super::links::connect;
use super::snapshot_transfer::{FetchOutcome, fetch};
use crate::core::{Core, ReplicaConfig};
use crate::peers::{PeerEventKind, Peers};
use crate::{
    OpenedHeap, PAGES_PER_ITERATION, ServerError, ServerOptions, StartupInfo, Wakers, checkpoints,
    leader_settings, open_store, span, spawn, system_error,
};

/// Initial and maximum delay before the other servers are probed again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The longest pause after a failed snapshot transfer.
const TRANSFER_PAUSE_MAX: Duration = Duration::from_secs(2);

/// The state of a replicated page server that is determined before its store is opened.
#[derive(Debug, Clone)]
pub(super) struct Bootstrap {
    /// The address at which the other servers reach this one.
    pub(super) own_address: String,
    /// Addresses of all page servers, including this one.
    pub(super) servers: Vec<String>,
    /// Whether this server bootstraps the cluster: no other server has its heap yet.
    is_founder: bool,
    /// Cluster id and size of the empty heap to create, if the leader has no checkpoint to send.
    new_heap: Option<(ClusterId, u64)>,
    /// Number of consecutive snapshot transfers that have failed.
    failed_transfers: u32,
}

/// Returns this server's entry in `options.servers`: the configured address if there is one, or
/// else an entry that this server listens on.
fn own_address(options: &ServerOptions) -> Result<String, ServerError> {
    let find = |is_own: &dyn Fn(&Address) -> bool| options.servers.iter().find(|it| is_own(it));
    let own = match &options.address {
        Some(own) => find(&|server| server == own),
        None => find(&|server| options.listen.contains(server))
            .or_else(|| find(&|server| matches_wildcard_listener(server, options))),
    };
    Ok(own.ok_or(ServerError::OwnAddressUnknown)?.to_string())
}

/// Fails if the directory, which holds `id` and `members`, is that of another server in
/// `options.servers`. A server may move only if its previous address is no longer listed.
pub(super) fn check_member(
    options: &ServerOptions,
    (id, own_address): (ServerId, &str),
    members: &Servers,
) -> Result<(), ServerError> {
    let recorded = members.get(id).map(|it| &it.address);
    let mut listed = options.servers.iter().map(ToString::to_string);
    match listed.find(|it| it != own_address && Some(it) == recorded) {
        Some(member) => Err(ServerError::other_member(&options.dir, &member)),
        None => Ok(()),
    }
}

/// Returns whether `server` is a local address whose port this server has bound on all interfaces.
fn matches_wildcard_listener(server: &Address, options: &ServerOptions) -> bool {
    let Address::Tcp(text) = server else {
        return false;
    };
    let port = text.rsplit(':').next();
    let listens = options.listen.iter().any(|listen| {
        let Address::Tcp(listen) = listen else {
            return false;
        };
        let address = listen.parse::<std::net::SocketAddr>();
        let is_all = address.is_ok_and(|address| address.ip().is_unspecified());
        is_all && listen.rsplit(':').next() == port
    });
    listens && is_local_address(text)
}

/// Returns whether an address belongs to this host, by trying to bind it.
fn is_local_address(text: &str) -> bool {
    let resolved = std::net::ToSocketAddrs::to_socket_addrs(text);
    let is_local_address =
        |address: std::net::SocketAddr| std::net::UdpSocket::bind((address.ip(), 0)).is_ok();
    resolved.is_ok_and(|mut addresses| addresses.any(is_local_address))
}

/// Returns the only address in `servers` that belongs to this host.
pub(crate) fn address_of_this_host(servers: &[Address]) -> Result<Address, ServerError> {
    let is_own = |server: &&Address| matches!(server, Address::Tcp(text) if is_local_address(text));
    let mut own = servers.iter().filter(is_own);
    match (own.next(), own.next()) {
        (Some(own), None) => Ok(own.clone()),
        _ => Err(ServerError::OwnAddressUnknown),
    }
}

impl Bootstrap {
    /// Blocks until the directory contains a heap, or the parameters of a new heap are known.
    /// Meanwhile, handshakes report that this server has no heap.
    pub(super) fn run(options: &ServerOptions, peers: &mut Peers) -> Result<Self, ServerError> {
        let own = own_address(options)?;
        let servers: Vec<_> = options.servers.iter().map(ToString::to_string).collect();
        install_snapshot(&options.dir, random_server_id()?)
            .map_err(system_error("cannot install the received snapshot"))?;
        let has_heap = options.dir.join("cluster").exists();
        let has_hard_state = options.dir.join(plurix_store::HARD_STATE_FILE).exists();
        let mut bootstrap = Self {
            own_address: own,
            is_founder: has_heap && !has_hard_state,
            servers,
            new_heap: None,
            failed_transfers: 0,
        };
        peers.role = ServerRole {
            servers: bootstrap.servers.clone(),
            redirect: Some(None),
        };
        if !has_heap {
            // A server that has Raft hard state but no heap was a cluster member and lost its heap.
            // It must fetch the heap from the other servers instead of creating a new cluster.
            bootstrap.acquire_heap(options, peers, !has_hard_state)?;
        } else if bootstrap.is_founder {
            bootstrap.check_no_peer_has_heap(options)?;
            reset_membership(options)?;
        }
        Ok(bootstrap)
    }

    /// Replaces a corrupt local heap with a snapshot from another server, and returns a description
    /// of the corruption.
    ///
    /// Returns `damaged` itself if that error does not indicate corruption, or if no other server
    /// can have the heap. During the repair, handshakes report that this server has a heap, so that
    /// no peer creates a new cluster.
    pub(super) fn repair(
        &mut self,
        options: &ServerOptions,
        peers: &mut Peers,
        damaged: ServerError,
    ) -> Result<String, ServerError> {
        let is_damage = match &damaged {
            ServerError::Store(error) => error.is_damage(),
            ServerError::Unreadable(_) => true,
            _ => false,
        };
        let found = checkpoints::inspect(&options.dir).ok();
        let (true, Some(found)) = (is_damage, found) else {
            return Err(damaged);
        };
        if !mark_recovering(&options.dir)? {
            return Err(damaged);
        }
        warn!(target: "plurix::server", %damaged, "local heap is damaged; requesting a snapshot");
        peers.set_cluster(found.cluster());
        self.acquire_heap(options, peers, false)?;
        Ok(damaged.to_string())
    }

    /// Probes the other servers until a snapshot has been received or, if `may_create` is set,
    /// until this server turns out to be the one that creates the cluster.
    fn acquire_heap(
        &mut self,
        options: &ServerOptions,
        peers: &mut Peers,
        may_create: bool,
    ) -> Result<(), ServerError> {
        let start = Instant::now();
        while !self.probe_peers(options, peers, may_create)? {
            let backoff = (start.elapsed() / 8).clamp(RETRY_INTERVAL, RETRY_INTERVAL_MAX);
            pause(peers, backoff)?;
        }
        if self.new_heap.is_some() {
            // Start from an empty directory, because the leader will replicate its WAL from the
            // first record.
            remove_heap(&options.dir).map_err(system_error("cannot remove the damaged heap"))?;
        }
        Ok(())
    }

    /// Returns the addresses of the other page servers.
    fn others(&self) -> impl Iterator<Item = &String> {
        self.servers.iter().filter(|it| **it != self.own_address)
    }

    /// Fails if another server has a heap, because bootstrapping a cluster from the local heap
    /// would then create a second one.
    fn check_no_peer_has_heap(&self, options: &ServerOptions) -> Result<(), ServerError> {
        for server in self.others() {
            let result = connect(server, &options.credentials);
            if result.is_ok_and(|connected| connected.cluster != ClusterId::default()) {
                return Err(ServerError::Refused(format!(
                    "the page server at {server} already has a heap, and the local heap is not a \
                     replica of it; start with an empty directory to receive a snapshot"
                )));
            }
        }
        Ok(())
    }

    /// Probes all other servers concurrently, and fetches a snapshot from the first one that has a
    /// heap. Returns whether the search is complete.
    fn probe_peers(
        &mut self,
        options: &ServerOptions,
        peers: &mut Peers,
        may_create: bool,
    ) -> Result<bool, ServerError> {
        let others = self.others().count();
        let (sender, receiver) = channel();
        for server in self.others().cloned() {
            let (sender, credentials) = (sender.clone(), options.credentials.clone());
            let probe = move || {
                let result = connect(&server, &credentials);
                // Ignore a send error: the receiver is dropped once another server has answered.
                let _ = sender.send((server, result.map(|connected| connected.cluster)));
            };
            spawn("plurix-dial", probe).map_err(system_error("cannot start a thread"))?;
        }
        drop(sender);
        let (mut empty, mut answers) = (0, 0);
        while answers < others {
            serve_handshakes(peers, Duration::from_millis(2))?;
            while let Ok((server, cluster)) = receiver.try_recv() {
                answers += 1;
                match cluster {
                    Ok(cluster) if cluster != ClusterId::default() => {
                        return Ok(self.fetch_snapshot(options, server));
                    }
                    Ok(_) => empty += 1,
                    Err(error) if !error.is_transient() => {
                        return Err(ServerError::IncompatiblePeer(error));
                    }
                    Err(_) => {}
                }
            }
        }
        let are_empty = empty == others;
        self.is_founder =
            may_create && are_empty && self.servers.iter().min() == Some(&self.own_address);
        Ok(self.is_founder)
    }

    /// Fetches a snapshot from `server`, following redirects to the leader. Returns whether it
    /// succeeded.
    fn fetch_snapshot(&mut self, options: &ServerOptions, server: String) -> bool {
        let mut source = Some(server);
        // Follow several redirects, because the leader may change in the meantime.
        for _ in 0..self.servers.len() {
            let Some(server) = source.take() else {
                break;
            };
            info!(target: "plurix::server", server, "requesting a snapshot");
            let failures = std::mem::take(&mut self.failed_transfers);
            match fetch(&server, options) {
                Ok(FetchOutcome::Installed) => return true,
                Ok(FetchOutcome::Empty(cluster, heap_bytes)) => {
                    self.new_heap = Some((cluster, heap_bytes));
                    return true;
                }
                Ok(FetchOutcome::NotLeader(leader)) => source = leader,
                Err(error) => {
                    self.failed_transfers = failures.saturating_add(1);
                    self.back_off(&server, &error);
                }
            }
        }
        false
    }

    /// Pauses after a failed snapshot transfer, and reports the cause at growing intervals.
    fn back_off(&self, server: &str, error: &ServerError) {
        let attempts = self.failed_transfers;
        // A single failure is normal, for example when the leader changes.
        if attempts > 1 && attempts.is_power_of_two() {
            warn!(target: "plurix::progress", server, attempts, %error, "snapshot transfer failed; retrying");
        }
        let pause = RETRY_INTERVAL.saturating_mul(2u32.saturating_pow(attempts - 1));
        std::thread::sleep(pause.min(TRANSFER_PAUSE_MAX));
    }

    /// Opens the store, replays the WAL and starts as a follower.
    pub(super) fn open_as_follower(
        &self,
        options: &ServerOptions,
        synced: &Arc<OwnedFd>,
        now: Time,
    ) -> Result<OpenedHeap, ServerError> {
        let mut options = options.clone();
        if let Some((_, heap_bytes)) = self.new_heap {
            options.heap_bytes = Some(heap_bytes);
        }
        let cluster = self.new_heap.map(|(cluster, _)| cluster);
        let (mut store, heap_bytes, is_reduced) = open_store(&options, synced, cluster)?;
        let started = Instant::now();
        let base = store.base().clone();
        let load_time = started.elapsed();
        let config = ReplicaConfig {
            id: random_server_id()?,
            address: self.own_address.clone(),
            servers: self.servers.clone(),
            is_founder: self.is_founder,
            settings: ReplicaSettings::with_election_timeout(span(options.election_timeout)),
        };
        let settings = leader_settings(&options, heap_bytes);
        let (core, recovered) = Core::join(store, settings, PAGES_PER_ITERATION, now, config)?;
        let size = (heap_bytes, is_reduced);
        let info = StartupInfo::new(&core, base, recovered, size, started, load_time);
        Ok((core, info))
    }

    /// Replaces the local heap with a snapshot from the server at `address`.
    pub(super) fn replace_with_snapshot(&mut self, options: &ServerOptions, address: &str) {
        // Ignore a failed transfer. The local WAL then remains outdated, which causes another
        // snapshot request.
        self.fetch_snapshot(options, address.to_owned());
        self.new_heap = None;
    }
}

/// Briefly leads the heap in standalone mode, which clears its list of page servers.
///
/// Called before a cluster is bootstrapped from an existing heap, which may have been copied from a
/// cluster with different members.
fn reset_membership(options: &ServerOptions) -> Result<(), ServerError> {
    let mut standalone = options.clone();
    standalone.servers.clear();
    let wakers = Wakers::new()?;
    let (store, heap_bytes, _) = open_store(&standalone, &wakers.synced, None)?;
    let settings = leader_settings(&standalone, heap_bytes);
    let mut core = Core::open(store, settings, PAGES_PER_ITERATION)?;
    core.replay(|_| {})?;
    core.start_term(Time(0))?;
    core.close(Time(0))
}

/// Generates the id of a new page server.
pub(super) fn random_server_id() -> Result<ServerId, ServerError> {
    let id = getrandom::u64().map_err(std::io::Error::other);
    id.map(ServerId)
        .map_err(system_error("cannot generate a server id"))
}

/// Waits for `duration`, and serves incoming handshakes meanwhile.
fn pause(peers: &mut Peers, duration: Duration) -> Result<(), ServerError> {
    let end = Instant::now() + duration;
    while Instant::now() < end {
        serve_handshakes(peers, duration)?;
    }
    Ok(())
}

/// Serves incoming handshakes for at most `limit`.
fn serve_handshakes(peers: &mut Peers, limit: Duration) -> Result<(), ServerError> {
    let mut events = Vec::new();
    peers.wait(limit, &mut events)?;
    for (connection, kind) in events {
        if matches!(kind, PeerEventKind::ShardClient) {
            peers.remove(connection);
        }
    }
    peers.expire();
    if peers.stopped {
        return Err(ServerError::Stopped);
    }
    Ok(())
}
