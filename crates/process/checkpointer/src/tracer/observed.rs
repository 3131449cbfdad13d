//! Follows the system calls that create kernel state which `/proc` does not show, or which is too
//! expensive to query for every program.
//!
//! Each successful call has no lasting effect, is recorded for the checkpoint, or is an *obstacle*
//! that prevents checkpoints while its effect lasts. An unknown option is an obstacle.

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
use crate::{RangeSet, procfs};

/// Calls that are observed with any arguments.
#[rustfmt::skip]
pub(super) const CALLS: &[c_long] = &[
    SYS_mlock, SYS_mlock2, SYS_mlockall, SYS_munlockall, SYS_mseal, SYS_process_madvise, SYS_mbind,
    SYS_set_mempolicy, SYS_pkey_alloc, SYS_pkey_free, SYS_personality, SYS_ioprio_set,
    SYS_sched_setattr, SYS_sched_setscheduler, SYS_sched_setparam, SYS_seccomp,
    SYS_landlock_restrict_self, abi::SYS_lsm_set_self_attr, SYS_unshare, SYS_setns, SYS_chroot,
    SYS_pivot_root, SYS_mount, SYS_umount2, SYS_move_mount, SYS_mount_setattr, SYS_modify_ldt,
    SYS_iopl, SYS_ioperm, SYS_setuid, SYS_setgid, SYS_setreuid, SYS_setregid, SYS_setresuid,
    SYS_setresgid, SYS_setfsuid, SYS_setfsgid, SYS_setgroups, SYS_capset, SYS_semget, SYS_msgget,
    SYS_shmget, SYS_shmat, SYS_mq_open, SYS_mq_unlink, SYS_add_key,
];

/// Calls that are observed if the argument at an index has one of some values.
#[rustfmt::skip]
pub(super) const CALLS_WITH: &[(c_long, u32, &[c_int])] = &[
    (SYS_madvise, 2, &[MADV_DONTFORK, MADV_WIPEONFORK, abi::MADV_GUARD_INSTALL]),
    (SYS_setrlimit, 0, &[RLIMIT_CPU as c_int]),
    (SYS_prlimit64, 1, &[RLIMIT_CPU as c_int]),
    (SYS_fcntl, 1, &[F_NOTIFY]),
    (SYS_keyctl, 0, &[KEYCTL_JOIN_SESSION_KEYRING as c_int]),
    (SYS_membarrier, 0, &[
        MEMBARRIER_CMD_REGISTER_GLOBAL_EXPEDITED, MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED,
        MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED_SYNC_CORE,
        MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED_RSEQ,
    ]),
];

/// Calls that are observed unless their first argument is a query, an option that every checkpoint
/// captures, or an option that matters only to profilers and debuggers.
#[rustfmt::skip]
pub(super) const CALLS_EXCEPT: &[(c_long, &[c_int])] = &[
    (SYS_prctl, &[
        PR_GET_NAME, PR_SET_NAME, PR_GET_TID_ADDRESS, PR_SET_VMA, PR_SET_MM, PR_GET_DUMPABLE,
        PR_SET_DUMPABLE, PR_GET_NO_NEW_PRIVS, PR_SET_NO_NEW_PRIVS, PR_GET_PDEATHSIG,
        PR_GET_KEEPCAPS, PR_GET_TIMING, PR_SET_TIMING, PR_GET_SECCOMP, PR_CAPBSET_READ, PR_GET_TSC,
        PR_GET_SECUREBITS, PR_GET_TIMERSLACK, PR_MCE_KILL_GET, PR_GET_CHILD_SUBREAPER,
        PR_GET_THP_DISABLE, PR_GET_SPECULATION_CTRL, abi::PR_GET_MDWE, abi::PR_GET_MEMORY_MERGE,
        abi::PR_GET_AUXV, abi::PR_FUTEX_HASH, PR_TASK_PERF_EVENTS_DISABLE,
        PR_TASK_PERF_EVENTS_ENABLE,
    ]),
    (SYS_arch_prctl, &[
        0x1001, 0x1002, 0x1003, 0x1004, // ARCH_{SET,GET}_{FS,GS}
        0x1011,                         // ARCH_GET_CPUID
        0x1021, 0x1022, 0x1023, 0x1024, // ARCH_GET_XCOMP_*, ARCH_REQ_XCOMP_PERM
        0x4001, 0x4003,                 // ARCH_GET_UNTAG_MASK, ARCH_GET_MAX_TAG_BITS
        0x5002, 0x5003, 0x5005,         // ARCH_SHSTK_{DISABLE,LOCK,STATUS}
    ]),
];

/// The flags of `mmap(2)` that are observed.
pub(super) const MAP_FLAGS: c_int = MAP_LOCKED | MAP_GROWSDOWN | abi::MAP_DROPPABLE;

/// Returns whether the seccomp filter selects some calls with this number for observation.
pub(super) fn is_observed(number: c_long) -> bool {
    CALLS.contains(&number)
        || number == SYS_eventfd2
        || CALLS_WITH.iter().any(|it| it.0 == number)
        || CALLS_EXCEPT.iter().any(|it| it.0 == number)
}

