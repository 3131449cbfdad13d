//! The loop of a page server that is one of several: what other servers say, and what becomes of stations when the
//! leader is another one.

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

use super::event_loop::LoopAction;
use super::events::{EventReporter, ServerEvent};
use super::monitor::Monitor;
use super::peers::Peers;
use super::replica_links::ReplicaLinks;
use super::replica_startup::Bootstrap;
use super::snapshot_transfer::SnapshotTransfers;
use super::{
    OpenedHeap, PageServer, ServerError, ServerOptions, StartupInfo, StopHandle, Wakers,
    system_error,
};

/// What one of several page servers has beside what it would have alone.
pub(super) struct Replicated {
    options: ServerOptions,
    bootstrap: Bootstrap,
    pub(super) links: ReplicaLinks,
    transfers: SnapshotTransfers,
    synced: Arc<OwnedFd>,
    heap_bytes: u64,
    /// What those who connect are told follows from this.
    advertised: Option<(bool, Option<ServerId>, Servers)>,
}

impl Replicated {
    pub(super) fn next_timeout(&self, origin: Instant) -> Time {
        let due = self.links.next_timeout();
        Time(due.saturating_duration_since(origin).as_nanos() as u64)
    }
}

impl PageServer {
    /// Opens one of several page servers. Returns when it counts among them, and knows who leads; until then the
    /// process may end at any moment.
    pub(super) fn open_replicated(
        options: ServerOptions,
        wakers: Wakers,
        on_ready: impl FnOnce(),
    ) -> Result<Self, ServerError> {
        // Its socket may be there.
        let created = std::fs::create_dir_all(&options.dir);
        created.map_err(system_error("cannot make the heap's directory"))?;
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
        let replica = core.replica().expect("it is one of several");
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

    /// Takes what another page server has said.
    pub(super) fn handle_server_message(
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

    /// Takes what a station has said, if it has come to the right server.
    pub(super) fn handle_station_message(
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

    /// A connection has ended.
    pub(super) fn on_closed(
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

    /// Tells the other servers what this turn has written, and those who connect who leads.
    pub(super) fn replicate(&mut self, now: Time) -> Result<LoopAction, ServerError> {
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
        // Who has lost its disk is there twice for a while.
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

    /// Begins anew from the disk, perhaps with a copy of another server's heap. Connections to the other servers stay;
    /// stations look for whoever leads now.
    pub(super) fn restart(self, snapshot_source: Option<ServerId>) -> Result<Self, ServerError> {
        let Self {
            core,
            mut peers,
            mut events,
            replicated,
            origin,
            ..
        } = self;
        let mut replicated = replicated.expect("only one of several begins anew");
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

    /// Ends this server alone: the others go on.
    pub(super) fn leave(mut self) -> Result<(), ServerError> {
        self.peers.close_stations();
        self.core.leave()?;
        self.peers.shut_down();
        Ok(())
    }

    /// Ends all page servers.
    pub(super) fn shut_down_cluster(mut self, connection: ConnectionId) -> Result<(), ServerError> {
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
