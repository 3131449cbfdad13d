//! The parts of the event loop that are specific to a replicated page server: messages from other
//! servers, redirection of stations, and restarts after a leader change.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use plurix_net::Spinner;
use plurix_net::handshake::ServerRole;
use plurix_protocol::leader::Event;
use plurix_protocol::replication;
use plurix_protocol::{ConnectionId, Time};
use plurix_wire::ServerId;
use plurix_wire::message::ToLeader;
use plurix_wire::message::ToStation;
use plurix_wire::message::replication::{SnapshotChunk, ToServer};
use plurix_wire::server_membership::Servers;
use rustix::fd::OwnedFd;

use super::links::ReplicaLinks;
use super::snapshot_transfer::SnapshotTransfers;
use super::startup::Bootstrap;
use crate::event_loop::LoopAction;
use crate::events::{EventReporter, ServerEvent};
use crate::monitor::Monitor;
use crate::peers::Peers;
use crate::{
    OpenedHeap, PageServer, ServerError, ServerOptions, StartupInfo, StopHandle, Wakers,
    system_error,
};

/// The additional state of a replicated page server.
pub(crate) struct Replicated {
    options: ServerOptions,
    bootstrap: Bootstrap,
    pub(crate) links: ReplicaLinks,
    transfers: SnapshotTransfers,
    synced: Arc<OwnedFd>,
    heap_bytes: u64,
    /// The readiness, leader and membership from which the role advertised in handshakes was last
    /// derived.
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
        // The directory may have to hold the listening socket.
        let created = std::fs::create_dir_all(&options.dir);
        created.map_err(system_error("cannot create the heap directory"))?;
        let mut peers = Peers::listen(&options, Default::default(), &wakers)?;
        let mut bootstrap = Bootstrap::run(&options, &mut peers)?;
        let origin = Instant::now();
        let mut repaired = None;
        let opened = bootstrap
            .open_as_follower(&options, &wakers.synced, Time(0))
            .or_else(|error| {
                repaired = Some(bootstrap.repair(&options, &mut peers, error)?);
                bootstrap.open_as_follower(&options, &wakers.synced, Time(0))
            })?;
        let OpenedHeap {
            core,
            recovered,
            base,
            heap_bytes,
            heap_size_reduced,
            load_time,
            replay_time,
        } = opened;
        let cluster = core.store().cluster();
        peers.set_cluster(cluster);
        let replica = core.replica().expect("the server is replicated");
        let mut links = ReplicaLinks::new(
            bootstrap.own_address.clone(),
            (replica.id(), false),
            cluster,
            options.credentials.clone(),
            Arc::clone(&wakers.dialed),
        );
        links.add_targets(bootstrap.servers.iter().map(String::as_str));
        let log_dir: PathBuf = options.dir.join("log");
        let mut server = Self {
            core,
            peers,
            startup_info: StartupInfo {
                cluster,
                term: replica_term(None),
                generation: recovered.last.generation,
                commit: recovered.last.number,
                heap_bytes,
                heap_size_reduced,
                checkpoint: base.checkpoint,
                skipped_checkpoints: base.skipped,
                load_time,
                replayed_records: recovered.records,
                replay_time: replay_time.saturating_sub(load_time),
                torn_tail: recovered.torn.map(|torn| torn.to_string()),
                rolled_back: false,
                restored: false,
                repaired,
            },
            spinner: Spinner::new(options.spin, origin).for_server(),
            log_dir,
            events: EventReporter::default(),
            monitor: Monitor::new(wakers.status_requested),
            stop: Arc::new(StopHandle { wake: wakers.stop }),
            origin,
            replicated: Some(Replicated {
                options,
                bootstrap,
                links,
                transfers: SnapshotTransfers::default(),
                synced: wakers.synced,
                heap_bytes,
                advertised: None,
            }),
            standalone: None,
        };
        let mut pending = Vec::new();
        while !server.has_joined() {
            match server.run_iteration(&mut pending)? {
                LoopAction::Continue => {}
                LoopAction::Shutdown(_) | LoopAction::Leave | LoopAction::RollBack => {
                    return Err(ServerError::Stopped);
                }
                LoopAction::Restart(snapshot_source) => server = server.restart(snapshot_source)?,
            }
        }
        server.startup_info.term = replica_term(server.core.replica());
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
                let (dir, cluster) = (&replicated.options.dir, self.core.store().cluster());
                if let Some(connection) = self.peers.detach(connection) {
                    replicated
                        .transfers
                        .send(connection, dir, cluster, replicated.heap_bytes);
                }
                return Ok(LoopAction::Continue);
            }
            ToServer::RequestSnapshot => {
                let leader = self.core.replica().and_then(|it| it.leader());
                let leader = leader.and_then(|leader| replicated.links.address(leader));
                let chunk = SnapshotChunk::NotLeader(leader.map(str::to_owned));
                let _ = self
                    .peers
                    .send_message(connection, &ToServer::Snapshot(chunk));
                return Ok(LoopAction::Continue);
            }
            ToServer::RequestPosition => {
                let replica = self.core.replica().filter(|it| it.leader_term().is_some());
                let found = replica.and_then(|it| Some((it, it.position_at(it.committed())?)));
                if let Some((replica, (position, number))) = found {
                    let mut servers = Vec::new();
                    replica.committed_servers().encode(&mut servers);
                    let generation = self.core.leader().generation();
                    let message = ToServer::Position {
                        term: replica.term(),
                        committed: position,
                        number,
                        generation,
                        servers,
                    };
                    let _ = self.peers.send_message(connection, &message);
                }
                return Ok(LoopAction::Continue);
            }
            ToServer::ShutDown => return Ok(LoopAction::Leave),
            _ => {}
        }
        if let Some(event) = replicated
            .links
            .handle_message(&mut self.peers, connection, message)
        {
            self.peers
                .blocking(|| self.core.handle_replica_event(now, event))?;
        }
        self.process_outputs(now)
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
                replicated.links.add_targets([address.as_str()]);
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
        let replicated = self.replicated.as_mut();
        if let Some(event) =
            replicated.and_then(|replicated| replicated.links.on_closed(connection, process_exited))
        {
            self.peers
                .blocking(|| self.core.handle_replica_event(now, event))?;
        } else if self.core.is_leader() {
            self.core.handle(
                now,
                Event::Closed {
                    connection,
                    process_exited,
                },
            );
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
        let is_unchanged =
            replicated
                .advertised
                .as_ref()
                .is_some_and(|(open, known_leader, servers)| {
                    (*open, *known_leader) == (is_ready, leader) && servers == replica.servers()
                });
        if is_unchanged {
            return;
        }
        let servers = replica.servers();
        let addresses = servers.all.iter().map(|server| server.address.clone());
        // A server that has lost its disk is temporarily listed twice, under its old and new ids.
        let addresses: BTreeSet<_> = addresses.collect();
        replicated
            .links
            .add_targets(addresses.iter().map(String::as_str));
        let leader_address = leader.and_then(|leader| servers.get(leader));
        let leader_address = leader_address.map(|server| server.address.clone());
        self.peers.set_role(ServerRole {
            servers: addresses.into_iter().collect(),
            redirect: (!is_ready).then_some(leader_address),
            is_witness: false,
        });
        replicated.advertised = Some((is_ready, leader, servers.clone()));
    }

    /// Reopens the store as a follower, after fetching a snapshot from `snapshot_source` if that is
    /// set.
    ///
    /// Connections to other page servers stay open. Stations are disconnected and look for the new
    /// leader.
    pub(crate) fn restart(self, snapshot_source: Option<ServerId>) -> Result<Self, ServerError> {
        let Self {
            core,
            mut peers,
            mut events,
            replicated,
            origin,
            ..
        } = self;
        let mut replicated = replicated.expect("only a replicated server restarts");
        events.emit(ServerEvent::Restarting);
        peers.close_stations();
        drop(core);
        let address = snapshot_source.and_then(|server| replicated.links.address(server));
        if let Some(address) = address.map(str::to_owned) {
            replicated
                .bootstrap
                .replace_with_snapshot(&replicated.options, &address);
        }
        let now = Time(origin.elapsed().as_nanos() as u64);
        let opened =
            replicated
                .bootstrap
                .open_as_follower(&replicated.options, &replicated.synced, now)?;
        replicated.advertised = None;
        let mut server = Self {
            core: opened.core,
            peers,
            events,
            startup_info: self.startup_info,
            spinner: self.spinner,
            log_dir: self.log_dir,
            monitor: self.monitor,
            stop: self.stop,
            origin,
            replicated: None,
            standalone: None,
        };
        for event in replicated.links.connected_events() {
            server.core.handle_replica_event(now, event)?;
        }
        server.replicated = Some(replicated);
        server.process_outputs(now)?;
        Ok(server)
    }

    /// Shuts down this server only. The other page servers keep running.
    pub(crate) fn leave(mut self) -> Result<(), ServerError> {
        self.peers.close_stations();
        self.core.leave()?;
        self.peers.shut_down();
        Ok(())
    }

    /// Shuts down all page servers of the cluster.
    pub(crate) fn shut_down_cluster(mut self, connection: ConnectionId) -> Result<(), ServerError> {
        if let Some(replicated) = &self.replicated {
            replicated
                .links
                .broadcast(&mut self.peers, &ToServer::ShutDown);
        }
        let now = self.now();
        self.core.replicate(now)?;
        self.core.leave()?;
        let _ = self.peers.send(connection, &ToStation::Stopping);
        self.peers.shut_down();
        Ok(())
    }
}

fn replica_term(replica: Option<&replication::Replica>) -> plurix_wire::Term {
    replica.map(replication::Replica::term).unwrap_or_default()
}
