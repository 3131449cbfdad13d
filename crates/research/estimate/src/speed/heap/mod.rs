//! Simulation of a transactional team: the real [`Leader`] on its own machine, and two real
//! [`Station`]s per worker. WAL writes take no time, and the page server takes no checkpoints.

mod client;
mod progress;
mod worker;

use std::cell::{Cell, RefCell};

use plurix_protocol::leader::{self, Command, Leader};
use plurix_protocol::station::{self, Station};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::message::{StreamItem, ToLeader, ToStation};
use plurix_wire::{Coherence, Durability, Term};

use super::network::{Machines, SimNetwork, WorkerFuture, protocol_error, run_to_completion};
use super::{Cluster, Layout, Model, Speed};
use crate::Error;
use crate::script::Script;
use client::{Client, Memory};
use worker::Worker;

/// A timeout that never expires. No station fails.
const FOREVER: Span = Span::from_millis(1 << 31);
/// Free WAL space reported to the leader, large enough that the WAL never fills up.
const LOG_SPACE: u64 = 1 << 40;
/// Number of unsent bytes at which a TCP connection stops accepting messages.
const UNSENT_BYTES_MAX: u64 = 128 << 10;
/// The library splits such a phase into several commits, which is not simulated.
const OVERSIZED_COMMIT: Error =
    Error::NotTransactional("a phase writes more data than fits into one commit");

enum Message {
    ToLeader(ConnectionId, ToLeader),
    ToStation(ConnectionId, ToStation),
}

struct Heap<'l> {
    network: SimNetwork<Message>,
    leader: RefCell<Leader>,
    /// The sessions, indexed by connection. The two sessions of a worker are adjacent.
    clients: Vec<RefCell<Client>>,
    layout: &'l Layout,
    /// Number of pages that the leader has sent.
    pages: Cell<u64>,
    /// Number of aborted transaction attempts.
    retries: Cell<u64>,
    random: Cell<u64>,
    /// The time at which the current iteration of the leader's event loop ends, if it has begun.
    iteration_end: Cell<Option<u64>>,
}

/// Simulates the scripts on a heap that holds the program memory of `layout`.
pub(super) fn run(
    scripts: Vec<Script<'_>>,
    layout: &Layout,
    model: Model,
    cluster: Cluster,
    on_phase_end: &dyn Fn(),
) -> Result<Speed, Error> {
    let workers = scripts.len();
    // Leave room for read-ahead after the last region.
    let heap_bytes = layout.page_of(layout.pages).offset() + (4 << 20);
    let mut leader = Leader::new(leader::Settings {
        coherence: match model {
            Model::Invalidate => Coherence::Invalidate,
            _ => Coherence::Update,
        },
        stations_max: 2 * workers as u32,
        failure_timeout: FOREVER,
        heartbeat_interval: FOREVER,
        ..leader::Settings::new(heap_bytes, Durability::Memory)
    });
    leader.start(Time(0), Term(1), None);
    leader.handle(Time(0), leader::Event::LogSpace(LOG_SPACE));
    let client = |_| {
        let station = Station::new(station::Settings {
            leader_timeout: FOREVER,
            ..station::Settings::default()
        });
        let memory = Memory::new(layout.has_changes);
        RefCell::new(Client { station, memory })
    };
    let heap = &Heap {
        network: SimNetwork::new(workers + 1, cluster),
        leader: RefCell::new(leader),
        clients: (0..2 * workers).map(client).collect(),
        layout,
        pages: Cell::new(0),
        retries: Cell::new(0),
        random: Cell::new(1),
        iteration_end: Cell::new(None),
    };
    let spawn = |(index, script)| {
        Box::pin(Worker::new(heap, index).run(script, on_phase_end)) as WorkerFuture<'_>
    };
    let elapsed = run_to_completion(heap, scripts.into_iter().enumerate().map(spawn).collect())?;
    Ok(Speed {
        pages: heap.pages.get(),
        retries: heap.retries.get(),
        ..Speed::new(model, elapsed, &heap.network)
    })
}

