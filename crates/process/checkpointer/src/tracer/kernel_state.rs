//! Follows the system calls that create kernel state which `/proc` does not show, or which is too
//! expensive to query for every program.
//!
//! Each successful call has no lasting effect, is recorded for the checkpoint, or is an *obstacle*
//! that prevents checkpoints while its effect lasts. An unknown option is an obstacle.
//!
//! The tracer's seccomp filter selects the calls that get here, often by their arguments. Harmless
//! uses of a call, such as `madvise` with a mere performance hint, are therefore never seen.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt;

use libc::*;
use serde::{Deserialize, Serialize};

use super::{Tasks, Tracee};
use crate::error::{Context as _, NAMESPACE_REMEDY, Result, unsupported};
use crate::image::{Setting, system_v};
use crate::memory::whole_pages;
use crate::sys::ptrace::Syscall;
use crate::sys::{self, Pid, abi};
use crate::{RangeSet, arch, container, procfs};

/// The flags of `mmap(2)` that are observed.
pub(crate) const MAP_FLAGS: c_int = MAP_LOCKED | MAP_GROWSDOWN | abi::MAP_DROPPABLE;

/// What the program's system calls have revealed. It is part of each checkpoint.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Observed {
    pub(crate) memory: ObservedMemory,
    /// The settings that any thread has changed. All others are inherited from the host.
    pub(crate) settings: BTreeSet<Setting>,
    /// Whether an eventfd may be a semaphore.
    pub(crate) has_semaphores: bool,
    /// The argument of `PR_SET_PTRACER`, with which MPI ranks let others access their memory.
    pub(crate) permitted_tracer: Option<u64>,
    /// Whether the process has asked for a SIGKILL when its parent exits.
    pub(super) dies_with_parent: bool,
    /// Whether the program has limited its CPU time, after which the kernel sends SIGKILL.
    pub(super) has_cpu_limit: bool,
    has_set_credentials: bool,
    /// The credentials that the program was started or restored with.
    #[serde(skip)]
    pub(super) credentials: Credentials,
    #[serde(skip)]
    unrestorable_objects: BTreeSet<Object>,
}

/// The part of [`Observed`] that `execve(2)` resets.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ObservedMemory {
    /// Whether a mapping may have flags that are more than performance hints.
    pub(crate) has_flags: bool,
    /// Whether a mapping may have a NUMA policy.
    pub(crate) has_policies: bool,
    /// The addresses at which guard regions have been installed.
    pub(crate) guards: RangeSet,
    /// The allocated protection keys.
    pub(crate) keys: BTreeSet<u64>,
    /// The registration commands of `membarrier(2)`.
    pub(crate) barriers: BTreeSet<u64>,
    /// The flags of the `mlockall(2)` that is in effect.
    pub(crate) lock_flags: c_int,
    /// Whether a futex with priority inheritance has been used. It is set only without namespaces.
    pub(super) inherits_priority: bool,
}

/// A kernel object that cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Object {
    SystemV {
        /// The name of the file in `/proc/sysvipc` that lists the object.
        table: &'static str,
        description: &'static str,
        id: u64,
    },
    MessageQueue(OsString),
    Key(u64),
    /// A directory with `F_NOTIFY`.
    Watch {
        descriptor: c_int,
        inode: Option<u64>,
    },
}

/// Whether the effect of a system call could be noted at the call's entry.
#[derive(Debug, PartialEq, Eq)]
enum Effect {
    Noted,
    DependsOnResult,
}

fn inode_of(pid: Pid, descriptor: c_int) -> Option<u64> {
    let metadata = fs::metadata(format!("/proc/{pid}/fd/{descriptor}"));
    Some(metadata.ok()?.ino())
}

/// Returns whether the table in the file at `path` is unreadable, or has a row whose columns match.
fn may_have_row(path: &str, is_match: impl Fn(&[&str]) -> bool) -> bool {
    let Ok(table) = fs::read_to_string(path) else {
        return true;
    };
    table
        .lines()
        .any(|row| is_match(&Vec::from_iter(row.split_whitespace())))
}

