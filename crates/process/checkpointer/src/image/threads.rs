//! The registers of a thread, and what the kernel stores about it.
//!
//! This code runs in the *tracer*, the process that controls the job with `ptrace`. A `Batch` is a
//! list of system calls that the tracer makes a stopped thread run. A restored thread may have a
//! new id, which `restored_id` looks up by the saved one.

use std::ops::Range;

use libc::*;
use rustix::thread::{self, CpuSet, sched_getaffinity, sched_setaffinity};
use serde::{Deserialize, Serialize};

use super::capabilities::Capabilities;
use super::settings::Value;
use super::signals::{pending_signals, restored_signal};
use super::{CpuTime, Resource};
use crate::arch::ADDRESS_END;
use crate::arch::{Context, Registers, optional_registers};
use crate::container::nested_ids;
use crate::error::{Context as _, NAMESPACE_REMEDY, Result, unsupported};
use crate::memory::PAGE_BYTES;
use crate::sys::abi::{Rseq, SignalInfo, SignalStack};
use crate::sys::ptrace::Queue;
use crate::sys::ptrace::{self, ERESTARTNOHAND};
use crate::sys::{Pid, namespaces};
use crate::tracer::translation::{Permutation, on_restored, restored as restored_id};
use crate::tracer::{Batch, Target, Tracee, fork_with_id, fork_with_nested_id};

const CAPTURE: &str = "read the state of a thread";
const ACTION: &str = "restore a thread";
/// The id that stands for the calling thread in `sched_getaffinity(2)`.
const CALLING_THREAD: Pid = 0;

/// The threads of a process. The main thread is first.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Threads(Vec<Thread>);

impl Threads {
    /// Returns the main thread.
    pub(super) fn main(&self) -> &Thread {
        self.0
            .first()
            .expect("image invariant 1: a process has a main thread")
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Thread> {
        self.0.iter()
    }

    /// Creates all threads but the main thread, and waits until they have stopped.
    pub(super) fn create(&self, process: &mut Target<'_>, ids: &Permutation) -> Result<()> {
        let flags =
            CLONE_VM | CLONE_FS | CLONE_FILES | CLONE_SIGHAND | CLONE_THREAD | CLONE_SYSVSEM;
        for Thread { tid, inner_id, .. } in &self.0[1..] {
            // Ask for the id that the program knows, and record the id that the new thread gets.
            let wanted = ids.visible(*tid);
            let new_tid = match *inner_id {
                None => fork_with_id(process.events, process.pid, flags, wanted)?,
                Some(id) => fork_with_nested_id(process.events, process.pid, flags, wanted, id)?,
            };
            on_restored(*tid, new_tid);
        }
        Ok(())
    }
}

impl Resource for Threads {
    fn capture(process: &mut Target<'_>) -> Result<Self> {
        let ids = process.tasks.threads(process.pid).into_iter();
        let threads = ids.map(|tid| Thread::capture(process, tid));
        threads.collect::<Result<_>>().map(Self)
    }

    fn restore(&self, process: &mut Target<'_>) -> Result<()> {
        self.0.iter().try_for_each(|it| it.restore(process))
    }
}

/// The state of one thread.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Thread {
    pub(super) tid: Pid,
    /// The id in the PID namespace of a container.
    inner_id: Option<Pid>,
    /// Set for a thread in a container. The others have those with which the job has started.
    capabilities: Option<Capabilities>,
    name: [u8; 16],
    context: Context,
    /// See [`optional_registers`].
    may_use_optional_registers: bool,
    signal_mask: u64,
    pending_signals: Vec<SignalInfo>,
    signal_stack: SignalStack,
    /// The word that the kernel clears when the thread exits.
    clear_tid: u64,
    /// The address and size of the head of the list of robust mutexes.
    robust_list: [u64; 2],
    rseq: Rseq,
    /// The thread's CPUs as indexes into those of the tracer, unless it may use them all. The next
    /// allocation may have other CPUs.
    affinity: Option<Vec<usize>>,
    /// The result of `getpriority(2)`, which is 20 minus the nice value.
    priority: u64,
    cpu_time: CpuTime,
    settings: Vec<Value>,
}

