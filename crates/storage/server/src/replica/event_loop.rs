//! The parts of the event loop that are specific to a replicated page server: messages from other
//! servers, redirection of stations, and restarts after a leader change.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use plurix_net::handshake::ServerRole;
use plurix_protocol::leader::Event;
use plurix_protocol::{ConnectionId, Time};
use plurix_wire::ServerId;
use plurix_wire::message::replication::{SnapshotChunk, ToServer};
use plurix_wire::message::{ToLeader, ToStation};
use plurix_wire::server_membership::Servers;

use super::links::ReplicaLinks;
use super::snapshot_transfer::SnapshotTransfers;
use super::startup::{Bootstrap, check_member};
use crate::event_loop::LoopAction;
use crate::events::ServerEvent;
use crate::peers::Peers;
use crate::{PageServer, ServerError, ServerOptions, Wakers, system_error};

/// The additional state of a replicated page server.
pub(crate) struct Replicated {
    bootstrap: Bootstrap,
    pub(crate) links: ReplicaLinks,
    transfers: SnapshotTransfers,
    /// This server's readiness, the leader and the membership, as last advertised in handshakes.
    /// Used to detect when the advertised role must be updated.
    advertised: Option<(bool, Option<ServerId>, Servers)>,
}

impl Replicated {
    pub(crate) fn next_timeout(&self, origin: Instant) -> Time {
        let due = self.links.next_timeout();
        Time(due.saturating_duration_since(origin).as_nanos() as u64)
    }
}

impl PageServer {
    /// Opens a replicated page server. Returns once it is a voter and knows the leader. Until then,
    /// the process can safely be killed at any point.
    pub(crate) fn open_replicated(
        options: ServerOptions,
        wakers: Wakers,
        on_ready: impl FnOnce(),
    ) -> Result<Self, ServerError> {
        // Create the directory before listening, because the Unix socket may be located in it.
        let created = plurix_sys::private::secure_dir(&options.dir);
        created.map_err(system_error("cannot use the heap directory"))?;
        let mut peers = Peers::listen(&options, Default::default(), &wakers)?;
        let mut bootstrap = Bootstrap::run(&options, &mut peers)?;
        let origin = Instant::now();
        let mut repaired = None;
        let opened = bootstrap.open_as_follower(&options, &wakers.synced, Time(0));
        let (core, mut info) = opened.or_else(|error| {
            repaired = Some(bootstrap.repair(&options, &mut peers, error)?);
            bootstrap.open_as_follower(&options, &wakers.synced, Time(0))
        })?;
        info.repaired = repaired;
        peers.set_cluster(info.cluster);
        let replica = core.replica().expect("the server is replicated");
        let id = replica.id();
        check_member(&options, (id, &bootstrap.own_address), replica.servers())?;
        let (address, dialed) = (bootstrap.own_address.clone(), Arc::clone(&wakers.dialed));
        let links = ReplicaLinks::new(address, id, info.cluster, &options, dialed);
        let address = bootstrap.own_address.clone();
        let mut server = Self::new((core, info), peers, address, options, wakers, origin)?;
        server.replicated = Some(Replicated {
            bootstrap,
            links,
            transfers: SnapshotTransfers::default(),
            advertised: None,
        });
        let mut pending = Vec::new();
        while !server.has_joined() {
            if let Some(replicated) = &server.replicated {
                replicated.links.check_identity(&server.options)?;
            }
            match server.run_iteration(&mut pending)? {
                LoopAction::Continue => {}
                LoopAction::Shutdown(_) | LoopAction::Leave | LoopAction::RollBack => {
                    return Err(ServerError::Stopped);
                }
                LoopAction::Restart(snapshot_source) => server = server.restart(snapshot_source)?,
            }
        }
        let replica = server.core.replica().expect("the server is replicated");
        server.startup_info.term = replica.term();
        server.startup_info.commit = server.core.leader().last_commit();
        on_ready();
        Ok(server)
    }

    fn has_joined(&self) -> bool {
        let replica = self.core.replica();
        let is_settled = !self.core.is_leader() || self.core.is_ready();
        is_settled && replica.is_some_and(|replica| replica.is_active_voter())
    }

    /// Handles a message from another page server.
    pub(crate) fn handle_server_message(
        &mut self,
        now: Time,
        connection: ConnectionId,
        message: ToServer,
    ) -> Result<LoopAction, ServerError> {
        let Some(replicated) = &mut self.replicated else {
            self.peers.close(connection);
            return Ok(LoopAction::Continue);
        };
        match message {
            ToServer::RequestSnapshot if self.core.is_leader() => {
                if let Some(connection) = self.peers.remove(connection) {
                    replicated.transfers.send(connection, &self.options.dir);
                }
            }
            ToServer::RequestSnapshot => {
                let leader = self.core.replica().and_then(|it| it.leader());
                let leader = leader.and_then(|leader| replicated.links.address(leader));
                let chunk = SnapshotChunk::NotLeader(leader.map(str::to_owned));
                self.peers.send(connection, &ToServer::Snapshot(chunk));
            }
            ToServer::ShutDown => return Ok(LoopAction::Leave),
            message => {
                let links = &mut replicated.links;
                if let Some(event) = links.handle_message(&mut self.peers, connection, message) {
                    self.peers
                        .blocking(|| self.core.handle_replica_event(now, event))?;
                }
                return self.process_outputs(now);
            }
        }
        Ok(LoopAction::Continue)
    }

