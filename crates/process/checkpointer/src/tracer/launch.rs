//! Starts a program under the companion's control.
//!
//! The first process of a job is created the same way for a fresh start and for a restore. It is
//! *spawned* (traced, and stopped after `execve`), prepared, and *confined* by a seccomp filter.
//!
//! The *companion* is the Plurix process that runs this code and traces the job. It *injects* code
//! into each process, including the *stub*, through which it makes the process execute a `Batch` of
//! system calls.

use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::cpu_masking::CpuMask;
use super::ending::Ending;
use super::io_threads::{Executor, IoThreads};
use super::outside_commands::NewProgram;
use super::process::EXAMINE;
use super::{
    Batch, Events, Identity, InitialStack, Orphans, Process, ProcessTree, Processes,
    RelayedStreams, StartTimes, StopSignals, Target, Tracee, kernel_state, seccomp,
};
use crate::arch::{CpuLevel, HOST_LAYOUT};
use crate::error::{Context as _, Error, Result};
use crate::files::Files;
use crate::procfs;
use crate::sys::abi::{BpfInstruction, BpfProgram};
use crate::sys::namespaces::{self, Namespaces};
use crate::sys::ptrace::{self, Stop};
use crate::sys::spawn::Spawn;
use crate::sys::{self, Limit, Pid};

/// The lowest id for a process that Plurix creates in its own PID namespace. The companion's
/// threads use lower ids.
pub(crate) const FIRST_PID: u32 = 1000;

/// The command with which a program is started.
#[derive(Debug)]
pub struct Launch {
    /// The file to execute.
    pub executable: File,
    /// The path that the program sees as the target of `/proc/self/exe`.
    pub path: PathBuf,
    /// The command or script after which the process is named.
    pub name: OsString,
    /// The arguments, starting with the program's name.
    pub arguments: Vec<OsString>,
    /// The environment variables, as `NAME=value`.
    pub environment: Vec<OsString>,
    /// The resource limits. They are reduced to the hard limits of this process.
    pub limits: Vec<Limit>,
    /// The file mode creation mask.
    pub umask: u32,
    /// Standard input, output and error. Writes to the last two are passed to
    /// [`Host::write_output`](crate::Host::write_output), unless they are the job's
    /// [output files](crate::Root::with_outputs).
    pub streams: [OwnedFd; 3],
    /// Further descriptors of a program that starts from its beginning, each with its number.
    pub descriptors: Vec<(i32, OwnedFd)>,
    /// What becomes of the processes that outlive the program.
    pub orphans: Orphans,
    /// Hides the CPU's extensions above this level. It requires that the program is not
    /// distributed.
    pub cpu_level: Option<CpuLevel>,
    /// Whether the program's threads may be [distributed](crate::distributed) over several hosts.
    pub is_distributed: bool,
    /// The CPUs and memory that a program sees if it starts from its beginning.
    pub resources: super::Resources,
    /// Maximum number of bytes that a restore [loads on this host](crate::distributed::Home::room).
    pub room: u64,
    /// Whether to record the program's [allocations](super::Allocations).
    pub is_profiling: bool,
}

/// The parts of a new process that depend on whether it is started or restored.
#[derive(Debug)]
pub(crate) struct Skeleton<'a> {
    /// The preferred id.
    pub(crate) pid: Pid,
    pub(crate) descriptors: Vec<(i32, BorrowedFd<'a>)>,
    pub(crate) directory: BorrowedFd<'a>,
    pub(crate) umask: u32,
    pub(crate) limits: &'a [Limit],
    /// Whether the stack limit alone determines the address of new mappings.
    pub(crate) has_fixed_layout: bool,
    /// For a restored process, the shifts of its monotonic clock and boot clock in nanoseconds.
    pub(crate) clock_shifts: Option<[i64; 2]>,
}

/// How the processes of a job have come to exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    /// The program runs from its beginning.
    Fresh,
    /// The processes were restored from a checkpoint.
    Restored,
}

fn c_string(text: impl AsRef<OsStr>) -> Result<CString> {
    CString::new(text.as_ref().as_bytes()).context("pass a string to the program")
}