/// Returns whether an observed call can change what its thread may do to files.
pub(super) fn changes_rights(number: c_long) -> bool {
    matches!(
        number,
        SYS_setuid
            ..=SYS_capset
                | SYS_unshare
                | SYS_setns
                | SYS_chroot
                | SYS_pivot_root
                | SYS_mount
                | SYS_move_mount
                | abi::SYS_lsm_set_self_attr
    )
}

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
    /// Whether the program has asked for a SIGKILL when its parent exits or its CPU time is up.
    pub(super) has_requested_kill: bool,
    has_set_credentials: bool,
    /// The [`credentials`] that the program was started or restored with.
    #[serde(skip)]
    pub(super) credentials: String,
    #[serde(skip)]
    objects: BTreeSet<Object>,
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
    /// The name of a file in `/proc/sysvipc`, a description, and the id.
    SystemV(&'static str, &'static str, u64),
    MessageQueue(OsString),
    Key(u64),
    /// The descriptor and the inode of a directory with `F_NOTIFY`.
    Watch(c_int, Option<u64>),
}

fn inode(pid: Pid, descriptor: c_int) -> Option<u64> {
    let metadata = fs::metadata(format!("/proc/{pid}/fd/{descriptor}"));
    Some(metadata.ok()?.ino())
}

impl Object {
    /// Describes the object, phrased to follow "the program", unless it no longer exists.
    fn describe(&self, pid: Pid) -> Option<String> {
        let has_row = |path: &str, is_match: &dyn Fn(&[&str]) -> bool| {
            let is_match = |row: &str| is_match(&Vec::from_iter(row.split_whitespace()));
            fs::read_to_string(path).map_or(true, |it| it.lines().any(is_match))
        };
        match self {
            Self::SystemV(file, name, id) => {
                let is_match = |row: &[&str]| matches!(row, [_, it, ..] if it.parse() == Ok(*id));
                has_row(&format!("/proc/sysvipc/{file}"), &is_match)
                    .then(|| format!("uses the System V {name} {id}"))
            }
            Self::Key(id) => {
                let id = format!("{id:08x}");
                // The flags mean revoked, dead and invalidated.
                let is_match = |row: &[&str]| matches!(row, [it, flags, ..] if *it == id && !flags.contains(['R', 'D', 'i']));
                has_row("/proc/keys", &is_match)
                    .then(|| format!("has key {id} in a kernel keyring"))
            }
            Self::MessageQueue(name) => Some(format!(
                "has created the POSIX message queue /{}",
                name.display()
            )),
            Self::Watch(number, watched) => (inode(pid, *number) == *watched)
                .then(|| "watches a directory with F_NOTIFY".to_owned()),
        }
    }
}

impl Observed {
    /// Notes what a checkpoint must query because of `call`. Returns whether its result matters.
    pub(super) fn on_entry(&mut self, call: &Syscall) -> bool {
        let [first, second, third, ..] = call.arguments;
        self.has_requested_kill |= match call.number {
            SYS_prctl => [first, second].map(|it| it as c_int) == [PR_SET_PDEATHSIG, SIGKILL],
            number => number == SYS_setrlimit || (number == SYS_prlimit64 && third != 0),
        };
        if let Some(setting) = Setting::changed_by(call) {
            self.settings.insert(setting);
            return false;
        }
        match call.number {
            SYS_madvise if third as c_int == abi::MADV_GUARD_INSTALL => {
                let guard = whole_pages(first..first.saturating_add(second));
                self.memory.guards.insert(guard);
            }
            SYS_madvise | SYS_process_madvise | SYS_mlock | SYS_mlock2 | SYS_mseal => {
                self.memory.has_flags = true;
            }
            SYS_prctl if first as c_int == PR_SET_PTRACER => self.permitted_tracer = Some(second),
            SYS_eventfd2 => self.has_semaphores = true,
            SYS_mbind => self.memory.has_policies = true,
            SYS_semget | SYS_msgget | SYS_shmget | SYS_shmat if system_v::is_isolated() => {}
            SYS_setuid..=SYS_capset => self.has_set_credentials = true,
            SYS_prctl if matches!(first as c_int, PR_CAPBSET_DROP | PR_CAP_AMBIENT) => {
                self.has_set_credentials = true;
            }
            _ => return true,
        }
        false
    }

    /// Handles an observed call that has succeeded.
    pub(super) fn on_return(
        &mut self,
        tasks: &mut Tasks,
        tracee: Tracee,
        call: &Syscall,
        result: u64,
    ) {
        let Some((text, is_shared)) = obstacle(call) else {
            return self.on_success(tracee, call, result);
        };
        let threads = tasks.threads(tracee.pid).into_iter();
        for tid in threads.filter(|it| is_shared || *it == tracee.tid) {
            tasks.get(tid).obstacle = Some(text.clone());
        }
    }

