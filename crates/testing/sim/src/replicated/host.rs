//! The simulated machine of one replicated page server: its disk and its process.

use std::hash::BuildHasher as _;

use plurix_protocol::leader::{self, CheckpointSettings};
use plurix_protocol::replication::{self, Event as ReplicaEvent, Settings as ReplicaSettings};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_server::core::{CheckpointProgress, Core, Output, ReplicaConfig};
use plurix_store::simulated::{Granularity, Machine, SimulatedDisk};
use plurix_store::{BootId, Options, Store};
use plurix_wire::CheckpointStrategy::{Log, NonBlocking};
use plurix_wire::message::ToLeader;
use plurix_wire::message::replication::ToServer;
use plurix_wire::server_membership::HardState;
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{Durability, PAGE_BYTES, ServerId};
use rustc_hash::FxBuildHasher;

use super::{Connection, Event, ORACLE, PAGES, ServerEvent, World, address, violation};
use crate::oracle::{Result, fail, require};
use crate::random::Random;
use crate::server::CLUSTER;
use crate::stats::CoveragePoint;

/// Time after an outage during which a server still counts as unavailable, because it may not have
/// taken part in an election yet.
const REJOIN_GRACE: Span = Span::from_millis(2_000);

/// The machine of one replicated page server.
pub(super) struct Host {
    machine: Machine,
    options: Options,
    settings: leader::Settings,
    config: ReplicaConfig,
    pub(super) core: Option<Core<SimulatedDisk>>,
    /// Incremented when a process starts or ends, so that events for earlier processes are ignored.
    pub(super) current_process: u64,
    pub(super) frozen_until: Time,
    /// Whether the heap is corrupted and must be replaced by a snapshot from another server.
    pub(super) is_corrupt: bool,
    /// Whether the server's removal from the cluster has been requested or completed.
    pub(super) is_removed: bool,
    /// End of the server's current or most recent outage, pause or partition.
    pub(super) unavailable_until: Time,
    tick_at: Option<Time>,
    /// Rate of the machine's clock, in thousandths.
    clock_rate_permille: u64,
    boots: u64,
    /// Digests of the records in the server's log.
    log: Vec<u64>,
    /// Number of records that have been compared with the committed log.
    checked_records: usize,
}

impl Host {
    pub(super) fn id(&self) -> ServerId {
        self.config.id
    }

    pub(super) fn replica(&self) -> Option<&replication::Replica> {
        self.core.as_ref()?.replica()
    }

    pub(super) fn is_leader(&self) -> bool {
        self.core.as_ref().is_some_and(Core::is_leader)
    }

    /// Returns whether the server is a leader that accepts clients.
    pub(super) fn is_open(&self) -> bool {
        self.core.as_ref().is_some_and(Core::is_ready)
    }

    fn local_time(&self, now: Time) -> Time {
        Time(now.0 / 1000 * self.clock_rate_permille + 1)
    }

    /// Converts a time on this machine's clock into virtual time.
    fn virtual_time_of(&self, time: Time) -> Time {
        Time(time.0.saturating_sub(1).saturating_mul(1000) / self.clock_rate_permille + 1_000)
    }
}

/// Creates `count` machines that share randomly drawn settings.
pub(super) fn draw(count: usize, random: &mut Random) -> Vec<Host> {
    let durability = random.pick(&[Durability::Memory, Durability::Memory, Durability::Durable]);
    let heap_bytes = u64::from(PAGES + 13) * PAGE_BYTES as u64;
    let strategy = random.pick(&[None, Some(NonBlocking), Some(Log), Some(Log)]);
    let interval = Span::from_millis(random.within(5..400));
    let mut settings = leader::Settings::new(heap_bytes, durability);
    settings.checkpoint = strategy.map(|strategy| CheckpointSettings {
        strategy,
        interval,
        changed_bytes: u64::MAX,
    });
    settings.resident_pages_max = random.pick(&[1, usize::MAX]);
    settings.failure_timeout = Span::from_millis(4_000);
    settings.resume_timeout = Span::from_millis(4_000);
    let mut options = Options::new(heap_bytes, CLUSTER, BootId([1; 16]));
    options.commit_bytes_max = 8 << 10;
    options.segment_bytes = 16 << 10;
    options.durability = durability;
    options.is_replicated = true;
    let servers: Vec<_> = (0..count).map(address).collect();
    let hosts = (0..count).map(|index| Host {
        machine: Machine::new(),
        options: options.clone(),
        settings: settings.clone(),
        config: ReplicaConfig {
            id: ServerId(100 + index as u64),
            address: address(index),
            servers: servers.clone(),
            is_founder: index == 0,
            settings: ReplicaSettings::default(),
        },
        core: None,
        current_process: 0,
        frozen_until: Time(0),
        is_corrupt: false,
        is_removed: false,
        unavailable_until: Time(0),
        tick_at: None,
        clock_rate_permille: random.within(930..1070),
        boots: 1,
        log: Vec::new(),
        checked_records: 0,
    });
    hosts.collect()
}

