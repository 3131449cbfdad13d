//! The witness: a voting member of a replicated cluster that stores neither pages nor a WAL, and
//! never leads.
//!
//! A witness persists the last log position that it has acknowledged, and does not vote for a
//! candidate whose log ends before that position. Two page servers and a witness on a small third
//! machine therefore tolerate the failure of any one of the three.
//!
//! ```text
//!   leader ── Append ──► witness saves only the position ── AppendResponse ──► leader: quorum
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant};

use plurix_net::Address;
use plurix_net::handshake::ServerRole;
use plurix_protocol::replication::{self, Command, Event, HardState, InitialState, Replica};
use plurix_protocol::{Span, Time};
use plurix_store::{WitnessState, WitnessStore, boot_id};
use plurix_wire::message::replication::{LogId, SnapshotChunk, ToServer};
use plurix_wire::server_membership::Servers;
use plurix_wire::wal_record::Body;
use plurix_wire::{ClusterId, Durability, ServerId};

use super::links::{ReplicaLinks, connect};
use super::startup::{check_member, own_address, pause, random_server_id};
use crate::peers::{PeerEvent, PeerEventKind, Peers};
use crate::{IntoSpan as _, ServerError, ServerOptions, StopHandle, Wakers, system_error};

/// Delay before a request to the other servers is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// A witness that has not found its cluster after this long reports that it is waiting.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// Maximum size of the records kept in memory to handle a log truncation, in bytes.
const LOG_BYTES_MAX: u64 = 1 << 20;

/// A voting member of a replicated cluster that stores only its log position and never leads.
pub struct Witness {
    store: WitnessStore,
    peers: Peers,
    links: ReplicaLinks,
    own_address: String,
    confirmed: WitnessState,
    replica: Replica,
    election_timeout: Span,
    /// Set if the leader has discarded the log records that follow this witness's log position, so
    /// that the witness must request a newer position from the leader.
    needs_position: bool,
    /// The leader that handshakes advertise, and whether the advertised server list is current.
    advertised: (Option<ServerId>, bool),
    /// Whether the witness syncs its log position to disk before it acknowledges records.
    sync: bool,
    last_position_request: Instant,
    stop: Arc<StopHandle>,
    origin: Instant,
}

impl Witness {
    /// Opens the witness's directory and finds the cluster among `options.servers`, which must
    /// include the witness itself. The witness becomes a voter once the leader has added it.
    ///
    /// # Errors
    /// Returns a [`ServerError`] if any of this fails. The data on disk is unchanged.
    pub fn open(options: &ServerOptions) -> Result<Self, ServerError> {
        let election_timeout = options.election_timeout.into_span();
        let wakers = Wakers::new()?;
        let boot = boot_id().map_err(system_error("cannot read the boot id"))?;
        let created = plurix_sys::private::secure_dir(&options.dir);
        created.map_err(system_error("cannot use the witness directory"))?;
        let own_address = own_address(options)?;
        let (store, found) = WitnessStore::open(&options.dir, boot)?;
        let mut peers = Peers::listen(options, ClusterId::default(), &wakers)?;
        peers.role.redirect = Some(None);
        let known = store.hard_state()?;
        // If the saved log position is missing or may be stale, mark the witness as recovering, so
        // that candidates know that it may have forgotten records that it acknowledged.
        let is_intact = found.as_ref().map_or(known.is_none(), |(_, it)| *it);
        let mut hard_state = match known {
            Some(hard_state) => hard_state,
            None => HardState {
                id: random_server_id()?,
                ..HardState::default()
            },
        };
        hard_state.is_recovering |= !is_intact;
        store
            .save_hard_state(&hard_state)
            .map_err(system_error("cannot save the hard state"))?;
        let confirmed = match found {
            Some((confirmed, _)) => confirmed,
            None => WitnessState {
                cluster: find_cluster(options, &own_address, &mut peers)?,
                position: LogId::default(),
                number: Default::default(),
                generation: Default::default(),
                servers: Servers::default(),
            },
        };
        check_member(options, (hard_state.id, &own_address), &confirmed.servers)?;
        peers.set_cluster(confirmed.cluster);
        let (address, wake) = (own_address.clone(), Arc::clone(&wakers.dialed));
        let identity = (hard_state.id, true);
        let links = ReplicaLinks::new(address, identity, confirmed.cluster, options, wake);
        Ok(Self {
            replica: new_replica(
                Time(0),
                &own_address,
                hard_state,
                &confirmed,
                election_timeout,
            ),
            election_timeout,
            needs_position: false,
            advertised: (None, false),
            store,
            peers,
            links,
            own_address,
            confirmed,
            sync: options.durability == Durability::Durable,
            last_position_request: Instant::now(),
            stop: Arc::new(StopHandle { wake: wakers.stop }),
            origin: Instant::now(),
        })
    }

