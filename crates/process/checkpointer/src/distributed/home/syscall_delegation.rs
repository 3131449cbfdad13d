//! Executes the system calls of distributed threads in their [deputies](super::deputy).
//!
//! Each call is in one [`Stage`]:
//!
//! ```text
//!              more buffers found
//!                  ┌─────┐                       mappings may
//!                  ▼     │                       have changed
//!   Waiting ─────► Pinning ─────► Executing ───────────────────► Updating
//!    ▲ ▲ conflict,    │             │   │                           │
//!    │ └─ or a stop ──┘             │   └──────► result ◄───────────┘
//!    └──────── interrupted ─────────┘
//! ```
//!
//! A call without buffers skips `Pinning`. A call that blocks is interrupted when a node needs one
//! of its pages.
//!
//! **Invariants**
//! 1. A `Waiting` call has no pin, so it never delays a node.
//! 2. A call starts `Executing` only when all of its buffers are pinned.
//! 3. The result of an `Updating` call is withheld until every node has the new mappings, and none
//!    has a copy of a replaced page.
//!
//! A *deputy* is a thread of the original process. It executes the system calls of its thread,
//! which runs on a node. It makes them from an injected *stub*. A call's *plan* lists its buffers,
//! and a *pin* brings their pages from the nodes and keeps them here. A *gather* moves all threads
//! and pages back to the home.

use plurix_coherence::{Cache, Claim, Micros};

use super::delegated_call::{Calls, Delegation, Stage};
use super::deputy::Deputies;
use super::memory::Memory;
use super::peers::Peers;
use super::stop_requests::{StopReason, StopRequests};
use super::syscall_plan::{self, BufferContents, Plan};
use super::thread::HomeAction;
use super::{NO_SIGNAL, Phase};
use crate::arch::{Registers, SYSCALL_BYTES, stub};
use crate::distributed::message::{Call, ToNode};
use crate::distributed::syscall_buffers::Buffer;
use crate::distributed::{IMMEDIATELY, earliest, now};
use crate::error::{Context as _, Error, Result};
use crate::sys::Pid;
use crate::sys::ptrace::{self, ERESTART_RESTARTBLOCK, Stop};
use crate::tracer::{Allocations, ProcessTree, RESERVED};

/// A call that has run for this long is assumed to block, and gives up pages that a node needs.
const BLOCKING_AFTER: Micros = 200;
/// Time until such a call continues.
const BACKOFF: Micros = 2000;
/// The address of the instruction with which a deputy makes the call, and the one after it.
const CALL: u64 = RESERVED.start + stub::CALL;
const RETURN: u64 = CALL + SYSCALL_BYTES;
pub(super) const ACTION: &str = "execute a system call for a thread";

/// What has become of a call whose deputy an interrupt or a signal has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InterruptedCall {
    /// The call's result has been handled, and the call no longer needs the stopped deputy.
    Ended,
    /// The call has released its pages, and the deputy stays stopped to continue it later.
    Postponed,
    /// The call has returned, and the deputy has been resumed to report the result.
    ResultPending,
}

/// The parts of the home that a call uses in most of its stages.
pub(super) struct CallParts<'a> {
    pub(super) phase: Phase,
    pub(super) deputies: &'a mut Deputies,
    /// The address space in which the call executes, and the cache that pins its pages.
    pub(super) memory: &'a mut Memory,
    pub(super) cache: &'a mut Cache,
    /// The nodes, which receive the result and any changed mappings.
    pub(super) peers: &'a mut Peers,
    pub(super) stops: &'a mut StopRequests,
}

impl CallParts<'_> {
    /// Returns whether `call` must not start, because the threads are being stopped or are about
    /// to be.
    fn is_held_by_stop(&self, call: &Call) -> bool {
        self.phase == Phase::Pausing || self.is_held_by_pending_stop(call.is_from_vdso)
    }

    /// Returns whether a pending stop keeps a thread from starting a call or continuing after one,
    /// so that it handles its signals first. A call from the vDSO is exempt, because its thread
    /// cannot leave its node before that call has returned.
    fn is_held_by_pending_stop(&self, is_from_vdso: bool) -> bool {
        self.stops.reason.is_some() && !is_from_vdso
    }
}

