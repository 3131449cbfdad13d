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
use plurix_net::handshake::Standing;
use plurix_protocol::Time;
use plurix_protocol::replication::Settings as ReplicaSettings;
use plurix_store::{adopt, cast_doubt, remove_heap};
use plurix_wire::{ClusterId, ServerId};
use rustix::fd::OwnedFd;
use tracing::{info, warn};

use super::copy::{Fetched, fetch};
use super::core::{Core, Own};
use super::others::reach;
use super::peers::Peers;
use super::{
    Begun, IntoSpan as _, PAGES_A_TURN, ServerError, ServerOptions, Wakes, checkpoints, open_store,
    settings, system,
};

/// The pause before the other servers are asked again.
const ASK_AGAIN: Duration = Duration::from_millis(50);

/// The longest pause after a failed snapshot transfer.
const TRANSFER_PAUSE_MAX: Duration = Duration::from_secs(2);

/// What a page server among others knows before it opens its store.
#[derive(Debug, Clone)]
pub(super) struct Place {
    /// Where the others reach it.
    pub(super) own: String,
    /// All of them.
    pub(super) servers: Vec<String>,
    /// Its heap is the cluster's, and nobody else has it yet.
    is_founder: bool,
    /// What the heap is to be, if there is none here.
    new: Option<(ClusterId, u64)>,
    /// Number of consecutive snapshot transfers that have failed.
    failed_transfers: u32,
}

/// Which of the servers this one is: the one at an address that it listens on, unless it was told.
pub(super) fn own_address(options: &ServerOptions) -> Result<String, ServerError> {
    if let Some(own) = &options.address {
        let found = options.servers.iter().find(|server| *server == own);
        return found.map(ToString::to_string).ok_or(ServerError::NotAmong);
    }
    let is_own = |server: &&Address| options.listen.contains(server);
    let own = options.servers.iter().find(is_own);
    let own = own.or_else(|| {
        options
            .servers
            .iter()
            .find(|server| is_of_this_host(server, options))
    });
    own.map(ToString::to_string).ok_or(ServerError::NotAmong)
}

/// Whether a server that listens on all addresses, with the same port, is reached there.
fn is_of_this_host(server: &Address, options: &ServerOptions) -> bool {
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
    listens && is_here(text)
}

/// Whether an address is this machine's: there it can be bound.
fn is_here(text: &str) -> bool {
    let resolved = std::net::ToSocketAddrs::to_socket_addrs(text);
    let is_here =
        |address: std::net::SocketAddr| std::net::UdpSocket::bind((address.ip(), 0)).is_ok();
    resolved.is_ok_and(|mut addresses| addresses.any(is_here))
}

/// The only one of the servers that is on this machine.
pub(super) fn address_of_this_host(servers: &[Address]) -> Result<Address, ServerError> {
    let is_own = |server: &&Address| match server {
        Address::Tcp(text) => is_here(text),
        _ => false,
    };
    let mut own = servers.iter().filter(is_own);
    match (own.next(), own.next()) {
        (Some(own), None) => Ok(own.clone()),
        _ => Err(ServerError::NotAmong),
    }
}

impl Place {
    /// Sees to it that there is a heap in the directory, or that it is known what a new one is to be. The others are
    /// told meanwhile that there is none.
    pub(super) fn find(options: &ServerOptions, peers: &mut Peers) -> Result<Self, ServerError> {
        let own = own_address(options)?;
        let servers: Vec<_> = options.servers.iter().map(ToString::to_string).collect();
        adopt(&options.dir, draw_id()?).map_err(system("cannot use the copy of a heap"))?;
        let has_heap = options.dir.join("cluster").exists();
        let mut place = Self {
            own,
            is_founder: has_heap && !options.dir.join("ballot").exists(),
            servers,
            new: None,
            failed_transfers: 0,
        };
        peers.stand(Standing {
            servers: place.servers.clone(),
            elsewhere: Some(None),
            has_no_heap: false,
        });
        if !has_heap {
            // Whoever has voted has had a heap, and others have it.
            let may_found = !options.dir.join("ballot").exists();
            place.look_for_heap(options, peers, may_found)?;
        } else if place.is_founder {
            place.check_others(options)?;
            lead_alone(options)?;
        }
        Ok(place)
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
        if !cast_doubt(&options.dir)? {
            return Err(damaged);
        }
        warn!(target: "plurix::server", %damaged, "the heap is copied from another page server");
        peers.serve(found.cluster());
        self.look_for_heap(options, peers, false)?;
        Ok(damaged.to_string())
    }

    /// Asks the other servers until there is a copy of the heap, or it is clear that this server `may_found` a new one.
    fn look_for_heap(
        &mut self,
        options: &ServerOptions,
        peers: &mut Peers,
        may_found: bool,
    ) -> Result<(), ServerError> {
        while !self.ask_others(options, peers, may_found)? {
            let pause = Instant::now() + ASK_AGAIN;
            while Instant::now() < pause {
                serve(peers, ASK_AGAIN)?;
            }
        }
        if self.new.is_some() {
            // The cluster's heap is in the log alone, and what is left here of another one leads nowhere.
            remove_heap(&options.dir).map_err(system("cannot remove the damaged heap"))?;
        }
        Ok(())
    }

    /// A heap that comes from elsewhere must not be led beside the one that the others have.
    fn check_others(&self, options: &ServerOptions) -> Result<(), ServerError> {
        for server in self.servers.iter().filter(|server| **server != self.own) {
            let reached = reach(server, &options.credentials, None);
            if reached.is_ok_and(|connected| connected.cluster != ClusterId::default()) {
                return Err(ServerError::SecondHeap(server.clone()));
            }
        }
        Ok(())
    }