    /// Fails while process `pid` has a kernel object that cannot be restored.
    pub(super) fn check_objects(&self, pid: Pid) -> Result<()> {
        if self.memory.inherits_priority && !sys::namespaces::is_isolated() {
            let text = format!("uses a priority-inheritance mutex{NAMESPACE_REMEDY}");
            return unsupported(text);
        }
        let existing = self.objects.iter().find_map(|it| it.describe(pid));
        existing.map_or(Ok(()), unsupported)
    }

    /// Checks that the paused `threads` of process `pid` share what restored threads would share.
    pub(super) fn check_threads(&mut self, pid: Pid, threads: &[Pid]) -> Result<()> {
        self.objects.retain(|it| it.describe(pid).is_some());
        for &tid in threads {
            if self.has_set_credentials && credentials(tid)? != self.credentials {
                return unsupported("has changed its user id, groups or capabilities");
            }
            for (kind, name) in [
                (abi::KCMP_FILES, "descriptor table"),
                (abi::KCMP_FS, "working directory"),
            ] {
                if !super::is_shared([pid, tid], kind, [0; 2]).context("compare two threads")? {
                    return unsupported(format!("has a thread with its own {name}"));
                }
            }
        }
        Ok(())
    }

    /// Records the effect of a successful call, unless that is an [`obstacle`] of threads.
    fn on_success(&mut self, tracee: Tracee, call: &Syscall, result: u64) {
        let ([first, second, third, ..], memory) = (call.arguments, &mut self.memory);
        let queue = || Object::MessageQueue(tracee.read_path(first).unwrap_or_default().into());
        let watch = || Object::Watch(first as c_int, inode(tracee.pid, first as c_int));
        let mut add = |object| _ = self.objects.insert(object);
        memory.has_flags |= matches!(call.number, SYS_mlockall | SYS_pkey_alloc);
        match call.number {
            SYS_mlockall => memory.lock_flags = first as c_int,
            SYS_munlockall => memory.lock_flags = 0,
            SYS_membarrier => _ = memory.barriers.insert(first),
            SYS_pkey_alloc => _ = memory.keys.insert(result),
            SYS_pkey_free => _ = memory.keys.remove(&first),
            SYS_semget => add(Object::SystemV("sem", "semaphore set", result)),
            SYS_msgget => add(Object::SystemV("msg", "message queue", result)),
            SYS_shmget => add(Object::SystemV("shm", "shared memory segment", result)),
            SYS_add_key | SYS_keyctl => add(Object::Key(result)),
            SYS_mq_open if second as c_int & O_CREAT != 0 => add(queue()),
            SYS_mq_unlink => _ = self.objects.remove(&queue()),
            SYS_fcntl if third as c_int != 0 => add(watch()),
            SYS_fcntl => _ = self.objects.remove(&watch()),
            _ => {}
        }
    }
}

/// If a successful `call` gives its thread state that cannot be restored, returns a description
/// that follows "the program", and whether all other threads are affected as well.
fn obstacle(call: &Syscall) -> Option<(String, bool)> {
    const FILTER: &str = "has installed its own seccomp filter";
    let [first, second, ..] = call.arguments;
    let (text, is_shared) = match (call.number, first as c_int) {
        (SYS_seccomp, mode) if mode as c_uint <= SECCOMP_SET_MODE_FILTER => {
            (FILTER, second & SECCOMP_FILTER_FLAG_TSYNC != 0)
        }
        (SYS_prctl, PR_SET_SECCOMP) => (FILTER, false),
        (SYS_prctl, option) => return Some((format!("has used prctl option {option}"), true)),
        (SYS_arch_prctl, option) => {
            return Some((format!("has used arch_prctl option {option:#x}"), true));
        }
        (SYS_landlock_restrict_self, _) => {
            ("has restricted itself with Landlock", second as c_int != 0)
        }
        (abi::SYS_lsm_set_self_attr, _) => ("has changed its security label", false),
        (SYS_unshare, flags) if flags & !(CLONE_FILES | CLONE_FS | CLONE_SYSVSEM) == 0 => {
            return None;
        }
        (SYS_unshare | SYS_setns, _) => ("has entered another namespace", false),
        (SYS_chroot | SYS_pivot_root, _) => ("has changed its root directory", true),
        (SYS_mount | SYS_umount2 | SYS_move_mount | SYS_mount_setattr, _) => {
            ("has changed its mounts", true)
        }
        (SYS_modify_ldt, function) if function & 1 == 1 => ("has a local descriptor table", true),
        (SYS_iopl | SYS_ioperm, _) => ("has access to I/O ports", false),
        _ => return None,
    };
    Some((text.to_owned(), is_shared))
}

/// Returns the user ids, group ids and capabilities of a thread.
pub(super) fn credentials(tid: Pid) -> Result<String> {
    const NAMES: [&str; 4] = ["Uid", "Gid", "Groups", "Cap"];
    let is_credential = |line: &&str| NAMES.iter().any(|it| line.starts_with(it));
    let status = procfs::read_text(tid, "status")?;
    Ok(status.lines().filter(is_credential).collect())
}