impl World {
    pub(super) fn start_server(&mut self, index: usize) -> Result<()> {
        let host = &mut self.hosts[index];
        if host.core.is_some() {
            return Ok(());
        }
        let was_corrupt = host.is_corrupt;
        if was_corrupt && !self.repair(index) {
            self.schedule_after(Span::from_millis(50), Event::Start(index));
            return Ok(());
        }
        let host = &mut self.hosts[index];
        let store = Store::create_or_open(host.machine.disk(), host.options.clone());
        let mut store = store.map_err(violation)?;
        if was_corrupt && let Some(hard_state) = store.hard_state().map_err(violation)? {
            let hard_state = HardState {
                is_founder: false,
                is_recovering: true,
                truncate_to: None,
                synced: None,
                ..hard_state
            };
            store.save_hard_state(&hard_state).map_err(violation)?;
            host.boots += 1;
        }
        let (now, settings) = (host.local_time(self.now), host.settings.clone());
        let joined = Core::join(store, settings, 4, now, host.config.clone());
        let (core, _) = joined.map_err(violation)?;
        let records = core.leader().records() as usize;
        require!(
            records <= host.log.len(),
            "server {index} finds {records} records where {} were written",
            host.log.len()
        );
        host.log.truncate(records);
        host.checked_records = host.checked_records.min(records);
        host.current_process += 1;
        host.unavailable_until = self.now;
        host.core = Some(core);
        self.note(format_args!("server {index} starts with {records} records"));
        for other in (0..self.hosts.len()).filter(|other| *other != index) {
            let span = self.network_rng.micros(100..5_000);
            self.schedule_after(span, Event::Connect(index, other));
        }
        self.run_iteration(index)
    }

    /// Kills a server's process and schedules a restart. A power failure also loses unsynced data.
    pub(super) fn stop_server(&mut self, index: usize, loses_power: bool) {
        let text = format_args!("server {index} ends, loses power: {loses_power}");
        self.note(text);
        let host = &mut self.hosts[index];
        let was_alive = host.core.take().is_some();
        host.current_process += 1;
        host.unavailable_until = Time(u64::MAX / 2);
        (host.frozen_until, host.tick_at) = (Time(0), None);
        if loses_power {
            let percent = self.rng.pick(&[0, 50, 95]);
            let chance = &mut self.rng;
            host.machine
                .power_failure(Granularity::Word, |_, _| chance.chance(percent));
            host.boots += 1;
            host.options.boot = BootId([host.boots as u8; 16]);
        } else {
            host.machine.kill();
        }
        if !was_alive {
            return;
        }
        let process_exited = self.rng.chance(50);
        for other in (0..self.hosts.len()).filter(|other| *other != index) {
            self.disconnect_servers(index, other, process_exited);
        }
        self.disconnect_clients(index);
        let span = self.rng.around(Span::from_millis(300));
        self.schedule_after(span, Event::Start(index));
    }

    /// Disconnects all clients of a server.
    pub(super) fn disconnect_clients(&mut self, index: usize) {
        for client in 0..self.clients.len() {
            if let Some(connection) = self.clients[client].connection
                && connection.server == index
            {
                let span = self.network_rng.micros(20..2_000);
                self.schedule_after(span, Event::Client(connection, None));
            }
        }
    }

    pub(super) fn tick_server(&mut self, index: usize) -> Result<()> {
        let host = &mut self.hosts[index];
        host.tick_at = None;
        let now = host.local_time(self.now);
        if let Some(core) = &mut host.core {
            core.tick(now).map_err(violation)?;
        }
        self.run_iteration(index)
    }

    /// Delivers a replication event to a server.
    pub(super) fn on_replica_event(&mut self, index: usize, event: ReplicaEvent) -> Result<()> {
        let host = &mut self.hosts[index];
        let now = host.local_time(self.now);
        if let Some(core) = &mut host.core {
            core.handle_replica_event(now, event).map_err(violation)?;
        }
        self.run_iteration(index)
    }

    /// Delivers a client's message to a server, which closes the connection unless it is the
    /// leader.
    pub(super) fn on_request(&mut self, from: Connection, message: ToLeader) -> Result<()> {
        let index = from.server;
        let id = from.id;
        let host = &mut self.hosts[index];
        let now = host.local_time(self.now);
        match &mut host.core {
            Some(core) if core.is_ready() => core.handle(now, leader::Event::Message(id, message)),
            _ => self.close(id),
        }
        self.run_iteration(index)
    }

    fn close(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connection(id) {
            let span = self.network_rng.micros(20..300);
            self.schedule_after(span, Event::Client(connection, None));
        }
    }

