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

use plurix_protocol::{Span, Time, replication};
use plurix_wire::message::replication::{LogId, ToServer};
use plurix_wire::message::{ToLeader, ToStation};
use plurix_wire::{PageNumber, ServerId, Term};

use crate::event_queue::EventQueue;
use crate::oracle::{Result, Violation, require};
use crate::random::{Random, RandomStream};
use crate::stats::RunStats;
use crate::trace::Trace;
use crate::{Mask, Options, Report, panics};
use client::{Client, Connection};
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
#[derive(Debug)]
enum Event {
    /// A server's process starts.
    Start(usize),
    /// Two servers connect, unless they are connected already.
    Connect(usize, usize),
    /// An event for the server with this index. It is delayed while the server is frozen.
    Server(usize, ServerEvent),
    /// A client receives a message, or the close of its connection. The event is dropped if the
    /// client has abandoned this connection.
    Client(Connection, Option<Box<ToStation>>),
    /// A client takes its next action.
    ClientTick(usize),
    /// An operator adds (`true`) or removes (`false`) a server.
    ChangeMembership(usize, bool),
    Fault,
    Heal,
}

/// An event that a server's process handles.
#[derive(Debug)]
enum ServerEvent {
    /// The timer of the process with this ID expires.
    Tick(u64),
    /// The server detects that its connection to the server `other` has closed.
    Disconnected {
        process_id: u64,
        other: usize,
        process_exited: bool,
    },
    /// A replication message arrives: `(sender, link number, message)`.
    Message(usize, u64, Box<ToServer>),
    /// A client's message arrives.
    Request(Connection, Box<ToLeader>),
}

/// The servers and their clients.
pub(super) struct World {
    seed: u64,
    mask: Mask,
    now: Time,
    queue: EventQueue<Event>,
    hosts: Vec<Host>,
    clients: Vec<Client>,
    /// The random stream of each client.
    client_rngs: Vec<Random>,
    /// The number of the open connection between two servers. Messages that were sent on an
    /// earlier connection are dropped.
    links: BTreeMap<(usize, usize), u64>,
    /// Arrival time of the last message from one server to another, which keeps links FIFO.
    arrivals: BTreeMap<(usize, usize), Time>,
    /// End time of the partition from one server to another.
    partitions: BTreeMap<(usize, usize), Time>,
    connections: u64,
    network_rng: Random,
    rng: Random,
    fault_schedule_rng: Random,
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
pub(super) fn run(seed: u64, options: &Options) -> Report {
    let mut world = World::new(seed, options);
    Report {
        failure: panics::catch(|| world.run()),
        trace: world.trace,
        stations: world.clients.len(),
        stats: world.stats,
    }
}

fn address(host: usize) -> String {
    format!("host{host}:7700")
}

fn violation(text: impl std::fmt::Display) -> Violation {
    Violation::new(ORACLE, text)
}

impl World {
    fn new(seed: u64, options: &Options) -> Self {
        let mut plan = Random::nth(seed, RandomStream::Servers, 0);
        let count = plan.pick(&[1, 2, 3, 3, 3, 3, 5]);
        let hosts = host::draw(count, &mut plan);
        let clients = plan.within(1..5) as usize;
        let client_rng = |index| Random::nth(seed, RandomStream::Servers, 16 + index);
        Self {
            seed,
            mask: options.mask.clone(),
            now: Time(0),
            queue: EventQueue::new(),
            hosts,
            clients: (0..clients).map(|_| Client::default()).collect(),
            client_rngs: (0..clients as u64).map(client_rng).collect(),
            links: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            partitions: BTreeMap::new(),
            connections: 0,
            network_rng: Random::nth(seed, RandomStream::Servers, 1),
            rng: Random::nth(seed, RandomStream::Servers, 2),
            fault_schedule_rng: Random::nth(seed, RandomStream::Servers, 3),
            faults_enabled: true,
            network_faults_only: plan.chance(25),
            committed_log: Vec::new(),
            generation_term: Term(0),
            term_writers: BTreeMap::new(),
            data_loss_allowed: false,
            acknowledged: vec![0; clients],
            deadline: None,
            is_quiescing: false,
            trace: Trace::new(options),
            stats: RunStats::default(),
        }
    }

