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
//!
//! The *home* is the host of the original process, and the *nodes* run its threads. The *stub* is
//! code that the tracer has injected into the process, at `RESERVED.start`. `tree` is the ordinary
//! tracer of the job's processes, and `host` receives its notifications, such as warnings for the
//! user. A *gather* moves all threads and pages back to the home.

use std::collections::BTreeSet;

use plurix_coherence::Futexes;

use super::delegated_call::{Delegation, Stage};
use super::signals::{Disposition, STOP_SIGNALS};
use super::syscall_delegation::{ACTION, InterruptedCall};
use super::{Home, NO_SIGNAL, Phase, StopReason, Thread};
use crate::arch::{Context, stub};
use crate::distributed::message::ToNode;
use crate::error::{Context as _, Error, Result};
use crate::sys::Pid;
use crate::sys::ptrace::{self, Stop};
use crate::tracer::{Host, ProcessTree, RESERVED, TimedWait, ignore_gone};

/// The deputies whose `ptrace` events the home expects.
#[derive(Debug, Default)]
pub(super) struct Deputies {
    /// Deputies that have been asked to stop.
    pub(super) interrupted: BTreeSet<Pid>,
    /// New deputies that have stopped before their creator has reported them.
    newborn: BTreeSet<Pid>,
}

impl Deputies {
    /// Returns whether deputy `tid` is stopped. If it is not, interrupts it once, and the caller
    /// tries again after the resulting `ptrace` event.
    pub(super) fn try_to_stop(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<bool> {
        let is_stopped = tree.tasks.get(tid).is_paused;
        if !is_stopped && self.interrupted.insert(tid) {
            // The deputy may have exited, and its event may not have been handled yet.
            ignore_gone(ptrace::interrupt(tid).context(ACTION))?;
        }
        Ok(is_stopped)
    }
}

impl Home {
    /// Resumes the stopped deputy `tid` in the stub, where it sleeps until it gets a system call or
    /// a signal.
    pub(super) fn park(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        let mut registers = ptrace::registers(tid).context(ACTION)?;
        // The code at `stub::END` sleeps forever.
        registers.jump_to(RESERVED.start + stub::END);
        ptrace::set_registers(tid, registers).context(ACTION)?;

        let task = tree.tasks.get(tid);
        task.is_paused = false;
        if let Some(thread) = self.threads.get_mut(&tid) {
            set_aside_timed_wait(&mut task.timed_wait, thread);
        }
        tree.tasks.resume(tid, NO_SIGNAL)
    }

