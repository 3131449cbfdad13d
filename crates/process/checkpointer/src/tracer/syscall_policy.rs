//! The entries of the [table of system calls](crate::arch::syscall_table).
//!
//! A [`Policy`] defines when a call stops for the tracer, and how the tracer then treats it. The
//! [seccomp filter](super::seccomp) is compiled from the first part, and the
//! [dispatch](super::dispatch) follows the second.

use libc::{AT_FDCWD, c_int};

/// What the tracer does with a system call that has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Treatment {
    /// The call has no lasting effect, or only effects that each checkpoint reads from the kernel.
    Passes,
    /// The tracer takes note of the call.
    Observed(Observed),
    /// The call changes a file, so the undo log records it first.
    Logged(Logged),
    /// The tracer changes the arguments or the result, which would otherwise reveal a restore.
    Translated(Translated),
    /// The call fails with `ENOSYS`, as on an older kernel, so that libraries use another one.
    Refused,
}

/// The reasons to observe a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Observed {
    /// It creates [kernel state](super::kernel_state) that `/proc` does not show.
    KernelState,
    /// It changes the thread's user ids, group ids or capabilities.
    Credentials,
    /// It changes the thread's namespaces, mounts, root directory or security label.
    Confinement,
    /// It starts to create a file system, which may be one that the job itself would serve.
    FileSystemContext,
    /// It sends the signal in the argument with this index.
    SendSignal { argument: usize },
    /// It reveals a signal without delivering it.
    InspectSignals,
    /// It creates a process that could not be traced, and so could make no filtered call.
    UntracedClone,
    /// It ends one thread.
    ThreadExit,
    /// It uses a futex with priority inheritance, whose word contains a thread id.
    PriorityFutex,
    /// It sets the action for SIGSEGV, which an emulated `cpuid` may have to put back.
    FaultAction,
    /// It registers the thread's area for restartable sequences.
    RestartableSequences,
    /// It takes a lock with `flock(2)`.
    FileLock,
    /// It adds an inotify watch, whose path `/proc` does not show.
    Watch,
    /// It can end a shared mapping, or lets the job pass descriptors to other processes.
    SharedDescription,
    /// It allocates memory in a profiled program, or may enlarge restored shared memory.
    Allocation,
    /// It accepts a connection, which may be the placeholder of one that a checkpoint has taken.
    Accept,
    /// It asks for the process at the other end of a socket.
    PeerCredentials,
    /// It may close, replace or reposition a descriptor that the fast path has pinned.
    PinnedDescriptor,
    /// It uses the 32-bit interface, whose calls have other numbers.
    ForeignAbi,
}

/// The ways in which a call changes a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Logged {
    /// It writes bytes from memory.
    Write,
    /// It writes bytes from another descriptor.
    Splice,
    /// It changes a name, a size or an attribute.
    Change,
    /// It binds a socket, which may create a name.
    Bind,
    /// It creates a shared mapping, through which the program may store.
    Map,
    /// It may make a shared mapping writable.
    Unprotect,
}

/// The parts of a call that are translated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Translated {
    /// Only the ids, deadlines and paths that a [`translation`](super::translation) covers.
    Identity,
    /// The path of a file that the dynamic loader looks for.
    Library,
    /// The target of `/proc/PID/exe`.
    ExecutableLink,
    /// The entries of a directory, and the position in it.
    Listing(DirentLayout),
    /// The inode number of a file that a restore has created again.
    InodeNumber,
    /// The CPU time, which must include the time before a restore.
    CpuTime,
    /// The name of the host on which the job has started.
    HostName,
    /// The CPUs of a thread, which include those of the job's other hosts.
    Affinity,
    /// The size of the memory, which includes that of the job's other hosts.
    MemorySize,
    /// The id of the parent process, if that is the companion.
    ParentId,
    /// The id of a session, which may be the companion's.
    SessionId,
    /// A signal frame that another CPU model has written.
    SignalFrame,
}

/// The structure in which a call returns directory entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DirentLayout {
    /// `struct linux_dirent`, whose type follows the name.
    Legacy,
    /// `struct linux_dirent64`.
    Modern,
}

/// A property of a process that is known when its filter is installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mode {
    /// Every process has this mode.
    Always,
    /// The job has been restored from a checkpoint.
    Restored,
    /// The threads may run on other hosts.
    Distributed,
    /// The job sees the CPUs or the memory of other hosts too.
    SharedResources,
    /// The program's allocations are recorded.
    Profiled,
    /// The job has a CPU level.
    MaskedCpu,
    /// The job has started on a host with another name.
    Moved,
    /// The host forbids the namespaces that a restore would use.
    WithoutNamespaces,
    /// The kernel does not report the threads' registrations of restartable sequences.
    HiddenRseq,
    /// The process has run on a CPU with another layout of its vector registers.
    MixedCpus,
    /// Some files have been created again, with other inode numbers.
    RenumberedFiles,
    /// A restore has re-created shared memory of which only the mapped part is known.
    CopiedSharedMemory,
    /// Some paths no longer lead to the files that the checkpoint knew.
    CheckedPaths,
    /// Some shared logs have lines about work that was rolled back.
    CheckedReads,
    /// The ids that the job sees differ from the kernel's.
    TranslatedIds,
    /// The monotonic clocks that the job sees differ from the kernel's.
    ShiftedClocks,
}

