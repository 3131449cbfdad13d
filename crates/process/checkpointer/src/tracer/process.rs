//! The state that the companion keeps about one process, as opposed to the whole job.
//!
//! After each `execve`, the tracer *prepares* a process for checkpoints. Most processes end before
//! a checkpoint, so it postpones all steps that can wait. One of them injects the *stub*, through
//! which it makes the process execute a [`Batch`] of system calls.
//!
//! The *companion* is the Plurix process that runs the tracer. Each address space has a unique
//! number, its `space`. A *family* is a process that has called `execve`, with its forks that have
//! not. It is identified by the `space` that this `execve` has created.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::ops::Range;
use std::path::Path;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::inject::has_stub;
use super::{Batch, Events, InitialStack, Observed, RESERVED, RelayedStreams, Tasks, Tracee};
use crate::arch::{self, HOST_LAYOUT, RegisterLayout, Registers, stub};
use crate::container::Containers;
use crate::error::{Context as _, Result, unsupported};
use crate::files::{FileCalls, Files};
use crate::image::{CpuTime, MappingFlags, Vdso};
use crate::memory::CodeFiles;
use crate::sys::abi::SignalAction;
use crate::sys::{Pid, ptrace};
use crate::{CpuFeatures, RangeSet, procfs};

/// Separates the randomized addresses of executables from those of other mappings.
const MMAP_BASE_MIN: u64 = 0x6800_0000_0000;
pub(super) const EXAMINE: &str = "examine a new program";

/// One process of the job.
#[derive(Debug, Default)]
pub(crate) struct Process {
    pub(crate) pid: Pid,
    /// The parent at the time of the creation or the restore.
    pub(crate) parent: Pid,
    pub(crate) executable: Executable,
    pub(crate) observed: Observed,
    /// See [`set_mapping_flags`](super::ProcessTree::set_mapping_flags).
    pub(crate) mapping_flags: Option<MappingFlags>,
    /// Identifies the address space. Each `fork` and each `execve` creates a new one.
    pub(crate) space: u64,
    /// Changes whenever another process may have received a copy of the address space.
    pub(crate) forks: u64,
    /// Why the address space cannot get the stub, phrased to follow "the program".
    pub(super) unprepared_reason: Option<String>,
    /// Set while the process uses the address space of its parent, as after `vfork`.
    pub(super) vfork_child_since: Option<Instant>,
    /// The restored process whose address space this one has, shares or has copied, until an
    /// `execve`.
    pub(crate) restored_memory: Option<Pid>,
    /// Whether the process was created with `CLONE_FILES` or `CLONE_FS`.
    pub(super) may_share_files: bool,
    /// Number of stops at each call site that the [fast path](super::fast_path) could serve.
    pub(super) stops_by_site: BTreeMap<u64, u64>,
    /// The descriptors for which the process has got a seccomp filter, so that the fast path can
    /// pin them.
    pub(super) watched_descriptors: Vec<i32>,
    /// Whether the process has created another one.
    pub(super) has_created_process: bool,
    /// Whether the job has sent SIGKILL to the process.
    pub(super) expects_kill: bool,
    /// The thread that has created the process, unless a restore has.
    pub(super) creator: Option<Pid>,
    /// Whether the creator or the parent's main thread has exited, which may have triggered
    /// `PR_SET_PDEATHSIG`.
    pub(super) has_lost_parent_thread: bool,
    /// Whether the latest signal that stops a process has come from outside the job.
    pub(crate) is_stopped_externally: bool,
    /// The mappings of shared memory without a descriptor that a restore has re-created.
    pub(crate) copied_shared_memory: RangeSet,
    /// The code of the kernel's vDSO, in which no thread may be paused.
    pub(crate) vdso_code: Range<u64>,
    /// The CPU time that the process has used before it was restored, or on other hosts.
    pub(crate) cpu_time: CpuTime,
    /// The CPU time of its exited children that the kernel does not know.
    pub(crate) children_cpu_time: CpuTime,
    /// The CPU time that each exited child has used before it was restored.
    pub(crate) exited_children: BTreeMap<Pid, CpuTime>,
}