impl ProcessTree {
    /// Starts a program from its beginning under the tracer, with the root directory of `files` as
    /// its working directory. The program is running when this returns.
    ///
    /// # Errors
    /// [`Error::Incompatible`] if this host forbids a required system call.
    pub fn start(mut namespaces: Namespaces, launch: &Launch, files: Files) -> Result<Self> {
        let directory = files.root().duplicate()?;
        let first_id = namespaces.choose_new_ids(std::iter::empty())?;
        let streams = (0..).zip(launch.streams.iter().map(AsFd::as_fd));
        let others = launch
            .descriptors
            .iter()
            .map(|(number, file)| (*number, file.as_fd()));
        let skeleton = Skeleton {
            pid: first_id.unwrap_or(FIRST_PID as Pid),
            descriptors: streams.chain(others).collect(),
            directory: directory.as_fd(),
            umask: launch.umask,
            limits: &launch.limits,
            has_fixed_layout: false,
            clock_shifts: None,
        };
        // The new process stays stopped until the `resume` at the end.
        let mut tree = Self::spawn(namespaces, launch, files, &skeleton)?;
        let pid = tree.first_pid;

        // The seccomp filter needs the dynamic loader's address, to select its library searches.
        tree.first().find_loader()?;
        // The process was executed through a descriptor, but must see its usual path and name.
        tree.first().set_executable_path(launch.path.clone().into());
        tree.name_first_process(Path::new(&launch.name))?;
        tree.finish_setup(launch, Start::Fresh)?;
        let registers = ptrace::registers(pid).context(EXAMINE)?;
        let stack = InitialStack::read(Tracee::main(pid), registers.stack_pointer());
        let stack = stack.context(EXAMINE)?;
        let program = NewProgram {
            process: tree.processes.get(pid),
            executed_path: &launch.name.to_string_lossy(),
            stack: Some(&stack),
        };
        match program.recognize_command(tree.tasks.get(pid), &mut tree.events, &tree.files.recorder)
        {
            // The process has executed a stand-in, and the event loop takes over.
            Err(Error::Gone) => {}
            recognized => recognized.and_then(|()| tree.tasks.resume(pid, 0))?,
        }
        Ok(tree)
    }

    /// Names the first process after `command`. The kernel has named it after a descriptor.
    fn name_first_process(&mut self, command: &Path) -> Result<()> {
        let name = c_string(command.file_name().unwrap_or_default())?;
        let mut batch = Batch::default();
        let address = batch.put(name.as_bytes_with_nul());
        batch.try_call(libc::SYS_prctl, &[libc::PR_SET_NAME as u64, address]);
        self.target(self.first_pid).run(&mut batch)
    }

    /// Creates the first process of a job, and the tracer's state for it. The process is stopped
    /// before the first instruction of the executable, and has the tracer's injected code but no
    /// seccomp filter yet. `skeleton` has the properties that differ between a start and a restore.
    pub(crate) fn spawn(
        namespaces: Namespaces,
        launch: &Launch,
        files: Files,
        skeleton: &Skeleton<'_>,
    ) -> Result<Self> {
        crate::image::system_v::ownership::choose_namespace(&launch.environment);
        if let Some(directory) = files.root().path() {
            crate::container::set_job_directory(directory);
        }
        // The child waits until the pipe is closed, so that its limits are set before `execve`.
        let (pid, start_pipe) = create_child(&namespaces, launch, skeleton)?;
        set_limits(pid, skeleton.limits)?;
        drop(start_pipe);

        // Create the tracer's state, which is needed to wait for the child's `execve`.
        let mut tree = Self::initial_state(pid, namespaces, launch, files, skeleton)?;
        tree.wait_for_execve(&launch.path)?;
        // Use this first stop to find out whether the kernel can describe system calls.
        ptrace::probe_syscall_info(pid);
        tree.register_first_process()?;
        Ok(tree)
    }

    /// Adds the job's first process and its main thread to the tracer's state after their `execve`,
    /// injects the tracer's code, and records the memory layout.
    fn register_first_process(&mut self) -> Result<()> {
        let pid = self.first_pid;
        // `get` registers an unknown thread.
        self.tasks.get(pid);
        let mut process = Process {
            pid,
            ..Process::default()
        };
        // Each address space of the job gets a unique number, and this one takes the initial value
        // of the counter.
        let first_space_number = self.processes.last_space;
        process.on_executed(first_space_number)?;
        self.events.ensure_stub(Tracee::main(pid))?;
        self.processes.by_id.insert(pid, process);
        Ok(())
    }

