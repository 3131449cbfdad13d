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
//!    │ └─ or recall ──┘             │   └──────► result ◄───────────┘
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

use std::collections::BTreeMap;
use std::ops::Range;

use plurix_coherence::{Claim, Micros, Pages, PinId};

use super::syscall_plan::{self, Plan};
use super::{Home, Phase, Recall, memory};
use crate::arch::{Context, Registers, SYSCALL_BYTES, legacy_delegation, stub};
use crate::distributed::buffer::{self, Buffer};
use crate::distributed::layout::Layout;
use crate::distributed::message::{Call, ToNode};
use crate::distributed::{earliest, now};
use crate::error::{Context as _, Error, Result};
use crate::sys::Pid;
use crate::sys::ptrace::{self, ERESTART_RESTARTBLOCK};
use crate::tracer::{Allocations, Batch, ProcessTree, RESERVED, Tracee};

/// A call that has run for this long is assumed to block, and gives up pages that a node needs.
const BLOCKING_AFTER: Micros = 200;
/// Time until such a call continues.
const BACKOFF: Micros = 2000;
/// The address of the instruction with which a deputy makes the call, and the one after it.
const CALL: u64 = RESERVED.start + stub::CALL;
const RETURN: u64 = CALL + SYSCALL_BYTES;
/// Size of `struct robust_list_head`.
const ROBUST_LIST_HEAD_BYTES: u64 = 24;
pub(super) const ACTION: &str = "execute a system call for a thread";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Waiting for the deputy to stop, and for a time.
    Waiting {
        until: Micros,
    },
    /// Waiting for the pages of the call's buffers.
    Pinning,
    Executing {
        since: Micros,
    },
    /// Waiting for the nodes to apply a new layout.
    Updating {
        result: i64,
    },
}

/// A system call in progress.
#[derive(Debug)]
pub(super) struct Delegation {
    call: Call,
    stage: Stage,
    plan: Plan,
    pin: Option<PinId>,
    /// Whether the deputy's registers describe the call.
    is_loaded: bool,
    /// Number of bytes that a `write` had written when it was last interrupted. The registers in
    /// `call` describe the rest.
    written: i64,
}

impl Delegation {
    /// Creates the state of a `call` that has just arrived from a node.
    pub(super) fn new(call: Call) -> Self {
        Self {
            call,
            stage: Stage::Waiting { until: 0 },
            plan: Plan::default(),
            pin: None,
            is_loaded: false,
            written: 0,
        }
    }

    pub(super) fn stage(&self) -> Stage {
        self.stage
    }

    fn number(&self) -> i64 {
        self.call.registers.syscall_number()
    }

    /// Returns the registers that a thread inherits if this call creates it.
    pub(super) fn inherited(&self) -> Option<Context> {
        self.call.inherited.clone()
    }

    /// If the deputy has started an `exit` call, returns the address of the thread id that the
    /// kernel then clears.
    pub(super) fn cleared_tid_address(&self) -> Option<u64> {
        let is_exiting = self.is_loaded && self.number() == libc::SYS_exit;
        is_exiting.then(|| {
            self.plan
                .buffers
                .first()
                .map_or(0, |buffer| buffer.range.start)
        })
    }

    /// Changes a `write` that an interruption has ended with `result` to write the rest, so that
    /// the program does not see a short count. Returns `false` for any other call.
    fn continue_write(&mut self, result: i64) -> bool {
        let [_, buffer, length, ..] = self.call.registers.arguments();
        if self.number() != libc::SYS_write || !(1..length as i64).contains(&result) {
            return false;
        }
        self.call.registers.set_argument(1, buffer + result as u64);
        self.call.registers.set_argument(2, length - result as u64);
        self.written += result;
        self.is_loaded = false;
        true
    }

    /// Returns the addresses whose contents the call has replaced, given its `result`.
    fn replaced(&self, result: i64) -> Option<Range<u64>> {
        // `madvise` fails with this error after it has applied the advice to all mapped pages.
        let is_partial = self.number() == libc::SYS_madvise && result == -i64::from(libc::ENOMEM);
        (result >= 0 || is_partial).then(|| self.plan.replaced.clone())
    }
}

/// The system calls in progress.
#[derive(Debug, Default)]
pub(super) struct Calls {
    pub(super) by_tid: BTreeMap<Pid, Delegation>,
}

impl Calls {
    /// Returns whether a change of the mappings has not reached all nodes yet.
    pub(super) fn is_updating(&self) -> bool {
        self.by_tid
            .values()
            .any(|call| matches!(call.stage, Stage::Updating { .. }))
    }