/// The facts about a program that are fixed when it is executed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Executable {
    /// The [`Process::space`] that the program was executed in. Forked processes inherit it.
    pub(crate) family: u64,
    /// The target of `/proc/self/exe`. Use [`Process::executable_path`], except in a checkpoint.
    pub(crate) path: OsString,
    /// Whether `path` is still that of an earlier program of the process.
    #[serde(skip)]
    is_path_outdated: bool,
    /// The path that the process has passed to `execve`. It is empty after a restore.
    #[serde(skip)]
    pub(crate) requested_path: String,
    /// The entry point, until [`Process::make_portable`] has patched the code there.
    #[serde(skip)]
    unpatched_entry: Option<u64>,
    /// The code of the dynamic loader, if its files come from the [`Host`](crate::Host).
    pub(crate) loader: Range<u64>,
    /// The address that follows the main thread's stack.
    pub(crate) stack_end: u64,
    /// The address below which the kernel places new mappings, if a checkpoint has found it.
    pub(crate) mmap_base: Option<u64>,
    pub(crate) vdso: Vdso,
    pub(crate) cpu: CpuFeatures,
    /// The action for SIGSEGV, unless it is the default. It is known only if the job has a CPU
    /// level.
    pub(super) fault_action: Option<SignalAction>,
    /// The distinct register layouts of the hosts that the process has been on.
    pub(crate) register_layouts: Vec<RegisterLayout>,
    /// Whether the main thread has exited and is only kept for the other threads.
    pub(crate) has_main_exited: bool,
    /// Whether `/proc/self/exe` is that of the job's first process, because it cannot be restored.
    #[serde(skip)]
    pub(crate) has_wrong_link: bool,
    /// Whether a restore has pointed `/proc/self/exe` to a file that it could not recognize as the
    /// one that the process runs.
    #[serde(skip)]
    pub(crate) has_unverified_link: bool,
}

impl Executable {
    /// Describes `/proc/self/exe` if it [is unverified](Self::has_unverified_link).
    pub(super) fn unverified_link(&self) -> Option<UnverifiedLink> {
        self.has_unverified_link.then(|| UnverifiedLink {
            target: self.path.clone(),
            is_translated: self.has_wrong_link,
        })
    }
}

/// A link `/proc/self/exe` that may lead to another program than the one that its process runs.
#[derive(Debug)]
pub(super) struct UnverifiedLink {
    pub(super) target: OsString,
    /// Whether the tracer replaces the link with its target in the process's system calls.
    is_translated: bool,
}

impl UnverifiedLink {
    /// Returns whether a call in which the kernel has seen `path` may have named the link.
    pub(super) fn is_named_by(&self, path: &str) -> bool {
        let is_link = path.starts_with("/proc/") && path.ends_with("/exe");
        is_link || (self.is_translated && self.target == path)
    }
}

impl Process {
    /// Returns the tracer's state for a new child of this process, as far as `fork` passes it on.
    /// The caller fills in the child's ids.
    pub(super) fn inherit(&self) -> Self {
        let mut executable = self.executable.clone();
        // The child's only thread is its main thread.
        executable.has_main_exited = false;
        let mut observed = self.observed.clone();
        // The kernel passes on neither `mlockall`, `PR_SET_PTRACER` nor `PR_SET_PDEATHSIG`.
        observed.memory.lock_flags = 0;
        observed.permitted_tracer = None;
        observed.dies_with_parent = false;
        Self {
            executable,
            observed,
            unprepared_reason: self.unprepared_reason.clone(),
            // A SIGKILL that the job has sent to a process group also reaches a child that is being
            // created.
            expects_kill: self.expects_kill,
            vdso_code: self.vdso_code.clone(),
            copied_shared_memory: self.copied_shared_memory.clone(),
            ..Self::default()
        }
    }

