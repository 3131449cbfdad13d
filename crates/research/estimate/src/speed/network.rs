//! A discrete-event simulation of the network. Workers are futures that wait for a time or a
//! message.
//!
//! ```text
//!   send ──► processor ──► link ──► propagation ──► link ──► processor ──► Machines::deliver
//!                                                                                │
//!   wake ──────────────────────────────────────► poll the machine's worker ◄─────┘
//! ```

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use plurix_protocol::Time;
use plurix_wire::frame::{self, Message};

use super::scheduler::{Scheduler, TIME_SLICE};
use super::{Cluster, SECOND, costs};
use crate::Error;

const NANOSECOND: u64 = 1000;
/// Protocol timeouts of one day or more mean "never", and are not scheduled.
const NEVER: Time = Time(86_400_000_000_000);

/// The parameters of the network, which are the same between all machines and in both directions.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Network {
    /// Round-trip time of a small message, in seconds.
    pub round_trip: f64,
    /// Bandwidth of each machine's link in each direction, in bytes per second.
    pub bandwidth: f64,
    /// Time for which each message occupies a link in addition to its bytes, in seconds. It is
    /// included in the round-trip time.
    pub per_message: f64,
}

impl Default for Network {
    /// A 10 Gbit/s network with one switch.
    fn default() -> Self {
        Self {
            round_trip: 30e-6,
            bandwidth: f64::from(1200 << 20),
            per_message: 1.5e-6,
        }
    }
}

/// The protocol state machines of all stations and the page server. Machine `n` runs worker `n`, if
/// there is one.
pub(super) trait Machines {
    type Message;

    fn network(&self) -> &SimNetwork<Self::Message>;

    /// Delivers a message to the machine `to`.
    fn deliver(&self, from: usize, to: usize, message: Self::Message) -> Result<(), Error>;

    /// Sends the pending messages of `machine`. Called after each of its events.
    fn flush(&self, machine: usize) -> Result<(), Error>;
}

/// The whole execution of one worker.
pub(super) type WorkerFuture<'w> = Pin<Box<dyn Future<Output = Result<(), Error>> + 'w>>;

/// A message in transit.
struct Packet<M> {
    from: usize,
    bytes: u64,
    message: M,
}

enum Event<M> {
    /// The machine polls its worker and its timeouts.
    Wake,
    /// The first byte of a message reaches the receiver's link.
    Arrive(Box<Packet<M>>),
    /// The last byte has arrived, and the message waits for the processor.
    Receive(Box<Packet<M>>),
    /// The message has been processed, and takes effect.
    Deliver(Box<Packet<M>>),
    /// The machine may have to give up its shared processor.
    Reschedule,
}

/// The pending events with their machines, ordered by time and then by insertion.
type EventQueue<M> = BTreeMap<(u64, u64), (usize, Event<M>)>;

/// A machine's link to the switch, and its use of a processor.
#[derive(Debug, Clone, Copy, Default)]
struct Machine {
    /// The time at which all queued messages will have been sent.
    send_busy_until: u64,
    /// The time at which all arrived messages will have been received.
    receive_busy_until: u64,
    /// The time at which the processor will have handled all sent and received messages.
    processing_until: u64,
    /// Total time in which the worker could not compute, because the machine was handling messages
    /// or waiting for a processor.
    overhead: u64,
    is_computing: bool,
    /// The most recently requested wake-up time, used to skip duplicate wake-ups.
    alarm: u64,
}

/// The virtual clock and all messages in flight. Times are in picoseconds. The last machine is the
/// page server.
pub(super) struct SimNetwork<M> {
    propagation_delay: u64,
    per_byte: f64,
    per_message: u64,
    now: Cell<u64>,
    events: RefCell<EventQueue<M>>,
    next_sequence: Cell<u64>,
    machines: Vec<Cell<Machine>>,
    /// `None` if each machine has its own processor.
    scheduler: Option<RefCell<Scheduler>>,
    /// For each machine, the messages that it has received while waiting for a processor.
    inboxes: RefCell<Vec<Vec<Packet<M>>>>,
    frame: RefCell<Vec<u8>>,
    pub(super) messages: Cell<u64>,
    pub(super) bytes: Cell<u64>,
}