impl Calls {
    /// Advances all delegated system calls. Returns the earliest time that a call waits for.
    pub(super) fn advance_calls(
        &mut self,
        parts: &mut CallParts<'_>,
        tree: &mut ProcessTree,
    ) -> Result<Option<Micros>> {
        if self.should_free_pages(parts) {
            // That takes `madvise` calls in the process, which `on_deputy_stopped` makes.
            self.interrupt_idle_deputy(parts, tree)?;
        }
        let mut deadline = None;
        for tid in Vec::from_iter(self.by_tid.keys().copied()) {
            deadline = earliest(deadline, self.advance_call(parts, tree, tid)?);
        }
        Ok(deadline)
    }

    /// Interrupts one deputy that has no system call, if there is such a deputy.
    fn interrupt_idle_deputy(
        &mut self,
        parts: &mut CallParts<'_>,
        tree: &mut ProcessTree,
    ) -> Result<()> {
        let is_idle = |tid: &Pid| !self.by_tid.contains_key(tid);
        let idle = parts.deputies.tids().find(is_idle);
        if let Some(tid) = idle {
            parts.deputies.try_to_stop(tree, tid)?;
        }
        Ok(())
    }

    /// Returns whether a deputy should free the pages that have moved to the nodes.
    fn should_free_pages(&self, parts: &CallParts<'_>) -> bool {
        parts.phase == Phase::Distributed
            && parts.memory.has_much_to_free()
            && !self.may_change_layout()
    }

    /// Moves the system call of thread `tid` to its next stage, if it is ready. Returns the time
    /// that it waits for, if any. The event loop calls this again after every event.
    ///
    /// The call's *deputy*, the original thread on this host, must first stop (`Waiting`). The
    /// pages of the call's buffers are then fetched and retained (`Pinning`), the deputy makes the
    /// call (`Executing`), and changed mappings are sent to the nodes (`Updating`).
    fn advance_call(
        &mut self,
        parts: &mut CallParts<'_>,
        tree: &mut ProcessTree,
        tid: Pid,
    ) -> Result<Option<Micros>> {
        let now = now();
        let delegation = &self.by_tid[&tid];
        let is_held_by_stop = parts.is_held_by_stop(&delegation.call);
        let pin = delegation.pin;
        let has_all_pages = pin.is_none_or(|it| parts.cache.is_pinned(it));
        let is_pin_contended = pin.is_some_and(|it| parts.cache.is_pin_contended(it));

        match delegation.stage() {
            Stage::Waiting { until } if now < until => return Ok(Some(until)),
            Stage::Waiting { .. } if !is_held_by_stop => {
                let is_deputy_stopped = parts.deputies.try_to_stop(tree, tid)?;
                if is_deputy_stopped {
                    self.prepare_call(parts, tree, tid)?;
                }
            }
            // The threads are being stopped, so the call must not retain pages.
            Stage::Pinning if is_held_by_stop => self.postpone_call(parts.cache, tid, IMMEDIATELY),
            // The pages have arrived. This executes the call, or finds further buffers.
            Stage::Pinning if has_all_pages => self.prepare_call(parts, tree, tid)?,
            Stage::Executing { since } if is_pin_contended => {
                // A node needs one of the call's pages. A call that runs this long probably blocks,
                // so it is interrupted, which releases the pages until it is restarted.
                if now < since + BLOCKING_AFTER {
                    return Ok(Some(since + BLOCKING_AFTER));
                }
                parts.deputies.try_to_stop(tree, tid)?;
            }
            // The pin has taken the remapped pages from the nodes, and all nodes have confirmed the
            // new mappings.
            Stage::Updating { result } if has_all_pages && parts.peers.is_layout_confirmed() => {
                self.finish_call(parts, tid, result)?;
            }
            // The call is still waiting for its deputy or for the nodes.
            _ => {}
        }
        Ok(None)
    }