    /// Asks all others at once whether they have a heap; returns whether it is clear now what is to be done.
    fn ask_others(
        &mut self,
        options: &ServerOptions,
        peers: &mut Peers,
        may_found: bool,
    ) -> Result<bool, ServerError> {
        let others = self.servers.iter().filter(|server| **server != self.own);
        let others: Vec<String> = others.cloned().collect();
        let (tell, told) = channel();
        for server in others.clone() {
            let (tell, credentials) = (tell.clone(), options.credentials.clone());
            let ask = move || {
                let reached = reach(&server, &credentials, None);
                // Who has stopped asking needs no answer.
                let _ = tell.send((server, reached.map(|connected| connected.cluster)));
            };
            let thread = std::thread::Builder::new().name("plurix-dial".to_owned());
            thread.spawn(ask).map_err(system("cannot start a thread"))?;
        }
        drop(tell);
        let (mut empty, mut answers) = (0, 0);
        while answers < others.len() {
            serve(peers, Duration::from_millis(2))?;
            while let Ok((server, cluster)) = told.try_recv() {
                answers += 1;
                match cluster {
                    Ok(cluster) if cluster != ClusterId::default() => {
                        return self.copy(options, server);
                    }
                    Ok(_) => empty += 1,
                    Err(error) if !error.is_passing() => return Err(ServerError::Server(error)),
                    Err(_) => {}
                }
            }
        }
        let are_empty = empty == others.len();
        self.is_founder = may_found && are_empty && self.servers.iter().min() == Some(&self.own);
        Ok(self.is_founder)
    }

    /// Takes a copy of the heap from `server`, or from who leads; returns whether that has come about.
    fn copy(&mut self, options: &ServerOptions, server: String) -> Result<bool, ServerError> {
        let mut ask = Some(server);
        // Each may know another one; who leads may have changed meanwhile.
        for _ in 0..self.servers.len() {
            let Some(server) = ask.take() else {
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
                Ok(Fetched::Copied) => return Ok(true),
                Ok(Fetched::Empty {
                    cluster,
                    heap_bytes,
                }) => {
                    self.new = Some((cluster, heap_bytes));
                    return Ok(true);
                }
                Ok(Fetched::Elsewhere(leader)) => ask = leader,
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
        let pause = ASK_AGAIN.saturating_mul(2u32.saturating_pow(attempts - 1));
        std::thread::sleep(pause.min(TRANSFER_PAUSE_MAX));
    }

    /// Opens the store, and begins to follow.
    pub(super) fn begin(
        &self,
        options: &ServerOptions,
        synced: &Arc<OwnedFd>,
        now: Time,
    ) -> Result<Begun, ServerError> {
        let mut options = options.clone();
        if let Some((_, heap_bytes)) = self.new {
            options.heap_bytes = Some(heap_bytes);
        }
        let cluster = self.new.map(|(cluster, _)| cluster);
        let opened = open_store(&options, synced, cluster)?;
        let (mut store, heap_bytes, heap_is_smaller) = opened;
        let begin = Instant::now();
        let base = store.base().clone();
        let loaded = begin.elapsed();
        let own = Own {
            id: draw_id()?,
            address: self.own.clone(),
            servers: self.servers.clone(),
            is_founder: self.is_founder,
            is_witness: false,
            settings: ReplicaSettings::with_election_timeout(options.election_timeout.into_span()),
        };
        let settings = settings(&options, heap_bytes);
        let (core, recovered) = Core::join(store, settings, PAGES_A_TURN, now, own)?;
        Ok(Begun {
            core,
            recovered,
            base,
            heap_bytes,
            heap_is_smaller,
            loaded,
            replay: begin.elapsed(),
        })
    }

    /// Replaces the heap by a copy of that of the server at `address`.
    pub(super) fn copy_anew(&mut self, options: &ServerOptions, address: &str) {
        // If there is none, the log that is here leads to the same question again.
        let copied = self.copy(options, address.to_owned());
        self.new = None;
        if let Err(error) = copied {
            info!(target: "plurix::server", %error, "the heap stays as it is");
        }
    }
}

/// Leads a heap for a moment before its first server founds a cluster with it: it may come from a copy, and name page
/// servers of which nobody here knows.
fn lead_alone(options: &ServerOptions) -> Result<(), ServerError> {
    let mut alone = options.clone();
    alone.servers.clear();
    let wakes = Wakes::new().map_err(system("cannot make an eventfd"))?;
    let (store, heap_bytes, _) = open_store(&alone, &wakes.synced, None)?;
    let mut core = Core::open(store, settings(&alone, heap_bytes), PAGES_A_TURN)?;
    core.replay(|_| {})?;
    core.lead(Time(0))?;
    core.close(Time(0))
}

/// A number for a server that has none yet.
pub(super) fn draw_id() -> Result<ServerId, ServerError> {
    let mut id = [0; 8];
    let drawn = getrandom::fill(&mut id).map_err(std::io::Error::other);
    drawn.map_err(system("cannot draw a number"))?;
    Ok(ServerId(u64::from_ne_bytes(id)))
}

/// Shakes hands with those who have connected, for a while.
pub(super) fn serve(peers: &mut Peers, limit: Duration) -> Result<(), ServerError> {
    let mut heard = Vec::new();
    peers.wait(limit, &mut heard)?;
    peers.expire();
    if peers.stopped {
        return Err(ServerError::Stopped);
    }
    Ok(())
}