    /// Returns whether a call that has started may change the mappings.
    fn may_change_layout(&self) -> bool {
        self.by_tid.values().any(|call| call.plan.changes_layout)
    }

    /// Returns whether the `plan` of thread `tid` must wait for another thread's call. Changes of
    /// the mappings happen one at a time, and one that replaces pages excludes all other calls.
    fn excludes(&self, tid: Pid, plan: &Plan) -> bool {
        let conflicts = |other: &Plan| {
            other.changes_layout && (plan.changes_layout || !other.replaced.is_empty())
        };
        self.by_tid
            .iter()
            .any(|(other, call)| *other != tid && conflicts(&call.plan))
    }
}

impl Home {
    /// Advances all calls, and returns when to call this again.
    pub(super) fn advance_calls(&mut self, tree: &mut ProcessTree) -> Result<Option<Micros>> {
        // An idle deputy frees the pages as soon as it stops.
        if self.should_free_pages()
            && let Some(&idle) = self
                .threads
                .keys()
                .find(|tid| !self.calls.by_tid.contains_key(tid))
        {
            self.deputies.stop(tree, idle)?;
        }
        let mut deadline = None;
        for tid in Vec::from_iter(self.calls.by_tid.keys().copied()) {
            deadline = earliest(deadline, self.advance_call(tree, tid)?);
        }
        Ok(deadline)
    }

    /// Returns whether a deputy should free the pages that have moved to the nodes.
    pub(super) fn should_free_pages(&self) -> bool {
        self.phase == Phase::Distributed
            && self.memory.has_much_to_free()
            && !self.calls.may_change_layout()
    }

