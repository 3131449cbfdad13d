//! Controls the *deputies*: the threads of the process, while their registers are on the nodes.
//!
//! An idle deputy is *parked*. It sleeps in the companion's stub, where signals still reach it.
//!
//! ```text
//!            interrupt, or a signal              execute_call
//!   parked ───────────────────────────► stopped ─────────────► in a system call
//!     ▲ ▲                                │  ▲  interrupt, or a signal    │ │
//!     │ └───────────── park ─────────────┘  └────────────────────────────┘ │
//!     └──────────────────────────── result ────────────────────────────────┘
//! ```
//!
//! **Invariant**: a deputy is resumed only inside the stub, because it lacks the program's memory.

use std::collections::BTreeSet;

use plurix_coherence::Futexes;

use super::signals::{Disposition, STOP_SIGNALS};
use super::syscall_delegation::{ACTION, Delegation, Stage};
use super::{Home, Phase, Recall, Thread};
use crate::arch::stub;
use crate::distributed::message::ToNode;
use crate::error::{Context as _, Error, Result};
use crate::sys::Pid;
use crate::sys::ptrace::{self, Stop};
use crate::tracer::{Host, ProcessTree, RESERVED, ignore_gone};

/// The deputies whose `ptrace` events the home expects.
#[derive(Debug, Default)]
pub(super) struct Deputies {
    /// Deputies that have been asked to stop.
    pub(super) interrupted: BTreeSet<Pid>,
    /// New deputies that have stopped before their creator has reported them.
    newborn: BTreeSet<Pid>,
}

impl Deputies {
    /// Returns whether deputy `tid` is stopped. If it is not, interrupts it once.
    pub(super) fn stop(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<bool> {
        let is_stopped = tree.tasks.get(tid).is_paused;
        if !is_stopped && self.interrupted.insert(tid) {
            // The deputy may have exited, and its event may not have been handled yet.
            ignore_gone(ptrace::interrupt(tid).context(ACTION))?;
        }
        Ok(is_stopped)
    }
}

impl Home {
    /// Lets a stopped deputy sleep until it gets a call or a signal.
    pub(super) fn park(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        let mut registers = ptrace::registers(tid).context(ACTION)?;
        registers.jump_to(RESERVED.start + stub::END);
        ptrace::set_registers(tid, registers).context(ACTION)?;

        let task = tree.tasks.get(tid);
        task.is_paused = false;
        // The timeout belongs to the thread's unfinished call, and not to the sleep in the stub.
        if let Some(thread) = self.threads.get_mut(&tid)
            && let Some(timed_wait) = task.timed_wait.take()
            && thread.result.is_none()
        {
            thread.timed_wait = Some(timed_wait);
        }
        tree.tasks.resume(tid, 0)
    }

    /// Handles an event of a deputy.
    pub(super) fn on_deputy_event(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        tid: Pid,
        stop: Stop,
    ) -> Result<()> {
        self.deputies.interrupted.remove(&tid);
        match stop {
            Stop::Exited(_) | Stop::Killed(_) => {
                tree.handle(host, tid, stop)?;
                self.on_deputy_exit(tid, stop)
            }
            // A new thread stays stopped until the event of its creator.
            _ if !self.threads.contains_key(&tid) => {
                self.deputies.newborn.insert(tid);
                Ok(())
            }
            Stop::Spawned => {
                self.on_spawned(tree, tid)?;
                tree.handle(host, tid, stop)
            }
            Stop::Signal(_) => {
                self.on_deputy_signal(tid)?;
                self.on_deputy_stopped(tree, tid)
            }
            Stop::Interrupted => self.on_deputy_stopped(tree, tid),
            Stop::Seccomp => {
                // The stub reports the end of a call by making another one.
                let registers = ptrace::registers(tid).context(ACTION)?;
                if registers.instruction_pointer() != RESERVED.start + stub::CALL_END {
                    return tree.handle(host, tid, stop);
                }
                self.on_call_result(tree, tid, stub::call_result(&registers))?;
                self.park(tree, tid)
            }
            _ => tree.handle(host, tid, stop),
        }
    }

