//! Simulation of replicated page servers. Each runs the real core on its own simulated disk, under
//! kills, power failures, pauses and partitions, while clients read and write.
//!
//! ```text
//!   client ── writes 17 to its cache line ──► leader ── log records ──► followers
//!          ◄── acknowledged ─────────────────
//!   client ── reads that cache line ────────► must see 17 or more, even under a new leader
//! ```
//!
//! The oracles check that:
//!
//! - only one server writes in each term;
//! - a record that is committed on a quorum has the same position in every log;
//! - every later read observes an acknowledged write;
//! - no new generation starts unless a majority has lost power;
//! - all heaps are equal at the end.

mod client;
mod faults;
mod host;

use std::collections::BTreeMap;

use plurix_protocol::replication;
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::message::replication::{LogId, ToServer};
use plurix_wire::message::{FetchedPage, FollowerPages, ToLeader, ToStation};
use plurix_wire::{PageNumber, ServerId, Term};

use crate::oracle::{Violation, require};
use crate::random::{Random, RandomStream};
use crate::stats::RunStats;
use crate::trace::{Trace, TraceOptions};
use crate::{Mask, Options, Report, end, panics};
use client::Client;
use host::Host;

const ORACLE: &str = "page servers";
/// Duration of the fault injection phase.
const CHAOS_DURATION: Span = Span::from_millis(8_000);
/// Time after faults end within which each client must complete `LIVENESS_OPERATIONS` operations.
const LIVENESS_TIMEOUT: Span = Span::from_millis(30_000);
const LIVENESS_OPERATIONS: u32 = 4;
/// Idle time before the heaps are compared.
const QUIESCE_TIME: Span = Span::from_millis(2_000);
/// Additional time for a late record, such as the end of a session, to reach all servers.
const REPLICATION_GRACE: Span = Span::from_millis(500);
/// Number of pages that the clients use.
const PAGES: u32 = 3;

/// A scheduled simulation event.
#[derive(Debug, Clone)]
enum Event {
    /// A server's process starts.
    Start(usize),
    /// The timer of the server process with this ID expires.
    Tick(usize, u64),
    /// Two servers connect, unless they are connected already.
    Connect(usize, usize),
    /// A server detects that its connection to another server has closed.
    Disconnected {
        at: usize,
        process_id: u64,
        other: usize,
        process_exited: bool,
    },
    /// A replication message arrives at a server.
    ServerMessage {
        from: usize,
        to: usize,
        link: u64,
        message: Box<ToServer>,
    },
    /// A client's message arrives at a server.
    ClientRequest {
        server: usize,
        process_id: u64,
        connection: ConnectionId,
        message: Box<ToLeader>,
    },
    /// A server's message arrives at a client.
    ClientReply {
        client: usize,
        connection: ConnectionId,
        message: Box<ToStation>,
    },
    /// A follower read request arrives at a server.
    FollowerReadRequest {
        server: usize,
        client: usize,
        connection: ConnectionId,
        page: Box<FetchedPage>,
    },
    /// The reply to a follower read arrives at a client.
    FollowerReadReply {
        client: usize,
        connection: ConnectionId,
        page: Box<FetchedPage>,
        follower_pages: Box<FollowerPages>,
    },
    /// A client detects that its connection has closed.
    ClientDisconnected {
        client: usize,
        connection: ConnectionId,
    },
    /// A client takes its next action.
    ClientTick(usize),
    /// An operator adds (`true`) or removes (`false`) a server.
    ChangeMembership(usize, bool),
    Fault,
    Heal,
}

/// The connection between two servers.
#[derive(Debug, Clone, Copy, Default)]
struct Link {
    /// Incremented for each new connection. Messages sent on an earlier one are dropped.
    number: u64,
    is_open: bool,
}

/// The servers and their clients.
pub(super) struct World {
    seed: u64,
    mask: Mask,
    now: Time,
    queue: BTreeMap<(Time, u64), Event>,
    sequence: u64,
    hosts: Vec<Host>,
    clients: Vec<Client>,
    links: BTreeMap<(usize, usize), Link>,
    /// Arrival time of the last message from one server to another, which keeps links FIFO.
    arrivals: BTreeMap<(usize, usize), Time>,
    /// End time of the partition from one server to another.
    partitions: BTreeMap<(usize, usize), Time>,
    connections: u64,
    network_rng: Random,
    rng: Random,
    fault_schedule_rng: Random,
    fault_count: u64,
    faults_enabled: bool,
    /// Whether the run injects only partitions and broken connections, mostly at the leader.
    network_faults_only: bool,
    /// Digests of the records that are known to be committed on a quorum.
    committed_log: Vec<u64>,
    /// The term in which the latest generation started.
    generation_term: Term,
    term_writers: BTreeMap<Term, usize>,
    /// Set once a quorum could only be formed with servers that had lost power.
    data_loss_allowed: bool,
    /// The latest value whose write was acknowledged to each client.
    acknowledged: Vec<u64>,
    deadline: Option<Time>,
    is_quiescing: bool,
    trace: Trace,
    stats: RunStats,
}

