//! The simulated machine beneath one station of the real library: its clock, its connection and its
//! sleep. The library's code runs on a stack of its own (a coroutine); whatever makes it wait hands
//! the processor back to the simulation, which goes on with it when virtual time has come that far.
//!
//! ```text
//!   coroutine: Station, driver, program        simulation
//!        |  Link::queue ---> doings ------------> network
//!        |  Link::wait ----> Pause  ------------> an event in virtual time
//!        |  <--------------- frames <------------ network
//! ```
//!
//! A process that was killed runs on for a moment, to the end of its stack: its connection is
//! closed, none can be made, and nothing that it does is seen by anybody.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plurix::net::{ConnectError, NetError};
use plurix::platform::{Link, Platform, Service};
use plurix_protocol::{Span, Time};
use plurix_wire::handshake::Rejection;
use plurix_wire::message::{ToLeader, ToStation};
use plurix_wire::{ClusterId, frame};

use super::report::Report;
use crate::world::Phase;

/// More looks than this at one moment mean that the library never comes to rest.
const MAX_POLLS_PER_INSTANT: u32 = 100_000;
/// The wait of a read that has nothing else to do.
const SHORT_WAIT: Duration = Duration::from_millis(20);

/// Why the library hands the processor back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pause {
    /// For input, or so long.
    Input(Span),
    /// For so long, whatever arrives.
    Sleep(Span),
}

/// Something that the process did, in order.
#[derive(Debug)]
pub(super) enum Effect {
    /// It made its connection with this number, of its own count.
    Connect(u64),
    Send(u64, ToLeader),
    Close(u64),
    /// The program says what it saw.
    Report(Report),
}

/// The machine; shared by the process and the simulation.
#[derive(Debug, Clone)]
pub(super) struct Machine(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    /// What clocks show at virtual time zero; only differences mean anything.
    origin: Instant,
    now: Time,
    polls_this_instant: u32,
    /// The process was killed.
    is_killed: bool,
    /// Whether somebody accepts connections.
    server_is_up: bool,
    phase: Phase,
    cluster: ClusterId,
    connection_count: u64,
    /// The connection that is open, if one is, and what has arrived on it.
    open: Option<u64>,
    input: VecDeque<Vec<u8>>,
    effects: VecDeque<Effect>,
    service: Option<Service>,
}

#[allow(
    clippy::disallowed_methods,
    reason = "an origin that virtual time is added to; what it is decides nothing"
)]
fn origin() -> Instant {
    Instant::now()
}