    /// Handles a message from a station, or closes its connection if this server is not a ready
    /// leader.
    pub(crate) fn handle_station_message(
        &mut self,
        now: Time,
        connection: ConnectionId,
        message: ToLeader,
    ) -> Result<LoopAction, ServerError> {
        if !self.core.is_ready() {
            self.peers.close(connection);
            return Ok(LoopAction::Continue);
        }
        if let ToLeader::ChangeServers { address, joins } = &message
            && let Some(replicated) = &mut self.replicated
        {
            self.core.change_servers(address.clone(), *joins);
            if *joins {
                replicated.links.add_targets([address]);
            }
        }
        self.core.handle(now, Event::Message(connection, message));
        self.process_outputs(now)
    }

    /// Handles a closed connection to a station or to another page server.
    pub(crate) fn on_closed(
        &mut self,
        now: Time,
        connection: ConnectionId,
        process_exited: bool,
    ) -> Result<LoopAction, ServerError> {
        let links = self.replicated.as_mut().map(|it| &mut it.links);
        if let Some(event) = links.and_then(|links| links.on_closed(connection, process_exited)) {
            self.peers
                .blocking(|| self.core.handle_replica_event(now, event))?;
        } else if self.core.is_leader() {
            let closed = Event::Closed {
                connection,
                process_exited,
            };
            self.core.handle(now, closed);
        }
        self.process_outputs(now)
    }

    /// Sends the records of this iteration to the followers, and updates the leader that handshakes
    /// advertise.
    pub(crate) fn replicate(&mut self, now: Time) -> Result<LoopAction, ServerError> {
        let Some(replicated) = &mut self.replicated else {
            return Ok(LoopAction::Continue);
        };
        if std::mem::take(&mut self.peers.dialed)
            || replicated.links.next_timeout() <= Instant::now()
        {
            for event in replicated.links.poll(&mut self.peers) {
                self.peers
                    .blocking(|| self.core.handle_replica_event(now, event))?;
            }
        }
        self.core
            .set_retain_log(replicated.transfers.any_in_flight());
        self.peers.blocking(|| self.core.replicate(now))?;
        self.update_advertised_role();
        self.process_outputs(now)
    }

    fn update_advertised_role(&mut self) {
        let (Some(replicated), Some(replica)) = (&mut self.replicated, self.core.replica()) else {
            return;
        };
        let (is_ready, leader) = (replica.is_ready(), replica.leader());
        let servers = replica.servers();
        if let Some((was_ready, old_leader, old_servers)) = &replicated.advertised
            && (*was_ready, *old_leader, old_servers) == (is_ready, leader, servers)
        {
            return;
        }
        let addresses = servers.all.iter().map(|server| server.address.clone());
        // Deduplicate the addresses, because a server that has lost its disk is temporarily listed
        // under both its old and its new id.
        let addresses: BTreeSet<_> = addresses.collect();
        replicated.links.add_targets(&addresses);
        let leader_address = leader.and_then(|leader| servers.get(leader));
        let leader_address = leader_address.map(|server| server.address.clone());
        self.peers.role = ServerRole {
            servers: addresses.into_iter().collect(),
            redirect: (!is_ready).then_some(leader_address),
        };
        replicated.advertised = Some((is_ready, leader, servers.clone()));
    }

    /// Reopens the store as a follower, after fetching a snapshot from `snapshot_source` if that is
    /// set.
    ///
    /// Connections to other page servers stay open. Stations are disconnected and look for the new
    /// leader.
    pub(crate) fn restart(
        mut self,
        snapshot_source: Option<ServerId>,
    ) -> Result<Self, ServerError> {
        let mut replicated = self.replicated.take().expect("the server is replicated");
        self.events.emit(ServerEvent::Restarting);
        self.peers.close_stations();
        drop(self.core);
        let bootstrap = &mut replicated.bootstrap;
        if let Some(address) = snapshot_source.and_then(|server| replicated.links.address(server)) {
            bootstrap.replace_with_snapshot(&self.options, address);
        }
        let now = Time(self.origin.elapsed().as_nanos() as u64);
        let (core, _) = bootstrap.open_as_follower(&self.options, &self.synced, now)?;
        replicated.advertised = None;
        let mut server = Self { core, ..self };
        for event in replicated.links.connected_events() {
            server.core.handle_replica_event(now, event)?;
        }
        server.replicated = Some(replicated);
        server.process_outputs(now)?;
        Ok(server)
    }

    /// Shuts down this server. If a `requester` has asked for it, all other page servers of the
    /// cluster shut down too.
    pub(crate) fn leave(mut self, requester: Option<ConnectionId>) -> Result<(), ServerError> {
        if let (Some(_), Some(Replicated { links, .. })) = (requester, &self.replicated) {
            links.broadcast(&mut self.peers, &ToServer::ShutDown);
            self.core.replicate(self.now())?;
        } else {
            self.peers.close_stations();
        }
        drop(self.shards);
        self.core.leave()?;
        if let Some(connection) = requester {
            self.peers.send(connection, &ToStation::Stopping);
        }
        self.peers.shut_down();
        Ok(())
    }
}