/// Runs one seed.
pub(super) fn run(seed: u64, options: &Options, recording: TraceOptions) -> (Report, Trace) {
    let mut world = World::new(seed, options, recording);
    let failure = end(panics::catch(|| world.run()));
    let report = Report {
        seed,
        mask: options.mask.clone(),
        failure,
        trace_hash: format!("{:016x}", world.trace.hash()),
        virtual_ns: world.now.0,
        fault_count: world.fault_count,
        stations: world.clients.len(),
        stats: world.stats,
    };
    (report, world.trace)
}

fn address(host: usize) -> String {
    format!("host{host}:7700")
}

fn violation(text: impl std::fmt::Display) -> Violation {
    Violation::new(ORACLE, text)
}

impl World {
    fn new(seed: u64, options: &Options, recording: TraceOptions) -> Self {
        let mut plan = Random::new(seed, RandomStream::Servers(0));
        let count = plan.pick(&[1, 2, 3, 3, 3, 3, 5]);
        let hosts = host::draw(count, &mut plan);
        let clients = plan.within(1..5) as usize;
        Self {
            seed,
            mask: options.mask.clone(),
            now: Time(0),
            queue: BTreeMap::new(),
            sequence: 0,
            hosts,
            clients: (0..clients).map(|index| Client::new(seed, index)).collect(),
            links: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            partitions: BTreeMap::new(),
            connections: 0,
            network_rng: Random::new(seed, RandomStream::Servers(1)),
            rng: Random::new(seed, RandomStream::Servers(2)),
            fault_schedule_rng: Random::new(seed, RandomStream::Servers(3)),
            fault_count: 0,
            faults_enabled: true,
            network_faults_only: plan.chance(25),
            committed_log: Vec::new(),
            generation_term: Term(0),
            term_writers: BTreeMap::new(),
            data_loss_allowed: false,
            acknowledged: vec![0; clients],
            deadline: None,
            is_quiescing: false,
            trace: Trace::new(recording),
            stats: RunStats::default(),
        }
    }

    fn run(&mut self) -> Result<(), Violation> {
        for host in 0..self.hosts.len() {
            self.schedule_after(Span::from_millis(host as u64), Event::Start(host));
        }
        for client in 0..self.clients.len() {
            self.schedule_after(Span::from_millis(10), Event::ClientTick(client));
        }
        self.schedule_after(Span::from_millis(1_000), Event::Fault);
        self.schedule_after(CHAOS_DURATION, Event::Heal);
        while let Some(((time, _), event)) = self.queue.pop_first() {
            self.now = time;
            self.stats.events += 1;
            self.handle_event(event)?;
            if self.faults_enabled && self.mask.ends_chaos(self.stats.events) {
                self.heal();
            }
            if self.is_over()? {
                return self.check_final_state();
            }
        }
        Err(violation("deadlock: no events are pending"))
    }

    fn schedule_after(&mut self, span: Span, event: Event) {
        self.schedule_at(self.now + span, event);
    }

    fn schedule_at(&mut self, time: Time, event: Event) {
        self.sequence += 1;
        self.queue.insert((time, self.sequence), event);
    }

    fn note(&mut self, text: std::fmt::Arguments<'_>) {
        self.trace.note(self.now, text);
    }