    /// Returns the tracer's initial state for a job whose first process, `pid`, has yet to execute
    /// the program. No thread or process is registered in it.
    fn initial_state(
        pid: Pid,
        namespaces: Namespaces,
        launch: &Launch,
        files: Files,
        skeleton: &Skeleton<'_>,
    ) -> Result<Self> {
        // `/proc` shows start times on the boot clock, which is shifted after a restore.
        let [monotonic_shift, boot_clock_shift] = skeleton.clock_shifts.unwrap_or_default();
        // A job whose threads may run on other hosts uses no I/O threads. Its event loops expect
        // each event to be handled completely, so they cannot leave a thread parked.
        let executor = if launch.is_distributed {
            Executor::MainThread
        } else {
            Executor::IoThread
        };
        Ok(Self {
            first_pid: pid,
            processes: Processes::default(),
            hot_sites: Default::default(),
            stopped_groups: Default::default(),
            start_times: StartTimes::new(boot_clock_shift),
            monotonic_shift,
            paused_processes: Vec::new(),
            is_profiling: launch.is_profiling,
            was_refused: false,
            restored: Default::default(),
            snapshot_forks: Default::default(),
            code: Default::default(),
            allocations: Default::default(),
            namespaces,
            events: Events::default(),
            tasks: Default::default(),
            files,
            file_calls: Default::default(),
            io_threads: IoThreads::new(executor)?,
            may_distribute: launch.is_distributed,
            streams: RelayedStreams::new(&launch.streams),
            home: None,
            unloaded: None,
            stop_signals: StopSignals::new(pid),
            ending: Ending::new(launch.orphans),
            identity: Identity::of_new_job(launch.resources),
            containers: Default::default(),
            cpu_mask: launch.cpu_level.map(CpuMask::new),
        })
    }

    /// Waits until the job's first process has completed its `execve`, and leaves it stopped there.
    /// `path` names the executable in the error message.
    fn wait_for_execve(&mut self, path: &Path) -> Result<()> {
        loop {
            match self.events.next()? {
                Some((_, Stop::Executed)) => return Ok(()),
                // If its setup or `execve` fails, the child exits with the error number as its
                // status.
                Some((_, Stop::Exited(error))) => {
                    let action = format!("execute {}", path.display());
                    return Err(io::Error::from_raw_os_error(error)).context(action);
                }
                Some((_, Stop::Killed(_))) => return Err(Error::Gone),
                // Skip any other stop before the `execve`, without delivering a signal.
                _ => self.tasks.resume(self.first_pid, 0)?,
            }
        }
    }

    /// Completes the setup of a started or restored job, before its threads run:
    ///
    /// 1. Settles which inode numbers and `/proc` files the tracer must correct for the job.
    /// 2. Installs the seccomp filter that selects the calls at which the threads stop.
    /// 3. Makes the kernel give new threads and processes ids that other jobs do not use.
    /// 4. Drops the capabilities that the companion has in its own user namespace, if it has one.
    /// 5. Starts the thread that flushes the undo log, which records the job's changes to files.
    pub(crate) fn finish_setup(&mut self, launch: &Launch, start: Start) -> Result<()> {
        // A job normally sees the former inode numbers of files that a restore has re-created. A
        // job whose threads may run on other hosts sees the real ones, so discard that mapping.
        if launch.is_distributed {
            self.files.numbers = Default::default();
        }
        if start == Start::Restored {
            super::translation::set_former_session(self.identity.session);
            // A process may already have a `/proc/PID/stat` open, whose text needs correcting.
            for pid in self.ids() {
                self.tasks.update_stat_watch(pid);
            }
        }
        if let Some(mask) = self.cpu_mask
            && let Some(warning) = mask.apply_to_job(
                &mut self.events,
                &self.tasks,
                &mut self.processes,
                self.first_pid,
                start,
            )?
        {
            self.files.recorder.warn(warning);
        }
        let identity = self.identity.clone();
        self.for_each(|process| {
            note_host_register_layout(process.state);
            confine_process(process, launch, start, &identity)
        })?;
        (identity.impersonate_parent()).context("start a thread")?;
        self.namespaces
            .choose_new_ids(self.tasks.by_id.keys().copied())?;
        // The companion changes files on the program's behalf, so it must have the same rights.
        if self.namespaces.is_unprivileged {
            namespaces::drop_capabilities().context("drop capabilities")?;
        }
        Ok(self.files.recorder.start_flusher()?)
    }
}