impl Object {
    /// Describes this kernel object, which cannot be restored, for the message that explains why
    /// checkpoints are refused. The text continues a sentence that starts with "the program".
    fn describe(&self) -> String {
        match self {
            Self::SystemV {
                description, id, ..
            } => format!("uses the System V {description} {id}"),
            Self::Key(id) => format!("has key {id:08x} in a kernel keyring"),
            Self::MessageQueue(name) => {
                format!("has created the POSIX message queue /{}", name.display())
            }
            Self::Watch { .. } => "watches a directory with F_NOTIFY".to_owned(),
        }
    }

    /// Returns whether this kernel object, which process `pid` has created and which prevents
    /// checkpoints, may still exist. If that cannot be determined, the answer is `true`.
    fn may_exist(&self, pid: Pid) -> bool {
        match self {
            Self::SystemV { table, id, .. } => may_have_row(
                &format!("/proc/sysvipc/{table}"),
                |row| matches!(row, [_key, listed, ..] if listed.parse() == Ok(*id)),
            ),
            Self::Key(id) => {
                let id = format!("{id:08x}");
                // In `/proc/keys`, these flags mark a revoked, a dead and an invalidated key.
                let is_valid = |flags: &str| !flags.contains(['R', 'D', 'i']);
                may_have_row(
                    "/proc/keys",
                    |row| matches!(row, [listed, flags, ..] if *listed == id && is_valid(flags)),
                )
            }
            // The tracer removes a queue from its records when it sees `mq_unlink`.
            Self::MessageQueue(_) => true,
            // The watch ends when its descriptor is closed, or is reused for another file.
            Self::Watch { descriptor, inode } => inode_of(pid, *descriptor) == *inode,
        }
    }
}

impl ObservedMemory {
    /// Adds the state that the process has `inherited` from its creator.
    pub(super) fn add_inherited(&mut self, inherited: Self) {
        self.has_flags |= inherited.has_flags;
        self.has_policies |= inherited.has_policies;
        self.guards.extend(inherited.guards.iter());
        self.keys.extend(inherited.keys);
        self.barriers.extend(inherited.barriers);
        self.inherits_priority |= inherited.inherits_priority;
    }
}

impl Observed {
    /// Adds the state that the process has `inherited` from its creator, except for `memory`.
    pub(super) fn add_inherited(&mut self, inherited: &Self) {
        self.settings.append(&mut inherited.settings.clone());
        self.has_semaphores |= inherited.has_semaphores;
        self.has_cpu_limit |= inherited.has_cpu_limit;
        self.has_set_credentials |= inherited.has_set_credentials;
        self.credentials.clone_from(&inherited.credentials);
        let objects = inherited.unrestorable_objects.iter().cloned();
        self.unrestorable_objects.extend(objects);
    }

    /// Notes the flags of `call`, if it creates a mapping.
    pub(super) fn note_map_flags(&mut self, call: &Syscall) {
        if call.number == SYS_mmap && call.arguments[3] as c_int & MAP_FLAGS != 0 {
            self.memory.has_flags = true;
        }
    }

    /// Makes each checkpoint compare the credentials with the original ones.
    pub(super) fn note_changed_credentials(&mut self) {
        self.has_set_credentials = true;
    }

    /// Notes which kinds of kernel state a system `call` that is about to start may change, so that
    /// checkpoints query only the state that the program has used.
    ///
    /// Returns `true` if the effect depends on the call's result, in which case the caller must
    /// pass a successful result to `on_return`.
    pub(super) fn on_entry(&mut self, call: &Syscall) -> bool {
        self.note_requested_kill(call);
        self.note_from_arguments(call) == Effect::DependsOnResult
    }

    /// Notes if an observed `call` asks the kernel to kill its process later, which is then no
    /// failure. The seccomp filter selects the limit calls only for `RLIMIT_CPU`.
    fn note_requested_kill(&mut self, call: &Syscall) {
        match (call.number, call.arguments) {
            (SYS_prctl, [option, signal, ..]) if option as c_int == PR_SET_PDEATHSIG => {
                self.dies_with_parent |= signal as c_int == SIGKILL;
            }
            (SYS_setrlimit, _) => self.has_cpu_limit = true,
            // Without a new limit, the call is only a query.
            (SYS_prlimit64, [_, _, new_limit, ..]) if new_limit != 0 => self.has_cpu_limit = true,
            _ => {}
        }
    }