/// Returns the CPUs on which thread `tid` may run.
fn affinity(tid: Pid) -> Option<Vec<usize>> {
    let set = sched_getaffinity(thread::Pid::from_raw(tid)).ok()?;
    Some((0..CpuSet::MAX_CPU).filter(|it| set.is_set(*it)).collect())
}

/// Returns the CPUs of thread `tid` as indexes into those of the calling thread, or `None` if it
/// may use them all.
fn relative_affinity(tid: Pid) -> Option<Vec<usize>> {
    let allocated = affinity(CALLING_THREAD)?;
    let cpus = affinity(tid)?.into_iter();
    let indexes = Vec::from_iter(cpus.filter_map(|cpu| allocated.binary_search(&cpu).ok()));
    (indexes.len() < allocated.len()).then_some(indexes)
}

impl Thread {
    /// Reads the state of the stopped thread `tid`. Most of it is visible only to the thread
    /// itself, so the thread is made to run a batch of system calls.
    fn capture(process: &mut Target<'_>, tid: Pid) -> Result<Self> {
        let tracee = Tracee {
            tid,
            pid: process.pid,
        };
        let reported = ptrace::rseq(tid).context(CAPTURE)?;
        let rseq = reported.unwrap_or(process.tasks.get(tid).rseq);
        let mut registers = ptrace::registers(tid).context(CAPTURE)?;
        abort_restartable_sequence(tracee, rseq.address, &mut registers)?;
        let context = capture_context(process, tid, registers)?;

        let mut batch = Batch::default();
        // `query` takes the position of the system call's output pointer as its last argument.
        // `batch.get` reads that output once the thread has run the calls.
        let name = batch.query::<[u8; 16]>(SYS_prctl, &[PR_GET_NAME as u64], 1);
        let clear_tid = batch.query::<u64>(SYS_prctl, &[PR_GET_TID_ADDRESS as u64], 1);
        let signal_stack = batch.query::<SignalStack>(SYS_sigaltstack, &[], 1);
        let read_cpu_time = CpuTime::query(&mut batch, RUSAGE_THREAD);
        // `get_robust_list` stores two words: the address of the list's head, and its size.
        let robust_list = batch.put(&[0_u64; 2]);
        let arguments = [0, robust_list, robust_list + 8];
        batch.call(CAPTURE, SYS_get_robust_list, &arguments);
        // Ask whether the thread may use the AMX registers. The closure extracts the answer.
        let read_permission = optional_registers::query_permission(&mut batch);
        let priority_call = batch.call(CAPTURE, SYS_getpriority, &[]);
        process.events.run(tracee, &mut batch)?;

        check_robust_mutexes(tracee, batch.get(robust_list))?;

        let (inner_id, capabilities) = if process.containers.members.contains_key(&process.pid) {
            (
                nested_ids::inner_id(tid),
                Some(Capabilities::of_thread(tid)?),
            )
        } else {
            (None, None)
        };
        Ok(Self {
            inner_id,
            capabilities,
            priority: batch.result(priority_call).context(CAPTURE)?,
            tid,
            name: batch.get(name),
            context,
            may_use_optional_registers: read_permission(&batch),
            signal_mask: ptrace::signal_mask(tid).context(CAPTURE)?,
            pending_signals: pending_signals(tid, Queue::Thread)?,
            signal_stack: batch.get(signal_stack),
            clear_tid: batch.get(clear_tid),
            robust_list: batch.get(robust_list),
            rseq,
            // Of settings such as the `prctl` options, only those that the job changed are saved.
            settings: Value::capture(process.events, tracee, &process.state.observed.settings)?,
            affinity: relative_affinity(tid),
            // The kernel counts only since the last restore. The tracer has the time before that.
            cpu_time: read_cpu_time(&batch) + process.tasks.get(tid).cpu_time,
        })
    }