impl<M> SimNetwork<M> {
    pub(super) fn new(machines: usize, cluster: Cluster) -> Self {
        let network = cluster.network;
        let processors = cluster.processors.filter(|it| it.get() < machines);
        let per_message = network.per_message.min(network.round_trip / 4.0);
        Self {
            propagation_delay: ((network.round_trip / 2.0 - 2.0 * per_message) * SECOND) as u64,
            per_byte: SECOND / network.bandwidth,
            per_message: (per_message * SECOND) as u64,
            now: Cell::new(0),
            events: RefCell::default(),
            next_sequence: Cell::new(0),
            machines: vec![Cell::default(); machines],
            scheduler: processors.map(|it| RefCell::new(Scheduler::new(machines, it.get()))),
            inboxes: RefCell::new((0..machines).map(|_| Vec::new()).collect()),
            frame: RefCell::default(),
            messages: Cell::new(0),
            bytes: Cell::new(0),
        }
    }

    pub(super) fn now(&self) -> u64 {
        self.now.get()
    }

    /// Returns the current virtual time as a protocol [`Time`].
    pub(super) fn time(&self) -> Time {
        Time(self.now() / NANOSECOND)
    }

    /// Returns the encoded size of a message, or `None` if it does not fit into a frame.
    pub(super) fn frame_len(&self, message: &impl Message) -> Option<u64> {
        let mut frame = self.frame.borrow_mut();
        frame.clear();
        let payloads = frame::encode_vectored(message, &mut frame, |_| true).ok()?;
        let payloads = payloads.iter().map(|payloads| payloads.bytes.len());
        Some((frame.len() + payloads.sum::<usize>()) as u64)
    }

    /// Sends a message whose encoded size is `bytes`.
    pub(super) fn send(&self, from: usize, to: usize, message: M, bytes: u64) {
        self.messages.update(|messages| messages + 1);
        self.bytes.update(|sum| sum + bytes);
        // Copying the bytes overlaps with their transmission.
        let ready = self.process(from, costs::MESSAGE);
        self.process(from, bytes * costs::TRANSFERRED_BYTE);
        let begin = self.update(from, |it| {
            let begin = it.send_busy_until.max(ready);
            it.send_busy_until = begin + self.transfer_time(bytes);
            begin
        });
        // The arrival time is that of the first byte, so sending and receiving overlap.
        let arrival = begin + self.per_message + self.propagation_delay;
        let packet = Packet {
            from,
            bytes,
            message,
        };
        self.schedule(arrival, to, Event::Arrive(Box::new(packet)));
    }

    fn update<R>(&self, machine: usize, change: impl FnOnce(&mut Machine) -> R) -> R {
        let mut state = self.machines[machine].get();
        let result = change(&mut state);
        self.machines[machine].set(state);
        result
    }

    /// Occupies the processor of `machine` for `work`, and returns the time at which that ends.
    fn process(&self, machine: usize, work: u64) -> u64 {
        self.update(machine, |it| {
            it.overhead += work;
            it.processing_until = it.processing_until.max(self.now()) + work;
            it.processing_until
        })
    }

    /// Returns the time for which a message occupies a link.
    fn transfer_time(&self, bytes: u64) -> u64 {
        (bytes as f64 * self.per_byte) as u64 + self.per_message
    }

    /// Returns the time at which `machine` will have handled all messages, and will have at most
    /// `backlog_bytes` left to send.
    pub(super) fn idle_at(&self, machine: usize, backlog_bytes: u64) -> u64 {
        let state = self.machines[machine].get();
        let backlog = self.transfer_time(backlog_bytes);
        let drained = state.send_busy_until.saturating_sub(backlog);
        drained.max(state.processing_until)
    }

    /// Schedules a wake-up of `machine` at time `at`.
    pub(super) fn wake(&self, machine: usize, at: u64) {
        let at = at.max(self.now());
        let alarm = self.update(machine, |it| std::mem::replace(&mut it.alarm, at));
        if alarm != at || at == self.now() {
            self.schedule(at, machine, Event::Wake);
        }
    }

    /// Schedules a wake-up of `machine` for a protocol timeout.
    pub(super) fn wake_at_timeout(&self, machine: usize, due: Time) {
        if due < NEVER {
            self.wake(machine, due.0.max(self.time().0 + 1) * NANOSECOND);
        }
    }

    /// Suspends the worker of `machine` until it has had the processor for `duration` picoseconds.
    pub(super) async fn compute(&self, machine: usize, duration: u64) {
        if duration == 0 {
            return;
        }
        let before = self.machines[machine].get();
        let start = before.processing_until.max(self.now());
        let end = || start + duration + (self.machines[machine].get().overhead - before.overhead);
        self.update(machine, |it| it.is_computing = true);
        while self.now() < end() {
            // Wake up once per time slice, so that the worker can be preempted.
            let next = match self.scheduler {
                Some(_) => end().min(self.now() + TIME_SLICE),
                None => end(),
            };
            self.schedule(next, machine, Event::Wake);
            wait_until(|| self.now() >= next).await;
        }
        self.update(machine, |it| it.is_computing = false);
    }