    /// Runs one iteration of the server's event loop, as the real driver does.
    fn run_iteration(&mut self, index: usize) -> Result<()> {
        if !self.drain_server_outputs(index)? {
            return Ok(());
        }
        let host = &mut self.hosts[index];
        let now = host.local_time(self.now);
        let Some(core) = &mut host.core else {
            return Ok(());
        };
        core.replicate(now).map_err(violation)?;
        if !self.drain_server_outputs(index)? {
            return Ok(());
        }
        let mut batches = Vec::new();
        if let Some(core) = &mut self.hosts[index].core {
            while let Some(batch) = core.batch(now, |_| true) {
                batches.push(batch);
            }
            core.maintain(now);
            core.poll_sync(now).map_err(violation)?;
            for _ in 0..8 {
                match core.advance_checkpoint(now).map_err(violation)? {
                    CheckpointProgress::Idle => break,
                    CheckpointProgress::Finished(Ok(taken)) => {
                        self.stats.cover(CoveragePoint::CheckpointTaken);
                        let replica = core.replica().expect("the server is replicated");
                        let (position, known) = (taken.stamp.number, replica.committed_number());
                        require!(
                            position <= known,
                            "server {index} checkpointed {position}, but only {known} is committed"
                        );
                    }
                    CheckpointProgress::Finished(Err(_)) | CheckpointProgress::Blocking => {}
                }
            }
        }
        for (connection, message) in batches {
            self.reply(connection, message);
        }
        if !self.drain_server_outputs(index)? {
            return Ok(());
        }
        self.check_committed_prefix(index)?;
        self.schedule_tick(index);
        Ok(())
    }

    fn schedule_tick(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        let Some(core) = &host.core else {
            return;
        };
        let earliest = self.now + Span::from_micros(50);
        let due = match core.is_busy() {
            true => earliest,
            false => host.virtual_time_of(core.next_timeout()).max(earliest),
        };
        if host.tick_at.is_none_or(|at| at > due) {
            host.tick_at = Some(due);
            let tick = ServerEvent::Tick(host.current_process);
            self.queue.push(due, Event::Server(index, tick));
        }
    }

    /// Executes all pending outputs of a server's core. Returns `false` if the server is down or
    /// its core was replaced.
    fn drain_server_outputs(&mut self, index: usize) -> Result<bool> {
        let now = self.hosts[index].local_time(self.now);
        loop {
            let Some(core) = &mut self.hosts[index].core else {
                return Ok(false);
            };
            let Some(output) = core.poll(now).map_err(violation)? else {
                return Ok(true);
            };
            match output {
                Output::Appended(record) => self.on_append(index, &record)?,
                Output::SendServer { server, message } => {
                    if let ToServer::Vote(vote) = &message
                        && vote.is_granted
                    {
                        let hard_state = core.store().hard_state().map_err(violation)?;
                        let hard_state = hard_state.unwrap_or_default();
                        require!(
                            (hard_state.term, hard_state.voted_for) == (vote.term, Some(server)),
                            "server {index} votes for {server} in {}, but has {hard_state:?} \
                             on disk",
                            vote.term
                        );
                    }
                    self.send_to_server(index, server, message);
                }
                Output::Send {
                    connection,
                    message,
                } => self.reply(connection, message),
                Output::Close { connection } => self.close(connection),
                Output::BecameLeader(term) => {
                    self.stats.cover(CoveragePoint::Elected);
                    self.note(format_args!("server {index} leads in {term}"));
                }
                Output::Restart => {
                    self.note(format_args!("server {index} restarts its core"));
                    let records = self.hosts[index].log.len();
                    self.restart(index)?;
                    let is_truncated = self.hosts[index].log.len() < records;
                    self.stats.cover(match is_truncated {
                        true => CoveragePoint::LogTruncated,
                        false => CoveragePoint::Deposed,
                    });
                    return Ok(false);
                }
                Output::FetchSnapshot(from) => {
                    self.install_snapshot(index, from)?;
                    return Ok(false);
                }
                Output::RollBack | Output::CommitsDiscarded { .. } => {
                    fail!("replicated servers never roll back or lose retained commits");
                }
                Output::CheckpointStarted { .. }
                | Output::SendStatus { .. }
                | Output::Shutdown { .. } => {}
            }
        }
    }

    /// Replaces a server's core without closing its connections to the other servers.
    fn restart(&mut self, index: usize) -> Result<()> {
        self.disconnect_clients(index);
        let host = &mut self.hosts[index];
        host.core = None;
        // Release the old core's lock on the data directory.
        host.machine.kill();
        host.tick_at = None;
        self.start_server(index)?;
        for other in 0..self.hosts.len() {
            if other != index && self.open_link(index, other).is_some() {
                let event = self.connected_event(other);
                self.on_replica_event(index, event)?;
            }
        }
        Ok(())
    }