/// A test of a call. The first field is the index of an argument. Only its lower 32 bits are
/// compared, except by [`Above`](Self::Above).
#[derive(Debug, Clone, Copy)]
pub(crate) enum Test {
    HasAnyBit(u32, c_int),
    HasNoBit(u32, c_int),
    IsOneOf(u32, &'static [c_int]),
    IsNoneOf(u32, &'static [c_int]),
    Above(u32, u32),
    /// The argument is the effective user id of the job.
    IsOwnUser(u32),
    /// The argument is the effective group id of the job.
    IsOwnGroup(u32),
    /// The dynamic loader makes the call.
    IsFromLoader,
}

/// What the kernel does with a call that matches a [`Rule`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// It executes the call without a stop.
    Allow,
    /// It stops the thread for the call's [`Treatment`].
    Stop,
    /// It stops the thread, but the call needs nothing but a [`translation`](super::translation).
    Translate,
    /// It skips the call, which fails with this error number, or succeeds if that is zero.
    Fail(c_int),
}

/// Selects an action for the calls that pass all `tests` in a process that has `mode`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rule {
    pub(crate) mode: Mode,
    pub(crate) tests: &'static [Test],
    pub(crate) action: Action,
}

impl Rule {
    pub(crate) const fn new(mode: Mode, tests: &'static [Test], action: Action) -> Self {
        Self {
            mode,
            tests,
            action,
        }
    }
}

/// The indexes of the arguments that name a file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PathArguments {
    /// The directory in which a relative path starts, unless that is the working directory.
    pub(crate) directory: Option<usize>,
    pub(crate) path: usize,
}

impl PathArguments {
    /// Returns the descriptor of the directory among `arguments`, or `AT_FDCWD`.
    pub(crate) fn directory_in(&self, arguments: &[u64; 6]) -> c_int {
        match self.directory {
            Some(index) => arguments[index] as c_int,
            None => AT_FDCWD,
        }
    }
}

/// Where a call has the id of a thread, a process or a process group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Id {
    Argument(usize),
    Result,
    /// In its path, if that leads into `/proc`.
    InPath,
    /// In a place that depends on the other arguments.
    Varies,
}

/// The injected code whose own calls never stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exemption {
    /// The [stub](crate::arch::stub).
    Stub,
    /// The [handler](crate::arch::handler) of the fast path.
    Handler,
    /// The handler, unless the process has [`Mode::CheckedPaths`].
    HandlerUnlessPathsAreChecked,
}

/// How a system call is handled.
///
/// The filter applies the first of these that matches: the `exemption`, the `rules`, a stop for the
/// `paths` under [`Mode::CheckedPaths`], and the `translations`. Otherwise the call does not stop.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Policy {
    pub(crate) treatment: Treatment,
    pub(crate) exemption: Option<Exemption>,
    pub(crate) rules: &'static [Rule],
    pub(crate) paths: &'static [PathArguments],
    pub(crate) translations: &'static [Rule],
    pub(crate) ids: &'static [Id],
    /// Whether the [fast path](super::fast_path) can perform the call for the program.
    pub(crate) has_fast_path: bool,
}

impl Policy {
    /// A call that does not stop.
    pub(crate) const PASSES: Self = Self {
        treatment: Treatment::Passes,
        exemption: None,
        rules: &[],
        paths: &[],
        translations: &[],
        ids: &[],
        has_fast_path: false,
    };

    /// A call that fails with `ENOSYS`.
    pub(crate) const REFUSED: Self = Self {
        treatment: Treatment::Refused,
        rules: &[Rule::new(Mode::Always, &[], Action::Fail(libc::ENOSYS))],
        ..Self::PASSES
    };

    /// A call that stops only for a translation.
    pub(crate) const IDENTITY: Self = Self {
        treatment: Treatment::Translated(Translated::Identity),
        ..Self::PASSES
    };

    /// A call that always stops for `treatment`.
    pub(crate) const fn stops_for(treatment: Treatment) -> Self {
        const ALWAYS: &[Rule] = &[Rule::new(Mode::Always, &[], Action::Stop)];
        Self {
            treatment,
            rules: ALWAYS,
            ..Self::PASSES
        }
    }

    /// Returns whether the dynamic loader looks for its libraries with this call.
    pub(crate) fn is_library_lookup(&self) -> bool {
        let mut tests = self.rules.iter().flat_map(|rule| rule.tests);
        tests.any(|test| matches!(test, Test::IsFromLoader))
    }

    /// Replaces the rules, so that the call stops only if one of these selects it.
    pub(crate) const fn when(self, rules: &'static [Rule]) -> Self {
        Self { rules, ..self }
    }

    pub(crate) const fn paths(self, paths: &'static [PathArguments]) -> Self {
        Self { paths, ..self }
    }

    /// Names the call's ids, for which it stops whenever ids are translated.
    pub(crate) const fn ids(self, ids: &'static [Id]) -> Self {
        const FOR_IDS: &[Rule] = &[Rule::new(Mode::TranslatedIds, &[], Action::Translate)];
        Self {
            ids,
            translations: FOR_IDS,
            ..self
        }
    }

    /// Replaces the rules that select a call for its translation.
    pub(crate) const fn translated_when(self, translations: &'static [Rule]) -> Self {
        Self {
            translations,
            ..self
        }
    }

    pub(crate) const fn exempt(self, exemption: Exemption) -> Self {
        Self {
            exemption: Some(exemption),
            ..self
        }
    }

    pub(crate) const fn fast_path(self) -> Self {
        Self {
            has_fast_path: true,
            ..self.exempt(Exemption::Handler)
        }
    }
}