    /// Returns the memory that the kernel accesses without a system call.
    pub(super) fn kernel_memory(&self) -> [Range<u64>; 3] {
        [
            (self.rseq.address, PAGE_BYTES),
            (self.clear_tid, PAGE_BYTES),
            (self.signal_stack.address, self.signal_stack.size),
        ]
        .map(|(address, bytes)| {
            address.min(ADDRESS_END)..address.saturating_add(bytes).min(ADDRESS_END)
        })
    }

    /// Restores the settings of the main thread that affect how pages are allocated.
    pub(super) fn restore_huge_page_setting(&self, process: &mut Target<'_>) -> Result<()> {
        let mut batch = Batch::default();
        for setting in self.settings.iter().filter(|it| it.precedes_loading()) {
            setting.restore(&mut batch);
        }
        process.run(&mut batch)
    }

    /// Gives a newly created, stopped thread the state of this saved one, drops its temporary
    /// capabilities, and updates the tracer's record of it. The registers and the signal mask come
    /// last, because the thread first has to make system calls for the restore.
    fn restore(&self, process: &mut Target<'_>) -> Result<()> {
        let tid = restored_id(self.tid);
        let tracee = Tracee {
            tid,
            pid: process.pid,
        };

        let mut batch = self.restoring_calls(tracee);
        if let Some(capabilities) = self.capabilities {
            capabilities.restore(Capabilities::of_thread(tid)?, &mut batch);
        } else if process.is_unprivileged {
            // The job has had capabilities in its user namespace only for the restore.
            Capabilities::default().add_capset(&mut batch);
        }

        self.update_task(process, tid);
        process.events.run(tracee, &mut batch)?;

        self.restore_affinity(tid);
        self.context.write(tid)?;
        ptrace::set_signal_mask(tid, self.signal_mask).context(ACTION)
    }

    /// Updates the tracer's record of the new thread `tid`, which replaces this saved one.
    fn update_task(&self, process: &mut Target<'_>, tid: Pid) {
        // A job control stop applies to the whole process, but so far only the main thread's record
        // has it.
        let is_suspended = process.tasks.get(process.pid).is_suspended;
        let task = process.tasks.get(tid);
        task.cpu_time = self.cpu_time;
        task.rseq = self.rseq;
        task.is_suspended = is_suspended;
        // The thread stays stopped as for a checkpoint, until the whole job is resumed.
        task.is_paused = true;
    }

    /// If the saved thread was pinned, pins the new thread `tid` to the corresponding CPUs of the
    /// present allocation.
    fn restore_affinity(&self, tid: Pid) {
        if let Some(indexes) = &self.affinity
            && let Some(allocated) = affinity(CALLING_THREAD)
        {
            let mut set = CpuSet::new();
            for index in indexes {
                set.set(allocated[index % allocated.len()]);
            }
            // After a failure, the thread may use the whole allocation.
            let _ = sched_setaffinity(thread::Pid::from_raw(tid), &set);
        }
    }