    /// Moves a call to its next stage if it is ready. Returns the time that it waits for, if any.
    fn advance_call(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<Option<Micros>> {
        let now = now();
        let delegation = &self.calls.by_tid[&tid];
        // A signal must be delivered before its thread's next call.
        let may_start =
            self.phase != Phase::Pausing && (self.recall.is_none() || delegation.call.is_from_vdso);
        let is_pinned = delegation.pin.is_none_or(|pin| self.cache.is_pinned(pin));
        let delays_node = delegation.pin.is_some_and(|pin| self.cache.is_awaited(pin));

        match delegation.stage() {
            Stage::Waiting { until } if now < until => return Ok(Some(until)),
            Stage::Waiting { .. } if may_start && self.deputies.stop(tree, tid)? => {
                self.prepare_call(tree, tid)?;
            }
            Stage::Pinning if !may_start => self.postpone_call(tid, 0),
            Stage::Pinning if is_pinned => self.prepare_call(tree, tid)?,
            Stage::Executing { since } if delays_node => {
                if now < since + BLOCKING_AFTER {
                    return Ok(Some(since + BLOCKING_AFTER));
                }
                self.deputies.stop(tree, tid)?;
            }
            Stage::Updating { result } if is_pinned && self.unconfirmed_maps == 0 => {
                self.finish_call(tid, result)?;
            }
            _ => {}
        }
        Ok(None)
    }

    /// Plans the call of a stopped deputy. Pins its buffers, or executes it if they are pinned.
    ///
    /// Pinned buffers can contain pointers to further ones, so this repeats until the plan no
    /// longer changes.
    fn prepare_call(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        let Some(plan) = self.plan_call(tree, tid)? else {
            return Ok(());
        };
        if let Some(result) = plan.result {
            self.park(tree, tid)?;
            return self.finish_call(tid, result);
        }
        // Old contents must not arrive in memory after a call has replaced them.
        if self.calls.excludes(tid, &plan) || self.cache.is_requested(plan.replaced.clone()) {
            if self.calls.by_tid[&tid].pin.is_some() {
                self.postpone_call(tid, 0);
            }
            return Ok(());
        }

        let delegation = self.calls.by_tid.get_mut(&tid).ok_or(Error::Gone)?;
        let is_pinned = plan.buffers == delegation.plan.buffers;
        delegation.plan = plan;
        if is_pinned {
            return self.execute_call(tree, tid);
        }
        let pages = delegation.plan.buffers.iter().flat_map(|buffer| {
            let mapped = self.memory.layout.within(buffer.range.clone());
            mapped
                .flat_map(Pages::covering)
                .map(|pages| (pages, buffer.claim))
        });
        if let Some(previous) = delegation.pin.replace(self.cache.pin(pages)) {
            self.cache.unpin(previous);
        }
        delegation.stage = Stage::Pinning;
        self.has_work = true;
        Ok(())
    }

    /// Returns which memory the call of thread `tid` accesses. If a deputy cannot execute the call
    /// while the threads are distributed, requests that they stop, and returns `None`.
    fn plan_call(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<Option<Plan>> {
        let delegation = &self.calls.by_tid[&tid];
        let registers = delegation.call.registers;
        let number = delegation.number();
        let is_pinned = delegation.stage == Stage::Pinning;
        let plan = match number {
            libc::SYS_exit_group => {
                self.exiting = Some(tid);
                self.request_gather(None);
                return Ok(None);
            }
            libc::SYS_rt_sigreturn => {
                self.request_recall(Recall::Signal);
                return Ok(None);
            }
            libc::SYS_exit => exit_plan(tree, self.deputy(tid), is_pinned)?,
            _ => syscall_plan::plan(
                number,
                registers.arguments(),
                is_pinned.then_some(self.deputy(tid)),
            ),
        };
        let Some(mut plan) = plan else {
            self.request_gather(Some(syscall_plan::describe(number)));
            return Ok(None);
        };
        // A profile names each allocation by the callers on the thread's stack.
        if self.options.is_profiling && Allocations::CALLS.contains(&number) {
            let stack = Allocations::stack_range(registers.stack_pointer());
            plan.buffers.insert(
                0,
                Buffer {
                    range: stack,
                    claim: Claim::Read,
                },
            );
        }
        Ok(Some(plan))
    }

    /// Lets a stopped deputy make its call, or continue it after an interruption.
    fn execute_call(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        let delegation = self.calls.by_tid.get_mut(&tid).ok_or(Error::Gone)?;
        assert!(
            delegation.pin.is_none_or(|pin| self.cache.is_pinned(pin)),
            "a system call would access outdated pages"
        );
        if !delegation.is_loaded {
            delegation.is_loaded = true;
            ptrace::set_registers(tid, at_stub(delegation.call.registers)).context(ACTION)?;
        }
        delegation.stage = Stage::Executing { since: now() };

        let task = tree.tasks.get(tid);
        let parked_wait = self
            .threads
            .get_mut(&tid)
            .and_then(|it| it.timed_wait.take());
        task.timed_wait = task.timed_wait.or(parked_wait);
        task.is_paused = false;
        tree.tasks.resume(tid, 0)
    }

    /// Releases the pin of a call, and lets the call start again from its plan at time `until`, or
    /// as soon as possible if that is zero.
    fn postpone_call(&mut self, tid: Pid, until: Micros) {
        let Some(delegation) = self.calls.by_tid.get_mut(&tid) else {
            return;
        };
        delegation.stage = Stage::Waiting { until };
        delegation.plan = Plan::default();
        if let Some(pin) = delegation.pin.take() {
            self.cache.unpin(pin);
        }
        self.has_work = true;
    }

    /// Removes a call, and releases its pin.
    pub(super) fn remove_call(&mut self, tid: Pid) -> Option<Delegation> {
        self.postpone_call(tid, 0);
        self.calls.by_tid.remove(&tid)
    }

    /// Handles a deputy that has stopped while its call was executing. Returns whether the call has
    /// ended, so that the deputy is free.
    pub(super) fn on_call_interrupted(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<bool> {
        let registers = ptrace::registers(tid).context(ACTION)?;
        let address = registers.instruction_pointer();
        if address != CALL && address != RETURN {
            self.on_call_result(tree, tid, stub::call_result(&registers))?;
            return Ok(true);
        }

        let delegation = self.calls.by_tid.get_mut(&tid).ok_or(Error::Gone)?;
        let is_unfinished = address == CALL
            || delegation.continue_write(registers.result())
            || registers.is_restarting();
        if is_unfinished {
            self.postpone_call(tid, now() + BACKOFF);
        } else {
            // The call may have raised a signal, which must be reported before the result. The
            // deputy stops again for one or the other, without another interrupt.
            tree.tasks.get(tid).is_paused = false;
            self.deputies.interrupted.insert(tid);
            tree.tasks.resume(tid, 0)?;
        }
        Ok(false)
    }

    /// Completes an executed call, once the nodes know its effect on the mappings.
    pub(super) fn on_call_result(
        &mut self,
        tree: &mut ProcessTree,
        tid: Pid,
        result: i64,
    ) -> Result<()> {
        let delegation = self.calls.by_tid.get(&tid).ok_or(Error::Gone)?;
        if Allocations::CALLS.contains(&delegation.number()) {
            tree.allocations
                .set_caller(result as u64, delegation.call.registers);
        }

        let number = delegation.number();
        let is_open = number == libc::SYS_openat || legacy_delegation::OPEN_CALLS.contains(&number);
        let descriptor = || format!("/proc/{}/fd/{result}", self.memory.pid);
        if is_open && memory::is_memory_file(descriptor().as_ref()) {
            // Accesses through the new descriptor would bypass the caches.
            self.request_gather(None);
            self.finish_call(tid, result)
        } else if delegation.written > 0 {
            self.finish_call(tid, delegation.written + result.max(0))
        } else if delegation.plan.changes_layout {
            self.update_layout(tid, result)
        } else {
            self.finish_call(tid, result)
        }
    }

    /// Sends the mappings after a call to the nodes, and discards their copies of the pages that
    /// the call has mapped, unmapped or replaced.
    fn update_layout(&mut self, tid: Pid, result: i64) -> Result<()> {
        let delegation = self.calls.by_tid.get_mut(&tid).ok_or(Error::Gone)?;
        let layout = Layout::read(self.memory.pid, &self.memory.vdso)?;
        let changes = self.memory.layout.changes(&layout);

        let remapped = changes.iter().filter(|change| {
            change.protection.is_none() || self.memory.layout.find(change.range.start).is_none()
        });
        let outdated = remapped
            .map(|change| change.range.clone())
            .chain(delegation.replaced(result));
        let pages = Vec::from_iter(outdated.flat_map(|range| self.cache.shared(range)));
        let pin = self
            .cache
            .pin(pages.into_iter().map(|it| (it, Claim::Discard)));
        if let Some(previous) = delegation.pin.replace(pin) {
            self.cache.unpin(previous);
        }

        delegation.stage = Stage::Updating { result };
        self.memory.layout = layout;
        self.broadcast_layout(changes)
    }

    /// Ends a call, and lets its thread continue with `result`.
    fn finish_call(&mut self, tid: Pid, result: i64) -> Result<()> {
        let is_from_vdso = self.remove_call(tid).is_some_and(|it| it.call.is_from_vdso);
        let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
        thread.result = Some(result);
        thread.timed_wait = None;
        // While the threads are being gathered, each handles its signals before it continues.
        if self.recall.is_some() && !is_from_vdso {
            return Ok(());
        }
        let node = thread.node;
        self.peers.send(node, ToNode::Return(tid, result))
    }

    /// Ends the call of a stopped deputy. If it was interrupted, returns the error code with which
    /// the kernel restarts it.
    pub(super) fn cancel_call(&mut self, tid: Pid) -> Result<Option<i64>> {
        let Some(delegation) = self.remove_call(tid) else {
            return Ok(None);
        };
        // A partial `write` cannot be repeated, so it returns a short count.
        if delegation.written > 0 {
            self.threads
                .entry(tid)
                .and_modify(|it| it.result = Some(delegation.written));
            return Ok(None);
        }
        if !delegation.is_loaded {
            return Ok(None);
        }
        let registers = ptrace::registers(tid).context(ACTION)?;
        Ok((registers.instruction_pointer() == RETURN).then_some(registers.result()))
    }
}

/// Returns the registers with which a deputy makes the call that a thread's `registers` describe.
fn at_stub(mut registers: Registers) -> Registers {
    let number = if registers.result() == -ERESTART_RESTARTBLOCK {
        libc::SYS_restart_syscall
    } else {
        registers.syscall_number()
    };
    registers.jump_to_syscall(CALL, number);
    registers
}

/// Returns the plan for `exit`. The kernel clears the thread's id, which is the first buffer, and
/// walks its list of robust mutexes, which must be empty. The main thread cannot exit this way.
fn exit_plan(tree: &mut ProcessTree, tracee: Tracee, is_pinned: bool) -> Result<Option<Plan>> {
    let mut batch = Batch::default();
    let tid_address = batch.query::<u64>(libc::SYS_prctl, &[libc::PR_GET_TID_ADDRESS as u64], 1);
    // The call stores the address of the list's head, and then its size.
    let list = batch.put(&[0_u64; 2]);
    batch.call(ACTION, libc::SYS_get_robust_list, &[0, list, list + 8]);
    tree.events.run(tracee, &mut batch)?;
    let tid_address: u64 = batch.get(tid_address);
    let head: u64 = batch.get(list);

    // The head of an empty list points to itself.
    let holds_mutex = is_pinned && tracee.read::<u64>(head).is_ok_and(|first| first != head);
    if tracee.tid == tracee.pid || holds_mutex {
        return Ok(None);
    }
    let buffers = vec![
        buffer::writes(tid_address, size_of::<Pid>() as u64),
        buffer::reads(head, ROBUST_LIST_HEAD_BYTES),
    ];
    Ok(Some(Plan {
        buffers,
        ..Plan::default()
    }))
}
