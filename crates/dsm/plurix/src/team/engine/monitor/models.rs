//! `loom` models of the monitor, which explore the interleavings of workers, the service thread and
//! a peer. Threads do not spin and sleeps never time out, so a lost wake-up is a deadlock that
//! `loom` detects.
//!
//! The kernel is modeled as one lock and one connection. The connection is either a socket, or the
//! shm transport with a socket for wake-ups only. The shm rings have their own models.

use std::sync::Arc;

use loom::sync::{Condvar, Mutex};
use loom::thread;
use plurix_sys::model_check::{explore_bounded, failure_message};

use super::*;
use Message::{Request, Response};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Message {
    /// A response that a worker is waiting for.
    Response,
    /// A request that this station must answer.
    Request,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Transport {
    Socket,
    SharedMemory,
}

/// Models the kernel and the shared memory between the station and its peer.
struct MockKernel {
    transport: Transport,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Messages that the peer has sent and the station has not read.
    sent: Vec<Message>,
    answers: u32,
    /// The station has set its sleep flag in shared memory.
    is_sleeping: bool,
    /// The station is in deep sleep: the peer does not wake it for non-urgent messages.
    is_deep: bool,
    /// The peer has written a wake-up to the socket.
    is_signaled: bool,
    is_armed: bool,
    is_woken: bool,
}

impl MockKernel {
    fn new(transport: Transport) -> Arc<Self> {
        Arc::new(Self {
            transport,
            state: Mutex::new(State {
                is_armed: true,
                ..State::default()
            }),
            changed: Condvar::new(),
        })
    }

    fn with<R>(&self, change: impl FnOnce(&mut State) -> R) -> R {
        change(&mut self.state.lock().unwrap())
    }

    fn send(&self, message: Message) {
        self.with(|state| {
            state.sent.push(message);
            let wakes = message == Request || !state.is_deep;
            state.is_signaled |= wakes && std::mem::take(&mut state.is_sleeping);
            self.changed.notify_all();
        });
    }

    /// Blocks the peer until the station has answered a request.
    fn await_response(&self) {
        let mut state = self.state.lock().unwrap();
        while state.answers == 0 {
            state = self.changed.wait(state).unwrap();
        }
    }

    fn is_readable(&self, state: &State) -> bool {
        match self.transport {
            Transport::Socket => !state.sent.is_empty(),
            Transport::SharedMemory => state.is_signaled,
        }
    }
}

impl Poller for Arc<MockKernel> {
    fn arm(&self) {
        self.with(|state| {
            state.is_armed = true;
            self.changed.notify_all();
        });
    }

    fn disarm(&self) {
        self.with(|state| state.is_armed = false);
    }

    fn sleep(&self) -> bool {
        let mut state = self.state.lock().unwrap();
        while !(state.is_woken || state.is_armed && self.is_readable(&state)) {
            state = self.changed.wait(state).unwrap();
        }
        if self.is_readable(&state) {
            state.is_armed = false;
        }
        true
    }

    fn wake(&self) {
        self.with(|state| {
            state.is_woken = true;
            self.changed.notify_all();
        });
    }
}

/// A minimal state machine that counts responses and answers requests.
struct MockMachine {
    kernel: Arc<MockKernel>,
    /// Messages that have been read but not handled.
    input: Vec<Message>,
    responses: u32,
    requests: u32,
    has_failed: bool,
}

impl MockMachine {
    fn read_input(&mut self) {
        let kernel = Arc::clone(&self.kernel);
        kernel.with(|state| self.input.append(&mut state.sent));
    }

    /// The wait condition for `count` responses. Yields `Err` after a failure.
    fn responses(&mut self, count: u32) -> Option<Result<(), ()>> {
        self.flush();
        if self.has_failed {
            return Some(Err(()));
        }
        (self.responses >= count).then_some(Ok(()))
    }

    fn flush(&mut self) {
        let requests = std::mem::take(&mut self.requests);
        if requests > 0 {
            self.kernel.with(|state| {
                state.answers += requests;
                self.kernel.changed.notify_all();
            });
        }
    }
}

impl StateMachine for MockMachine {
    type Poller = Arc<MockKernel>;
    type SpinBudget = ();

    fn spin_budget(&self) {}

    fn keep_spinning(&mut self, (): &mut ()) -> bool {
        false
    }

    fn poll_input(&mut self) -> bool {
        self.read_input();
        !self.input.is_empty()
    }

    fn process_input(&mut self) {
        for message in self.input.drain(..) {
            match message {
                Response => self.responses += 1,
                Request => self.requests += 1,
            }
        }
    }

    fn process_io(&mut self) {
        self.read_input();
        self.process_input();
        self.flush();
    }

    fn on_wakeup(&mut self) {
        self.kernel.with(|state| state.is_signaled = false);
        self.process_io();
    }

    fn take_progress(&mut self) -> bool {
        false
    }

    fn has_failed(&self) -> bool {
        self.has_failed
    }

    fn can_wake_poller(&self) -> bool {
        self.kernel.transport == Transport::Socket
    }

    fn update_interest(&mut self, _poller: &Arc<MockKernel>) {}

    fn prepare_sleep(&self, has_waiters: bool) -> bool {
        self.kernel.transport == Transport::Socket
            || self.kernel.with(|state| {
                state.is_deep = !has_waiters;
                state.is_sleeping = state.sent.is_empty();
                state.is_sleeping
            })
    }

    fn mark_awake(&self) {
        if self.kernel.transport == Transport::SharedMemory {
            self.kernel.with(|state| state.is_sleeping = false);
        }
    }
}

type Team = Monitor<MockMachine>;
/// The main function of the service thread.
type Serve = fn(&Team);

/// Runs `scenario` on a station whose service thread runs `serve`, and then stops that thread.
fn station(
    transport: Transport,
    serve: Serve,
    scenario: impl FnOnce(&Arc<Team>, &Arc<MockKernel>),
) {
    let kernel = MockKernel::new(transport);
    let machine = MockMachine {
        kernel: Arc::clone(&kernel),
        input: Vec::new(),
        responses: 0,
        requests: 0,
        has_failed: false,
    };
    let team = Arc::new(Monitor::new(machine, Arc::clone(&kernel), Duration::ZERO));
    // Take and release the driver lock once, as a real station does at startup. The release tells
    // the peer that no thread is polling.
    team.with(|_| ());
    let service = spawn_with(&team, serve);
    scenario(&team, &kernel);
    team.shutdown();
    service.join().unwrap();
}

/// Spawns a thread that runs `act` on `shared`.
fn spawn_with<T: Send + Sync + 'static>(
    shared: &Arc<T>,
    act: impl FnOnce(&T) + Send + 'static,
) -> thread::JoinHandle<()> {
    let shared = Arc::clone(shared);
    thread::spawn(move || act(&shared))
}