impl Heap<'_> {
    /// Returns the number of workers, which is also the index of the leader's machine.
    fn workers(&self) -> usize {
        self.clients.len() / 2
    }

    /// Returns a deterministic pseudorandom number below `limit` (Knuth's MMIX linear congruential
    /// generator).
    fn random_below(&self, limit: u64) -> u64 {
        let next = |it: u64| {
            it.wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407)
        };
        self.random.update(next);
        ((u128::from(self.random.get()) * u128::from(limit)) >> 64) as u64
    }

    fn send_to_station(&self, connection: ConnectionId, message: ToStation) -> Result<(), Error> {
        if let ToStation::Batch(batch) = &message {
            let is_page = |item: &&StreamItem| matches!(item, StreamItem::Page(_));
            let pages = batch.items.iter().filter(is_page).count() as u64;
            self.pages.update(|sum| sum + pages);
        }
        let too_large = || protocol_error("a batch exceeds the maximum frame size");
        let bytes = self.network.frame_len(&message).ok_or_else(too_large)?;
        let to = connection.0 as usize / 2;
        let message = Message::ToStation(connection, message);
        self.network.send(self.workers(), to, message, bytes);
        Ok(())
    }

    /// Executes the leader's commands. Like the real event loop, it builds batches for the stations
    /// only after it has handled the requests that were waiting when the iteration began, and only
    /// if its connections accept more data.
    fn flush_leader(&self) -> Result<(), Error> {
        let (network, leader_machine, now) = (&self.network, self.workers(), self.network.time());
        let mut leader = self.leader.borrow_mut();
        if leader.next_timeout() <= now {
            leader.handle(now, leader::Event::Tick);
        }
        let backlog_bytes = UNSENT_BYTES_MAX * self.workers() as u64;
        let idle_at = || network.idle_at(leader_machine, backlog_bytes);
        let iteration_end = self.iteration_end.take().unwrap_or_else(idle_at);
        loop {
            while let Some(command) = leader.poll() {
                match command {
                    Command::Append(_) => leader.handle(now, leader::Event::LogSpace(LOG_SPACE)),
                    Command::Send(connection, message) => {
                        self.send_to_station(connection, message)?
                    }
                    // In invalidate mode, the leader needs an initial checkpoint of the empty heap
                    // to roll back to.
                    Command::BeginCheckpoint { .. } if leader.last_commit().0 == 0 => {
                        leader.collect(now, usize::MAX);
                        leader.handle(now, leader::Event::Checkpointed);
                    }
                    other => {
                        let error = format!("unexpected leader command {other:?}");
                        return Err(Error::Protocol(error));
                    }
                }
            }
            if iteration_end > network.now() {
                self.iteration_end.set(Some(iteration_end));
                network.wake(leader_machine, iteration_end);
                return Ok(());
            }
            let Some(connection) = leader.flushable(now) else {
                network.wake_at_timeout(leader_machine, leader.next_timeout());
                return Ok(());
            };
            if let Some(batch) = leader.batch(now, connection) {
                self.send_to_station(connection, batch)?;
            }
        }
    }
}

impl Machines for Heap<'_> {
    type Message = Message;

    fn network(&self) -> &SimNetwork<Message> {
        &self.network
    }

    fn deliver(&self, _: usize, _: usize, message: Message) -> Result<(), Error> {
        let now = self.network.time();
        match message {
            Message::ToLeader(connection, message) => {
                let event = leader::Event::Message(connection, message);
                self.leader.borrow_mut().handle(now, event);
                Ok(())
            }
            Message::ToStation(connection, message) => {
                let mut client = self.clients[connection.0 as usize].borrow_mut();
                client.station.handle(now, message).map_err(protocol_error)
            }
        }
    }

    fn flush(&self, machine: usize) -> Result<(), Error> {
        if machine == self.workers() {
            return self.flush_leader();
        }
        for connection in 2 * machine..2 * machine + 2 {
            let mut client = self.clients[connection].borrow_mut();
            // Heartbeats have no timer of their own, so that a deadlock still ends the simulation.
            client.station.tick(self.network.time());
            while let Some(message) = client.station.poll() {
                let bytes = self.network.frame_len(message).ok_or(OVERSIZED_COMMIT)?;
                let message = Message::ToLeader(ConnectionId(connection as u64), message.clone());
                self.network.send(machine, self.workers(), message, bytes);
            }
        }
        Ok(())
    }
}
