//! Executes the system calls of distributed threads in their deputies.
//!
//! An idle deputy sleeps in the companion's stub, where signals still reach it.
//!
//! ```text
//!   Waiting ──► Pinning ──► Executing ──► Updating (if mappings have changed) ──► result
//!      ▲                        │ blocks while a node needs one of its pages
//!      └────────────────────────┘
//! ```

use plurix_coherence::{Claim, Futexes, Micros, NodeId, Pages, PinId};

use super::signals::Disposition;
use super::syscalls::{self, Plan};
use super::{Home, Phase, Recall, Thread, memory};
use crate::arch::stub;
use crate::distributed::layout::Layout;
use crate::distributed::message::{Call, ToNode};
use crate::distributed::{earliest, now};
use crate::error::{Context as _, Error, Result};
use crate::sys::Pid;
use crate::sys::ptrace::{self, ERESTART_RESTARTBLOCK, Stop};
use crate::tracer::{Allocations, Batch, Host, ProcessTree, RESERVED, Tracee, ignore_gone};

/// A call that has run for this long is assumed to block, and gives up pages that a node needs.
const BLOCKING_AFTER: Micros = 200;
/// Time until such a call continues.
const BACKOFF: Micros = 2000;
const CALL: u64 = RESERVED.start + stub::CALL;
/// The address after the `syscall` instruction at [`CALL`].
const RETURN: u64 = CALL + 2;
const ACTION: &str = "execute a system call for a thread";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Waiting for the deputy to stop, and until this time.
    Waiting(Micros),
    Pinning,
    /// Executing since this time.
    Executing(Micros),
    /// Waiting for the nodes to apply a new layout. The call has this result.
    Updating(i64),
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

impl Home {
    pub(super) fn on_call(&mut self, tid: Pid, call: Call) {
        let delegation = Delegation {
            call,
            stage: Stage::Waiting(0),
            plan: Plan::default(),
            pin: None,
            is_loaded: false,
            written: 0,
        };
        self.calls.insert(tid, delegation);
    }

    /// Returns whether a change of the mappings has not reached all nodes yet.
    pub(super) fn is_updating(&self) -> bool {
        (self.calls.values()).any(|it| matches!(it.stage, Stage::Updating(_)))
    }

    /// Advances all calls, and returns when to call this again.
    pub(super) fn advance_calls(&mut self, tree: &mut ProcessTree) -> Result<Option<Micros>> {
        let idle = self.threads.keys().find(|it| !self.calls.contains_key(it));
        if let Some(&tid) = idle.filter(|_| self.may_free()) {
            self.stop_deputy(tree, tid)?;
        }
        let mut deadline = None;
        for tid in Vec::from_iter(self.calls.keys().copied()) {
            deadline = earliest(deadline, self.advance_call(tree, tid)?);
        }
        Ok(deadline)
    }

    /// Returns whether a deputy should free the pages that have moved to the nodes.
    fn may_free(&self) -> bool {
        self.phase == Phase::Distributed
            && self.memory.has_much_to_free()
            && !self.calls.values().any(|it| it.plan.changes_layout)
    }

