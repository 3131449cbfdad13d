//! A transactional team: the real [`Leader`] on a machine of its own, and two real [`Station`]s for each worker. The log takes no
//! time, and the page server takes no checkpoints.

mod client;
mod worker;

use std::cell::{Cell, RefCell, RefMut};

use plurix_protocol::leader::{self, Command, Leader};
use plurix_protocol::station::{self, Station};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::message::{Item, ToLeader, ToStation};
use plurix_wire::{Coherence, Durability, PAGE_BYTES, PageNumber, Term};

use super::network::{Life, Machines, Wires, play, refused};
use super::{Figures, Network};
use crate::Error;
use crate::script::Script;
use client::{Client, Memory};
use worker::{Session, Worker, desk_bytes};

/// Nobody dies, so nobody needs heartbeats.
const FOREVER: Span = Span::from_millis(1 << 31);
/// The log is never full.
const ROOM: u64 = 1 << 40;

enum Message {
    ToLeader(ConnectionId, ToLeader),
    ToStation(ConnectionId, ToStation),
}

struct Heap {
    wires: Wires<Message>,
    leader: RefCell<Leader>,
    /// By connection: those of each worker side by side.
    clients: Vec<RefCell<Client>>,
    /// The first page behind the program's memory.
    desk: PageNumber,
    /// Pages that the leader has sent.
    pages: Cell<u64>,
    /// Attempts that were in vain.
    again: Cell<u64>,
    random: Cell<u64>,
}

/// Plays the scripts on so many pages.
pub(super) fn run(
    scripts: Vec<Script<'_>>,
    pages: u32,
    coherence: Coherence,
    network: Network,
    told: &dyn Fn(),
) -> Result<Figures, Error> {
    let (workers, desk) = (scripts.len(), PageNumber(pages));
    let heap_bytes = desk.offset() + desk_bytes(workers).next_multiple_of(PAGE_BYTES as u64);
    let mut leader = Leader::new(leader::Settings {
        coherence,
        stations_max: 2 * workers as u32,
        silence_max: FOREVER,
        heartbeat: FOREVER,
        ..leader::Settings::new(heap_bytes, Durability::Memory)
    });
    leader.start(Time(0), Term(1), None);
    leader.handle(Time(0), leader::Event::Room(ROOM));
    let client = |_| {
        let mut machine = Station::new(station::Settings {
            heartbeat: FOREVER,
            silence_max: FOREVER,
            ..station::Settings::default()
        });
        machine.connected(Time(0));
        let memory = Memory::new(desk);
        RefCell::new(Client { machine, memory })
    };
    let heap = &Heap {
        wires: Wires::new(workers + 1, network),
        leader: RefCell::new(leader),
        clients: (0..2 * workers).map(client).collect(),
        desk,
        pages: Cell::new(0),
        again: Cell::new(0),
        random: Cell::new(1),
    };
    // All join before the clock starts, as a real team is complete before its first phase.
    (0..workers).try_for_each(|worker| heap.flush(worker))?;
    play(heap, Vec::new())?;
    heap.wires.messages.set(0);
    heap.wires.bytes.set(0);
    let live = |(index, script)| Box::pin(Worker { heap, index }.work(script, told)) as Life<'_>;
    let took = play(heap, scripts.into_iter().enumerate().map(live).collect())?;
    Ok(Figures {
        pages: heap.pages.get(),
        again: heap.again.get(),
        ..Figures::of(took, &heap.wires)
    })
}

impl Heap {
    /// How many there are; that is the leader's machine.
    fn workers(&self) -> usize {
        self.clients.len() / 2
    }

    fn client(&self, worker: usize, session: Session) -> RefMut<'_, Client> {
        self.clients[2 * worker + session as usize].borrow_mut()
    }

    /// The same numbers in each run: Knuth's linear congruential generator of MMIX.
    fn random_below(&self, most: u64) -> u64 {
        let next = |it: u64| {
            it.wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407)
        };
        self.random.update(next);
        ((u128::from(self.random.get()) * u128::from(most)) >> 64) as u64
    }

    fn answer(&self, connection: ConnectionId, message: ToStation) -> Result<(), Error> {
        if let ToStation::Batch(batch) = &message {
            let pages = batch.items.iter().filter(|it| matches!(it, Item::Page(_)));
            self.pages.set(self.pages.get() + pages.count() as u64);
        }
        let bytes = self.wires.length(&message);
        let bytes = bytes.ok_or_else(|| refused("a batch is too long"))?;
        let (to, message) = (
            connection.0 as usize / 2,
            Message::ToStation(connection, message),
        );
        self.wires.send(self.workers(), to, message, bytes);
        Ok(())
    }

    /// A turn of the leader: once all has left that it had said, it takes all batches that are due, as the real one does.
    fn flush_leader(&self) -> Result<(), Error> {
        let (wires, here, now) = (&self.wires, self.workers(), self.wires.time());
        let mut leader = self.leader.borrow_mut();
        if leader.next_timeout() <= now {
            leader.handle(now, leader::Event::Tick);
        }
        let is_free = wires.free(here) <= wires.now();
        loop {
            while let Some(command) = leader.poll() {
                match command {
                    Command::Append(_) => leader.handle(now, leader::Event::Room(ROOM)),
                    Command::Send(connection, message) => self.answer(connection, message)?,
                    // Where bytes stay with stations, it wants one of the empty heap to go back to.
                    Command::BeginCheckpoint { .. } if leader.number().0 == 0 => {
                        leader.collect(now, usize::MAX);
                        leader.handle(now, leader::Event::Checkpointed);
                    }
                    other => return Err(refused(format_args!("the page server says {other:?}"))),
                }
            }
            if !is_free {
                wires.wake(here, wires.free(here));
                return Ok(());
            }
            let Some(connection) = leader.flushable(now) else {
                wires.wake_for(here, leader.next_timeout());
                return Ok(());
            };
            if let Some(batch) = leader.batch(now, connection) {
                self.answer(connection, batch)?;
            }
        }
    }
}

impl Machines for Heap {
    type Message = Message;

    fn wires(&self) -> &Wires<Message> {
        &self.wires
    }

    fn hear(&self, _: usize, _: usize, message: Message) -> Result<(), Error> {
        let now = self.wires.time();
        match message {
            Message::ToLeader(connection, message) => {
                let event = leader::Event::Message(connection, message);
                self.leader.borrow_mut().handle(now, event);
                Ok(())
            }
            Message::ToStation(connection, message) => {
                let mut client = self.clients[connection.0 as usize].borrow_mut();
                client.machine.handle(now, message).map_err(refused)
            }
        }
    }

    fn flush(&self, machine: usize) -> Result<(), Error> {
        if machine == self.workers() {
            return self.flush_leader();
        }
        for connection in 2 * machine..2 * machine + 2 {
            let mut client = self.clients[connection].borrow_mut();
            while let Some(message) = client.machine.poll() {
                let bytes = self.wires.length(message);
                let bytes = bytes.ok_or(Error::NotTransactional(
                    "a phase changes more than one commit can hold",
                ))?;
                let message = Message::ToLeader(ConnectionId(connection as u64), message.clone());
                self.wires.send(machine, self.workers(), message, bytes);
            }
        }
        Ok(())
    }
}