    /// Replaces a corrupted heap with a snapshot from the leader. Returns `false` if there is no
    /// leader.
    fn repair(&mut self, index: usize) -> bool {
        let leader = self.hosts.iter().position(Host::is_open);
        if let Some(leader) = leader {
            self.copy_files(index, leader);
            self.hosts[index].is_corrupt = false;
        }
        leader.is_some()
    }

    /// Transfers a snapshot from the server `from` to a server that is too far behind.
    fn install_snapshot(&mut self, index: usize, from: ServerId) -> Result<()> {
        let text = format_args!("server {index} installs a snapshot from {from}");
        self.note(text);
        self.stats.cover(CoveragePoint::SnapshotTransferred);
        let from = self.hosts.iter().position(|host| host.id() == from);
        let from =
            from.ok_or_else(|| violation("the source of a snapshot has an unknown server ID"))?;
        self.hosts[index].core = None;
        self.hosts[index].machine.kill();
        self.copy_files(index, from);
        self.restart(index)
    }

    fn copy_files(&mut self, index: usize, from: usize) {
        let is_own =
            |name: &String| [plurix_store::HARD_STATE_FILE, "lock"].contains(&name.as_str());
        let source = self.hosts[from].machine.clone();
        let log = self.hosts[from].log.clone();
        let host = &mut self.hosts[index];
        for name in host.machine.names().iter().filter(|name| !is_own(name)) {
            host.machine.remove(name);
        }
        for name in source.names().iter().filter(|name| !is_own(name)) {
            let bytes = source.bytes(name).unwrap_or_default();
            host.machine.put(name, bytes);
        }
        (host.log, host.checked_records) = (log, 0);
    }

    fn on_append(&mut self, index: usize, record: &Record) -> Result<()> {
        let is_leader = self.hosts[index].is_leader();
        if is_leader {
            let writer = *self.term_writers.entry(record.stamp.term).or_insert(index);
            let is_sole = writer == index;
            let term = record.stamp.term;
            require!(is_sole, "servers {writer} and {index} both write in {term}");
            self.stats.commits += u64::from(matches!(record.body, Body::Commit { .. }));
        }
        self.hosts[index].log.push(FxBuildHasher.hash_one(record));
        if is_leader && record.body == Body::Generation {
            self.stats.cover(CoveragePoint::GenerationRaised);
            require!(
                self.data_loss_allowed,
                "generation {} starts, but no majority has lost power",
                record.stamp.generation
            );
            if record.stamp.term < self.generation_term {
                // Ignore a leader that was deposed while paused, because no server follows it.
                return Ok(());
            }
            // The new generation may have lost acknowledged writes, so stop expecting them.
            let records = self.committed_log.iter().zip(&self.hosts[index].log);
            let common = records.take_while(|(a, b)| a == b).count();
            self.committed_log.truncate(common);
            self.generation_term = record.stamp.term;
            for host in &mut self.hosts {
                host.checked_records = host.checked_records.min(common);
            }
            self.acknowledged.fill(0);
            for client in &mut self.clients {
                client.allow_data_loss();
            }
        }
        Ok(())
    }

    /// Checks that the committed prefix of a server's log matches that of all other servers.
    fn check_committed_prefix(&mut self, index: usize) -> Result<()> {
        let is_recovering =
            |host: &&Host| host.boots > 1 && host.replica().is_none_or(|it| it.is_recovering());
        let recovering = self.hosts.iter().filter(is_recovering).count();
        // Do not count recently unavailable servers, because they may have missed the last
        // election.
        let is_available =
            |host: &&Host| !is_recovering(host) && host.unavailable_until + REJOIN_GRACE < self.now;
        // A server that is being removed counts toward the quorum until its removal commits.
        let lacks_quorum = |counts: fn(&&Host) -> bool| {
            let counting = || self.hosts.iter().filter(counts);
            2 * counting().filter(is_available).count() < counting().count()
        };
        self.data_loss_allowed |=
            recovering > 0 && (lacks_quorum(|_| true) || lacks_quorum(|host| !host.is_removed));
        let host = &mut self.hosts[index];
        let Some(replica) = host.replica() else {
            return Ok(());
        };
        if replica.last_position().term < self.generation_term {
            // Skip the check until the server has learned that its log tail was discarded.
            return Ok(());
        }
        let committed = replica.committed() as usize;
        while host.checked_records < committed {
            let at = host.checked_records;
            match self.committed_log.get(at) {
                None => self.committed_log.push(host.log[at]),
                Some(known) => require!(
                    *known == host.log[at],
                    "record {} of server {index} differs from the one committed on a quorum",
                    at + 1
                ),
            }
            host.checked_records += 1;
        }
        Ok(())
    }
}