    /// Notes the state that `call` may change, if its arguments show that. Most notes only make
    /// checkpoints read the current state from the kernel, so they are harmless if the call fails.
    fn note_from_arguments(&mut self, call: &Syscall) -> Effect {
        // A setting is, for example, the scheduling policy.
        if let Some(setting) = Setting::changed_by(call) {
            self.settings.insert(setting);
            return Effect::Noted;
        }
        match (call.number, call.arguments) {
            (SYS_madvise, [address, length, advice, ..])
                if advice as c_int == abi::MADV_GUARD_INSTALL =>
            {
                let guard = whole_pages(address..address.saturating_add(length));
                self.memory.guards.insert(guard);
            }
            // These may set flags of a mapping, such as `MADV_DONTFORK`, that a restore must keep.
            (SYS_madvise | SYS_process_madvise | SYS_mlock | SYS_mlock2 | SYS_mseal, _) => {
                self.memory.has_flags = true;
            }
            (SYS_prctl, [option, tracer, ..]) if option as c_int == PR_SET_PTRACER => {
                self.permitted_tracer = Some(tracer);
            }
            (SYS_prctl, [option, ..])
                if matches!(option as c_int, PR_CAPBSET_DROP | PR_CAP_AMBIENT) =>
            {
                self.note_changed_credentials();
            }
            // The seccomp filter selects this call only with `EFD_SEMAPHORE`.
            (SYS_eventfd2, _) => self.has_semaphores = true,
            (SYS_mbind, _) => self.memory.has_policies = true,
            // A checkpoint lists all objects of the job's own IPC namespace, so none needs a note.
            (SYS_semget | SYS_msgget | SYS_shmget | SYS_shmat, _)
                if system_v::ownership::has_own_namespace() => {}
            _ => return Effect::DependsOnResult,
        }
        Effect::Noted
    }

    /// Records the lasting effect of a system `call` that has succeeded with `result`.
    ///
    /// If the call has created an *obstacle*, which is state that cannot be restored, the affected
    /// threads in `tasks` are marked, so that checkpoints are refused while those threads exist.
    /// Otherwise, `self` records the memory setting or the kernel object that the call has changed.
    pub(super) fn on_return(
        &mut self,
        tasks: &mut Tasks,
        tracee: Tracee,
        call: &Syscall,
        result: u64,
    ) {
        let Some(obstacle) = Obstacle::created_by(call) else {
            return self.record_effect(tracee, call, result);
        };
        for tid in tasks.threads(tracee.pid) {
            if obstacle.affects_all_threads || tid == tracee.tid {
                tasks.get(tid).obstacle = Some(obstacle.text.clone());
            }
        }
    }

    /// Fails with `Error::Unsupported` while process `pid` uses a kernel object that cannot be
    /// restored, so that no checkpoint is taken.
    pub(super) fn check_objects(&self, pid: Pid) -> Result<()> {
        // A priority-inheritance mutex contains its owner's thread id. Only a PID namespace lets a
        // restore give the thread that id again.
        if self.memory.inherits_priority && !sys::namespaces::are_permitted() {
            let text = format!("uses a priority-inheritance mutex{NAMESPACE_REMEDY}");
            return unsupported(text);
        }
        match self
            .unrestorable_objects
            .iter()
            .find(|object| object.may_exist(pid))
        {
            Some(object) => unsupported(object.describe()),
            None => Ok(()),
        }
    }

    /// Forgets the unrestorable objects of the paused process `pid` that no longer exist, so that
    /// `check_objects` does not look for them again.
    pub(super) fn forget_deleted_objects(&mut self, pid: Pid) {
        self.unrestorable_objects
            .retain(|object| object.may_exist(pid));
    }