    fn run(&mut self) -> Result<()> {
        for host in 0..self.hosts.len() {
            self.schedule_after(Span::from_millis(host as u64), Event::Start(host));
        }
        for client in 0..self.clients.len() {
            self.schedule_after(Span::from_millis(10), Event::ClientTick(client));
        }
        self.schedule_after(Span::from_millis(1_000), Event::Fault);
        self.schedule_after(CHAOS_DURATION, Event::Heal);
        while let Some((time, event)) = self.queue.pop() {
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
        self.queue.push(self.now + span, event);
    }

    fn note(&mut self, text: impl std::fmt::Display) {
        self.trace.note(self.now, text);
    }

    fn handle_event(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Start(host) => self.start_server(host)?,
            Event::Connect(one, other) => self.connect_servers(one, other)?,
            Event::Server(host, event) => match self.deferred_until(host, &event) {
                Some(until) => self.queue.push(until, Event::Server(host, event)),
                None => self.on_server_event(host, event)?,
            },
            Event::Client(connection, message) => {
                let client = &mut self.clients[connection.client];
                match message {
                    _ if client.connection != Some(connection) => {}
                    Some(message) => self.on_reply(connection.client, &message)?,
                    None => client.disconnect(),
                }
            }
            Event::ClientTick(client) => self.tick_client(client),
            Event::ChangeMembership(server, joins) => self.change_membership(server, joins),
            Event::Fault => self.on_fault_due(),
            Event::Heal => self.heal(),
        }
        Ok(())
    }

    /// Returns the time to which `event` must be postponed because of a freeze or a partition.
    fn deferred_until(&self, host: usize, event: &ServerEvent) -> Option<Time> {
        let partition = match event {
            ServerEvent::Message(from, ..) => self.partitions.get(&(*from, host)).copied(),
            _ => None,
        };
        let mut ends = [self.hosts[host].frozen_until].into_iter().chain(partition);
        ends.find(|until| *until > self.now)
    }

    /// Handles an event at a server, unless it belongs to an earlier process or connection.
    fn on_server_event(&mut self, host: usize, event: ServerEvent) -> Result<()> {
        let current = self.hosts[host].current_process;
        match event {
            ServerEvent::Tick(process_id) if process_id == current => self.tick_server(host),
            ServerEvent::Disconnected {
                process_id,
                other,
                process_exited,
            } if process_id == current && self.open_link(host, other).is_none() => {
                let server = self.hosts[other].id();
                let event = replication::Event::Disconnected {
                    server,
                    process_exited,
                };
                self.on_replica_event(host, event)
            }
            ServerEvent::Message(from, link, message)
                if self.open_link(from, host) == Some(link) =>
            {
                self.note(format_args!("{from} -> {host}: {}", summarize(&message)));
                let server = self.hosts[from].id();
                self.on_replica_event(host, replication::Event::Message(server, *message))
            }
            ServerEvent::Request(connection, message) if connection.process_id == current => {
                self.on_request(connection, *message)
            }
            _ => Ok(()),
        }
    }

    /// Returns the number of the link between two servers, if the link is open.
    fn open_link(&self, one: usize, other: usize) -> Option<u64> {
        self.links.get(&pair(one, other)).copied()
    }