    /// Returns the bound listen addresses.
    #[must_use]
    pub fn addresses(&self) -> Vec<Address> {
        self.peers.addresses()
    }

    /// Returns a handle through which other threads can stop the witness.
    #[must_use]
    pub fn stop_handle(&self) -> Arc<StopHandle> {
        Arc::clone(&self.stop)
    }

    fn now(&self) -> Time {
        Time(self.origin.elapsed().as_nanos() as u64)
    }

    /// Restarts the Raft replica from the last log position that this witness acknowledged.
    fn restart_replica(&mut self, hard_state: HardState) -> Result<(), ServerError> {
        let (address, timeout) = (&self.own_address, self.election_timeout);
        self.replica = new_replica(self.now(), address, hard_state, &self.confirmed, timeout);
        self.advertised.1 = false;
        self.drive_replica(self.links.connected_events())
    }

    /// Runs the witness until it is stopped.
    ///
    /// # Errors
    /// Returns a [`ServerError`] if the witness can no longer persist its state.
    pub fn run(mut self) -> Result<(), ServerError> {
        let mut events = Vec::new();
        loop {
            let due = self.links.next_timeout();
            let due = due.saturating_duration_since(Instant::now());
            let timeout = self.replica.next_timeout().since(self.now());
            let timeout = Duration::from_nanos(timeout.0);
            self.peers.wait(due.min(timeout), &mut events)?;
            if self.peers.stopped {
                return self.shut_down();
            }
            for peer_event in events.drain(..) {
                if self.handle_event(peer_event)? {
                    return self.shut_down();
                }
            }
            if self.replica.next_timeout() <= self.now() {
                self.drive_replica([Event::Tick])?;
            }
            for connection in self.peers.expire() {
                let event = self.links.on_closed(connection, false);
                self.drive_replica(event)?;
            }
            if std::mem::take(&mut self.peers.dialed) || self.links.next_timeout() <= Instant::now()
            {
                let events = self.links.poll(&mut self.peers);
                self.drive_replica(events)?;
            }
            if self.needs_position && self.last_position_request.elapsed() >= RETRY_INTERVAL {
                self.last_position_request = Instant::now();
                self.links
                    .broadcast(&mut self.peers, &ToServer::RequestPosition);
            }
            self.update_advertised_role();
        }
    }

    /// Handles one event from a connection. Returns `true` if a shutdown was requested.
    fn handle_event(&mut self, (connection, kind): PeerEvent) -> Result<bool, ServerError> {
        match kind {
            PeerEventKind::Server(ToServer::ShutDown) => return Ok(true),
            PeerEventKind::Server(ToServer::RequestSnapshot) => {
                let chunk = SnapshotChunk::NotLeader(self.leader_address());
                self.peers.send(connection, &ToServer::Snapshot(chunk));
            }
            PeerEventKind::Server(ToServer::Position {
                term,
                committed: position,
                number,
                generation,
                servers,
            }) => {
                // Ignore a deposed leader, whose position may be stale.
                if self.needs_position
                    && term >= self.replica.term()
                    && let Some(servers) = Servers::decode(&servers)
                {
                    self.confirmed = WitnessState {
                        position,
                        number,
                        generation,
                        servers,
                        cluster: self.confirmed.cluster,
                    };
                    self.save_position(true)?;
                    self.needs_position = false;
                    let hard_state = self.store.hard_state()?.unwrap_or_default();
                    self.restart_replica(hard_state)?;
                }
            }
            PeerEventKind::Server(message) => {
                let event = self
                    .links
                    .handle_message(&mut self.peers, connection, message);
                self.drive_replica(event)?;
            }
            PeerEventKind::Closed { process_exited } => {
                let event = self.links.on_closed(connection, process_exited);
                self.drive_replica(event)?;
            }
            PeerEventKind::Message(_) | PeerEventKind::Reader(_) | PeerEventKind::ShardClient => {
                self.peers.close(connection)
            }
            PeerEventKind::Writable => {}
        }
        Ok(false)
    }

    /// Returns the address of the leader, if known.
    fn leader_address(&self) -> Option<String> {
        let leader = self.replica.leader()?;
        self.links.address(leader).map(str::to_owned)
    }

    /// Passes each of `events` to the replica.
    fn drive_replica(
        &mut self,
        events: impl IntoIterator<Item = Event>,
    ) -> Result<(), ServerError> {
        events.into_iter().try_for_each(|event| self.step(event))
    }

