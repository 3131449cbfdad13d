//! Virtual time, and the network between machines. Workers are futures, which wait for a time or for a message.
//!
//! ```text
//!   send ──► the sender's link, one message after the other ──► the way ──► the receiver's link ──► Machines::hear
//!                                                                                                      │
//!   wake ─────────────────────────────────────────────────────────────────────► its worker goes on ◄───┘
//! ```

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use plurix_protocol::Time;
use plurix_wire::frame::{self, Message};

use super::SECOND;
use crate::Error;

const NANOSECOND: u64 = 1000;
/// What is due later than a day is no timer, but a protocol's word for never.
const NEVER: Time = Time(86_400_000_000_000);

/// Between each two machines, in both directions.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Network {
    /// How long a small message takes there and back, in seconds.
    pub round_trip: f64,
    /// What a machine can send, and as much it can receive, in bytes a second.
    pub bandwidth: f64,
    /// How long a machine works for each message that it sends or gets, in seconds: a part of the round trip.
    pub per_message: f64,
}

impl Default for Network {
    /// 10 Gbit/s, and one switch.
    fn default() -> Self {
        Self {
            round_trip: 30e-6,
            bandwidth: f64::from(1200 << 20),
            per_message: 1.5e-6,
        }
    }
}

/// The state machines of all stations and of the page server. Machine `n` runs worker `n`, if there is one.
pub(super) trait Machines {
    type Message;

    fn network(&self) -> &SimNetwork<Self::Message>;

    /// A message has come.
    fn deliver(&self, from: usize, to: usize, message: Self::Message) -> Result<(), Error>;

    /// Something has happened at a machine: it sends what it has to say.
    fn flush(&self, machine: usize) -> Result<(), Error>;
}

/// What a worker does from its beginning to its end.
pub(super) type WorkerFuture<'w> = Pin<Box<dyn Future<Output = Result<(), Error>> + 'w>>;

enum Event<M> {
    Wake,
    /// It has come as far as the receiver's link, which takes so long for it.
    Arrive(u64, Box<(usize, M)>),
    Deliver(Box<(usize, M)>),
}

/// By time, and then as they were entered; each with its machine.
type EventQueue<M> = BTreeMap<(u64, u64), (usize, Event<M>)>;

/// A machine's connection to the switch.
#[derive(Debug, Clone, Copy, Default)]
struct Link {
    /// When all has gone that it was to send,
    send_busy_until: u64,
    /// and all has come that has reached it.
    receive_busy_until: u64,
    /// When it was last said that its machine shall wake.
    alarm: u64,
}

/// All that is under way. Times are in picoseconds.
pub(super) struct SimNetwork<M> {
    propagation_delay: u64,
    per_byte: f64,
    per_message: u64,
    now: Cell<u64>,
    events: RefCell<EventQueue<M>>,
    next_sequence: Cell<u64>,
    links: RefCell<Vec<Link>>,
    frame: RefCell<Vec<u8>>,
    pub(super) messages: Cell<u64>,
    pub(super) bytes: Cell<u64>,
}

impl<M> SimNetwork<M> {
    pub(super) fn new(machines: usize, network: Network) -> Self {
        let per_message = network.per_message.min(network.round_trip / 4.0);
        Self {
            propagation_delay: ((network.round_trip / 2.0 - 2.0 * per_message) * SECOND) as u64,
            per_byte: SECOND / network.bandwidth,
            per_message: (per_message * SECOND) as u64,
            now: Cell::new(0),
            events: RefCell::default(),
            next_sequence: Cell::new(0),
            links: RefCell::new(vec![Link::default(); machines]),
            frame: RefCell::default(),
            messages: Cell::new(0),
            bytes: Cell::new(0),
        }
    }

    pub(super) fn now(&self) -> u64 {
        self.now.get()
    }

    /// The same, as protocols count.
    pub(super) fn time(&self) -> Time {
        Time(self.now() / NANOSECOND)
    }