    fn schedule(&self, at: u64, machine: usize, event: Event<M>) {
        let key = (at, self.next_sequence.replace(self.next_sequence.get() + 1));
        self.events.borrow_mut().insert(key, (machine, event));
    }

    /// Advances the clock to the next wake-up or delivery. Returns the machine, and for a delivery
    /// the message.
    fn next_event(&self) -> Option<(usize, Option<Packet<M>>)> {
        loop {
            let ((now, _), (machine, event)) = self.events.borrow_mut().pop_first()?;
            self.now.set(now);
            let has_processor = || {
                let scheduler = self.scheduler.as_ref();
                scheduler.is_none_or(|it| it.borrow_mut().acquire(machine, now))
            };
            match event {
                Event::Wake if has_processor() => return Some((machine, None)),
                // The machine is woken when it gets a processor.
                Event::Wake => {}
                Event::Arrive(packet) => {
                    let end = self.update(machine, |it| {
                        it.receive_busy_until =
                            it.receive_busy_until.max(now) + self.transfer_time(packet.bytes);
                        it.receive_busy_until
                    });
                    self.schedule(end, machine, Event::Receive(packet));
                }
                Event::Receive(packet) if has_processor() => self.receive(machine, *packet),
                Event::Receive(packet) => self.inboxes.borrow_mut()[machine].push(*packet),
                Event::Deliver(packet) => return Some((machine, Some(*packet))),
                Event::Reschedule => self.reschedule(machine),
            }
        }
    }

    fn receive(&self, machine: usize, packet: Packet<M>) {
        let per_byte = match machine + 1 == self.machines.len() {
            true => costs::STORED_BYTE,
            false => costs::TRANSFERRED_BYTE,
        };
        let end = self.process(machine, costs::MESSAGE + packet.bytes * per_byte);
        self.schedule(end, machine, Event::Deliver(Box::new(packet)));
    }

    /// Lets the scheduler decide about `machine` once it has handled its messages.
    fn request_reschedule(&self, machine: usize) {
        if self.scheduler.is_some() {
            let at = self.machines[machine].get().processing_until;
            self.schedule(at.max(self.now()), machine, Event::Reschedule);
        }
    }

    fn reschedule(&self, machine: usize) {
        let state = self.machines[machine].get();
        let now = self.now();
        let has_work = state.is_computing;
        // A machine that is still handling messages requests another decision afterwards.
        if let Some(scheduler) = &self.scheduler
            && state.processing_until <= now
            && let Some((next, waited)) = scheduler.borrow_mut().reschedule(machine, has_work, now)
        {
            self.update(next, |it| it.overhead += waited);
            self.process(next, costs::HANDOVER);
            for packet in std::mem::take(&mut self.inboxes.borrow_mut()[next]) {
                self.receive(next, packet);
            }
            self.wake(next, self.now());
        }
    }
}

/// Waits until `is_ready` returns `true`. It is polled after every event on the worker's machine.
pub(super) async fn wait_until(mut is_ready: impl FnMut() -> bool) {
    poll_fn(|_| match is_ready() {
        true => Poll::Ready(()),
        false => Poll::Pending,
    })
    .await
}

/// Runs the simulation until all `workers` have finished. Returns the elapsed virtual time.
pub(super) fn run_to_completion(
    machines: &impl Machines,
    workers: Vec<WorkerFuture<'_>>,
) -> Result<u64, Error> {
    let network = machines.network();
    let (begin, mut waiting) = (network.now(), workers.len());
    let mut workers: Vec<_> = workers.into_iter().map(Some).collect();
    (0..waiting).for_each(|worker| network.wake(worker, begin));
    let context = &mut Context::from_waker(Waker::noop());
    while let Some((machine, message)) = network.next_event() {
        if let Some(Packet { from, message, .. }) = message {
            machines.deliver(from, machine, message)?;
        }
        if let Some(Some(future)) = workers.get_mut(machine)
            && let Poll::Ready(result) = future.as_mut().poll(context)
        {
            result?;
            workers[machine] = None;
            waiting -= 1;
            if waiting == 0 {
                break;
            }
        }
        machines.flush(machine)?;
        network.request_reschedule(machine);
    }
    match waiting {
        0 => Ok(network.now() - begin),
        _ => Err(Error::Deadlock { waiting }),
    }
}

/// Wraps an error of a protocol state machine.
pub(super) fn protocol_error(error: impl ToString) -> Error {
    Error::Protocol(error.to_string())
}
