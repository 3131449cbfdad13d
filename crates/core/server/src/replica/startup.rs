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
use plurix_wire::{ClusterId, ServerId};
use rustix::fd::OwnedFd;
use tracing::{info, warn};

use super::links::connect;
use super::snapshot_transfer::{FetchOutcome, fetch};
use crate::core::{Core, ReplicaConfig};
use crate::peers::Peers;
use crate::{
    IntoSpan as _, OpenedHeap, PAGES_PER_ITERATION, ServerError, ServerOptions, Wakers,
    checkpoints, leader_settings, open_store, system_error,
};

/// Delay before the other servers are probed again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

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
pub(super) fn own_address(options: &ServerOptions) -> Result<String, ServerError> {
    if let Some(own) = &options.address {
        let found = options.servers.iter().find(|server| *server == own);
        return found
            .map(ToString::to_string)
            .ok_or(ServerError::OwnAddressUnknown);
    }
    let is_own = |server: &&Address| options.listen.contains(server);
    let own = options.servers.iter().find(is_own);
    let own = own.or_else(|| {
        options
            .servers
            .iter()
            .find(|server| matches_wildcard_listener(server, options))
    });
    own.map(ToString::to_string)
        .ok_or(ServerError::OwnAddressUnknown)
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
    let is_own = |server: &&Address| match server {
        Address::Tcp(text) => is_local_address(text),
        _ => false,
    };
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
        let mut bootstrap = Self {
            own_address: own,
            is_founder: has_heap && !options.dir.join(plurix_store::HARD_STATE_FILE).exists(),
            servers,
            new_heap: None,
            failed_transfers: 0,
        };
        peers.set_role(ServerRole {
            servers: bootstrap.servers.clone(),
            redirect: Some(None),
            is_witness: false,
        });
        if !has_heap {
            // A server with a hard state once had a heap, which the other servers still have.
            let may_create = !options.dir.join(plurix_store::HARD_STATE_FILE).exists();
            bootstrap.acquire_heap(options, peers, may_create)?;
        } else if bootstrap.is_founder {
            bootstrap.check_no_peer_has_heap(options)?;
            reset_membership(options)?;
        }
        Ok(bootstrap)
    }

    /// Replaces a damaged local heap with a snapshot from another server, and returns a description
    /// of the damage.
    ///
    /// Returns `damaged` itself if that error does not indicate damage, or if no other server can
    /// have the heap. During the repair, handshakes report that this server has a heap, so that no
    /// peer creates a new cluster.
    pub(super) fn repair(
        &mut self,
        options: &ServerOptions,
        peers: &mut Peers,
        damaged: ServerError,
    ) -> Result<String, ServerError> {
        let is_damage = match &damaged {
            ServerError::Replay(error) => error.is_damage(),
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
        while !self.probe_peers(options, peers, may_create)? {
            let pause = Instant::now() + RETRY_INTERVAL;
            while Instant::now() < pause {
                serve_handshakes(peers, RETRY_INTERVAL)?;
            }
        }
        if self.new_heap.is_some() {
            // The cluster's whole heap is still in the leader's WAL, so any local remains are
            // useless.
            remove_heap(&options.dir).map_err(system_error("cannot remove the damaged heap"))?;
        }
        Ok(())
    }

    /// Fails if another server has a heap, because bootstrapping a cluster from the local heap
    /// would then create a second one.
    fn check_no_peer_has_heap(&self, options: &ServerOptions) -> Result<(), ServerError> {
        for server in self
            .servers
            .iter()
            .filter(|server| **server != self.own_address)
        {
            let result = connect(server, &options.credentials, None);
            if result.is_ok_and(|connected| connected.cluster != ClusterId::default()) {
                return Err(ServerError::ConflictingHeap(server.clone()));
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
        let peer_addresses = self
            .servers
            .iter()
            .filter(|server| **server != self.own_address);
        let peer_addresses: Vec<String> = peer_addresses.cloned().collect();
        let (sender, receiver) = channel();
        for server in peer_addresses.clone() {
            let (sender, credentials) = (sender.clone(), options.credentials.clone());
            let probe = move || {
                let result = connect(&server, &credentials, None);
                // The receiver has been dropped if another server has already answered.
                let _ = sender.send((server, result.map(|connected| connected.cluster)));
            };
            let thread = std::thread::Builder::new().name("plurix-dial".to_owned());
            thread
                .spawn(probe)
                .map_err(system_error("cannot start a thread"))?;
        }
        drop(sender);
        let (mut empty, mut answers) = (0, 0);
        while answers < peer_addresses.len() {
            serve_handshakes(peers, Duration::from_millis(2))?;
            while let Ok((server, cluster)) = receiver.try_recv() {
                answers += 1;
                match cluster {
                    Ok(cluster) if cluster != ClusterId::default() => {
                        return self.fetch_snapshot(options, server);
                    }
                    Ok(_) => empty += 1,
                    Err(error) if !error.is_transient() => {
                        return Err(ServerError::IncompatiblePeer(error));
                    }
                    Err(_) => {}
                }
            }
        }
        let are_empty = empty == peer_addresses.len();
        self.is_founder =
            may_create && are_empty && self.servers.iter().min() == Some(&self.own_address);
        Ok(self.is_founder)
    }

    /// Fetches a snapshot from `server`, following redirects to the leader. Returns whether it
    /// succeeded.
    fn fetch_snapshot(
        &mut self,
        options: &ServerOptions,
        server: String,
    ) -> Result<bool, ServerError> {
        let mut source = Some(server);
        // Redirects can form a chain, because the leader may have changed.
        for _ in 0..self.servers.len() {
            let Some(server) = source.take() else {
                break;
            };
            info!(target: "plurix::server", server, "requesting a snapshot");
            let (credentials, dir) = (&options.credentials, &options.dir);
            let fetched = fetch(&server, credentials, dir, options.segment_bytes);
            self.failed_transfers = if fetched.is_ok() {
                0
            } else {
                self.failed_transfers.saturating_add(1)
            };
            match fetched {
                Ok(FetchOutcome::Installed) => return Ok(true),
                Ok(FetchOutcome::Empty {
                    cluster,
                    heap_bytes,
                }) => {
                    self.new_heap = Some((cluster, heap_bytes));
                    return Ok(true);
                }
                Ok(FetchOutcome::NotLeader(leader)) => source = leader,
                Err(error) => self.back_off(&server, &error),
            }
        }
        Ok(false)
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
        let opened = open_store(&options, synced, cluster)?;
        let (mut store, heap_bytes, heap_size_reduced) = opened;
        let started = Instant::now();
        let base = store.base().clone();
        let load_time = started.elapsed();
        let config = ReplicaConfig {
            id: random_server_id()?,
            address: self.own_address.clone(),
            servers: self.servers.clone(),
            is_founder: self.is_founder,
            is_witness: false,
            settings: ReplicaSettings::with_election_timeout(options.election_timeout.into_span()),
        };
        let settings = leader_settings(&options, heap_bytes);
        let (core, recovered) = Core::join(store, settings, PAGES_PER_ITERATION, now, config)?;
        Ok(OpenedHeap {
            core,
            recovered,
            base,
            heap_bytes,
            heap_size_reduced,
            load_time,
            replay_time: started.elapsed(),
        })
    }

    /// Replaces the local heap with a snapshot from the server at `address`.
    pub(super) fn replace_with_snapshot(&mut self, options: &ServerOptions, address: &str) {
        // If the transfer fails, the outdated local WAL triggers another attempt.
        let copied = self.fetch_snapshot(options, address.to_owned());
        self.new_heap = None;
        if let Err(error) = copied {
            info!(target: "plurix::server", %error, "no snapshot received; keeping the local heap");
        }
    }
}

/// Briefly leads the heap in standalone mode, which clears its list of page servers.
///
/// Called before a cluster is bootstrapped from an existing heap, which may have been copied from a
/// cluster with different members.
fn reset_membership(options: &ServerOptions) -> Result<(), ServerError> {
    let mut standalone = options.clone();
    standalone.servers.clear();
    let wakers = Wakers::new().map_err(system_error("cannot create an eventfd"))?;
    let (store, heap_bytes, _) = open_store(&standalone, &wakers.synced, None)?;
    let mut core = Core::open(
        store,
        leader_settings(&standalone, heap_bytes),
        PAGES_PER_ITERATION,
    )?;
    core.replay(|_| {})?;
    core.start_term(Time(0))?;
    core.close(Time(0))
}

/// Generates the id of a new page server.
pub(super) fn random_server_id() -> Result<ServerId, ServerError> {
    let mut id = [0; 8];
    let filled = getrandom::fill(&mut id).map_err(std::io::Error::other);
    filled.map_err(system_error("cannot generate a server id"))?;
    Ok(ServerId(u64::from_ne_bytes(id)))
}

/// Serves incoming handshakes for at most `limit`.
pub(super) fn serve_handshakes(peers: &mut Peers, limit: Duration) -> Result<(), ServerError> {
    let mut events = Vec::new();
    peers.wait(limit, &mut events)?;
    peers.expire();
    if peers.stopped {
        return Err(ServerError::Stopped);
    }
    Ok(())
}