    fn handle_event(&mut self, event: Event) -> Result<(), Violation> {
        if let Some(until) = self.frozen_until(&event) {
            // A frozen process handles the event when it resumes.
            self.schedule_at(until, event);
            return Ok(());
        }
        match event {
            Event::Start(host) => self.start_server(host),
            Event::Tick(host, process_id) if self.hosts[host].current_process == process_id => {
                self.tick_server(host)
            }
            Event::Tick(..) => Ok(()),
            Event::Connect(one, other) => self.connect_servers(one, other),
            Event::Disconnected {
                at,
                process_id,
                other,
                process_exited,
            } => {
                let link = self.links.entry(pair(at, other)).or_default();
                if self.hosts[at].current_process != process_id || link.is_open {
                    return Ok(());
                }
                let server = self.hosts[other].id();
                self.on_replication_event(
                    at,
                    replication::Event::Disconnected {
                        server,
                        process_exited,
                    },
                )
            }
            Event::ServerMessage {
                from,
                to,
                link,
                message,
            } => {
                let until = self
                    .partitions
                    .get(&(from, to))
                    .copied()
                    .unwrap_or_default();
                if until > self.now {
                    let event = Event::ServerMessage {
                        from,
                        to,
                        link,
                        message,
                    };
                    self.schedule_at(until, event);
                    return Ok(());
                }
                let now = self.links.entry(pair(from, to)).or_default();
                if now.number != link || !now.is_open {
                    return Ok(());
                }
                self.note(format_args!("{from} -> {to}: {}", summarize(&message)));
                let server = self.hosts[from].id();
                self.on_replication_event(to, replication::Event::Message(server, *message))
            }
            Event::ClientRequest {
                server,
                process_id,
                connection,
                message,
            } => self.on_client_request(server, process_id, connection, *message),
            Event::ClientReply {
                client,
                connection,
                message,
            } => self.on_client_reply(client, connection, &message),
            Event::FollowerReadRequest {
                server,
                client,
                connection,
                page,
            } => {
                let follower_pages = Box::new(self.hosts[server].follower_read(page.page)?);
                let event = Event::FollowerReadReply {
                    client,
                    connection,
                    page,
                    follower_pages,
                };
                self.schedule_after(Span::from_micros(100), event);
                Ok(())
            }
            Event::FollowerReadReply {
                client,
                connection,
                page,
                follower_pages,
            } => self.on_follower_read_reply(client, connection, *page, &follower_pages),
            Event::ClientDisconnected { client, connection } => {
                self.clients[client].on_disconnected(connection);
                Ok(())
            }
            Event::ClientTick(client) => {
                self.tick_client(client);
                Ok(())
            }
            Event::ChangeMembership(server, joins) => {
                self.change_membership(server, joins);
                Ok(())
            }
            Event::Fault => self.on_fault_due(),
            Event::Heal => {
                self.heal();
                Ok(())
            }
        }
    }

    /// Returns the end of the freeze, if the process that handles `event` is frozen.
    fn frozen_until(&self, event: &Event) -> Option<Time> {
        let host = match event {
            Event::Tick(host, _) => *host,
            Event::Disconnected { at, .. } => *at,
            Event::ServerMessage { to, .. } => *to,
            Event::ClientRequest { server, .. } | Event::FollowerReadRequest { server, .. } => {
                *server
            }
            _ => return None,
        };
        let until = self.hosts[host].frozen_until;
        (until > self.now).then_some(until)
    }

    /// Connects two servers if both are running. A partition postpones the attempt.
    fn connect_servers(&mut self, one: usize, other: usize) -> Result<(), Violation> {
        let blocked =
            [(one, other), (other, one)].map(|direction| self.partitions.get(&direction).copied());
        let until = blocked.into_iter().flatten().max().unwrap_or_default();
        let alive = [one, other].map(|host| self.hosts[host].core.is_some());
        let link = self.links.entry(pair(one, other)).or_default();
        if link.is_open || alive != [true; 2] {
            return Ok(());
        }
        if until > self.now {
            self.schedule_at(until, Event::Connect(one, other));
            return Ok(());
        }
        link.number += 1;
        link.is_open = true;
        for (at, other) in [(one, other), (other, one)] {
            let event = self.connected_event(other);
            self.on_replication_event(at, event)?;
        }
        Ok(())
    }

    /// Returns the replication event that announces a connection to `host`.
    fn connected_event(&self, host: usize) -> replication::Event {
        replication::Event::Connected {
            server: self.hosts[host].id(),
            address: address(host),
            is_witness: self.hosts[host].is_witness(),
        }
    }

    /// Breaks the connection between two servers and drops its messages in flight. Each end detects
    /// this after a delay.
    fn disconnect_servers(&mut self, one: usize, other: usize, process_exited: bool) {
        let link = self.links.entry(pair(one, other)).or_default();
        if !std::mem::take(&mut link.is_open) {
            return;
        }
        for (at, other) in [(one, other), (other, one)] {
            let process_id = self.hosts[at].current_process;
            let span = self.network_rng.micros(10..3_000);
            let event = Event::Disconnected {
                at,
                process_id,
                other,
                process_exited: process_exited && self.hosts[other].core.is_none(),
            };
            self.schedule_after(span, event);
        }
        let span = self.network_rng.micros(3_000..30_000);
        self.schedule_after(span, Event::Connect(one, other));
    }