    /// Determines which memory the system call of thread `tid` accesses (its *plan*), and starts to
    /// *pin* that memory, which fetches its pages from the nodes and retains them. Executes the
    /// call if they are already pinned. The thread's deputy must be stopped.
    ///
    /// `advance_call` calls this again once the pages have arrived. They can contain pointers to
    /// further buffers, so that repeats until the plan no longer changes.
    fn prepare_call(
        &mut self,
        parts: &mut CallParts<'_>,
        tree: &mut ProcessTree,
        tid: Pid,
    ) -> Result<()> {
        // Without a plan, the threads are about to be stopped, and the call is handled then.
        let Some(plan) = self.plan_call_or_request_stop(parts, tree, tid)? else {
            return Ok(());
        };
        if let Some(result) = plan.result {
            // The result is known without executing the call.
            parts.deputies.park(tree, tid)?;
            return self.finish_call(parts, tid, result);
        }

        if self.is_plan_blocked(parts.cache, tid, &plan) {
            // Release any pages meanwhile. `advance_call` tries again.
            if self.by_tid[&tid].pin.is_some() {
                self.postpone_call(parts.cache, tid, IMMEDIATELY);
            }
            return Ok(());
        }

        // `delegation.plan` is the previous plan, whose buffers are pinned by now. It is empty for
        // a new call, so a call without buffers executes immediately.
        let delegation = self.by_tid.get_mut(&tid).ok_or(Error::Gone)?;
        let are_buffers_pinned = plan.buffers == delegation.plan.buffers;
        delegation.plan = plan;
        if are_buffers_pinned {
            return self.execute_call(parts, tree, tid);
        }
        delegation.pin_buffers(parts.cache, &parts.memory.layout);

        // The event loop must run again before it sleeps, to send the requests for the pages.
        self.has_work = true;
        Ok(())
    }

    /// Returns whether the `plan` of thread `tid` must wait: for a conflicting `mmap` or the like
    /// of another thread, or for pages in transit that the call replaces, whose old contents would
    /// overwrite the new ones.
    fn is_plan_blocked(&self, cache: &Cache, tid: Pid, plan: &Plan) -> bool {
        self.conflict_with(tid, plan) || cache.is_requested(plan.replaced.clone())
    }

    /// Returns which memory the system call of thread `tid` accesses, so that it can be fetched
    /// from the nodes before the original thread executes the call.
    ///
    /// Returns `None` for a call that cannot be executed while the threads run on the nodes. They
    /// are then asked to stop, and the call is handled afterwards.
    fn plan_call_or_request_stop(
        &mut self,
        parts: &mut CallParts<'_>,
        tree: &mut ProcessTree,
        tid: Pid,
    ) -> Result<Option<Plan>> {
        let delegation = &self.by_tid[&tid];
        let registers = delegation.call.registers;
        let number = delegation.number();

        // A call that is planned again in `Pinning` has received the buffers of its earlier plan.
        let contents = match delegation.stage {
            Stage::Pinning => {
                BufferContents::Fetched(parts.memory.tracee(tid), &delegation.plan.buffers)
            }
            _ => BufferContents::NotFetched,
        };
        if let Some(buffers) = syscall_plan::vfork_buffers(number, registers.arguments(), contents)
        {
            let thread = parts.deputies.thread(tid).ok_or(Error::Gone)?;
            thread.home_action = Some(HomeAction::Spawn(buffers));
            parts.stops.add(StopReason::Pause);
            return Ok(None);
        }
        let plan = match number {
            libc::SYS_exit_group => {
                // With `exiting` set, the process exits once the threads stop, and no page moves.
                parts.stops.exiting = Some(tid);
                parts.stops.request_gather();
                return Ok(None);
            }
            libc::SYS_rt_sigreturn => {
                // The call replaces all registers, so it is handled like the delivery of a signal.
                parts.stops.add(StopReason::Pause);
                return Ok(None);
            }
            libc::SYS_exit => syscall_plan::exit_plan(tree, parts.memory.tracee(tid), contents)?,
            _ => syscall_plan::plan(
                number,
                registers.arguments(),
                contents,
                &parts.memory.shared,
            ),
        };
        let Some(mut plan) = plan else {
            // The threads and all pages move to this host, where the call is repeated.
            parts
                .stops
                .request_gather_for_action(syscall_plan::describe(number));
            return Ok(None);
        };

        // A profile names each allocation by the callers on the thread's stack, so the top of that
        // stack must be fetched too.
        if self.is_profiling && Allocations::CALLS.contains(&number) {
            let stack = Buffer {
                range: Allocations::stack_range(registers.stack_pointer()),
                claim: Claim::Read,
            };
            plan.buffers.insert(0, stack);
        }
        Ok(Some(plan))
    }