/// The peer's actions: `Some` sends a message, and `None` waits for an answer.
type Script = &'static [Option<Message>];

fn peer(kernel: &Arc<MockKernel>, script: Script) -> thread::JoinHandle<()> {
    spawn_with(kernel, move |kernel: &MockKernel| {
        for act in script {
            match act {
                Some(message) => kernel.send(*message),
                None => kernel.await_response(),
            }
        }
    })
}

fn wait_for_responses(team: &Team, count: u32) {
    team.wait(|machine| machine.responses(count)).unwrap();
}

/// One worker waits for each response in `script`, one after another.
fn one_waits(transport: Transport, serve: Serve, script: Script) {
    station(transport, serve, |team, kernel| {
        let peer = peer(kernel, script);
        let responses = script.iter().filter(|act| **act == Some(Response));
        for count in 1..=responses.count() as u32 {
            wait_for_responses(team, count);
        }
        peer.join().unwrap();
    });
}

/// One worker waits for a response while another thread runs `act`.
fn one_waits_while(transport: Transport, serve: Serve, act: fn(&Team)) {
    station(transport, serve, |team, kernel| {
        let other = spawn_with(team, act);
        let peer = peer(kernel, &[Some(Response)]);
        wait_for_responses(team, 1);
        other.join().unwrap();
        peer.join().unwrap();
    });
}

