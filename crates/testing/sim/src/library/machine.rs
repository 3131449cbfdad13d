//! The simulated platform of a station that runs the real library: clock, connection and sleep.
//!
//! The library runs in a coroutine. Every blocking call yields to the simulator, which resumes the
//! coroutine at the appropriate virtual time.
//!
//! ```text
//!   coroutine: Station, driver, program        simulator
//!        |  Link::queue ---> effects -----------> network
//!        |  Link::wait ----> Pause  ------------> an event in virtual time
//!        |  <--------------- frames <------------ network
//! ```
//!
//! A killed process keeps running until its coroutine returns. Its connection is closed, it cannot
//! reconnect, and all its effects are discarded.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plurix::net::{ConnectError, NetError};
use plurix::platform::{Link, Platform, Service};
use plurix_protocol::{Span, Time};
use plurix_wire::handshake::Rejection;
use plurix_wire::message::{ToLeader, ToStation};
use plurix_wire::{ClusterId, frame};

use super::report::Report;
use crate::server::CLUSTER;
use crate::world::Phase;

/// Maximum number of polls at one virtual instant. More polls indicate a busy loop in the library.
const MAX_POLLS_PER_INSTANT: u32 = 100_000;
/// Time after which a blocking read of the connection returns without input.
const SHORT_WAIT: Duration = Duration::from_millis(20);

/// The reason why the library yields to the simulator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pause {
    /// Waits for input, with this timeout.
    Input(Span),
    /// Sleeps for this duration, even if input arrives.
    Sleep(Span),
}

/// An action of the process that the simulator must apply. Effects are applied in FIFO order.
#[derive(Debug)]
pub(super) enum Effect {
    /// The process opened a connection with this process-local id.
    Connect(u64),
    Send(u64, ToLeader),
    Close(u64),
    /// The program reported an observation.
    Report(Report),
}

/// Handle to the simulated platform, shared by the process and the simulator.
#[derive(Debug, Clone, Default)]
pub(super) struct Machine(Arc<Mutex<State>>);

#[derive(Debug, Default)]
pub(super) struct State {
    now: Time,
    polls_this_instant: u32,
    is_killed: bool,
    /// Whether the page server accepts connections.
    server_is_up: bool,
    pub(super) phase: Phase,
    connection_count: u64,
    /// The process-local id of the open connection, whose unread frames are in `input`.
    open: Option<u64>,
    input: VecDeque<Vec<u8>>,
    effects: VecDeque<Effect>,
    /// The background service that keeps the session alive, until the simulator takes it.
    pub(super) service: Option<Service>,
}

/// The instant that corresponds to virtual time zero. Only differences are meaningful.
#[allow(
    clippy::disallowed_methods,
    reason = "only an origin for virtual time; its value does not affect the run"
)]
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

impl Machine {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the process's view of the simulation.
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

    /// Queues a received frame if `connection` is still open.
    pub(super) fn receive(&self, connection: u64, frame: Vec<u8>) {
        let mut state = self.state();
        if state.open == Some(connection) {
            state.input.push_back(frame);
        }
    }

    /// Records that `connection` was closed. Frames already received remain readable.
    pub(super) fn closed(&self, connection: u64) {
        self.state().open.take_if(|open| *open == connection);
    }

    pub(super) fn next_effect(&self) -> Option<Effect> {
        self.state().effects.pop_front()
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

    /// Suspends the process while virtual time passes.
    pub(super) fn pause(&self, pause: Pause) {
        let mut state = self.state();
        if state.is_killed {
            // A killed process never yields, but its clock must advance so that timeouts expire.
            let (Pause::Input(span) | Pause::Sleep(span)) = pause;
            state.now = state.now + span;
            return;
        }
        drop(state);
        yield_to_simulator(pause);
    }
}

#[expect(
    deprecated,
    reason = "the replacement API needs the coroutine's scope, which is not available to \
              blocking calls deep inside the library"
)]
pub(super) fn yield_to_simulator(pause: Pause) {
    generator::yield_with(pause);
}

fn span(duration: Duration) -> Span {
    Span(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
}

impl Platform for Machine {
    fn now(&self) -> Instant {
        *ORIGIN + Duration::from_nanos(self.state().now.0)
    }

    fn connect(
        &mut self,
        cluster: Option<ClusterId>,
    ) -> Result<(Box<dyn Link>, ClusterId), ConnectError> {
        let mut state = self.state();
        let address = "127.0.0.1:1".parse().expect("an address");
        if state.is_killed {
            // Fail with an error that the library does not retry, so that the killed process ends.
            let reason = Rejection::NotPlurix;
            return Err(ConnectError::Rejected { address, reason });
        }
        if !state.server_is_up {
            let source = io::ErrorKind::ConnectionRefused.into();
            return Err(ConnectError::Unreachable { address, source });
        }
        assert!(cluster.is_none_or(|cluster| cluster == CLUSTER));
        state.connection_count += 1;
        let connection = state.connection_count;
        state.open = Some(connection);
        state.input.clear();
        state.effects.push_back(Effect::Connect(connection));
        let link = SimulatedLink {
            machine: self.clone(),
            connection,
            received: VecDeque::new(),
        };
        Ok((Box::new(link), CLUSTER))
    }

    fn sleep(&mut self, duration: Duration) {
        self.pause(Pause::Sleep(span(duration)));
    }

    fn start_service(&mut self, service: Service) -> io::Result<Option<JoinHandle<()>>> {
        self.state().service = Some(service);
        Ok(None)
    }
}

/// The process's end of a simulated connection.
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
        let has_waited = state.polls_this_instant < MAX_POLLS_PER_INSTANT;
        assert!(has_waited, "the library busy-polls its connection");
        let is_replaced = state.connection_count != self.connection;
        if is_replaced || state.input.is_empty() && state.open.is_none() {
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
        let bytes = self.received.pop_front();
        Ok(bytes.map(|bytes| frame::decode(&bytes)).transpose()?)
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
        self.machine.closed(self.connection);
        self.machine.push_effect(Effect::Close(self.connection));
    }
}