    /// Takes the signal for which a deputy has stopped. Unless the program ignores it, the threads
    /// are recalled for its delivery.
    fn on_deputy_signal(&mut self, tid: Pid) -> Result<()> {
        let info = ptrace::signal_info(tid).context(ACTION)?;
        // As in the kernel, SIGCONT discards the pending stop signals of all threads.
        if info.signal == libc::SIGCONT {
            for thread in self.threads.values_mut() {
                thread
                    .signals
                    .retain(|it| !STOP_SIGNALS.contains(&it.signal));
            }
        }
        if crate::sys::stop_signals::intercept(&info)
            || Disposition::of(tid, info.signal)? == Disposition::Ignored
        {
            return Ok(());
        }

        let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
        thread.signals.push(info);
        let node = thread.node;
        self.peers.send(node, ToNode::Signaled(tid))?;
        self.request_recall(Recall::Signal);
        Ok(())
    }

    /// Handles a deputy that has stopped at an arbitrary point. It stays stopped if its call or a
    /// pause needs that, and is parked otherwise.
    fn on_deputy_stopped(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        tree.hide_interruption(self.deputy(tid))?;
        tree.tasks.get(tid).is_paused = true;
        let is_free = match self.calls.by_tid.get(&tid).map(Delegation::stage) {
            Some(Stage::Executing { .. }) => self.on_call_interrupted(tree, tid)?,
            Some(Stage::Waiting { .. }) => false,
            Some(Stage::Pinning | Stage::Updating { .. }) => true,
            None => {
                if self.should_free_pages() {
                    let mut batch = self.memory.free(&self.cache);
                    tree.events.run(self.deputy(tid), &mut batch)?;
                }
                true
            }
        };
        if is_free && self.phase != Phase::Pausing {
            self.park(tree, tid)?;
        }
        Ok(())
    }

    /// Starts the thread that the deputy `parent` has just created.
    fn on_spawned(&mut self, tree: &mut ProcessTree, parent: Pid) -> Result<()> {
        let tid = ptrace::child(parent).context(ACTION)?;
        if !self.deputies.newborn.remove(&tid) {
            tree.events.wait_for(tid)?;
        }

        // The new thread continues where the program has called `clone`, and not in the stub.
        let inherited = self
            .calls
            .by_tid
            .get(&parent)
            .and_then(Delegation::inherited);
        let mut context = inherited.ok_or(Error::Gone)?;
        context
            .registers
            .set_stack_and_tls(&ptrace::registers(tid).context(ACTION)?);
        context.registers.finish_syscall(0);

        let mut thread = Thread::new(self.placement.place(tid, self.peers.len()));
        if self.phase == Phase::Distributed {
            self.peers.send(
                thread.node,
                ToNode::Start {
                    id: tid,
                    context: Box::new(context),
                    timeout: None,
                },
            )?;
        } else {
            thread.context = Some(context);
        }
        self.threads.insert(tid, thread);
        if self.is_oversubscribed(self.threads.len()) && self.fits_at_home() {
            self.request_gather(None);
        }
        self.park(tree, tid)
    }

    /// Removes a thread whose deputy has executed its `exit` call, and wakes the threads that join
    /// it. Any other end of a deputy is that of the whole process.
    fn on_deputy_exit(&mut self, tid: Pid, stop: Stop) -> Result<()> {
        let tid_address = self
            .calls
            .by_tid
            .get(&tid)
            .and_then(Delegation::cleared_tid_address);
        let (Some(tid_address), Stop::Exited(_)) = (tid_address, stop) else {
            return Err(Error::Gone);
        };
        self.remove_call(tid);
        self.placement.remove(tid);
        let thread = self.threads.remove(&tid).ok_or(Error::Gone)?;
        self.peers.send(thread.node, ToNode::Exit(tid))?;

        // A thread that stops before this arrives repeats its wait, and finds the word changed.
        let manager = Futexes::manager(tid_address, self.peers.ids().end);
        self.peers.send(manager, ToNode::WakeAll(tid_address))
    }
}