    /// Resumes the stopped deputy `tid` to make its call, or to continue it after an interruption.
    /// The call's buffers must be pinned. The result arrives later, as a `ptrace` event.
    fn execute_call(
        &mut self,
        parts: &mut CallParts<'_>,
        tree: &mut ProcessTree,
        tid: Pid,
    ) -> Result<()> {
        let delegation = self.by_tid.get_mut(&tid).ok_or(Error::Gone)?;
        assert!(
            delegation.pin.is_none_or(|pin| parts.cache.is_pinned(pin)),
            "a system call would access outdated pages"
        );

        // After an interruption, the deputy's registers still describe the call.
        if !delegation.is_in_deputy_registers {
            delegation.is_in_deputy_registers = true;
            let registers = deputy_registers(delegation.call.registers);
            ptrace::set_registers(tid, registers).context(ACTION)?;
        }
        delegation.stage = Stage::Executing { since: now() };

        parts.deputies.restore_timed_wait(tree, tid);
        tree.tasks.get(tid).is_paused = false;
        tree.tasks.resume(tid, NO_SIGNAL)
    }

    /// Returns the system call of thread `tid`, if it has one, to its first stage, and releases the
    /// pages that it has pinned, so that the nodes can have them. `advance_call` plans and pins its
    /// buffers again from the time `until` on.
    fn postpone_call(&mut self, cache: &mut Cache, tid: Pid, until: Micros) {
        let Some(delegation) = self.by_tid.get_mut(&tid) else {
            return;
        };
        delegation.stage = Stage::Waiting { until };
        delegation.plan = Plan::default();
        delegation.replace_pin(cache, None);
        self.has_work = true;
    }

    /// Removes a call, and releases its pin.
    fn remove_call(&mut self, cache: &mut Cache, tid: Pid) -> Option<Delegation> {
        self.postpone_call(cache, tid, IMMEDIATELY);
        self.by_tid.remove(&tid)
    }

    /// Handles a deputy that an interrupt or a signal has stopped at an arbitrary point. Parks the
    /// deputy, unless it has a system call to start or continue, or all deputies are being stopped
    /// (`Phase::Pausing`).
    ///
    /// A deputy without a call is first used to free the pages that have moved to the nodes.
    pub(super) fn on_deputy_stopped(
        &mut self,
        parts: &mut CallParts<'_>,
        tree: &mut ProcessTree,
        tid: Pid,
    ) -> Result<()> {
        // Keep the stop from making a blocking system call fail with `EINTR`.
        tree.hide_interruption(parts.memory.tracee(tid))?;
        tree.tasks.get(tid).is_paused = true;

        match self.by_tid.get(&tid).map(Delegation::stage) {
            Some(Stage::Executing { .. }) => {
                let outcome = self.on_call_interrupted(parts, tree, tid)?;
                if outcome != InterruptedCall::Ended {
                    return Ok(());
                }
            }
            // The call is about to start, which requires that the deputy stays stopped.
            Some(Stage::Waiting { .. }) => return Ok(()),
            // The call waits for pages or for answers from the nodes, and not for the deputy.
            Some(Stage::Pinning | Stage::Updating { .. }) => {}
            None if self.should_free_pages(parts) => {
                let mut batch = parts.memory.take_madvise_calls(parts.cache);
                tree.events.run(parts.memory.tracee(tid), &mut batch)?;
            }
            None => {}
        }

        // No call needs the deputy now.
        if !matches!(parts.phase, Phase::Pausing | Phase::Paused) {
            parts.deputies.park(tree, tid)?;
        }
        Ok(())
    }

