//! One of several page servers: how it finds its place among them, and how it begins anew.
//!
//! ```text
//!   no heap here ─┬─ somebody has one ──────────────► a copy of it ──┐
//!                 └─ nobody has, and this is the first ─► a new one ─┴─► follows ──► counts, and may lead
//! ```
//!
//! A cluster is founded only when all its servers have said that they have no heap. So one that has lost its disk
//! never takes the place of the others' heap with an empty one.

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

use super::core::{Core, ReplicaConfig};
use super::peers::Peers;
use super::replica_links::connect;
use super::snapshot_transfer::{FetchOutcome, fetch};
use super::{
    IntoSpan as _, OpenedHeap, PAGES_PER_ITERATION, ServerError, ServerOptions, Wakers,
    checkpoints, leader_settings, open_store, system_error,
};

/// The pause before the other servers are asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The longest pause after a failed snapshot transfer.
const TRANSFER_PAUSE_MAX: Duration = Duration::from_secs(2);

/// What a page server among others knows before it opens its store.
#[derive(Debug, Clone)]
pub(super) struct Bootstrap {
    /// Where the others reach it.
    pub(super) own_address: String,
    /// All of them.
    pub(super) servers: Vec<String>,
    /// Its heap is the cluster's, and nobody else has it yet.
    is_founder: bool,
    /// What the heap is to be, if there is none here.
    new_heap: Option<(ClusterId, u64)>,
    /// Number of consecutive snapshot transfers that have failed.
    failed_transfers: u32,
}

/// Which of the servers this one is: the one at an address that it listens on, unless it was told.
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

/// Whether a server that listens on all addresses, with the same port, is reached there.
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

/// Whether an address is this machine's: there it can be bound.
fn is_local_address(text: &str) -> bool {
    let resolved = std::net::ToSocketAddrs::to_socket_addrs(text);
    let is_local_address =
        |address: std::net::SocketAddr| std::net::UdpSocket::bind((address.ip(), 0)).is_ok();
    resolved.is_ok_and(|mut addresses| addresses.any(is_local_address))
}

/// The only one of the servers that is on this machine.
pub(super) fn address_of_this_host(servers: &[Address]) -> Result<Address, ServerError> {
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
    /// Sees to it that there is a heap in the directory, or that it is known what a new one is to be. The others are
    /// told meanwhile that there is none.
    pub(super) fn run(options: &ServerOptions, peers: &mut Peers) -> Result<Self, ServerError> {
        let own = own_address(options)?;
        let servers: Vec<_> = options.servers.iter().map(ToString::to_string).collect();
        install_snapshot(&options.dir, random_server_id()?)
            .map_err(system_error("cannot use the copy of a heap"))?;
        let has_heap = options.dir.join("cluster").exists();
        let mut bootstrap = Self {
            own_address: own,
            is_founder: has_heap && !options.dir.join("ballot").exists(),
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
            // Whoever has voted has had a heap, and others have it.
            let may_create = !options.dir.join("ballot").exists();
            bootstrap.acquire_heap(options, peers, may_create)?;
        } else if bootstrap.is_founder {
            bootstrap.check_no_peer_has_heap(options)?;
            reset_membership(options)?;
        }
        Ok(bootstrap)
    }

    /// Puts a copy of another server's heap in the place of the one here, if that is `damaged` and another server may
    /// have it. Meanwhile the others are told that there is one here: nobody is to found a cluster in its place.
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
        warn!(target: "plurix::server", %damaged, "the heap is copied from another page server");
        peers.set_cluster(found.cluster());
        self.acquire_heap(options, peers, false)?;
        Ok(damaged.to_string())
    }

    /// Asks the other servers until there is a copy of the heap, or it is clear that this server `may_create` a new one.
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
            // The cluster's heap is in the log alone, and what is left here of another one leads nowhere.
            remove_heap(&options.dir).map_err(system_error("cannot remove the damaged heap"))?;
        }
        Ok(())
    }

    /// A heap that comes from elsewhere must not be led beside the one that the others have.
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

    /// Asks all others at once whether they have a heap; returns whether it is clear now what is to be done.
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
                // Who has stopped asking needs no answer.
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

    /// Takes a copy of the heap from `server`, or from who leads; returns whether that has come about.
    fn fetch_snapshot(
        &mut self,
        options: &ServerOptions,
        server: String,
    ) -> Result<bool, ServerError> {
        let mut source = Some(server);
        // Each may know another one; who leads may have changed meanwhile.
        for _ in 0..self.servers.len() {
            let Some(server) = source.take() else {
                break;
            };
            info!(target: "plurix::server", server, "asks for a copy of the heap");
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

    /// Opens the store, and begins to follow.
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

    /// Replaces the heap by a copy of that of the server at `address`.
    pub(super) fn replace_with_snapshot(&mut self, options: &ServerOptions, address: &str) {
        // If there is none, the log that is here leads to the same question again.
        let copied = self.fetch_snapshot(options, address.to_owned());
        self.new_heap = None;
        if let Err(error) = copied {
            info!(target: "plurix::server", %error, "the heap stays as it is");
        }
    }
}

/// Leads a heap for a moment before its first server founds a cluster with it: it may come from a copy, and name page
/// servers of which nobody here knows.
fn reset_membership(options: &ServerOptions) -> Result<(), ServerError> {
    let mut standalone = options.clone();
    standalone.servers.clear();
    let wakers = Wakers::new().map_err(system_error("cannot make an eventfd"))?;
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

/// A number for a server that has none yet.
pub(super) fn random_server_id() -> Result<ServerId, ServerError> {
    let mut id = [0; 8];
    let filled = getrandom::fill(&mut id).map_err(std::io::Error::other);
    filled.map_err(system_error("cannot draw a number"))?;
    Ok(ServerId(u64::from_ne_bytes(id)))
}

/// Shakes hands with those who have connected, for a while.
pub(super) fn serve_handshakes(peers: &mut Peers, limit: Duration) -> Result<(), ServerError> {
    let mut events = Vec::new();
    peers.wait(limit, &mut events)?;
    peers.expire();
    if peers.stopped {
        return Err(ServerError::Stopped);
    }
    Ok(())
}