    /// Fails with `Error::Unsupported` if a restore could not reproduce the paused `threads` of
    /// process `pid`. Restored threads all have the job's original user and groups, and share
    /// one descriptor table and one working directory.
    pub(super) fn check_threads(&self, pid: Pid, threads: &[Pid]) -> Result<()> {
        for &tid in threads {
            // Read the thread's credentials only if the program has made a call that changes them.
            if self.has_set_credentials && !self.credentials.can_restore(tid)? {
                return unsupported("has changed its user id, groups or capabilities");
            }
            // Compare the thread with the main thread, whose id is `pid`.
            for (kind, name) in [
                (abi::KCMP_FILES, "descriptor table"),
                (abi::KCMP_FS, "working directory"),
            ] {
                let is_shared = super::old_kernels::threads_share(pid, tid, kind)
                    .context("compare two threads")?;
                if !is_shared {
                    return unsupported(format!("has a thread with its own {name}"));
                }
            }
        }
        Ok(())
    }

    /// Records the effect of a successful system `call`: a setting of the memory, which checkpoints
    /// then save, or the creation or removal of a kernel object that prevents checkpoints.
    fn record_effect(&mut self, tracee: Tracee, call: &Syscall, result: u64) {
        let memory = &mut self.memory;
        match (call.number, call.arguments) {
            (SYS_mlockall, [flags, ..]) => {
                memory.has_flags = true;
                memory.lock_flags = flags as c_int;
            }
            (SYS_munlockall, _) => memory.lock_flags = 0,
            (SYS_membarrier, [command, ..]) => _ = memory.barriers.insert(command),
            (SYS_pkey_alloc, _) => {
                memory.has_flags = true;
                memory.keys.insert(result);
            }
            (SYS_pkey_free, [key, ..]) => _ = memory.keys.remove(&key),
            _ => self.update_unrestorable_objects(tracee, call, result),
        }
    }

    /// Tracks the kernel objects that a restore could not re-create, and that therefore prevent
    /// checkpoints while they exist. Adds or removes the one that `call` has created or deleted.
    fn update_unrestorable_objects(&mut self, tracee: Tracee, call: &Syscall, result: u64) {
        // Checkpoints save the System V objects that the job owns, such as those it has created.
        let is_owned_by_job = system_v::ownership::claim_result(call, result as c_int);
        if is_owned_by_job {
            return;
        }
        let queue_named_at = |address: u64| {
            let name = tracee.read_path(address).unwrap_or_default();
            Object::MessageQueue(name.into())
        };
        // The calls that create a System V object or a key return its id.
        let ipc_object = |table, description| Object::SystemV {
            table,
            description,
            id: result,
        };
        let objects = &mut self.unrestorable_objects;
        match (call.number, call.arguments) {
            (SYS_semget, _) => _ = objects.insert(ipc_object("sem", "semaphore set")),
            (SYS_msgget, _) => _ = objects.insert(ipc_object("msg", "message queue")),
            (SYS_shmget, _) => _ = objects.insert(ipc_object("shm", "shared memory segment")),
            // The only `keyctl` that gets here is `KEYCTL_JOIN_SESSION_KEYRING`.
            (SYS_add_key | SYS_keyctl, _) => _ = objects.insert(Object::Key(result)),
            (SYS_mq_open, [name, flags, ..]) if flags as c_int & O_CREAT != 0 => {
                objects.insert(queue_named_at(name));
            }
            (SYS_mq_unlink, [name, ..]) => _ = objects.remove(&queue_named_at(name)),
            // The only command that gets here is `F_NOTIFY`. An empty set of events ends the watch.
            (SYS_fcntl, [descriptor, _, events, ..]) => {
                let descriptor = descriptor as c_int;
                let inode = inode_of(tracee.pid, descriptor);
                let watch = Object::Watch { descriptor, inode };
                if events as c_int == 0 {
                    objects.remove(&watch);
                } else {
                    objects.insert(watch);
                }
            }
            _ => {}
        }
    }
}

/// Returns whether `call` may install a seccomp filter.
pub(super) fn adds_seccomp_filter(call: &Syscall) -> bool {
    match (call.number, call.arguments) {
        // libseccomp probes the kernel with invalid flags and with null filters.
        (SYS_seccomp, [mode, flags, filter, ..]) => match mode as c_uint {
            SECCOMP_SET_MODE_STRICT => flags == 0,
            SECCOMP_SET_MODE_FILTER => filter != 0,
            _ => false,
        },
        (SYS_prctl, [option, ..]) => option as c_int == PR_SET_SECCOMP,
        _ => false,
    }
}

