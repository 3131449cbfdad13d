//! What the home knows about a thread that runs on a node.
//!
//! The thread's *deputy* is the original kernel thread, which stays at home, executes the thread's
//! system calls, and receives its signals. Futex calls are emulated on the node instead.

use plurix_coherence::{Micros, NodeId, Waiter};

use crate::arch::Context;
use crate::distributed::message::StoppedThread;
use crate::distributed::now;
use crate::sys::abi::SignalInfo;
use crate::sys::ptrace::ERESTARTSYS;
use crate::tracer::TimedWait;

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
        }
    }

    /// Stores the registers and the futex wait with which the thread's node has stopped it.
    pub(super) fn on_stopped(&mut self, stopped: StoppedThread) {
        // `result` is a copy of the result of the deputy's latest system call. Keep it only if the
        // thread has stopped before receiving it.
        let is_in_futex_wait = stopped.waiter.is_some();
        let awaits_deputy = stopped.awaits_result && !is_in_futex_wait;
        if !awaits_deputy {
            self.result = None;
        }
        self.waiter = stopped.waiter;
        self.deadline = stopped.timeout.map(|it| now().saturating_add(it));
        self.context = Some(stopped.context);
    }

    /// Takes the registers of the stopped thread. If it was in a system call, they get either that
    /// call's result, or an error code that makes the call restart.
    ///
    /// `restart_code` is the kernel's code if the deputy was interrupted in that call.
    pub(super) fn take_context(&mut self, restart_code: Option<i64>) -> Option<Context> {
        let mut context = self.context.take()?;
        if let Some(result) = self.result.take() {
            context.registers.finish_syscall(result);
        } else if self.waiter.is_some() {
            // The thread was in a futex wait on its node, which it repeats.
            context.registers.set_result(-ERESTARTSYS);
        } else if let Some(code) = restart_code {
            context.registers.set_result(code);
        }
        Some(context)
    }
}