    /// Passes `event` to the replica and executes the resulting commands.
    fn step(&mut self, event: Event) -> Result<(), ServerError> {
        let now = self.now();
        self.replica.handle(now, event);
        while let Some(command) = self.replica.poll() {
            match command {
                Command::SaveHardState(hard_state) => {
                    let save = || self.store.save_hard_state(&hard_state);
                    let saved = self.peers.blocking(save);
                    saved.map_err(system_error("cannot save the hard state"))?;
                }
                Command::Append(records) => {
                    for record in &records {
                        let confirmed = &mut self.confirmed;
                        confirmed.position.term = record.stamp.term;
                        confirmed.position.index += 1;
                        confirmed.number = record.stamp.number;
                        confirmed.generation = record.stamp.generation;
                        if let Body::Servers(servers) = &record.body {
                            confirmed.servers = servers.clone();
                            self.advertised.1 = false;
                        }
                    }
                    self.save_position(self.sync)?;
                }
                Command::Send(server, message) => {
                    self.links.send(&mut self.peers, server, &message);
                }
                Command::Committed { records, .. } => self.replica.on_checkpoint(records, false),
                Command::Restart => return self.truncate(),
                Command::RequestSnapshot(_) => {
                    // A witness stores no pages, so it requests the leader's log position instead
                    // of a snapshot. Until the reply arrives, it votes based on its current log
                    // position.
                    self.needs_position = true;
                    let hard_state = self.store.hard_state()?.unwrap_or_default();
                    return self.restart_replica(hard_state);
                }
                Command::BecomeLeader { .. } | Command::LogServers(_) => {
                    unreachable!("a witness never leads")
                }
            }
        }
        Ok(())
    }

    /// Truncates acknowledged records that conflict with the leader's log, because they never
    /// reached a quorum or were lost.
    fn truncate(&mut self) -> Result<(), ServerError> {
        let mut hard_state = self.store.hard_state()?.unwrap_or_default();
        let truncate_to = hard_state.truncate_to.take();
        let known = truncate_to.and_then(|records| self.replica.position_at(records));
        // If the log position to truncate to is unknown, reset the position and mark the witness as
        // recovering, because it forgets records that it has acknowledged.
        hard_state.is_recovering |= known.is_none();
        (self.confirmed.position, self.confirmed.number) = known.unwrap_or_default();
        self.confirmed.servers = self.replica.committed_servers().clone();
        let saved = self.store.save_hard_state(&hard_state);
        saved.map_err(system_error("cannot save the hard state"))?;
        self.save_position(true)?;
        self.restart_replica(hard_state)
    }

    fn save_position(&mut self, sync: bool) -> Result<(), ServerError> {
        let save = || self.store.save_state(&self.confirmed, sync);
        let saved = self.peers.blocking(save);
        saved.map_err(system_error("cannot save the acknowledged log position"))
    }

    fn update_advertised_role(&mut self) {
        let advertised = (self.replica.leader(), true);
        if std::mem::replace(&mut self.advertised, advertised) == advertised {
            return;
        }
        let servers = self.confirmed.servers.all.iter();
        self.peers.role = ServerRole {
            servers: servers.map(|server| server.address.clone()).collect(),
            redirect: Some(self.leader_address()),
            is_witness: true,
        };
    }

    fn shut_down(mut self) -> Result<(), ServerError> {
        self.save_position(true)?;
        self.peers.shut_down();
        Ok(())
    }
}

/// Creates a Raft replica that resumes at the last log position that the witness acknowledged.
fn new_replica(
    now: Time,
    own_address: &str,
    hard_state: HardState,
    confirmed: &WitnessState,
    election_timeout: Span,
) -> Replica {
    let start = InitialState {
        hard_state,
        address: own_address.to_owned(),
        invited: Vec::new(),
        generation: confirmed.generation,
        base: confirmed.position,
        number: confirmed.number,
        servers: confirmed.servers.clone(),
        checkpoint: confirmed.position.index,
        records: Vec::new(),
        is_witness: true,
    };
    let settings = replication::Settings {
        log_bytes_max: LOG_BYTES_MAX,
        ..replication::Settings::with_election_timeout(election_timeout)
    };
    Replica::new(now, start, settings)
}

/// Probes the other servers until one of them has a heap, and returns its cluster id.
fn find_cluster(
    options: &ServerOptions,
    own_address: &str,
    peers: &mut Peers,
) -> Result<ClusterId, ServerError> {
    let mut report_at = Some(Instant::now() + REPORT_AFTER);
    loop {
        if report_at.take_if(|at| *at <= Instant::now()).is_some() {
            let servers = Address::Any(options.servers.clone());
            tracing::warn!(target: "plurix::progress", %servers, "waiting for a page server that has a heap");
        }
        for server in options.servers.iter().map(ToString::to_string) {
            if server == own_address {
                continue;
            }
            match connect(&server, &options.credentials) {
                Ok(connected) if connected.cluster != ClusterId::default() => {
                    return Ok(connected.cluster);
                }
                Err(error) if !error.is_transient() => {
                    return Err(ServerError::IncompatiblePeer(error));
                }
                _ => {}
            }
        }
        pause(peers, RETRY_INTERVAL)?;
    }
}