    /// Connects two servers if both are running. A partition postpones the attempt.
    fn connect_servers(&mut self, one: usize, other: usize) -> Result<()> {
        let blocked =
            [(one, other), (other, one)].map(|direction| self.partitions.get(&direction).copied());
        let until = blocked.into_iter().flatten().max().unwrap_or_default();
        let alive = [one, other].map(|host| self.hosts[host].core.is_some());
        if self.open_link(one, other).is_some() || alive != [true; 2] {
            return Ok(());
        }
        if until > self.now {
            self.queue.push(until, Event::Connect(one, other));
            return Ok(());
        }
        self.links.insert(pair(one, other), self.stats.events);
        for (at, other) in [(one, other), (other, one)] {
            let event = self.connected_event(other);
            self.on_replica_event(at, event)?;
        }
        Ok(())
    }

    /// Returns the replication event that announces a connection to `host`.
    fn connected_event(&self, host: usize) -> replication::Event {
        replication::Event::Connected {
            server: self.hosts[host].id(),
            address: address(host),
        }
    }

    /// Breaks the connection between two servers and drops its messages in flight. Each end detects
    /// this after a delay.
    fn disconnect_servers(&mut self, one: usize, other: usize, process_exited: bool) {
        if self.links.remove(&pair(one, other)).is_none() {
            return;
        }
        for (at, other) in [(one, other), (other, one)] {
            let span = self.network_rng.micros(10..3_000);
            let event = ServerEvent::Disconnected {
                process_id: self.hosts[at].current_process,
                other,
                process_exited: process_exited && self.hosts[other].core.is_none(),
            };
            self.schedule_after(span, Event::Server(at, event));
        }
        let span = self.network_rng.micros(3_000..30_000);
        self.schedule_after(span, Event::Connect(one, other));
    }

    fn send_to_server(&mut self, from: usize, server: ServerId, message: ToServer) {
        if let Some(to) = self.hosts.iter().position(|host| host.id() == server)
            && let Some(link) = self.open_link(from, to)
        {
            let span = self.network_rng.micros(20..300);
            let arrival = self.arrivals.entry((from, to)).or_default();
            *arrival = (*arrival).max(self.now + span);
            let event = ServerEvent::Message(from, link, Box::new(message));
            self.queue.push(*arrival, Event::Server(to, event));
        }
    }

    /// Ends fault injection and restores all servers and connections.
    fn heal(&mut self) {
        if !std::mem::take(&mut self.faults_enabled) {
            return;
        }
        self.note("fault injection ends");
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
        for client in &mut self.clients {
            client.completed_operations = 0;
        }
        self.deadline = Some(self.now + LIVENESS_TIMEOUT);
    }

    fn is_over(&mut self) -> Result<bool> {
        let Some(deadline) = self.deadline else {
            return Ok(false);
        };
        if self.is_quiescing {
            let is_settled =
                self.now >= deadline && self.log_ends().windows(2).all(|ends| ends[0] == ends[1]);
            return Ok(is_settled || self.now >= deadline + REPLICATION_GRACE);
        }
        let clients = self.clients.iter();
        let done: Vec<u32> = clients.map(|it| it.completed_operations).collect();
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
    fn log_ends(&self) -> Vec<LogId> {
        let replicas = self.hosts.iter().filter_map(Host::replica);
        replicas.map(|replica| replica.last_position()).collect()
    }

    /// Checks that there is one leader, and that all servers have the same log position and heap.
    fn check_final_state(&mut self) -> Result<()> {
        let cores = self.hosts.iter().map(|host| host.core.as_ref());
        let cores: Option<Vec<_>> = cores.collect();
        let cores = cores.ok_or_else(|| violation("a server has not restarted"))?;
        let open = cores.iter().filter(|core| core.is_ready()).count();
        require!(open == 1, "{open} servers are leader at the end of the run");
        let ends = self.log_ends();
        let are_equal = ends.windows(2).all(|ends| ends[0] == ends[1]);
        require!(are_equal, "the servers' logs end at {ends:?}");
        let first = &cores[0];
        for core in &cores {
            for page in (0..PAGES).map(PageNumber) {
                let is_same = first.page(page) == core.page(page);
                require!(is_same, "two servers differ in {page}");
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