impl Machine {
    pub(super) fn new(cluster: ClusterId) -> Self {
        Self(Arc::new(Mutex::new(State {
            origin: origin(),
            now: Time(0),
            polls_this_instant: 0,
            is_killed: false,
            server_is_up: false,
            phase: Phase::Chaos,
            cluster,
            connection_count: 0,
            open: None,
            input: VecDeque::new(),
            effects: VecDeque::new(),
            service: None,
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The simulation tells the process how things are.
    pub(super) fn update(&self, now: Time, server_is_up: bool, phase: Phase) {
        let mut state = self.state();
        if now > state.now {
            state.polls_this_instant = 0;
        }
        (state.now, state.server_is_up, state.phase) = (now, server_is_up, phase);
    }

    pub(super) fn kill(&self) {
        let mut state = self.state();
        state.is_killed = true;
        state.open = None;
        state.input.clear();
        state.effects.clear();
    }

    pub(super) fn is_killed(&self) -> bool {
        self.state().is_killed
    }

    pub(super) fn phase(&self) -> Phase {
        self.state().phase
    }

    /// A frame has arrived on a connection.
    pub(super) fn receive(&self, connection: u64, frame: Vec<u8>) {
        let mut state = self.state();
        if state.open == Some(connection) {
            state.input.push_back(frame);
        }
    }

    /// The peer has closed a connection; what it said before is still there.
    pub(super) fn closed(&self, connection: u64) {
        let mut state = self.state();
        if state.open == Some(connection) {
            state.open = None;
        }
    }

    pub(super) fn next_effect(&self) -> Option<Effect> {
        self.state().effects.pop_front()
    }

    /// Whoever looks after the session, once the station has one.
    pub(super) fn take_service(&self) -> Option<Service> {
        self.state().service.take()
    }

    pub(super) fn put_service(&self, service: Service) {
        self.state().service = Some(service);
    }

    pub(super) fn report(&self, report: Report) {
        self.push_effect(Effect::Report(report));
    }

    fn push_effect(&self, effect: Effect) {
        let mut state = self.state();
        if !state.is_killed {
            state.effects.push_back(effect);
        }
    }

    /// Lets virtual time pass; the process is frozen meanwhile.
    pub(super) fn pause(&self, pause: Pause) {
        let mut state = self.state();
        if state.is_killed {
            // Who is dead waits for nothing; but to whom it ran out, time must run on.
            let (Pause::Input(span) | Pause::Sleep(span)) = pause;
            state.now = state.now + span;
            return;
        }
        drop(state);
        yield_to_simulator(pause);
    }
}

/// Lets virtual time pass for a program that computes.
pub(super) fn compute(span: Span) {
    yield_to_simulator(Pause::Sleep(span));
}

#[expect(
    deprecated,
    reason = "what the crate offers instead is lent to the body of the coroutine, and cannot be \
              had by who waits deep inside the library"
)]
fn yield_to_simulator(pause: Pause) {
    generator::yield_with(pause);
}

fn span(duration: Duration) -> Span {
    Span(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
}

impl Platform for Machine {
    fn now(&self) -> Instant {
        let state = self.state();
        state.origin + Duration::from_nanos(state.now.0)
    }

    fn connect(
        &mut self,
        cluster: Option<ClusterId>,
    ) -> Result<(Box<dyn Link>, ClusterId), ConnectError> {
        let mut state = self.state();
        let address = "127.0.0.1:1".parse().expect("an address");
        if state.is_killed {
            // An error that nobody tries to get over.
            let reason = Rejection::NotPlurix;
            return Err(ConnectError::Rejected { address, reason });
        }
        if !state.server_is_up {
            let source = io::ErrorKind::ConnectionRefused.into();
            return Err(ConnectError::Unreachable { address, source });
        }
        assert!(cluster.is_none_or(|cluster| cluster == state.cluster));
        state.connection_count += 1;
        let connection = state.connection_count;
        state.open = Some(connection);
        state.input.clear();
        state.effects.push_back(Effect::Connect(connection));
        let cluster = state.cluster;
        drop(state);
        let machine = self.clone();
        Ok((
            Box::new(SimulatedLink {
                machine,
                connection,
                received: VecDeque::new(),
            }),
            cluster,
        ))
    }

    fn sleep(&mut self, duration: Duration) {
        self.pause(Pause::Sleep(span(duration)));
    }

    fn start_service(&mut self, service: Service) -> io::Result<Option<JoinHandle<()>>> {
        self.put_service(service);
        Ok(None)
    }
}

/// One connection, as the process sees it.
#[derive(Debug)]
struct SimulatedLink {
    machine: Machine,
    connection: u64,
    received: VecDeque<Vec<u8>>,
}

impl Link for SimulatedLink {
    fn queue(&mut self, message: &ToLeader) -> Result<(), NetError> {
        let effect = Effect::Send(self.connection, message.clone());
        self.machine.push_effect(effect);
        Ok(())
    }

    fn flush(&mut self) -> Result<bool, NetError> {
        Ok(true)
    }

    fn is_sending(&self) -> bool {
        false
    }

    fn poll_input(&mut self) -> Result<bool, NetError> {
        let mut state = self.machine.state();
        state.polls_this_instant += 1;
        assert!(
            state.polls_this_instant < MAX_POLLS_PER_INSTANT,
            "the library looks at its connection again and again, and never waits"
        );
        if state.connection_count != self.connection {
            return Err(NetError::Closed);
        }
        if state.input.is_empty() && state.open.is_none() {
            return Err(NetError::Closed);
        }
        let has_input = !state.input.is_empty();
        self.received.append(&mut state.input);
        Ok(has_input)
    }

    fn spin_poll_input(&mut self, _times: u32) -> bool {
        self.poll_input().unwrap_or(false)
    }

    fn next(&mut self) -> Result<Option<ToStation>, NetError> {
        let Some(bytes) = self.received.pop_front() else {
            return Ok(None);
        };
        Ok(Some(frame::decode(&bytes)?))
    }

    fn check_closed(&mut self) -> Result<(), NetError> {
        Ok(())
    }

    fn wait(&mut self, limit: Duration) -> Result<(), NetError> {
        let state = self.machine.state();
        let is_awake = !state.input.is_empty() || state.open != Some(self.connection);
        drop(state);
        if !is_awake {
            self.machine.pause(Pause::Input(span(limit)));
        }
        Ok(())
    }

    fn receive_blocking(&mut self) -> Result<bool, NetError> {
        self.wait(SHORT_WAIT)?;
        self.poll_input()
    }

    fn close_proves_failure(&self) -> bool {
        false
    }
}

impl Drop for SimulatedLink {
    fn drop(&mut self) {
        let mut state = self.machine.state();
        if state.open == Some(self.connection) {
            state.open = None;
        }
        drop(state);
        self.machine.push_effect(Effect::Close(self.connection));
    }
}
