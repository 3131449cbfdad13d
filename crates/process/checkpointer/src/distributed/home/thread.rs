//! What the home knows about a thread that runs on a node.
//!
//! The *home* is the host of the original process, and a *node* runs some of its threads. A
//! thread's *deputy* is the original kernel thread, which stays at home, executes the thread's
//! system calls, and receives its signals. Futex calls are emulated on the node instead.

use plurix_coherence::{Micros, NodeId, Waiter};

use super::syscall_plan::STARTS_CHILD;
use crate::arch::Context;
use crate::distributed::message::StoppedThread;
use crate::distributed::now;
use crate::distributed::syscall_buffers::Buffer;
use crate::sys::abi::SignalInfo;
use crate::sys::ptrace::ERESTARTSYS;
use crate::tracer::TimedWait;

/// What a thread does at home in the next pause, while the pages stay on the nodes.
#[derive(Debug)]
pub(super) enum HomeAction {
    /// It executes an instruction that accesses a shared mapping.
    SharedAccess,
    /// It calls `vfork`, for which the kernel accesses these buffers.
    Spawn(Vec<Buffer>),
}

impl HomeAction {
    /// Describes the action for the user, phrased to follow "the program".
    pub(super) fn describe(&self) -> &'static str {
        match self {
            Self::SharedAccess => "accesses memory that is mapped with MAP_SHARED",
            Self::Spawn(_) => STARTS_CHILD,
        }
    }
}

/// A distributed thread.
#[derive(Debug)]
pub(super) struct Thread {
    pub(super) node: NodeId,
    /// The result of its latest system call, unless the node is known to have received it.
    pub(super) result: Option<i64>,
    /// The futex wait in which it has last stopped, and the deadline of that wait.
    pub(super) waiter: Option<Waiter>,
    pub(super) deadline: Option<Micros>,
    /// The state of an interrupted call with a timeout, while the deputy is parked.
    pub(super) timed_wait: Option<TimedWait>,
    /// Its registers, once its node has stopped it.
    pub(super) context: Option<Context>,
    /// The signals that its deputy has received, and the one that its instruction has raised. They
    /// are delivered once the threads have stopped.
    pub(super) signals: Vec<SignalInfo>,
    pub(super) fault_signal: Option<SignalInfo>,
    pub(super) home_action: Option<HomeAction>,
}

impl Thread {
    /// Creates the state of a thread that is about to start on `node`, without a system call, a
    /// futex wait or a signal in progress.
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            result: None,
            waiter: None,
            deadline: None,
            timed_wait: None,
            context: None,
            signals: Vec::new(),
            fault_signal: None,
            home_action: None,
        }
    }

    /// Records that the thread's node has stopped it: stores its registers and any futex wait, and
    /// drops the stored system call `result` unless the thread still needs it.
    pub(super) fn on_stopped(&mut self, stopped: StoppedThread) {
        // The thread needs `result` only if it has stopped while waiting for its deputy. A futex
        // wait also sets `awaits_result`, but does not involve the deputy.
        let is_in_futex_wait = stopped.waiter.is_some();
        let awaits_deputy = stopped.awaits_result && !is_in_futex_wait;
        if !awaits_deputy {
            self.result = None;
        }

        // The hosts' clocks differ, so the node sends the wait's remaining time, not its deadline.
        self.waiter = stopped.waiter;
        self.deadline = stopped.timeout.map(|left| now().saturating_add(left));
        self.context = Some(stopped.context);
    }

    /// Takes the registers of the stopped thread. If it was in a system call, they get either that
    /// call's result, or an error code that makes the call restart.
    ///
    /// `restart_code` is the kernel's code, such as `-ERESTARTSYS`, if the deputy was interrupted
    /// in that call. Returns `None` unless `on_stopped` has stored registers.
    pub(super) fn take_context(&mut self, restart_code: Option<i64>) -> Option<Context> {
        let mut context = self.context.take()?;
        if let Some(result) = self.result.take() {
            // The deputy has completed the call, but the result has not reached the thread.
            context.registers.finish_syscall(result);
        } else if self.waiter.is_some() {
            // The thread was in a futex wait on its node, which it repeats.
            context.registers.set_result(-ERESTARTSYS);
        } else if let Some(code) = restart_code {
            // The deputy has not completed the call, so the kernel may restart it.
            context.registers.set_result(code);
        }
        Some(context)
    }
}
