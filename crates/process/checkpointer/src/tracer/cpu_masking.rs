//! Applies a job's [`CpuLevel`] to its processes, and answers their `cpuid` instructions.

use libc::{SA_RESETHAND, SI_KERNEL, SIG_DFL, SIG_IGN, SIGSEGV, SYS_rt_sigaction};
use rustix::thread::{self, sched_getaffinity, sched_setaffinity};

use super::{Batch, Events, Process, Processes, Start, Tasks, Tracee};
use crate::arch::{CpuFeatures, CpuLevel, cpu_level};
use crate::error::{Context as _, Error, Result};
use crate::procfs;
use crate::sys::abi::{SignalAction, SignalInfo};
use crate::sys::ptrace::{self, Syscall};
use crate::sys::{Pid, signal_bit};

const ACTION: &str = "emulate the cpuid instruction";

/// Hides the CPU's extensions above one level from the processes of a job.
#[derive(Debug, Clone, Copy)]
pub(super) struct CpuMask {
    level: CpuLevel,
}

impl CpuMask {
    pub(super) fn new(level: CpuLevel) -> Self {
        Self { level }
    }

    /// Applies the level to all threads of a job that has just been started or restored. Returns a
    /// warning if a restored job must continue without that.
    ///
    /// # Errors
    /// [`Error::Unsuitable`] if this host cannot give a new job the level.
    pub(super) fn apply_to_job(
        self,
        events: &mut Events,
        tasks: &Tasks,
        processes: &mut Processes,
        first_pid: Pid,
        start: Start,
    ) -> Result<Option<String>> {
        let level = self.level;
        if let Some(missing) = level.features().missing_on_host() {
            return Err(Error::Unsuitable(format!(
                "this CPU is below {level}, because it lacks {missing}; use a newer host, or a \
                 lower --cpu level for a new job"
            )));
        }
        let mut can_fault = true;
        for task in tasks.iter() {
            can_fault &= enable_faulting(events, task.id)?;
        }
        if can_fault && start == Start::Fresh {
            processes.get(first_pid).executable.cpu = level.features();
        }
        if can_fault || CpuFeatures::of_host() == level.features() {
            return Ok(None);
        }

        let cause = format!(
            "this host cannot hide the extensions above {level}, because its CPU, kernel or \
             hypervisor lacks CPUID faulting"
        );
        match start {
            Start::Fresh => Err(Error::Unsuitable(format!(
                "{cause}; start the job on an Intel CPU, or without --cpu on the oldest kind of host"
            ))),
            Start::Restored => Ok(Some(format!(
                "{cause}; code that the job loads here may not run on an older CPU"
            ))),
        }
    }

    /// Applies the level to a `process` that has just executed a program.
    pub(super) fn apply_after_exec(self, events: &mut Events, process: &mut Process) -> Result<()> {
        if process.is_prepared() && enable_faulting(events, Tracee::main(process.pid))? {
            process.executable.cpu = self.level.features();
        }
        Ok(())
    }

    /// If the signal `info` is the fault of a `cpuid` instruction in `tracee`, completes that
    /// instruction and returns `true`. The signal must then not be delivered.
    pub(super) fn try_to_emulate_query(
        self,
        events: &mut Events,
        process: &mut Process,
        tracee: Tracee,
        info: &SignalInfo,
    ) -> Result<bool> {
        if info.signal != SIGSEGV {
            return Ok(false);
        }
        let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
        let instruction = tracee.read(registers.instruction_pointer()).ok();
        if info.code != SI_KERNEL || instruction != Some(cpu_level::INSTRUCTION) {
            process.on_fault_delivered();
            return Ok(false);
        }

        on_cpu_of(tracee.tid, || self.level.emulate(&mut registers));
        ptrace::set_registers(tracee.tid, registers).context(ACTION)?;
        undo_forced_signal(events, process, tracee)?;
        Ok(true)
    }
}

/// Makes `cpuid` fault in the stopped `tracee`. Returns whether this host can do that.
fn enable_faulting(events: &mut Events, tracee: Tracee) -> Result<bool> {
    let mut batch = Batch::default();
    let call = cpu_level::enable_faulting(&mut batch);
    events.run(tracee, &mut batch)?;
    Ok(batch.result(call).is_ok())
}

/// If SIGSEGV was blocked or ignored when `tracee` faulted, the kernel has unblocked it and has
/// reset its action. Puts both back.
fn undo_forced_signal(events: &mut Events, process: &Process, tracee: Tracee) -> Result<()> {
    let Some(action) = process.executable.fault_action else {
        // Whether the signal was blocked is unknown, but a fault would end the process anyway.
        return Ok(());
    };
    let status = procfs::status(tracee.tid)?;
    let was_reset = (status.sigcgt | status.sigign) & signal_bit(SIGSEGV) == 0;
    if !was_reset {
        return Ok(());
    }

    let mut batch = Batch::default();
    let arguments = [
        SIGSEGV as u64,
        batch.put(&action),
        0,
        size_of::<u64>() as u64,
    ];
    batch.call(ACTION, SYS_rt_sigaction, &arguments);
    events.run(tracee, &mut batch)?;
    if action.handler != SIG_IGN as u64 {
        let mask = status.sigblk | signal_bit(SIGSEGV);
        ptrace::set_signal_mask(tracee.tid, mask).context(ACTION)?;
    }
    Ok(())
}

impl Process {
    /// Notes the action for SIGSEGV that `tracee` sets with `call`, if it sets one.
    pub(super) fn note_fault_action(&mut self, tracee: Tracee, call: &Syscall) {
        // The read fails for the null pointer of a mere query.
        if let Ok(action) = tracee.read::<SignalAction>(call.arguments[1]) {
            let is_default = action.handler == SIG_DFL as u64;
            self.executable.fault_action = if is_default { None } else { Some(action) };
        }
    }

    /// Notes that the program receives a SIGSEGV, which may reset the signal's action.
    fn on_fault_delivered(&mut self) {
        let is_one_shot = |action: &mut SignalAction| action.flags as i32 & SA_RESETHAND != 0;
        self.executable.fault_action.take_if(is_one_shot);
    }
}

/// Runs `query` on the CPU to which thread `tid` is pinned, if it is. Libraries pin a thread to
/// each CPU in turn, in order to learn the topology from `cpuid`.
fn on_cpu_of(tid: Pid, query: impl FnOnce()) {
    if let Ok(cpus) = sched_getaffinity(thread::Pid::from_raw(tid))
        && cpus.count() == 1
        && let Ok(own_cpus) = sched_getaffinity(None)
    {
        // After a failure, the result describes another CPU of the same host.
        let _ = sched_setaffinity(None, &cpus);
        query();
        let _ = sched_setaffinity(None, &own_cpus);
    } else {
        query();
    }
}