/// State of a thread that cannot be restored.
#[derive(Debug)]
pub(crate) struct Obstacle {
    /// A description that follows "the program".
    text: String,
    affects_all_threads: bool,
}

impl Obstacle {
    pub(crate) fn of_thread(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            affects_all_threads: false,
        }
    }

    pub(crate) fn of_process(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            affects_all_threads: true,
        }
    }

    /// Returns the obstacle that `call` creates if it succeeds: state of the calling thread, or of
    /// its whole process, that cannot be restored and therefore prevents checkpoints.
    fn created_by(call: &Syscall) -> Option<Self> {
        const FILTER: &str = "has installed its own seccomp filter";
        const LANDLOCK: &str = "has restricted itself with Landlock";
        /// The flags of `unshare(2)` that enter no namespace. They are no obstacle in themselves,
        /// because each checkpoint examines the state that they affect.
        const NON_NAMESPACE_FLAGS: c_int = CLONE_FILES | CLONE_FS | CLONE_SYSVSEM;
        // The second argument holds the flags of `seccomp` and of `landlock_restrict_self`.
        let [first_argument, flags, ..] = call.arguments;
        Some(match (call.number, first_argument as c_int) {
            // Operations above `SECCOMP_SET_MODE_FILTER` are only queries.
            (SYS_seccomp, mode) if mode as c_uint > SECCOMP_SET_MODE_FILTER => return None,
            (SYS_seccomp, _) if flags & SECCOMP_FILTER_FLAG_TSYNC != 0 => Self::of_process(FILTER),
            (SYS_seccomp, _) | (SYS_prctl, PR_SET_SECCOMP) => Self::of_thread(FILTER),
            // Any other option that gets here is unsupported. The seccomp filter does not select
            // the harmless options, and `on_entry` has dealt with those that checkpoints save.
            (SYS_prctl, option) => Self::of_process(format!("has used prctl option {option}")),
            // A flag may extend the restriction to all threads.
            (SYS_landlock_restrict_self, _) if flags as c_int != 0 => Self::of_process(LANDLOCK),
            (SYS_landlock_restrict_self, _) => Self::of_thread(LANDLOCK),
            (abi::SYS_lsm_set_self_attr, _) => Self::of_thread("has changed its security label"),
            (SYS_unshare, parts) if parts & !NON_NAMESPACE_FLAGS == 0 => return None,
            (SYS_unshare | SYS_setns, _) => Self::of_thread("has entered another namespace"),
            (SYS_chroot | SYS_pivot_root, _) => Self::of_process("has changed its root directory"),
            (SYS_mount | SYS_umount2 | SYS_move_mount | SYS_mount_setattr, _) => {
                Self::of_process("has changed its mounts")
            }
            // Shared memory without a descriptor is read through its mappings, which may now lack
            // some of its pages.
            (SYS_remap_file_pages, _) => Self::of_process("has used remap_file_pages"),
            // The rest is no obstacle, except for some calls of this architecture, such as `iopl`.
            _ => return arch::obstacle(call),
        })
    }
}

/// The lines of `/proc/TID/status` that describe a thread's rights.
#[derive(Debug, Clone, Default)]
pub(super) struct Credentials {
    ids: String,
    capabilities: String,
}

impl Credentials {
    pub(super) fn of(tid: Pid) -> Result<Self> {
        let status = procfs::read_text(tid, "status")?;
        let lines_of = |names: &[&str]| {
            let has_name = |line: &&str| names.iter().any(|name| line.starts_with(name));
            status.lines().filter(has_name).collect()
        };
        Ok(Self {
            ids: lines_of(&["Uid", "Gid", "Groups"]),
            capabilities: lines_of(&["Cap"]),
        })
    }