    /// Handles a `ptrace` event of deputy `tid`. Events that need no special treatment go to the
    /// ordinary tracer (`tree.handle`).
    pub(super) fn on_deputy_event(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        tid: Pid,
        stop: Stop,
    ) -> Result<()> {
        // Any event answers a pending request to stop.
        self.deputies.interrupted.remove(&tid);
        match stop {
            Stop::Exited(_) | Stop::Killed(_) => {
                tree.handle(host, tid, stop)?;
                self.on_deputy_exit(tid, stop)
            }
            // A new thread has stopped before its creator has reported it. It stays stopped until
            // `on_spawned` handles the creator's event.
            _ if !self.threads.contains_key(&tid) => {
                self.deputies.newborn.insert(tid);
                Ok(())
            }
            // The deputy has executed `clone`. The ordinary tracer must register the thread too.
            Stop::Spawned => {
                self.on_spawned(tree, tid)?;
                tree.handle(host, tid, stop)
            }
            Stop::Signal(_) => {
                self.defer_signal(tid)?;
                self.on_deputy_stopped(tree, tid)
            }
            Stop::Interrupted => self.on_deputy_stopped(tree, tid),
            Stop::Seccomp => {
                // The injected stub reports the end of a delegated call by making another call at
                // `CALL_END`. Any other seccomp stop is one that the tracer handles for every
                // thread.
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

    /// Handles a signal for which deputy `tid` has stopped. The deputy is only the stand-in at home
    /// for a thread that runs on a node, so it cannot run a handler now.
    ///
    /// Saves the signal, and requests that all threads stop and return their registers, after which
    /// it is delivered. A signal that the program ignores, or that is meant for the tracer's
    /// parent, is not saved.
    fn defer_signal(&mut self, tid: Pid) -> Result<()> {
        let info = ptrace::signal_info(tid).context(ACTION)?;
        if info.signal == libc::SIGCONT {
            self.discard_stop_signals();
        }

        let is_intercepted = crate::sys::outside_signals::intercept(tid, &info);
        if is_intercepted || Disposition::of(tid, info.signal)? == Disposition::Ignored {
            return Ok(());
        }

        let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
        thread.signals.push(info);
        let node = thread.node;

        // The node executes futex calls itself. `Signaled` makes it hold the thread at the end of
        // such a call, so that the program does not continue before the handler has run.
        self.peers.send(node, ToNode::Signaled(tid))?;
        self.request_stop(StopReason::Signal);
        Ok(())
    }

    /// Discards all threads' saved stop signals, such as SIGTSTP, as the kernel does for SIGCONT.
    fn discard_stop_signals(&mut self) {
        for thread in self.threads.values_mut() {
            thread
                .signals
                .retain(|it| !STOP_SIGNALS.contains(&it.signal));
        }
    }

    /// Handles a deputy that an interrupt or a signal has stopped at an arbitrary point. Parks the
    /// deputy, unless it has a system call to start or continue, or all deputies are being stopped
    /// (`Phase::Pausing`).
    ///
    /// A deputy without a call is first used to free the pages that have moved to the nodes.
    fn on_deputy_stopped(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        // Keep the stop from making a blocking system call fail with `EINTR`.
        tree.hide_interruption(self.deputy(tid))?;
        tree.tasks.get(tid).is_paused = true;

        match self.calls.by_tid.get(&tid).map(Delegation::stage) {
            Some(Stage::Executing { .. }) => {
                let outcome = self.on_call_interrupted(tree, tid)?;
                if outcome != InterruptedCall::Ended {
                    return Ok(());
                }
            }
            // The call is about to start, which requires that the deputy stays stopped.
            Some(Stage::Waiting { .. }) => return Ok(()),
            // The call waits for pages or for answers from the nodes, and not for the deputy.
            Some(Stage::Pinning | Stage::Updating { .. }) => {}
            None => self.free_evicted_pages_if_due(tree, tid)?,
        }

        // No call needs the deputy now.
        if self.phase != Phase::Pausing {
            self.park(tree, tid)?;
        }
        Ok(())
    }

    /// Uses the stopped, idle deputy `tid` to free the pages that have moved to the nodes.
    fn free_evicted_pages_if_due(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        if self.should_free_pages() {
            let mut batch = self.memory.take_madvise_calls(&self.cache);
            tree.events.run(self.deputy(tid), &mut batch)?;
        }
        Ok(())
    }

    /// Handles a `clone` that the deputy `parent` has executed at home for a thread on a node. The
    /// new kernel thread becomes a sleeping deputy too, and the program's new thread is started on
    /// a node, with the registers that it inherits from the calling thread.
    ///
    /// Requests a gather if the program now has far more threads than the nodes have cores.
    fn on_spawned(&mut self, tree: &mut ProcessTree, parent: Pid) -> Result<()> {
        let tid = ptrace::child(parent).context(ACTION)?;

        // Wait for the new thread's first stop, unless that has been reported already.
        if !self.deputies.newborn.remove(&tid) {
            tree.events.wait_for(tid)?;
        }

        let clone_call = self.calls.by_tid.get(&parent).ok_or(Error::Gone)?;
        let context = clone_call.context_of_new_thread(tid)?;
        self.add_thread(tid, context)?;

        // One host is faster for so many threads, provided that it has room for all pages.
        if self.is_oversubscribed(self.threads.len()) && self.fits_at_home() {
            self.request_gather();
        }
        self.park(tree, tid)
    }

    /// Places the new thread `tid` on a node, and starts it there with the registers in `context`.
    fn add_thread(&mut self, tid: Pid, context: Context) -> Result<()> {
        let node = self.placement.place(tid, self.peers.len());
        let mut thread = Thread::new(node);
        if self.phase == Phase::Distributed {
            let start = ToNode::Start {
                id: tid,
                context: Box::new(context),
                timeout: None,
            };
            self.peers.send(node, start)?;
        } else {
            // All threads are returning their registers to the home, so this one's stay here.
            thread.context = Some(context);
        }
        self.threads.insert(tid, thread);
        Ok(())
    }

    /// Handles the end of a *deputy*, the stand-in at home for a thread that runs on a node.
    ///
    /// If the deputy has executed its thread's `exit` call, removes that thread from its node, and
    /// wakes the threads that join it. Any other end means that the whole process has died, which
    /// is reported as `Error::Gone`.
    fn on_deputy_exit(&mut self, tid: Pid, stop: Stop) -> Result<()> {
        // This address exists only if the deputy was executing `exit`.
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
        self.wake_joining_threads(tid_address)
    }

    /// Wakes the threads that wait for the word at `tid_address`, which the kernel has cleared at a
    /// thread's exit (`CLONE_CHILD_CLEARTID`). The kernel's own wake-up does not reach the nodes.
    ///
    /// A waiter that is stopped first loses nothing, because it repeats its wait, and finds the
    /// word changed.
    fn wake_joining_threads(&mut self, tid_address: u64) -> Result<()> {
        let node_count = self.peers.ids().end;
        let manager = Futexes::manager(tid_address, node_count);
        self.peers.send(manager, ToNode::WakeAll(tid_address))
    }
}

/// Removes the tracer's `record` of an interrupted call's timeout, because the tracer would apply
/// it to the sleep in the stub. Saves it in `thread` if that call has no result, and so continues.
fn set_aside_timed_wait(record: &mut Option<TimedWait>, thread: &mut Thread) {
    if let Some(timed_wait) = record.take()
        && thread.result.is_none()
    {
        thread.timed_wait = Some(timed_wait);
    }
}