    /// Returns whether the process has called `execve` since its creation.
    pub(super) fn has_executed(&self) -> bool {
        // `execve` sets `family` to the process's own `space`, while a fork inherits `family`.
        self.executable.family == self.space
    }

    /// Corrects a process that has inherited the tracer's state from the wrong process. Until its
    /// creator reports it, a child counts as a fork of its parent, which is wrong after
    /// `CLONE_PARENT`.
    ///
    /// `inherited` is the state with which it should have started. The process may have run
    /// meanwhile, so what the tracer has observed about it is kept.
    pub(super) fn correct_inheritance(&mut self, inherited: Self) {
        // This state survives `execve`, so merge it in any case.
        self.may_share_files |= inherited.may_share_files;
        self.expects_kill |= inherited.expects_kill;
        self.observed.add_inherited(&inherited.observed);

        // If the process has called `execve` meanwhile, the remaining state is correct already.
        if self.has_executed() {
            return;
        }
        self.observed
            .memory
            .add_inherited(inherited.observed.memory);
        self.executable = Executable {
            has_main_exited: self.executable.has_main_exited,
            ..inherited.executable
        };
        self.unprepared_reason = inherited.unprepared_reason;
        self.vfork_child_since = inherited.vfork_child_since;
        self.restored_memory = inherited.restored_memory;
        self.vdso_code = inherited.vdso_code;
    }

    /// Returns whether the tracer could prepare the process for checkpoints after its `execve`.
    pub(super) fn is_prepared(&self) -> bool {
        self.unprepared_reason.is_none()
    }

    /// Records the address range of the dynamic loader in a new process, so that the tracer can
    /// recognize its searches for libraries. The range stays empty for a static executable.
    pub(super) fn find_loader(&mut self) -> Result<()> {
        let auxiliary_vector = procfs::read(self.pid, "auxv")?;
        let maps = procfs::maps(self.pid)?;

        // The loader starts at `AT_BASE`, and extends to the last mapping of the same file.
        if let Some(base) = auxiliary_value(&auxiliary_vector, libc::AT_BASE)
            && let Some(first) = maps.iter().find(|it| it.range.start == base)
            && let Some(last) = maps.iter().rfind(|it| it.inode == first.inode)
        {
            self.executable.loader = first.range.start..last.range.end;
        }
        Ok(())
    }

    /// Prepares the process for checkpoints after it has executed a program: resets the state that
    /// `execve` discards, and records the new memory layout. `space` is the unique number of the
    /// new address space. Returns the program's stack.
    pub(super) fn on_executed(&mut self, space: u64) -> Result<InitialStack> {
        let former_path = std::mem::take(&mut self.executable).path;
        self.reset_address_space(space);

        let main = Tracee::main(self.pid);
        let registers = store_execve_result(main)?;
        let stack = InitialStack::read(main, registers.stack_pointer()).context(EXAMINE)?;
        arch::reserve_signal_stack(main, &stack)?;
        let vdso = match stack.auxiliary_value(libc::AT_SYSINFO_EHDR) {
            Some(start) => Vdso::at(main, start)?,
            None => Vdso::default(),
        };
        // Without a time namespace, the vDSO must be patched to continue a restored job's clocks.
        if super::translation::shifts_clocks() {
            vdso.shift_clocks(main)?;
        }
        self.vdso_code = vdso.range.clone();

        self.executable = Executable {
            stack_end: stack.end(),
            // Forks inherit this number, so it identifies the processes that may share pages.
            family: space,
            path: former_path,
            is_path_outdated: true,
            requested_path: stack.executed_path().unwrap_or_default().to_owned(),
            unpatched_entry: Some(registers.instruction_pointer()),
            vdso,
            cpu: CpuFeatures::of_host(),
            register_layouts: vec![HOST_LAYOUT.clone()],
            ..Executable::default()
        };
        Ok(stack)
    }

    /// Returns the path of the program's file.
    pub(super) fn executable_path(&mut self) -> &OsStr {
        if self.executable.is_path_outdated
            && let Ok(target) = std::fs::read_link(format!("/proc/{}/exe", self.pid))
        {
            let path = executed_path(&target, Path::new(&self.executable.path));
            self.set_executable_path(path.into());
        }
        &self.executable.path
    }