    fn send_to_server(&mut self, from: usize, server: ServerId, message: ToServer) {
        let Some(to) = self.hosts.iter().position(|host| host.id() == server) else {
            return;
        };
        let link = self.links.entry(pair(from, to)).or_default();
        if !link.is_open {
            return;
        }
        let number = link.number;
        let span = self.network_rng.micros(20..300);
        let arrival = self.arrivals.entry((from, to)).or_default();
        *arrival = (*arrival).max(self.now + span);
        let arrival = *arrival;
        let event = Event::ServerMessage {
            from,
            to,
            link: number,
            message: Box::new(message),
        };
        self.schedule_at(arrival, event);
    }

    /// Ends fault injection and restores all servers and connections.
    fn heal(&mut self) {
        if !std::mem::take(&mut self.faults_enabled) {
            return;
        }
        self.note(format_args!("fault injection ends"));
        self.partitions.clear();
        for host in 0..self.hosts.len() {
            self.schedule_after(Span::from_millis(100), Event::ChangeMembership(host, true));
            self.hosts[host].frozen_until = Time(0);
            for other in 0..host {
                // Drop the messages that a partition still delays, by breaking their connection.
                self.disconnect_servers(host, other, false);
                self.schedule_after(Span::from_millis(5), Event::Connect(host, other));
            }
        }
        self.arrivals.clear();
        self.clients
            .iter_mut()
            .for_each(|client| client.completed_operations = 0);
        self.deadline = Some(self.now + LIVENESS_TIMEOUT);
    }

    fn is_over(&mut self) -> Result<bool, Violation> {
        let Some(deadline) = self.deadline else {
            return Ok(false);
        };
        if self.is_quiescing {
            let is_settled =
                self.now >= deadline && self.log_ends().windows(2).all(|ends| ends[0] == ends[1]);
            return Ok(is_settled || self.now >= deadline + REPLICATION_GRACE);
        }
        let done: Vec<u32> = self
            .clients
            .iter()
            .map(|client| client.completed_operations)
            .collect();
        let is_fully_replicated = self.is_fully_replicated();
        if is_fully_replicated && done.iter().all(|done| *done >= LIVENESS_OPERATIONS) {
            (self.is_quiescing, self.deadline) = (true, Some(self.now + QUIESCE_TIME));
            return Ok(false);
        }
        require!(
            self.now < deadline,
            "after {LIVENESS_TIMEOUT:?} without faults, clients have completed {done:?} of \
             {LIVENESS_OPERATIONS} operations; all servers are voters: {is_fully_replicated}"
        );
        Ok(false)
    }

    /// Returns the last log position of each running server.
    fn log_ends(&self) -> Vec<Option<LogId>> {
        let cores = self.hosts.iter().filter_map(|it| it.core.as_ref());
        cores
            .map(|core| core.replica().map(|replica| replica.last_position()))
            .collect()
    }

    /// Checks that there is one leader, and that all servers have the same log position and heap.
    fn check_final_state(&mut self) -> Result<(), Violation> {
        let cores: Vec<_> = self
            .hosts
            .iter()
            .filter_map(|it| it.core.as_ref())
            .collect();
        require!(
            cores.len() == self.hosts.len(),
            "a server has not restarted"
        );
        let open = cores.iter().filter(|core| core.is_ready()).count();
        require!(open == 1, "{open} servers are leader at the end of the run");
        let ends = self.log_ends();
        require!(
            ends.windows(2).all(|ends| ends[0] == ends[1]),
            "logs end at {ends:?}"
        );
        let first = &cores[0];
        for core in &cores {
            for page in (0..PAGES).map(PageNumber) {
                require!(
                    first.page(page) == core.page(page),
                    "two servers differ in {page}"
                );
            }
        }
        Ok(())
    }
}

fn pair(one: usize, other: usize) -> (usize, usize) {
    (one.min(other), one.max(other))
}

/// Summarizes a replication message for the trace.
fn summarize(message: &ToServer) -> String {
    match message {
        ToServer::Append(append) => format!(
            "append {} bytes after {:?}, round {}, committed {}",
            append.records.len(),
            append.previous,
            append.round,
            append.committed
        ),
        message => format!("{message:?}"),
    }
}