    fn advance_call(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<Option<Micros>> {
        let (it, now) = (&self.calls[&tid], now());
        // A signal must be delivered before its thread's next call.
        let may_start =
            self.phase != Phase::Pausing && (self.recall.is_none() || it.call.is_from_vdso);
        let is_pinned = it.pin.is_none_or(|pin| self.cache.is_pinned(pin));
        let is_contended = it.pin.is_some_and(|pin| self.cache.is_awaited(pin));
        let stage = it.stage;
        match stage {
            Stage::Waiting(at) if now < at => return Ok(Some(at)),
            Stage::Waiting(_) if may_start && self.stop_deputy(tree, tid)? => {
                self.prepare(tree, tid)?;
            }
            Stage::Pinning if may_start && is_pinned => self.prepare(tree, tid)?,
            Stage::Pinning if !may_start => self.set_stage(tid, Stage::Waiting(0)),
            Stage::Executing(since) if is_contended => {
                if now < since + BLOCKING_AFTER {
                    return Ok(Some(since + BLOCKING_AFTER));
                }
                self.stop_deputy(tree, tid)?;
            }
            Stage::Updating(result) if is_pinned && self.unconfirmed_maps == 0 => {
                self.finish(tid, result)?;
            }
            _ => {}
        }
        Ok(None)
    }

    /// Returns whether a deputy is stopped, and interrupts it if it is not.
    pub(super) fn stop_deputy(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<bool> {
        let is_stopped = tree.tasks.get(tid).is_paused;
        if !is_stopped && self.interrupted.insert(tid) {
            // The deputy may have exited, and its event may not have been handled yet.
            ignore_gone(ptrace::interrupt(tid).context(ACTION))?;
        }
        Ok(is_stopped)
    }

    /// Pins the buffers of a call that are not pinned yet, or else executes it.
    fn prepare(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        let (it, pid) = (&self.calls[&tid], self.memory.pid);
        let (registers, tracee) = (it.call.registers, Tracee { tid, pid });
        let (number, is_pinned) = (registers.syscall_number(), it.stage == Stage::Pinning);
        let memory = is_pinned.then_some(tracee);
        let plan = match number {
            libc::SYS_exit_group => {
                self.exiting = Some(tid);
                self.gather(None);
                return Ok(());
            }
            libc::SYS_rt_sigreturn => {
                self.schedule(Recall::Signal);
                return Ok(());
            }
            libc::SYS_exit => exit_plan(tree, tracee, is_pinned)?,
            _ => syscalls::plan(number, registers.arguments(), memory),
        };
        let Some(mut plan) = plan else {
            self.gather(Some(syscalls::describe(number)));
            return Ok(());
        };
        if let Some(result) = plan.result {
            self.park(tree, tid)?;
            return self.finish(tid, result);
        }
        if self.options.is_profiling && Allocations::CALLS.contains(&number) {
            let stack = Allocations::stack_range(registers.stack_pointer());
            plan.buffers.insert(0, (stack, Claim::Read));
        }
        // Old contents must not arrive in memory after a call has replaced them.
        let conflicts = |(other, it): (&Pid, &Delegation)| {
            let is_exclusive = plan.changes_layout || !it.plan.replaced.is_empty();
            *other != tid && it.plan.changes_layout && is_exclusive
        };
        if self.calls.iter().any(conflicts) || self.cache.is_requested(plan.replaced.clone()) {
            let had_pin = it.pin.is_some();
            had_pin.then(|| self.set_stage(tid, Stage::Waiting(0)));
            return Ok(());
        }
        let is_complete = plan.buffers == it.plan.buffers;
        let it = self.calls.get_mut(&tid).ok_or(Error::Gone)?;
        (it.plan, it.stage) = (plan, Stage::Pinning);
        if !is_complete {
            let pages = it.plan.buffers.iter().flat_map(|(range, claim)| {
                let mapped = self.memory.layout.within(range.clone());
                mapped.flat_map(Pages::covering).map(|it| (it, *claim))
            });
            let previous = it.pin.replace(self.cache.pin(pages));
            previous.into_iter().for_each(|it| self.cache.unpin(it));
            self.has_work = true;
            return Ok(());
        }
        if !std::mem::replace(&mut it.is_loaded, true) {
            let mut loaded = registers;
            let continues = registers.result() == -ERESTART_RESTARTBLOCK;
            let number = if continues {
                libc::SYS_restart_syscall
            } else {
                number
            };
            loaded.jump_to_syscall(CALL, number);
            ptrace::set_registers(tid, loaded).context(ACTION)?;
        }
        it.stage = Stage::Executing(now());
        let (task, thread) = (tree.tasks.get(tid), self.threads.get_mut(&tid));
        task.timed_wait = task
            .timed_wait
            .or(thread.and_then(|it| it.timed_wait.take()));
        task.is_paused = false;
        tree.tasks.resume(tid, 0)
    }

    /// Releases the pin of a call, and moves it to `stage`.
    fn set_stage(&mut self, tid: Pid, stage: Stage) {
        if let Some(it) = self.calls.get_mut(&tid) {
            (it.stage, it.plan) = (stage, Plan::default());
            it.pin
                .take()
                .into_iter()
                .for_each(|it| self.cache.unpin(it));
            self.has_work = true;
        }
    }

    /// Lets a stopped deputy sleep until it gets a call or a signal.
    pub(super) fn park(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        let mut registers = ptrace::registers(tid).context(ACTION)?;
        registers.jump_to(RESERVED.start + stub::END);
        ptrace::set_registers(tid, registers).context(ACTION)?;
        let task = tree.tasks.get(tid);
        task.is_paused = false;
        if let Some(thread) = self.threads.get_mut(&tid) {
            let timed_wait = task.timed_wait.take().filter(|_| thread.result.is_none());
            thread.timed_wait = timed_wait.or(thread.timed_wait);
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
        self.interrupted.remove(&tid);
        match stop {
            Stop::Exited(_) | Stop::Killed(_) => {
                tree.handle(host, tid, stop)?;
                return self.on_exit(tid, stop);
            }
            // A new thread stays stopped until the event of its creator.
            _ if !self.threads.contains_key(&tid) => {
                self.newborn.insert(tid);
                return Ok(());
            }
            Stop::Spawned => self.on_spawned(tree, tid)?,
            Stop::Signal(_) => {
                let info = ptrace::signal_info(tid).context(ACTION)?;
                if info.signal == libc::SIGCONT {
                    let stops = |it: i32| (libc::SIGSTOP..=libc::SIGTTOU).contains(&it);
                    (self.threads.values_mut())
                        .for_each(|it| it.signals.retain(|it| !stops(it.signal)));
                }
                if crate::sys::stop_signals::intercept(&info)
                    || Disposition::of(tid, info.signal)? == Disposition::Ignored
                {
                    return self.on_stopped(tree, tid);
                }
                let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
                thread.signals.push(info);
                let node = thread.node;
                self.send(node, ToNode::Signaled(tid))?;
                self.schedule(Recall::Signal);
                return self.on_stopped(tree, tid);
            }
            Stop::Interrupted => return self.on_stopped(tree, tid),
            Stop::Seccomp => {
                let registers = ptrace::registers(tid).context(ACTION)?;
                if registers.instruction_pointer() == RESERVED.start + stub::CALL_END {
                    self.on_result(tree, tid, stub::call_result(&registers))?;
                    return self.park(tree, tid);
                }
            }
            _ => {}
        }
        tree.handle(host, tid, stop)
    }

    /// Handles a deputy that has stopped at an arbitrary point.
    fn on_stopped(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        let pid = self.memory.pid;
        tree.hide_interruption(Tracee { tid, pid })?;
        tree.tasks.get(tid).is_paused = true;
        match self.calls.get(&tid).map(|it| it.stage) {
            Some(Stage::Executing(_)) => {
                let registers = ptrace::registers(tid).context(ACTION)?;
                let result = match registers.instruction_pointer() {
                    RETURN if self.continue_write(tid, registers.result()) => return Ok(()),
                    // The call may have raised a signal, which must be reported before the result.
                    // The deputy stops again for one or the other, without another interrupt.
                    RETURN if !registers.is_restarting() => {
                        tree.tasks.get(tid).is_paused = false;
                        self.interrupted.insert(tid);
                        return tree.tasks.resume(tid, 0);
                    }
                    CALL | RETURN => {
                        self.set_stage(tid, Stage::Waiting(now() + BACKOFF));
                        return Ok(());
                    }
                    _ => stub::call_result(&registers),
                };
                self.on_result(tree, tid, result)?;
            }
            Some(Stage::Waiting(_)) => return Ok(()),
            None if self.may_free() => {
                let mut batch = self.memory.free(&self.cache);
                tree.events.run(Tracee { tid, pid }, &mut batch)?;
            }
            _ => {}
        }
        match self.phase {
            Phase::Pausing => Ok(()),
            _ => self.park(tree, tid),
        }
    }

    /// Schedules the rest of a `write` that an interruption has ended with `result`, so that the
    /// program does not see a short count. Returns `false` for any other call.
    fn continue_write(&mut self, tid: Pid, result: i64) -> bool {
        let is_short = |it: &&mut Delegation| {
            let registers = it.call.registers;
            registers.syscall_number() == libc::SYS_write
                && (1..registers.argument(2) as i64).contains(&result)
        };
        let Some(it) = self.calls.get_mut(&tid).filter(is_short) else {
            return false;
        };
        let [_, buffer, length, ..] = it.call.registers.arguments();
        it.call.registers.set_argument(1, buffer + result as u64);
        it.call.registers.set_argument(2, length - result as u64);
        (it.written, it.is_loaded) = (it.written + result, false);
        self.set_stage(tid, Stage::Waiting(now() + BACKOFF));
        true
    }

    /// Completes an executed call, once the nodes know its effect on the mappings.
    fn on_result(&mut self, tree: &mut ProcessTree, tid: Pid, result: i64) -> Result<()> {
        let it = self.calls.get_mut(&tid).ok_or(Error::Gone)?;
        if Allocations::CALLS.contains(&it.call.registers.syscall_number()) {
            (tree.allocations).set_caller(result as u64, it.call.registers);
        }
        let is_open = matches!(
            it.call.registers.syscall_number(),
            libc::SYS_open | libc::SYS_openat
        );
        let descriptor = || format!("/proc/{}/fd/{result}", self.memory.pid);
        if is_open && memory::is_memory_file(descriptor().as_ref()) {
            self.gather(None);
            return self.finish(tid, result);
        }
        if it.written > 0 {
            let total = it.written + result.max(0);
            return self.finish(tid, total);
        }
        if !it.plan.changes_layout {
            return self.finish(tid, result);
        }
        let layout = Layout::read(self.memory.pid, &self.memory.vdso)?;
        let changes = self.memory.layout.changes(&layout);
        let remapped = changes.iter().filter(|change| {
            change.protection.is_none() || self.memory.layout.find(change.range.start).is_none()
        });
        // `madvise` fails with this error after it has applied the advice to all mapped pages.
        let is_advice = it.call.registers.syscall_number() == libc::SYS_madvise;
        let has_effect = result >= 0 || (is_advice && result == -i64::from(libc::ENOMEM));
        let ranges = remapped.map(|it| it.range.clone());
        let ranges = ranges.chain(has_effect.then(|| it.plan.replaced.clone()));
        let pages = Vec::from_iter(ranges.flat_map(|it| self.cache.shared(it)));
        let pin = (self.cache).pin(pages.into_iter().map(|it| (it, Claim::Discard)));
        (it.pin.replace(pin).into_iter()).for_each(|it| self.cache.unpin(it));
        (it.stage, self.memory.layout) = (Stage::Updating(result), layout);
        self.map(changes)
    }

    fn finish(&mut self, tid: Pid, result: i64) -> Result<()> {
        self.set_stage(tid, Stage::Waiting(0));
        let is_from_vdso = self
            .calls
            .remove(&tid)
            .is_some_and(|it| it.call.is_from_vdso);
        let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
        (thread.result, thread.timed_wait) = (Some(result), None);
        // While the threads are being gathered, each handles its signals before it continues.
        match (self.recall.is_none() || is_from_vdso).then_some(thread.node) {
            Some(node) => self.send(node, ToNode::Return(tid, result)),
            None => Ok(()),
        }
    }

    /// Starts the thread that the deputy `parent` has just created.
    fn on_spawned(&mut self, tree: &mut ProcessTree, parent: Pid) -> Result<()> {
        let tid = ptrace::child(parent).context(ACTION)?;
        if !self.newborn.remove(&tid) {
            tree.events.wait_for(tid)?;
        }
        let inherited = self
            .calls
            .get(&parent)
            .and_then(|it| it.call.inherited.clone());
        let (mut context, own) = (
            inherited.ok_or(Error::Gone)?,
            ptrace::registers(tid).context(ACTION)?,
        );
        let registers = &mut context.registers;
        registers.set_stack_and_tls(&own);
        registers.finish_syscall(0);
        let mut thread = Thread::new(self.place(tid));
        if self.phase == Phase::Distributed {
            self.send(thread.node, ToNode::Start(tid, Box::new(context), None))?;
        } else {
            thread.context = Some(context);
        }
        self.threads.insert(tid, thread);
        if self.is_oversubscribed(self.threads.len()) && self.fits_at_home() {
            self.gather(None);
        }
        self.park(tree, tid)
    }

    fn on_exit(&mut self, tid: Pid, stop: Stop) -> Result<()> {
        let is_exit =
            |it: &&Delegation| it.is_loaded && it.call.registers.syscall_number() == libc::SYS_exit;
        let (Some(it), Stop::Exited(_)) = (self.calls.get(&tid).filter(is_exit), stop) else {
            return Err(Error::Gone);
        };
        let cleared = it.plan.buffers.first().map_or(0, |it| it.0.start);
        self.set_stage(tid, Stage::Waiting(0));
        self.calls.remove(&tid);
        self.ranks.remove(&tid);
        let thread = self.threads.remove(&tid).ok_or(Error::Gone)?;
        self.send(thread.node, ToNode::Exit(tid))?;
        // A thread that stops before this arrives repeats its wait, and finds the word changed.
        let manager = Futexes::manager(cleared, self.peers.len() as NodeId);
        self.send(manager, ToNode::WakeAll(cleared))
    }

    /// Ends the call of a stopped deputy. If it was interrupted, returns how the kernel restarts
    /// it.
    pub(super) fn cancel_call(&mut self, tid: Pid) -> Result<Option<i64>> {
        self.set_stage(tid, Stage::Waiting(0));
        match self.calls.remove(&tid) {
            Some(it) if it.written > 0 => {
                (self.threads.entry(tid)).and_modify(|thread| thread.result = Some(it.written));
                return Ok(None);
            }
            Some(it) if it.is_loaded => {}
            _ => return Ok(None),
        }
        let registers = ptrace::registers(tid).context(ACTION)?;
        Ok((registers.instruction_pointer() == RETURN).then_some(registers.result()))
    }
}

/// Returns the plan for `exit`. The kernel clears the thread's id, which is the first buffer, and
/// walks its list of robust mutexes, which must be empty.
fn exit_plan(tree: &mut ProcessTree, tracee: Tracee, is_pinned: bool) -> Result<Option<Plan>> {
    let mut batch = Batch::default();
    let cleared = batch.query::<u64>(libc::SYS_prctl, &[libc::PR_GET_TID_ADDRESS as u64], 1);
    let list = batch.put(&[0_u64; 2]);
    batch.call(ACTION, libc::SYS_get_robust_list, &[0, list, list + 8]);
    tree.events.run(tracee, &mut batch)?;
    let (cleared, head): (u64, u64) = (batch.get(cleared), batch.get(list));
    let holds_mutex = is_pinned && tracee.read::<u64>(head).is_ok_and(|first| first != head);
    let buffers = [(cleared, 4, Claim::Write), (head, 24, Claim::Read)];
    let buffers = buffers.map(|(at, length, claim)| (at..at.saturating_add(length), claim));
    Ok((tracee.tid != tracee.pid && !holds_mutex).then(|| Plan {
        buffers: buffers.into(),
        ..Plan::default()
    }))
}