/// Adds this CPU's layout of saved vector registers to those that `process` has run with.
///
/// The seccomp filter depends on that list. With several layouts, the process must stop at
/// `sigreturn`, because a signal frame from before the restore may need converting.
fn note_host_register_layout(process: &mut Process) {
    let layouts = &mut process.executable.register_layouts;
    if !layouts.contains(&HOST_LAYOUT) {
        layouts.push(HOST_LAYOUT.clone());
    }
}

/// Compiles and installs the seccomp filter of one stopped `process`, and records the credentials
/// with which it starts, so that checkpoints can detect a change.
fn confine_process(
    process: &mut Target<'_>,
    launch: &Launch,
    start: Start,
    identity: &Identity,
) -> Result<()> {
    let filter = seccomp::Filter::new(process, launch, start, identity).compile();
    process.state.observed.credentials = kernel_state::Credentials::of(process.pid)?;
    install_filter(process.events, Tracee::main(process.pid), &filter)
}

/// Makes the stopped `tracee` install the seccomp `filter` in all threads of its process, by
/// injecting the system calls for that.
pub(crate) fn install_filter(
    events: &mut Events,
    tracee: Tracee,
    filter: &[BpfInstruction],
) -> Result<()> {
    let mut batch = Batch::default();
    let program = BpfProgram {
        length: filter.len() as u64,
        address: batch.put(filter),
    };
    // `TSYNC` covers all threads. `SPEC_ALLOW` keeps the kernel from enabling a speculation
    // mitigation that would slow the program down.
    let flags = libc::SECCOMP_FILTER_FLAG_TSYNC | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    let mode = libc::SECCOMP_SET_MODE_FILTER.into();
    let arguments = [mode, flags, batch.put(&program)];
    const ACTION: &str = "install a seccomp filter";
    // An unprivileged process may install a filter only after it has set this flag.
    let no_new_privileges = [libc::PR_SET_NO_NEW_PRIVS as u64, 1];
    batch.call(ACTION, libc::SYS_prctl, &no_new_privileges);
    batch.call(ACTION, libc::SYS_seccomp, &arguments);
    events.run(tracee, &mut batch)
}

/// Creates a stopped process that only makes system calls for the companion. It has the id
/// `pid` if this host permits that. It serves to test this host, or to hold the threads that
/// another host sends here.
///
/// The process gets each of `descriptors` under the given number. Its monotonic clock and boot
/// clock are shifted by `clock_shifts` nanoseconds.
pub(crate) fn start_idle(
    events: &mut Events,
    pid: Pid,
    descriptors: Vec<(i32, OwnedFd)>,
    clock_shifts: [i64; 2],
) -> Result<Tracee> {
    const ACTION: &str = "start a traced process";
    let root = File::open("/").context(ACTION)?;
    let spawn = Spawn {
        pid,
        // Any executable will do, because none of its instructions is executed.
        path: c"/proc/self/exe".to_owned(),
        arguments: vec![c"plurix-threads".to_owned()],
        environment: Vec::new(),
        descriptors,
        directory: root.as_fd(),
        umask: 0,
        grants_capability: false,
        starts_group: false,
        has_fixed_layout: sys::can_fix_layout(),
    };
    let (pid, start_pipe) = start_traced(&spawn, clock_shifts)?;
    // Let the child continue to its `execve`, and leave it stopped there.
    drop(start_pipe);
    while events.next()?.ok_or(Error::Gone)? != (pid, Stop::Executed) {
        ptrace::resume(pid, 0).context(ACTION)?;
    }
    let main = Tracee::main(pid);
    ptrace::probe_syscall_info(pid);
    super::process::store_execve_result(main)?;
    events.ensure_stub(main)?;
    Ok(main)
}