    /// Handles the end of a *deputy*, the stand-in at home for a thread that runs on a node.
    ///
    /// If the deputy has executed its thread's `exit` call, removes that thread from its node, and
    /// wakes the threads that join it. Any other end means that the whole process has died, which
    /// is reported as `Error::Gone`.
    pub(super) fn on_deputy_exit(
        &mut self,
        parts: &mut CallParts<'_>,
        tid: Pid,
        stop: Stop,
    ) -> Result<()> {
        // This address exists only if the deputy was executing `exit`.
        let tid_address = self
            .by_tid
            .get(&tid)
            .and_then(Delegation::cleared_tid_address);
        let (Some(tid_address), Stop::Exited(_)) = (tid_address, stop) else {
            return Err(Error::Gone);
        };
        self.remove_call(parts.cache, tid);
        parts.deputies.remove_thread(tid, tid_address, parts.peers)
    }

    /// Handles deputy `tid`, which an interrupt or a signal has stopped during a call.
    ///
    /// The instruction pointer shows the progress: `CALL` is the system call instruction in the
    /// injected stub, and `RETURN` is directly after it.
    fn on_call_interrupted(
        &mut self,
        parts: &mut CallParts<'_>,
        tree: &mut ProcessTree,
        tid: Pid,
    ) -> Result<InterruptedCall> {
        let registers = ptrace::registers(tid).context(ACTION)?;
        let address = registers.instruction_pointer();
        if address != CALL && address != RETURN {
            // The deputy is further on in the stub, so the call has returned.
            self.on_call_result(parts, tree, tid, stub::call_result(&registers))?;
            return Ok(InterruptedCall::Ended);
        }

        let delegation = self.by_tid.get_mut(&tid).ok_or(Error::Gone)?;
        let is_unfinished = if address == CALL {
            // The call has not begun.
            true
        } else if delegation.is_short_write(registers.result()) {
            // The program must not notice the interruption, so the rest is written too.
            delegation.skip_written_bytes(registers.result());
            true
        } else {
            registers.is_restarting()
        };
        if is_unfinished {
            self.postpone_call(parts.cache, tid, now() + BACKOFF);
            return Ok(InterruptedCall::Postponed);
        }

        // The call has returned, but a signal that it may have raised, such as SIGPIPE, must be
        // seen first. Resume the deputy: it stops for that signal, and then with the result.
        tree.tasks.get(tid).is_paused = false;

        // It soon stops anyway, so mark it as interrupted, which prevents a further interrupt.
        parts.deputies.expect_stop(tid);
        tree.tasks.resume(tid, NO_SIGNAL)?;
        Ok(InterruptedCall::ResultPending)
    }

    /// Handles the `result` of a system call that the original process has executed for the
    /// distributed thread `tid`. Returns the result to the thread, after first updating the nodes
    /// if the call may have changed the mappings.
    pub(super) fn on_call_result(
        &mut self,
        parts: &mut CallParts<'_>,
        tree: &mut ProcessTree,
        tid: Pid,
        result: i64,
    ) -> Result<()> {
        let delegation = self.by_tid.get(&tid).ok_or(Error::Gone)?;

        // A profile must attribute an allocation to the program's code, and not to the injected
        // stub that has made the call.
        if Allocations::CALLS.contains(&delegation.number()) {
            tree.allocations
                .set_caller(result as u64, delegation.call.registers);
        }

        if delegation.has_opened_proc_mem(parts.memory.pid, result) {
            // Accesses through `/proc/PID/mem` would miss the pages on the nodes, so all threads
            // and pages must move to this host.
            parts.stops.request_gather();
            self.finish_call(parts, tid, result)
        } else if delegation.bytes_written > 0 {
            // This was the rest of an interrupted `write`. Return the total, even if the rest
            // failed.
            self.finish_call(parts, tid, delegation.bytes_written + result.max(0))
        } else if delegation.plan.changes_layout {
            self.update_layout(parts, tid, result)
        } else {
            self.finish_call(parts, tid, result)
        }
    }