    pub(super) fn set_executable_path(&mut self, path: OsString) {
        self.executable.path = path;
        self.executable.is_path_outdated = false;
    }

    /// Patches the program once, so that it can be restored on a CPU with more vector registers.
    ///
    /// Only the stopped thread `tracee` may be in the middle of the patched code. This must
    /// therefore precede the process's first signal handler, second thread and first checkpoint.
    pub(super) fn make_portable(&mut self, tracee: Tracee) -> Result<()> {
        if let Some(entry) = self.executable.unpatched_entry
            && self.is_prepared()
        {
            arch::restrict_trampolines(tracee, entry)?;
            self.executable.unpatched_entry = None;
        }
        Ok(())
    }

    /// Completes the preparation of a paused process with the parts that only a checkpoint needs.
    pub(super) fn prepare_for_capture(&mut self, events: &mut Events) -> Result<()> {
        self.executable_path();
        self.make_portable(Tracee::main(self.pid))?;
        events.ensure_stub(Tracee::main(self.pid))?;
        if self.executable.mmap_base.is_none() {
            let maps = procfs::maps(self.pid)?;
            self.executable.mmap_base = find_mmap_base(&maps, self.executable.stack_end);
        }
        Ok(())
    }

    /// Forgets the state of the address space that `execve` has replaced with `new_space`.
    fn reset_address_space(&mut self, new_space: u64) {
        self.observed.memory = Default::default();
        self.mapping_flags = None;
        self.stops_by_site.clear();
        self.copied_shared_memory = RangeSet::default();
        self.space = new_space;
        self.vfork_child_since = None;
        self.restored_memory = None;
    }

    /// Handles `exit(2)`, which ends one thread.
    ///
    /// If the main thread exits before the others, the kernel denies access to the memory and the
    /// descriptors of the process, which checkpoints need. The main thread therefore only pretends
    /// to exit, and sleeps until the last other thread ends the whole process.
    pub(super) fn exit_thread(
        &mut self,
        events: &mut Events,
        tasks: &mut Tasks,
        tracee: Tracee,
    ) -> Result<()> {
        const ACTION: &str = "handle the exit of a thread";
        let is_main_thread = tracee.tid == self.pid;
        let has_other_thread = tasks.on_exit_call(tracee);
        if is_main_thread && has_other_thread {
            // An obstacle prevents checkpoints anyway, and may be a seccomp filter that forbids the
            // calls with which the stub is injected.
            if tasks.get(tracee.tid).obstacle.is_some() && !has_stub(tracee) {
                return Ok(());
            }
            wake_joiner(events, tracee)?;
            // With all signals blocked, the thread sleeps forever at the end of the injected stub.
            ptrace::set_signal_mask(tracee.tid, u64::MAX).context(ACTION)?;
            let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
            registers.jump_to(RESERVED.start + stub::END);
            self.executable.has_main_exited = true;
            ptrace::set_registers(tracee.tid, registers).context(ACTION)?;
        } else if self.executable.has_main_exited && !has_other_thread {
            // Only the caller and the sleeping main thread remain, so end both.
            let mut registers = ptrace::registers(tracee.tid).context(ACTION)?;
            registers.set_syscall_number(libc::SYS_exit_group);
            ptrace::set_registers(tracee.tid, registers).context(ACTION)?;
        }
        Ok(())
    }
}

/// Stores the result of a successful `execve` in the registers of a thread that is still inside
/// that call, and returns them. If the thread returns from the call straight into the tracer's
/// code, the registers that it gets back afterwards must contain the result already.
///
/// Fails for a 32-bit program, which cannot run the stub.
pub(super) fn store_execve_result(tracee: Tracee) -> Result<Registers> {
    let mut registers = ptrace::registers(tracee.tid).context(EXAMINE)?;
    if !registers.is_64_bit() {
        return unsupported("runs 32-bit code");
    }
    registers.set_result(0);
    ptrace::set_registers(tracee.tid, registers).context(EXAMINE)?;
    Ok(registers)
}