/// Creates the traced child that will execute the program. Returns its id, and a pipe that the
/// caller closes to let the child continue to `execve`.
fn create_child(
    namespaces: &Namespaces,
    launch: &Launch,
    skeleton: &Skeleton<'_>,
) -> Result<(Pid, io::PipeWriter)> {
    let c_strings = |all: &[OsString]| all.iter().map(c_string).collect::<Result<_>>();

    // Only a restored process has clock shifts.
    let is_restore = skeleton.clock_shifts.is_some();
    let spawn = Spawn {
        pid: skeleton.pid,
        // Execute the open file, through the path of its descriptor in `/proc`.
        path: c_string(procfs::path_of(&launch.executable))?,
        arguments: c_strings(&launch.arguments)?,
        environment: c_strings(&launch.environment)?,
        descriptors: duplicate_above_targets(&skeleton.descriptors)?,
        directory: skeleton.directory,
        umask: skeleton.umask,
        starts_group: true,
        has_fixed_layout: skeleton.has_fixed_layout,
        // A restore needs a capability to create threads with their former ids. In an unprivileged
        // user namespace, the child would otherwise lose it at `execve`.
        grants_capability: namespaces.is_unprivileged && is_restore,
    };
    start_traced(&spawn, skeleton.clock_shifts.unwrap_or_default())
}

/// Duplicates `descriptors`, each of which has a target number in a new child, to numbers above all
/// targets. The child can then move each into place without overwriting another.
fn duplicate_above_targets(descriptors: &[(i32, BorrowedFd<'_>)]) -> Result<Vec<(i32, OwnedFd)>> {
    let highest_target = descriptors.iter().map(|(target, _)| *target).max();
    let first_free = highest_target.map_or(0, |target| target + 1);
    let duplicate = |&(target, file): &(i32, BorrowedFd<'_>)| {
        let file = rustix::io::fcntl_dupfd_cloexec(file, first_free);
        Ok((target, file.context("pass a descriptor to the program")?))
    };
    descriptors.iter().map(duplicate).collect()
}

/// Creates the child that `spawn` describes, and attaches to it with ptrace. Returns its id, and a
/// pipe that the caller closes to let the child continue to `execve`.
///
/// The child's monotonic clock and boot clock are shifted by `clock_shifts` nanoseconds, so that
/// they do not jump for a restored job.
fn start_traced(spawn: &Spawn<'_>, clock_shifts: [i64; 2]) -> Result<(Pid, io::PipeWriter)> {
    let start = || {
        let has_own_namespaces = namespaces::is_isolated();
        if has_own_namespaces {
            // Create a time namespace even for zero shifts, so that a host on which a restore
            // would fail is noticed when the job starts.
            namespaces::shift_clocks(clock_shifts)?;
        } else {
            // Without namespaces, the tracer converts the times in the program's calls.
            super::translation::shift_clocks(clock_shifts);
        }
        spawn.start()
    };
    // Use a temporary thread, because on some kernels a thread that has created a time namespace
    // can no longer create threads.
    let started = std::thread::scope(|scope| scope.spawn(start).join());
    let started = started.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    let (pid, start_pipe) = started.context("create the program's process")?;
    ptrace::seize(pid).map_err(|error| {
        Error::Incompatible(format!(
            "cannot trace the program: {error}; set the sysctl kernel.yama.ptrace_scope to 2 or \
             less (lowering it from 3 requires a reboot), allow ptrace in the container, and do \
             not run Plurix under strace -f or a debugger"
        ))
    })?;
    Ok((pid, start_pipe))
}

/// Sets the resource limits of process `pid` to `limits`, which are indexed by resource number.
/// Each is capped at the companion's own hard limit, which it cannot raise.
///
/// Fails if that would shrink the stack, because the program may already depend on its size.
pub(crate) fn set_limits(pid: Pid, limits: &[Limit]) -> Result<()> {
    const ACTION: &str = "set the program's resource limits";
    let own_limits = sys::limits().context(ACTION)?;
    for ((resource, wanted), own) in (0..).zip(limits).zip(own_limits) {
        let limit = Limit {
            soft: wanted.soft.min(own.hard),
            hard: wanted.hard.min(own.hard),
        };
        if resource == libc::RLIMIT_STACK && limit.soft < wanted.soft {
            return Err(Error::Incompatible(format!(
                "the program was started with a larger stack than this host's hard limit of {} \
                 KiB; raise it with 'ulimit -Hs'",
                own.hard / 1024
            )));
        }
        sys::prlimit(pid, resource, Some(&limit)).context(ACTION)?;
    }
    Ok(())
}