    /// How long the frame of a message is; nothing if no frame can hold it.
    pub(super) fn frame_len(&self, message: &impl Message) -> Option<u64> {
        let mut frame = self.frame.borrow_mut();
        frame.clear();
        let payloads = frame::encode_vectored(message, &mut frame, |_| true).ok()?;
        let payloads = payloads.iter().map(|payloads| payloads.bytes.len());
        Some((frame.len() + payloads.sum::<usize>()) as u64)
    }

    /// Sends a message of so many bytes.
    pub(super) fn send(&self, from: usize, to: usize, message: M, bytes: u64) {
        self.messages.update(|messages| messages + 1);
        self.bytes.update(|sum| sum + bytes);
        let transfer_time = (bytes as f64 * self.per_byte) as u64 + self.per_message;
        let link = &mut self.links.borrow_mut()[from];
        let begin = link.send_busy_until.max(self.now());
        link.send_busy_until = begin + transfer_time;
        // Its first byte is there while the last ones leave.
        let arrival = begin + self.per_message + self.propagation_delay;
        self.schedule(
            arrival,
            to,
            Event::Arrive(transfer_time, Box::new((from, message))),
        );
    }

    /// When a machine has sent all that it was to send.
    pub(super) fn send_idle_at(&self, machine: usize) -> u64 {
        self.links.borrow()[machine].send_busy_until
    }

    /// Has a machine look again at that time.
    pub(super) fn wake(&self, machine: usize, at: u64) {
        let at = at.max(self.now());
        let alarm = std::mem::replace(&mut self.links.borrow_mut()[machine].alarm, at);
        if alarm != at || at == self.now() {
            self.schedule(at, machine, Event::Wake);
        }
    }

    /// The same, when a protocol wants it.
    pub(super) fn wake_at_timeout(&self, machine: usize, due: Time) {
        if due < NEVER {
            self.wake(machine, due.0.max(self.time().0 + 1) * NANOSECOND);
        }
    }

    /// The worker of a machine does nothing that others see for so long.
    pub(super) async fn sleep(&self, machine: usize, duration: u64) {
        let end = self.now() + duration;
        if duration > 0 {
            self.schedule(end, machine, Event::Wake);
            wait_until(|| (self.now() >= end).then_some(())).await;
        }
    }

    fn schedule(&self, at: u64, machine: usize, event: Event<M>) {
        let key = (at, self.next_sequence.replace(self.next_sequence.get() + 1));
        self.events.borrow_mut().insert(key, (machine, event));
    }

    /// Goes on to the next thing that a machine notices: a message and who has sent it, or just the time.
    fn next_event(&self) -> Option<(usize, Option<(usize, M)>)> {
        loop {
            let ((now, _), (machine, event)) = self.events.borrow_mut().pop_first()?;
            self.now.set(now);
            match event {
                Event::Wake => return Some((machine, None)),
                Event::Deliver(message) => return Some((machine, Some(*message))),
                Event::Arrive(transfer_time, message) => {
                    let link = &mut self.links.borrow_mut()[machine];
                    link.receive_busy_until = link.receive_busy_until.max(now) + transfer_time;
                    self.schedule(link.receive_busy_until, machine, Event::Deliver(message));
                }
            }
        }
    }
}

/// Waits until `ready` returns something; it is asked whenever anything happens at the worker's machine.
pub(super) async fn wait_until<R>(mut ready: impl FnMut() -> Option<R>) -> R {
    poll_fn(|_| ready().map_or(Poll::Pending, Poll::Ready)).await
}

/// Lets time pass until all `workers` have come to their end, or without any until nothing happens any more; returns how long that
/// took.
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
        if let Some((from, message)) = message {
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
    }
    match waiting {
        0 => Ok(network.now() - begin),
        _ => Err(Error::Deadlock { waiting }),
    }
}

/// A protocol refuses something.
pub(super) fn protocol_error(error: impl ToString) -> Error {
    Error::Protocol(error.to_string())
}