/// Looks up `key` in an auxiliary `vector`, which consists of pairs of 64-bit keys and values.
fn auxiliary_value(vector: &[u8], key: u64) -> Option<u64> {
    let (words, _) = vector.as_chunks::<8>();
    let (entries, _) = words.as_chunks::<2>();
    let mut entries = entries.iter().map(|entry| entry.map(u64::from_ne_bytes));
    let [_, value] = entries.find(|[entry_key, _]| *entry_key == key)?;
    Some(value)
}

/// Returns the address from which the kernel places new mappings downward. That is the end of the
/// highest mapping below the stack, other than the executable's.
fn find_mmap_base(maps: &[procfs::Vma], stack_end: u64) -> Option<u64> {
    /// The kernel reserves at least this much for the stack, which guard pages may have split.
    const STACK_GAP_MIN: u64 = 128 << 20;
    let highest = stack_end.saturating_sub(STACK_GAP_MIN);
    let mut mapping_ends = maps.iter().map(|vma| vma.range.end);
    mapping_ends.rfind(|end| (MMAP_BASE_MIN..=highest).contains(end))
}

/// Returns the path of the file that a process has executed, given the `target` of its `exe` link.
/// A program that executes itself again runs the in-memory copy of its file, and keeps its `former`
/// path.
fn executed_path<'a>(target: &'a Path, former: &'a Path) -> &'a Path {
    let name = former.file_name().unwrap_or_default().display();
    if *target == *format!("/memfd:{name} (deleted)") {
        former
    } else if target
        .as_os_str()
        .as_encoded_bytes()
        .starts_with(b"/memfd:")
    {
        target
    } else {
        // The file may have been deleted or replaced since the `execve`.
        procfs::strip_deleted(target).unwrap_or(target)
    }
}

/// Wakes a thread that waits in `pthread_join` for the stopped `tracee`, although `tracee` does not
/// really exit. As the kernel would, this clears the word that was registered with
/// `set_tid_address(2)`, and wakes one waiter on that futex.
fn wake_joiner(events: &mut Events, tracee: Tracee) -> Result<()> {
    let mut batch = Batch::default();
    // Make the thread ask for the word's address. `query` allocates a `u64` for the answer, and
    // passes a pointer to it as the argument with index 1.
    let answer_address = batch.query::<u64>(libc::SYS_prctl, &[libc::PR_GET_TID_ADDRESS as u64], 1);
    events.run(tracee, &mut batch)?;
    let word_address = batch.get(answer_address);
    // If the thread has registered no word, the write fails and there is no waiter to wake.
    if tracee.write(word_address, &0_u32).is_ok() {
        let mut wake = Batch::default();
        wake.try_call(libc::SYS_futex, &[word_address, libc::FUTEX_WAKE as u64, 1]);
        events.run(tracee, &mut wake)?;
    }
    Ok(())
}

/// A process that is being captured or restored, with the state that the whole job shares.
pub(crate) struct Target<'a> {
    pub(crate) pid: Pid,
    pub(crate) state: &'a mut Process,
    pub(crate) tasks: &'a mut Tasks,
    pub(crate) events: &'a mut Events,
    pub(crate) files: &'a mut Files,
    pub(crate) file_calls: &'a mut FileCalls,
    pub(crate) code: &'a mut CodeFiles,
    pub(crate) containers: &'a Containers,
    pub(crate) streams: RelayedStreams,
    /// Whether the job runs in a user namespace of its own.
    pub(crate) is_unprivileged: bool,
    /// The nanoseconds by which the job's monotonic clock is ahead of the companion's.
    pub(crate) monotonic_shift: i64,
}

impl Target<'_> {
    /// Runs `batch` in the main thread, which must be stopped.
    pub(crate) fn run(&mut self, batch: &mut Batch) -> Result<()> {
        self.events.run(Tracee::main(self.pid), batch)
    }
}