    /// Returns the calls for the state that only the new thread itself can set.
    fn restoring_calls(&self, Tracee { tid, pid }: Tracee) -> Batch {
        let mut batch = Batch::default();
        let name = batch.put(&self.name);
        batch.call(ACTION, SYS_prctl, &[PR_SET_NAME as u64, name]);
        // `SS_ONSTACK` is no setting: the kernel derives it from the stack pointer.
        let signal_stack = batch.put(&SignalStack {
            flags: self.signal_stack.flags & !SS_ONSTACK,
            ..self.signal_stack
        });
        batch.call(ACTION, SYS_sigaltstack, &[signal_stack]);
        batch.call(ACTION, SYS_set_tid_address, &[self.clear_tid]);
        batch.call(ACTION, SYS_set_robust_list, &self.robust_list);
        let has_registered_rseq = self.rseq.address != 0;
        if has_registered_rseq {
            let Rseq {
                address,
                size,
                signature,
                ..
            } = self.rseq;
            batch.call(
                ACTION,
                SYS_rseq,
                &[address, size.into(), 0, signature.into()],
            );
        }

        for setting in &self.settings {
            setting.restore(&mut batch);
        }
        // The raw `getpriority` has returned 20 minus the nice value. Setting it may fail if the
        // thread has inherited a higher nice value from the tracer.
        let nice = 20_u64.wrapping_sub(self.priority);
        batch.try_call(SYS_setpriority, &[0, 0, nice]);
        if self.may_use_optional_registers {
            optional_registers::request_permission(&mut batch, ACTION);
        }

        for info in self.pending_signals.iter().map(restored_signal) {
            let [pid, tid] = [pid, tid].map(|id| nested_ids::id_for(tid, id));
            let arguments = [pid as u64, tid as u64, info.signal as u64, batch.put(&info)];
            batch.call(ACTION, SYS_rt_tgsigqueueinfo, &arguments);
        }
        batch
    }
}

/// Refuses the checkpoint if `tracee` holds a robust mutex and the job has no PID namespace. A
/// restore then changes the thread's id, and the kernel would no longer release the mutex when the
/// thread exits. `list_head` is the address of the thread's list of held mutexes.
fn check_robust_mutexes(tracee: Tracee, list_head: u64) -> Result<()> {
    // The head of an empty list points to itself.
    let holds_mutex = || {
        tracee
            .read::<u64>(list_head)
            .is_ok_and(|first| first != list_head)
    };
    if !namespaces::are_permitted() && holds_mutex() {
        return unsupported(format!("holds a robust mutex{NAMESPACE_REMEDY}"));
    }
    Ok(())
}

/// If `tracee` was interrupted in a restartable sequence, moves both the live thread and its
/// `registers` to the sequence's abort handler. The kernel would fail to do that once the thread
/// has run the tracer's injected code. `rseq_area` is the address of the thread's `struct rseq`.
fn abort_restartable_sequence(
    tracee: Tracee,
    rseq_area: u64,
    registers: &mut Registers,
) -> Result<()> {
    if let Some(abort) = rseq_abort(tracee, rseq_area, registers.instruction_pointer()) {
        registers.set_instruction_pointer(abort);
        ptrace::set_registers(tracee.tid, *registers).context(CAPTURE)?;
    }
    Ok(())
}

/// Returns the context with which a restored copy of thread `tid` continues, given the thread's
/// present `registers`.
fn capture_context(
    process: &mut Target<'_>,
    tid: Pid,
    mut registers: Registers,
) -> Result<Context> {
    // An interrupted call such as `nanosleep` continues through `restart_syscall`, from kernel
    // state that cannot be saved. If the thread has reached `restart_syscall` already, make the
    // saved registers show the original call, which the tracer has recorded.
    process.tasks.get(tid).resolve_restart(&mut registers);
    if registers.needs_restart_block() {
        // Unlike `ERESTART_RESTARTBLOCK`, this makes the kernel repeat the call from its start.
        registers.set_result(-ERESTARTNOHAND);
    }
    process.tasks.get(tid).resolve_connect(&mut registers);

    let context = Context::read(tid, registers)?;
    // Refuse the checkpoint if the thread uses the AMX registers, which are not saved.
    optional_registers::check_unused(&context)?;
    Ok(context)
}

/// If the thread is inside a restartable sequence, returns the address of its abort handler.
fn rseq_abort(tracee: Tracee, area: u64, instruction: u64) -> Option<u64> {
    // These are the starts of a `struct rseq`, and of the `struct rseq_cs` that it points to.
    let [_cpu_ids, section]: [u64; 2] = tracee.read(area).ok()?;
    let [_flags, start, length, abort]: [u64; 4] = tracee.read(section).ok()?;
    (instruction.wrapping_sub(start) < length).then_some(abort)
}