/// The peer sends a request while the worker computes.
fn request_while_computing(transport: Transport, serve: Serve) {
    station(transport, serve, |_, kernel| {
        kernel.send(Request);
        kernel.await_response();
    });
}

/// One worker waits for a response that never arrives, and another one aborts the team.
fn abort_while_waiting(transport: Transport, serve: Serve) {
    station(transport, serve, |team, _| {
        let other = spawn_with(team, |team: &Team| {
            assert_eq!(team.wait(|machine| machine.responses(1)), Err(()));
        });
        team.fail(|machine| machine.has_failed = true);
        other.join().unwrap();
    });
}

fn check_model(preemptions: usize, what: &str, model: fn(Transport, Serve)) {
    for (transport, label) in [
        (Transport::Socket, "socket"),
        (Transport::SharedMemory, "memory"),
    ] {
        let name = format!("team, {what}, over {label}");
        explore_bounded(preemptions, &name, move || model(transport, Team::serve));
    }
}

#[test]
fn response_wakes_waiting_worker() {
    check_model(3, "one wait", |transport, serve| {
        one_waits(transport, serve, &[Some(Response)])
    });
    check_model(3, "two consecutive waits", |transport, serve| {
        one_waits(transport, serve, &[Some(Response), Some(Response)]);
    });
}

#[test]
fn response_wakes_both_waiting_workers() {
    check_model(2, "two waiters", |transport, serve| {
        one_waits_while(transport, serve, |team| wait_for_responses(team, 1));
    });
}

#[test]
fn brief_lock_holder_loses_no_wakeup() {
    check_model(2, "a brief lock holder", |transport, serve| {
        one_waits_while(transport, serve, |team| team.with(|_| ()));
    });
}

#[test]
fn peer_request_is_always_answered() {
    check_model(3, "request while computing", request_while_computing);
    check_model(2, "request during a wait", |transport, serve| {
        one_waits(transport, serve, &[Some(Request), None, Some(Response)]);
    });
    check_model(2, "request after a wait", |transport, serve| {
        one_waits(transport, serve, &[Some(Response), Some(Request), None]);
    });
}

#[test]
fn abort_wakes_waiting_worker() {
    check_model(3, "abort during a wait", abort_while_waiting);
}

fn assert_deadlock(model: impl Fn() + Send + Sync + 'static) {
    let message = failure_message(model);
    assert!(message.starts_with("deadlock"), "{message}");
}

/// If the service thread does not wait for the lock, it sleeps while a worker assumes that the
/// poller is armed.
#[test]
fn service_that_only_tries_the_lock_deadlocks() {
    let try_lock_service: Serve = |team| {
        while !team.is_shut_down.load(Ordering::Acquire) {
            team.poller.sleep();
            if let Ok(guard) = team.shared.try_lock() {
                guard.machine.mark_awake();
                team.on_wakeup(guard);
            }
        }
    };
    for transport in [Transport::Socket, Transport::SharedMemory] {
        assert_deadlock(move || one_waits(transport, try_lock_service, &[Some(Response)]));
    }
}

/// Input that arrives while the lock is being released may be what a sleeping worker waits for.
#[test]
fn release_without_notifying_workers_deadlocks() {
    let silent_release = |team: &Team| {
        let mut guard = team.take();
        if !guard.has_driver {
            while !guard.machine.prepare_sleep(guard.sleepers > 0) {
                guard.machine.mark_awake();
                guard.machine.process_io();
            }
            team.arm_poller(&mut guard);
        }
    };
    assert_deadlock(move || one_waits_while(Transport::SharedMemory, Team::serve, silent_release));
}

/// Messages may be deferred while workers compute, but not while a worker sleeps.
#[test]
fn deep_sleep_with_a_sleeping_worker_deadlocks() {
    let deep_release = |team: &Team| {
        let mut guard = team.take();
        if !guard.has_driver {
            while !guard.machine.prepare_sleep(false) {
                team.process_io(&mut guard);
            }
            team.arm_poller(&mut guard);
        }
    };
    assert_deadlock(move || one_waits_while(Transport::SharedMemory, Team::serve, deep_release));
}