    /// Propagates the effect of a call such as `mmap`, which the original process has executed for
    /// thread `tid`. Sends the changed mappings to the nodes, and discards their copies of the
    /// pages that the call has mapped, unmapped or replaced.
    ///
    /// The thread gets its `result` from `advance_call`, once both are complete.
    fn update_layout(&mut self, parts: &mut CallParts<'_>, tid: Pid, result: i64) -> Result<()> {
        let delegation = self.by_tid.get_mut(&tid).ok_or(Error::Gone)?;
        let layout = parts.memory.update_shared_and_read_layout()?;
        let changes = parts.memory.layout.changes(&layout);

        let remapped = parts.memory.layout.mapped_or_unmapped_by(&changes);
        let outdated = remapped.into_iter().chain(delegation.replaced(result));

        // `not_exclusive` selects the pages that a node owns or has a copy of. A pin with
        // `Claim::Discard` takes them from the nodes without their old contents.
        let on_nodes = Vec::from_iter(outdated.flat_map(|range| parts.cache.not_exclusive(range)));
        let claims = on_nodes.into_iter().map(|it| (it, Claim::Discard));
        let pin = parts.cache.pin(claims);
        delegation.replace_pin(parts.cache, Some(pin));

        delegation.stage = Stage::Updating { result };
        parts.memory.layout = layout;
        parts.peers.broadcast_layout(changes)
    }

    /// Ends the system call that the original process has executed for thread `tid`, and sends the
    /// `result` to the thread's node. The result is also stored, in case the thread is stopped
    /// before it receives that message.
    fn finish_call(&mut self, parts: &mut CallParts<'_>, tid: Pid, result: i64) -> Result<()> {
        let is_from_vdso = self
            .remove_call(parts.cache, tid)
            .is_some_and(|it| it.call.is_from_vdso);
        let thread = parts.deputies.thread(tid).ok_or(Error::Gone)?;
        thread.result = Some(result);
        thread.timed_wait = None;
        let node = thread.node;

        // The result may tell the thread that a mapped file has changed.
        parts.stops.request_gather_if_changed(&parts.memory.shared);
        if parts.is_held_by_pending_stop(is_from_vdso) {
            // The thread gets the stored result when it is stopped.
            return Ok(());
        }
        parts.peers.send(node, ToNode::Return(tid, result))
    }

    /// Abandons the system call, if any, that the stopped *deputy* `tid` (the original thread) is
    /// executing for its distributed thread, because the threads are being paused.
    ///
    /// If the kernel has interrupted the call, returns its `-ERESTART*` code, which the caller
    /// stores in the thread's registers. Returns `None` for a call that has not begun and is simply
    /// repeated, and for a partial `write`, whose byte count becomes the thread's result.
    pub(super) fn cancel_call(
        &mut self,
        parts: &mut CallParts<'_>,
        tid: Pid,
    ) -> Result<Option<i64>> {
        let Some(delegation) = self.remove_call(parts.cache, tid) else {
            return Ok(None);
        };

        // Repeating a partial `write` would duplicate its data, so it returns a short count.
        if delegation.bytes_written > 0 {
            if let Some(thread) = parts.deputies.thread(tid) {
                thread.result = Some(delegation.bytes_written);
            }
            return Ok(None);
        }
        if !delegation.is_in_deputy_registers {
            return Ok(None);
        }

        // The result register holds an error code only if the deputy has entered the kernel.
        let registers = ptrace::registers(tid).context(ACTION)?;
        let has_entered_kernel = registers.instruction_pointer() == RETURN;
        Ok(has_entered_kernel.then_some(registers.result()))
    }
}

/// Returns the registers with which a deputy makes the call that a thread's `registers` describe.
fn deputy_registers(mut registers: Registers) -> Registers {
    // After this result, `restart_syscall` continues the call with its remaining timeout.
    let number = if registers.result() == -ERESTART_RESTARTBLOCK {
        libc::SYS_restart_syscall
    } else {
        registers.syscall_number()
    };
    registers.jump_to_syscall(CALL, number);
    registers
}
