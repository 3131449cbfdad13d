//! The monitor of a team's station under `loom`: workers, the service and a peer, in every order of their steps.
//! Nobody looks twice before sleeping and nobody's nap ends by itself, so that whoever is not woken sleeps
//! for ever: that is a deadlock, which loom finds.
//!
//! Beneath is a kernel of one lock, with one connection: over a socket, or through shared memory, where
//! the socket is for wake-ups alone. (That the rings themselves lose no wake-up is checked beside them.)

use std::sync::Arc;

use loom::sync::{Condvar, Mutex};
use loom::thread;
use plurix_memory::model_check::{explore_bounded, failure_message};

use super::*;
use Message::{Request, Response};

/// What a peer may say.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Message {
    /// What a worker waits for.
    Response,
    /// What is to be answered.
    Request,
}

/// How the two sides speak.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Transport {
    Socket,
    SharedMemory,
}

/// The kernel of both sides, and the memory that they may share.
struct MockKernel {
    transport: Transport,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// What the peer has said and nobody has looked at.
    sent: Vec<Message>,
    answers: u32,
    /// This side has said in the shared memory that it sleeps,
    is_sleeping: bool,
    /// and that what can wait need not wake it.
    is_deep: bool,
    /// The socket has been written to, to wake this side.
    is_signalled: bool,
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

    /// What the peer does.
    fn send(&self, message: Message) {
        self.with(|state| {
            state.sent.push(message);
            let wakes = message == Request || !state.is_deep;
            state.is_signalled |= wakes && std::mem::take(&mut state.is_sleeping);
            self.changed.notify_all();
        });
    }

    /// What the peer does who has asked.
    fn await_response(&self) {
        let mut state = self.state.lock().unwrap();
        while state.answers == 0 {
            state = self.changed.wait(state).unwrap();
        }
    }

    fn is_readable(&self, state: &State) -> bool {
        match self.transport {
            Transport::Socket => !state.sent.is_empty(),
            Transport::SharedMemory => state.is_signalled,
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

/// What is driven.
struct MockMachine {
    kernel: Arc<MockKernel>,
    /// What was read and not yet taken.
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

    /// A wait for `count` messages; nothing if that has failed.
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
        self.kernel.with(|state| state.is_signalled = false);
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
/// What the service does.
type Serve = fn(&Team);

/// A station whose service does `serve`; `life` is what its first worker and others do. Then the service is
/// ended.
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
    // A station notes its handler of faults first: from then on it dozes while nobody looks.
    team.with(|_| ());
    let service = spawn_with(&team, serve);
    scenario(&team, &kernel);
    team.shutdown();
    service.join().unwrap();
}

/// Another thread that uses what is shared.
fn spawn_with<T: Send + Sync + 'static>(
    shared: &Arc<T>,
    act: impl FnOnce(&T) + Send + 'static,
) -> thread::JoinHandle<()> {
    let shared = Arc::clone(shared);
    thread::spawn(move || act(&shared))
}

/// What a peer does: it says something, or waits until it has got an answer.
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

/// One worker waits for all that it is told, one thing after the other.
fn one_waits(transport: Transport, serve: Serve, script: Script) {
    station(transport, serve, |team, kernel| {
        let peer = peer(kernel, script);
        let responses = script.iter().filter(|act| **act == Some(Response));
        (1..)
            .zip(responses)
            .for_each(|(count, _)| wait_for_responses(team, count));
        peer.join().unwrap();
    });
}

/// One worker waits, while another thread does something.
fn one_waits_while(transport: Transport, serve: Serve, act: fn(&Team)) {
    station(transport, serve, |team, kernel| {
        let other = spawn_with(team, act);
        let peer = peer(kernel, &[Some(Response)]);
        wait_for_responses(team, 1);
        other.join().unwrap();
        peer.join().unwrap();
    });
}

/// The worker computes, and the peer asks.
fn request_while_computing(transport: Transport, serve: Serve) {
    station(transport, serve, |_, kernel| {
        kernel.send(Request);
        kernel.await_response();
    });
}

/// One worker waits for what never comes, and another gives up.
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
        let name = format!("team, {what}, by {label}");
        explore_bounded(preemptions, &name, move || model(transport, Team::serve));
    }
}

#[test]
fn response_wakes_waiting_worker() {
    check_model(3, "one waits", |transport, serve| {
        one_waits(transport, serve, &[Some(Response)])
    });
    check_model(3, "one waits twice", |transport, serve| {
        one_waits(transport, serve, &[Some(Response), Some(Response)]);
    });
}

#[test]
fn response_wakes_both_waiting_workers() {
    check_model(2, "two wait", |transport, serve| {
        one_waits_while(transport, serve, |team| wait_for_responses(team, 1));
    });
}

#[test]
fn brief_lock_holder_loses_no_wakeup() {
    check_model(2, "one waits, one looks", |transport, serve| {
        one_waits_while(transport, serve, |team| team.with(|_| ()));
    });
}

#[test]
fn peer_request_is_always_answered() {
    check_model(3, "one is asked while it computes", request_while_computing);
    check_model(2, "one is asked while it waits", |transport, serve| {
        one_waits(transport, serve, &[Some(Request), None, Some(Response)]);
    });
    check_model(2, "one is asked after its wait", |transport, serve| {
        one_waits(transport, serve, &[Some(Response), Some(Request), None]);
    });
}

#[test]
fn abort_wakes_waiting_worker() {
    check_model(3, "one gives up", abort_while_waiting);
}

/// A service that does not wait for the baton sleeps while a worker takes the gate for open.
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
        let failure_message =
            failure_message(move || one_waits(transport, try_lock_service, &[Some(Response)]));
        assert!(
            failure_message.starts_with("deadlock"),
            "{transport:?}: {failure_message}"
        );
    }
}

/// What comes while the baton is put down may be what a worker sleeps for.
#[test]
fn release_without_notifying_workers_deadlocks() {
    let release_without_notify = |team: &Team| {
        let mut guard = team.take();
        if !guard.has_driver {
            while !guard.machine.prepare_sleep(guard.sleepers > 0) {
                guard.machine.mark_awake();
                guard.machine.process_io();
            }
            team.arm_poller(&mut guard);
        }
    };
    let failure_message = failure_message(move || {
        one_waits_while(Transport::SharedMemory, Team::serve, release_without_notify)
    });
    assert!(failure_message.starts_with("deadlock"), "{failure_message}");
}

/// What can wait for those who compute cannot wait for who sleeps.
#[test]
fn deep_sleep_with_a_sleeping_worker_deadlocks() {
    let release_with_deep_sleep = |team: &Team| {
        let mut guard = team.take();
        if !guard.has_driver {
            while !guard.machine.prepare_sleep(false) {
                team.process_io(&mut guard);
            }
            team.arm_poller(&mut guard);
        }
    };
    let failure_message = failure_message(move || {
        one_waits_while(
            Transport::SharedMemory,
            Team::serve,
            release_with_deep_sleep,
        )
    });
    assert!(failure_message.starts_with("deadlock"), "{failure_message}");
}