    /// Returns whether a restore that starts with these credentials reproduces those of thread
    /// `tid`. Capabilities are saved only in a container.
    fn can_restore(&self, tid: Pid) -> Result<bool> {
        let current = Self::of(tid)?;
        Ok(current.ids == self.ids
            && (current.capabilities == self.capabilities || container::is_contained(tid)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Eq)]
    enum Class {
        NotedAtEntry,
        AwaitsResult,
        ThreadObstacle,
        ProcessObstacle,
    }

    fn call(number: c_long, [first, second, third]: [c_int; 3]) -> Syscall {
        Syscall::new(number, [first, second, third, 0, 0, 0].map(|it| it as u64))
    }

    fn classify(call: &Syscall) -> Class {
        let needs_result = Observed::default().on_entry(call);
        if !needs_result {
            return Class::NotedAtEntry;
        }
        match Obstacle::created_by(call) {
            None => Class::AwaitsResult,
            Some(obstacle) if obstacle.affects_all_threads => Class::ProcessObstacle,
            Some(_) => Class::ThreadObstacle,
        }
    }

    #[test]
    fn calls_are_classified_by_the_state_that_they_create() {
        use Class::*;
        let filter = SECCOMP_SET_MODE_FILTER as c_int;
        let query = SECCOMP_GET_ACTION_AVAIL as c_int;
        let all_threads = SECCOMP_FILTER_FLAG_TSYNC as c_int;
        let unknown_option = 9999;
        for (number, arguments, expected) in [
            (SYS_sched_setscheduler, [0; 3], NotedAtEntry),
            (SYS_madvise, [0, 1, MADV_DONTFORK], NotedAtEntry),
            (SYS_mbind, [0; 3], NotedAtEntry),
            (SYS_eventfd2, [0, EFD_SEMAPHORE, 0], NotedAtEntry),
            (SYS_prctl, [PR_SET_PTRACER, 1, 0], NotedAtEntry),
            (SYS_prctl, [PR_CAPBSET_DROP, 0, 0], NotedAtEntry),
            (SYS_mlockall, [MCL_FUTURE, 0, 0], AwaitsResult),
            (SYS_pkey_alloc, [0; 3], AwaitsResult),
            (SYS_add_key, [0; 3], AwaitsResult),
            (SYS_seccomp, [query, 0, 0], AwaitsResult),
            (SYS_unshare, [CLONE_FILES | CLONE_FS, 0, 0], AwaitsResult),
            (SYS_seccomp, [filter, 0, 0], ThreadObstacle),
            (SYS_prctl, [PR_SET_SECCOMP, 0, 0], ThreadObstacle),
            (SYS_landlock_restrict_self, [3, 0, 0], ThreadObstacle),
            (SYS_unshare, [CLONE_FS | CLONE_NEWNS, 0, 0], ThreadObstacle),
            (SYS_setns, [0; 3], ThreadObstacle),
            (SYS_seccomp, [filter, all_threads, 0], ProcessObstacle),
            (SYS_prctl, [unknown_option, 0, 0], ProcessObstacle),
            (SYS_landlock_restrict_self, [3, 1, 0], ProcessObstacle),
            (SYS_chroot, [0; 3], ProcessObstacle),
            (SYS_mount, [0; 3], ProcessObstacle),
        ] {
            let call = call(number, arguments);
            assert_eq!(classify(&call), expected, "{call:?}");
        }
    }

    #[test]
    fn a_kill_is_requested_by_a_death_signal_or_a_new_cpu_limit() {
        let cpu = RLIMIT_CPU as c_int;
        for (number, arguments, expected) in [
            (SYS_prctl, [PR_SET_PDEATHSIG, SIGKILL, 0], true),
            (SYS_prctl, [PR_SET_PDEATHSIG, SIGTERM, 0], false),
            (SYS_setrlimit, [cpu, 100, 0], true),
            (SYS_prlimit64, [0, cpu, 100], true),
            (SYS_prlimit64, [0, cpu, 0], false),
        ] {
            let call = call(number, arguments);
            let mut observed = Observed::default();
            observed.note_requested_kill(&call);
            let is_requested = observed.dies_with_parent || observed.has_cpu_limit;
            assert_eq!(is_requested, expected, "{call:?}");
        }
    }
}
