//! The table of all system calls of x86-64, each with its [`Policy`].
//!
//! A call that is not listed fails with `ENOSYS`, because it could create state that a checkpoint
//! misses. The table covers Linux 6.17. To support a later call, review its effects, add it here,
//! and extend `NUMBERS` in the tests.

use std::sync::LazyLock;

use libc::*;
use linux_raw_sys::general;

use super::stub;
use crate::files::MappedDescriptions;
use crate::sys::abi::{self, F_GETOWN_EX, F_SETOWN_EX};
use crate::tracer::kernel_state::MAP_FLAGS;
use crate::tracer::syscall_policy::Exemption::*;
use crate::tracer::syscall_policy::Logged::*;
use crate::tracer::syscall_policy::Mode::*;
use crate::tracer::syscall_policy::Observed::*;
use crate::tracer::syscall_policy::Test::*;
use crate::tracer::syscall_policy::Translated::*;
use crate::tracer::syscall_policy::{
    Action, DirentLayout, Id, Logged, Mode, Observed, PathArguments, Policy, Rule, Test,
    Translated, Treatment,
};
use crate::tracer::translation::SHIFTED_CLOCKS;

/// Returns the policy of system call `number`.
pub(crate) fn policy(number: c_long) -> &'static Policy {
    let index = usize::try_from(number).unwrap_or(usize::MAX);
    BY_NUMBER.get(index).copied().unwrap_or(&Policy::REFUSED)
}

/// The calls that end the pinning of a descriptor, each with the index of the argument that names
/// the descriptor. A call without an index can affect any descriptor.
pub(crate) const PINNED_DESCRIPTOR_CALLS: [(c_long, Option<u32>); 5] = [
    (SYS_close, Some(0)),
    (SYS_lseek, Some(0)),
    (SYS_dup2, Some(1)),
    (SYS_dup3, Some(1)),
    (SYS_close_range, None),
];

/// The policies, indexed by the numbers of their calls.
pub(crate) static BY_NUMBER: LazyLock<Vec<&Policy>> = LazyLock::new(|| {
    let mut policies = Vec::new();
    for (calls, policy) in TABLE {
        for &number in *calls {
            let index = number as usize;
            if policies.len() <= index {
                policies.resize(index + 1, &Policy::REFUSED);
            }
            policies[index] = policy;
        }
    }
    policies
});

#[rustfmt::skip]
static TABLE: &[(&[c_long], Policy)] = &[
    // Writing to files.
    (&[SYS_write, SYS_writev, SYS_pwrite64], logged(Write).fast_path()),
    (&[SYS_pwritev, SYS_pwritev2], logged(Write)),
    (&[SYS_copy_file_range], logged(Splice).fast_path()),
    (&[SYS_sendfile, SYS_splice], logged(Splice)),
    (&[SYS_ftruncate, SYS_fallocate], logged(Change)),
    (&[SYS_mmap], logged(Map).exempt(Stub).when(&[
        stop_if(&[HasAnyBit(3, MAP_SHARED | MAP_FLAGS)]),
        stop_in(Profiled, &[]),
    ])),
    (&[SYS_mprotect], logged(Unprotect).fast_path().when(&[
        stop_if(&[HasAnyBit(2, PROT_WRITE)]),
    ])),
    (&[SYS_pkey_mprotect], logged(Unprotect).when(&[
        stop_if(&[HasAnyBit(2, PROT_WRITE)]),
    ])),
    (&[SYS_ioctl], Policy::IDENTITY
        .when(&[Rule::new(Always, &[IsOneOf(1, HIDDEN_WRITES)], Action::Fail(EOPNOTSUPP))])
        .translated_when(&[translate_in(TranslatedIds, &[IsOneOf(1, TERMINAL_IDS)])])),
    // These would change files without the tracer's knowledge.
    (&[SYS_tee, SYS_vmsplice, SYS_io_setup, SYS_io_uring_setup], Policy::REFUSED),
    (&[SYS_fchmodat2, SYS_setxattrat, SYS_removexattrat], Policy::REFUSED),

    // Opening files. A restored job may open a file in `/proc` whose text must be corrected.
    (&[SYS_open], logged(Change).paths(PATH).ids(&[Id::InPath]).exempt(Stub).when(&[
        FROM_LOADER,
        stop_if(&[HasAnyBit(1, O_CREAT | O_TRUNC)]),
        stop_in(Restored, &[HasNoBit(1, O_ACCMODE | O_DIRECTORY)]),
        stop_in(SharedResources, &[HasNoBit(1, O_ACCMODE | O_DIRECTORY)]),
        stop_in(CheckedReads, &[HasNoBit(1, O_WRONLY | O_DIRECTORY)]),
    ])),
    (&[SYS_openat], logged(Change).paths(PATH_AT).ids(&[Id::InPath]).fast_path().when(&[
        FROM_LOADER,
        stop_if(&[HasAnyBit(2, O_CREAT | O_TRUNC)]),
        stop_in(Restored, &[HasNoBit(2, O_ACCMODE | O_DIRECTORY)]),
        stop_in(SharedResources, &[HasNoBit(2, O_ACCMODE | O_DIRECTORY)]),
        stop_in(CheckedReads, &[HasNoBit(2, O_WRONLY | O_DIRECTORY)]),
    ])),
    (&[SYS_openat2], logged(Change).paths(PATH_AT).ids(&[Id::InPath])),

    // Changing names and attributes.
    (&[SYS_creat, SYS_truncate, SYS_mkdir, SYS_mknod, SYS_rmdir], logged(Change).paths(PATH)),
    (&[SYS_mkdirat, SYS_mknodat], logged(Change).paths(PATH_AT)),
    (&[SYS_unlink], logged(Change).paths(PATH).fast_path()),
    (&[SYS_unlinkat, SYS_utimensat], logged(Change).paths(PATH_AT).fast_path()),
    (&[SYS_rename, SYS_link], logged(Change).paths(&[path(0), path(1)]).fast_path()),
    (&[SYS_renameat, SYS_renameat2, SYS_linkat],
        logged(Change).paths(&[path_at(0), path_at(2)]).fast_path()),
    (&[SYS_symlink], logged(Change).paths(&[path(0), path(1)])),
    (&[SYS_symlinkat], logged(Change).paths(&[path(0), path_at(1)])),
    (&[
        SYS_chmod, SYS_chown, SYS_lchown, SYS_utime, SYS_utimes, SYS_setxattr, SYS_lsetxattr,
        SYS_removexattr, SYS_lremovexattr,
    ], logged(Change).paths(PATH)),
    (&[SYS_fchmodat, SYS_fchownat, SYS_futimesat], logged(Change).paths(PATH_AT)),
    (&[SYS_fchmod, SYS_fchown, SYS_fsetxattr], logged(Change).fast_path()),
    (&[SYS_fremovexattr], logged(Change)),

    // Examining files.
    (&[SYS_getdents], translated(Listing(DirentLayout::Legacy))),
    (&[SYS_getdents64], translated(Listing(DirentLayout::Modern))),
    (&[SYS_readlink], translated(ExecutableLink).paths(PATH).ids(&[Id::InPath])
        .fast_path().exempt(HandlerUnlessPathsAreChecked)),
    (&[SYS_readlinkat], translated(ExecutableLink).paths(PATH_AT).ids(&[Id::InPath])),
    (&[SYS_fstat], STAT),
    (&[SYS_lstat], STAT.paths(PATH).ids(&[Id::InPath])),
    (&[SYS_stat], STAT.paths(PATH).ids(&[Id::InPath]).when(&[FROM_LOADER, IF_RENUMBERED])),
    (&[SYS_newfstatat], STAT.paths(PATH_AT).ids(&[Id::InPath])
        .when(&[stop_if(&[IsFromLoader, HasNoBit(3, AT_EMPTY_PATH)]), IF_RENUMBERED])
        .translated_when(&[translate_in(TranslatedIds, &[HasNoBit(3, AT_EMPTY_PATH)])])),
    (&[SYS_statx], STAT.paths(PATH_AT).ids(&[Id::InPath]).exempt(Handler)
        .translated_when(&[translate_in(TranslatedIds, &[HasNoBit(2, AT_EMPTY_PATH)])])),
    (&[SYS_access, SYS_chdir, SYS_execve], Policy::IDENTITY.paths(PATH).ids(&[Id::InPath])),
    (&[SYS_faccessat, SYS_faccessat2], Policy::IDENTITY.paths(PATH_AT).ids(&[Id::InPath])),
    (&[SYS_statfs, SYS_getxattr], Policy::PASSES.paths(PATH)),
    (&[SYS_execveat], Policy::PASSES.paths(PATH_AT)),
    (&[
        SYS_read, SYS_readv, SYS_pread64, SYS_preadv, SYS_preadv2, SYS_readahead,
        SYS_fadvise64, SYS_cachestat, SYS_fsync, SYS_fdatasync, SYS_sync, SYS_syncfs,
        SYS_sync_file_range, SYS_getcwd, SYS_fchdir, SYS_umask, SYS_fstatfs, SYS_ustat, SYS_sysfs,
        SYS_lgetxattr, SYS_fgetxattr, SYS_getxattrat, SYS_listxattr, SYS_llistxattr, SYS_flistxattr,
        SYS_listxattrat, SYS_file_getattr, SYS_name_to_handle_at, SYS_statmount, SYS_listmount,
    ], Policy::PASSES),
    // The flags of `chattr` are not rolled back.
    (&[SYS_file_setattr], Policy::PASSES),

    // Descriptors. A checkpoint finds them in `/proc`, and refuses those that it cannot restore.
    (&[SYS_flock], observed(FileLock).when(&[stop_if(&[HasAnyBit(1, LOCK_EX)])])),
    (&[SYS_fcntl], observed(KernelState).exempt(Handler)
        .when(&[stop_if(&[IsOneOf(1, &[F_NOTIFY])])])
        .translated_when(&[translate_in(TranslatedIds, &[IsOneOf(1, FCNTL_IDS)])])),
    (&[SYS_inotify_add_watch], observed(Watch)),
    (&[SYS_eventfd2], observed(KernelState).when(&[stop_if(&[HasAnyBit(1, EFD_SEMAPHORE)])])),
    // These stop only in a process with a filter for one of the `PINNED_DESCRIPTOR_CALLS`.
    (&[SYS_close, SYS_lseek], observed(PinnedDescriptor).when(&[]).fast_path()),
    (&[SYS_close_range, SYS_dup2, SYS_dup3], observed(PinnedDescriptor).when(&[])),
    (&[
        SYS_dup, SYS_pipe, SYS_pipe2, SYS_eventfd, SYS_memfd_create, SYS_memfd_secret, SYS_poll,
        SYS_ppoll, SYS_select, SYS_pselect6, SYS_epoll_create, SYS_epoll_create1, SYS_epoll_ctl,
        SYS_epoll_wait, SYS_epoll_pwait, SYS_epoll_pwait2, SYS_inotify_init, SYS_inotify_init1,
        SYS_inotify_rm_watch, SYS_fanotify_init, SYS_fanotify_mark, SYS_userfaultfd, SYS_bpf,
        SYS_pidfd_getfd, SYS_open_by_handle_at, SYS_open_tree, SYS_open_tree_attr, SYS_fsconfig,
        SYS_fsmount, SYS_fspick, SYS_landlock_create_ruleset, SYS_landlock_add_rule,
    ], Policy::PASSES),
    (&[SYS_fsopen], observed(FileSystemContext)),
    // These need a context from a call that is refused.
    (&[
        SYS_io_destroy, SYS_io_getevents, SYS_io_pgetevents, SYS_io_submit, SYS_io_cancel,
        SYS_io_uring_enter, SYS_io_uring_register,
    ], Policy::PASSES),

    // Sockets.
    (&[SYS_socket], observed(SharedDescription).when(IF_UNIX_DATAGRAM).exempt(Stub)),
    (&[SYS_socketpair], observed(SharedDescription).when(IF_UNIX_DATAGRAM)),
    (&[SYS_connect], observed(SharedDescription)),
    (&[SYS_bind], logged(Bind)),
    (&[SYS_accept, SYS_accept4], observed(Accept)),
    (&[SYS_getsockopt], observed(PeerCredentials).when(&[
        stop_in(Restored, &[IsOneOf(1, &[SOL_SOCKET]), IsOneOf(2, &[SO_PEERCRED])]),
    ])),
    (&[
        SYS_listen, SYS_shutdown, SYS_getsockname, SYS_getpeername, SYS_setsockopt, SYS_sendto,
        SYS_sendmsg, SYS_sendmmsg, SYS_recvfrom, SYS_recvmsg, SYS_recvmmsg,
    ], Policy::PASSES),

    // Memory.
    (&[SYS_munmap], observed(SharedDescription).when(&[
        stop_if(&[Above(1, MappedDescriptions::BYTES_MIN as u32)]),
    ])),
    (&[SYS_brk], observed(Allocation).when(&[stop_in(Profiled, &[])])),
    (&[SYS_mremap], observed(Allocation).when(&[
        stop_in(Profiled, &[]),
        stop_in(CopiedSharedMemory, &[]),
    ])),
    (&[SYS_madvise], observed(KernelState).when(&[
        stop_if(&[IsOneOf(2, &[MADV_DONTFORK, MADV_WIPEONFORK, abi::MADV_GUARD_INSTALL])]),
    ])),
    (&[SYS_membarrier], observed(KernelState).when(&[stop_if(&[IsOneOf(0, BARRIER_SETUP)])])),
    (&[
        SYS_mlock, SYS_mlock2, SYS_mlockall, SYS_munlockall, SYS_mseal, SYS_process_madvise,
        SYS_mbind, SYS_set_mempolicy, SYS_pkey_alloc, SYS_pkey_free, SYS_remap_file_pages,
    ], observed(KernelState)),
    (&[
        SYS_munlock, SYS_msync, SYS_mincore, SYS_get_mempolicy,
        SYS_set_mempolicy_home_node, SYS_process_mrelease, SYS_map_shadow_stack,
    ], Policy::PASSES),

    // Processes and threads.
    (&[SYS_clone], Policy::IDENTITY.ids(&[Id::Result]).when(&[
        stop_if(&[HasAnyBit(0, CLONE_UNTRACED)]),
    ])),
    (&[SYS_fork, SYS_vfork, SYS_set_tid_address, SYS_getpgrp, SYS_setsid],
        Policy::IDENTITY.ids(&[Id::Result])),
    // The ids are in memory, where they are not translated. Libraries use `clone` instead.
    (&[SYS_clone3], Policy::PASSES.when(&[refuse_in(TranslatedIds)])),
    (&[SYS_getppid], translated(ParentId)),
    (&[SYS_getpid], Policy::IDENTITY.ids(&[Id::Result]).exempt(Handler)),
    (&[SYS_gettid], Policy::IDENTITY.ids(&[Id::Result]).exempt(Stub)),
    (&[SYS_getpgid], Policy::IDENTITY.ids(&[Id::Argument(0), Id::Result])),
    (&[SYS_getsid], translated(SessionId).ids(FIRST_IS_ID).when(&[stop_in(Restored, &[])])),
    (&[SYS_setpgid, SYS_kcmp], Policy::IDENTITY.ids(FIRST_TWO_ARE_IDS)),
    (&[SYS_ptrace, SYS_perf_event_open], Policy::IDENTITY.ids(&[Id::Argument(1)])),
    (&[
        SYS_pidfd_open, SYS_process_vm_readv, SYS_process_vm_writev, SYS_get_robust_list,
        SYS_migrate_pages, SYS_move_pages,
    ], Policy::IDENTITY.ids(FIRST_IS_ID)),
    (&[SYS_waitid], Policy::IDENTITY.ids(&[Id::Varies])),
    (&[SYS_wait4], translated(CpuTime).ids(&[Id::Argument(0), Id::Result]).when(&[
        stop_in(Restored, &[Above(3, 0)]),
        stop_in(Distributed, &[Above(3, 0)]),
    ])),
    (&[SYS_exit], observed(ThreadExit)),
    // Restartable sequences rely on all threads sharing one scheduler.
    (&[SYS_rseq], observed(RestartableSequences).when(&[
        refuse_in(Distributed),
        stop_in(HiddenRseq, &[]),
    ])),
    (&[SYS_futex], observed(PriorityFutex)
        .when(&[stop_in(WithoutNamespaces, &[IsOneOf(1, PRIORITY_FUTEX)])])
        .translated_when(&[translate_in(ShiftedClocks, &[IsOneOf(1, TIMED_FUTEX), Above(3, 0)])])),
    (&[SYS_futex_wait, SYS_futex_waitv], Policy::PASSES.when(&[refuse_in(ShiftedClocks)])),
    (&[
        SYS_exit_group, SYS_set_robust_list, SYS_futex_wake, SYS_futex_requeue,
        SYS_set_thread_area, SYS_get_thread_area, SYS_restart_syscall, SYS_uretprobe,
    ], Policy::PASSES),

    // Scheduling, limits and other settings.
    (&[SYS_sched_setattr, SYS_sched_setscheduler, SYS_sched_setparam],
        observed(KernelState).ids(FIRST_IS_ID)),
    (&[SYS_sched_getaffinity, SYS_sched_setaffinity],
        translated(Affinity).ids(FIRST_IS_ID).when(&[stop_in(SharedResources, &[])])),
    (&[SYS_sched_getparam, SYS_sched_getscheduler, SYS_sched_getattr, SYS_sched_rr_get_interval],
        Policy::IDENTITY.ids(FIRST_IS_ID)),
    (&[SYS_sysinfo], translated(MemorySize).when(&[stop_in(SharedResources, &[])])),
    (&[SYS_getpriority, SYS_setpriority, SYS_ioprio_get], Policy::IDENTITY.ids(&[Id::Varies])),
    (&[SYS_ioprio_set], observed(KernelState).ids(&[Id::Varies])),
    (&[SYS_uname], translated(HostName).when(&[stop_in(Moved, &[])])),
    (&[SYS_setrlimit], observed(KernelState).when(&[stop_if(&[IsOneOf(0, CPU_LIMIT)])])),
    (&[SYS_prlimit64], observed(KernelState).ids(FIRST_IS_ID).when(&[
        stop_if(&[IsOneOf(1, CPU_LIMIT)]),
    ])),
    (&[SYS_prctl], observed(KernelState).when(&[
        // The tracer could not inspect an undumpable process, so the call succeeds without effect.
        Rule::new(Always, &[IsOneOf(0, &[PR_SET_DUMPABLE]), IsOneOf(1, &[0])], Action::Fail(0)),
        stop_if(&[IsNoneOf(0, HARMLESS_PRCTL)]),
    ])),
    (&[SYS_arch_prctl], observed(KernelState).when(&[stop_if(&[IsNoneOf(0, HARMLESS_ARCH_PRCTL)])])),
    (&[
        SYS_personality, SYS_seccomp, SYS_landlock_restrict_self, SYS_modify_ldt, SYS_iopl,
        SYS_ioperm,
    ], observed(KernelState)),
    (&[
        SYS_sched_yield, SYS_sched_get_priority_max, SYS_sched_get_priority_min, SYS_getcpu,
        SYS_getrlimit, SYS_getrandom,
    ], Policy::PASSES),

    // Credentials and containers. `posix_spawn` resets the effective ids of each child.
    (&[SYS_setresuid], observed(Credentials).when(&[
        Rule::new(Always, &[IsOneOf(0, &[-1]), IsOwnUser(1), IsOneOf(2, &[-1])], Action::Allow),
        stop_if(&[]),
    ])),
    (&[SYS_setresgid], observed(Credentials).when(&[
        Rule::new(Always, &[IsOneOf(0, &[-1]), IsOwnGroup(1), IsOneOf(2, &[-1])], Action::Allow),
        stop_if(&[]),
    ])),
    (&[
        SYS_setuid, SYS_setgid, SYS_setreuid, SYS_setregid, SYS_setfsuid, SYS_setfsgid,
        SYS_setgroups, SYS_capset,
    ], observed(Credentials)),
    (&[
        SYS_unshare, SYS_setns, SYS_chroot, SYS_pivot_root, SYS_mount, SYS_move_mount,
        SYS_umount2, SYS_mount_setattr, abi::SYS_lsm_set_self_attr,
    ], observed(Confinement)),
    (&[
        SYS_getuid, SYS_geteuid, SYS_getresuid, SYS_getgid, SYS_getegid, SYS_getresgid,
        SYS_getgroups, SYS_capget, SYS_lsm_get_self_attr, SYS_lsm_list_modules,
    ], Policy::PASSES),

    // Signals.
    (&[SYS_kill, SYS_rt_sigqueueinfo], SENDS_SIGNAL.ids(FIRST_IS_ID)),
    (&[SYS_tkill], SENDS_SIGNAL.ids(FIRST_IS_ID).exempt(Stub)),
    (&[SYS_pidfd_send_signal], SENDS_SIGNAL),
    (&[SYS_tgkill], observed(SendSignal { argument: 2 }).ids(FIRST_TWO_ARE_IDS).when(&[
        stop_if(&[IsOneOf(2, ENDING_SIGNALS)]),
    ])),
    (&[SYS_rt_tgsigqueueinfo], Policy::IDENTITY.ids(FIRST_TWO_ARE_IDS)),
    (&[SYS_rt_sigtimedwait, SYS_rt_sigpending, SYS_signalfd, SYS_signalfd4],
        observed(InspectSignals)),
    (&[SYS_rt_sigreturn], translated(SignalFrame).when(&[stop_in(MixedCpus, &[])])),
    (&[SYS_rt_sigaction], observed(FaultAction).when(&[
        stop_in(MaskedCpu, &[IsOneOf(0, &[SIGSEGV])]),
    ])),
    (&[SYS_rt_sigprocmask, SYS_rt_sigsuspend, SYS_sigaltstack, SYS_pause], Policy::PASSES),

    // Clocks and timers.
    (&[SYS_getrusage, SYS_times], translated(CpuTime).when(&[
        stop_in(Restored, &[]),
        stop_in(Distributed, &[]),
    ])),
    (&[SYS_clock_gettime], translated(CpuTime)
        .when(&[
            stop_in(Restored, IS_OWN_CPU_CLOCK),
            stop_in(Restored, IS_CPU_CLOCK_WITH_ID),
            stop_in(Distributed, IS_OWN_CPU_CLOCK),
            stop_in(Distributed, IS_CPU_CLOCK_WITH_ID),
        ])
        .translated_when(&[translate_in(ShiftedClocks, &[
            IsOneOf(0, &SHIFTED_CLOCKS),
            IsNoneOf(2, &[stub::SHIFTED as c_int]),
        ])])),
    (&[SYS_clock_nanosleep, SYS_timerfd_settime, SYS_timer_settime], Policy::IDENTITY
        .translated_when(&[translate_in(ShiftedClocks, &[HasAnyBit(1, TIMER_ABSTIME)])])),
    (&[SYS_timer_create, SYS_clock_getres], Policy::IDENTITY.ids(&[Id::Varies])),
    (&[
        SYS_time, SYS_gettimeofday, SYS_nanosleep, SYS_alarm, SYS_getitimer, SYS_setitimer,
        SYS_timer_gettime, SYS_timer_getoverrun, SYS_timer_delete, SYS_timerfd_create,
        SYS_timerfd_gettime,
    ], Policy::PASSES),

    // System V and POSIX IPC, and keys. Only the creation of an object matters.
    (&[SYS_semget, SYS_msgget, SYS_shmget, SYS_shmat, SYS_mq_open, SYS_mq_unlink, SYS_add_key],
        observed(KernelState)),
    (&[SYS_keyctl], observed(KernelState).when(&[
        stop_if(&[IsOneOf(0, &[KEYCTL_JOIN_SESSION_KEYRING as c_int])]),
    ])),
    (&[
        SYS_semop, SYS_semtimedop, SYS_semctl, SYS_msgsnd, SYS_msgrcv, SYS_msgctl, SYS_shmdt,
        SYS_shmctl, SYS_mq_timedsend, SYS_mq_timedreceive, SYS_mq_notify, SYS_mq_getsetattr,
        SYS_request_key,
    ], Policy::PASSES),

    // Administration of the host, which is not part of a job's state.
    (&[
        SYS_settimeofday, SYS_clock_settime, SYS_adjtimex, SYS_clock_adjtime, SYS_sethostname,
        SYS_setdomainname, SYS_syslog, SYS_acct, SYS_vhangup, SYS_swapon, SYS_swapoff, SYS_reboot,
        SYS_kexec_load, SYS_kexec_file_load, SYS_init_module, SYS_finit_module, SYS_delete_module,
        SYS_quotactl, SYS_quotactl_fd,
    ], Policy::PASSES),
    // Calls that the kernel no longer implements, or never has.
    (&[
        SYS_uselib, SYS__sysctl, SYS_create_module, SYS_get_kernel_syms, SYS_query_module,
        SYS_nfsservctl, SYS_getpmsg, SYS_putpmsg, SYS_afs_syscall, SYS_tuxcall, SYS_security,
        SYS_lookup_dcookie, SYS_epoll_ctl_old, SYS_epoll_wait_old, SYS_vserver,
    ], Policy::PASSES),
];

const fn observed(reason: Observed) -> Policy {
    Policy::stops_for(Treatment::Observed(reason))
}

const fn logged(change: Logged) -> Policy {
    Policy::stops_for(Treatment::Logged(change))
}

const fn translated(part: Translated) -> Policy {
    Policy::stops_for(Treatment::Translated(part))
}

const fn stop_if(tests: &'static [Test]) -> Rule {
    stop_in(Always, tests)
}

const fn stop_in(mode: Mode, tests: &'static [Test]) -> Rule {
    Rule::new(mode, tests, Action::Stop)
}

const fn translate_in(mode: Mode, tests: &'static [Test]) -> Rule {
    Rule::new(mode, tests, Action::Translate)
}

const fn refuse_in(mode: Mode) -> Rule {
    Rule::new(mode, &[], Action::Fail(ENOSYS))
}

/// A path that is relative to the working directory.
const fn path(index: usize) -> PathArguments {
    PathArguments {
        directory: None,
        path: index,
    }
}

/// The descriptor of a directory, followed by a path.
const fn path_at(index: usize) -> PathArguments {
    PathArguments {
        directory: Some(index),
        path: index + 1,
    }
}

const PATH: &[PathArguments] = &[path(0)];
const PATH_AT: &[PathArguments] = &[path_at(0)];
const FIRST_IS_ID: &[Id] = &[Id::Argument(0)];
const FIRST_TWO_ARE_IDS: &[Id] = &[Id::Argument(0), Id::Argument(1)];

const FROM_LOADER: Rule = stop_if(&[IsFromLoader]);
const IF_RENUMBERED: Rule = stop_in(RenumberedFiles, &[]);
const IF_UNIX_DATAGRAM: &[Rule] = &[stop_if(&[IsOneOf(0, &[AF_UNIX]), HasAnyBit(1, SOCK_DGRAM)])];
const IS_OWN_CPU_CLOCK: &[Test] = &[IsOneOf(
    0,
    &[CLOCK_PROCESS_CPUTIME_ID, CLOCK_THREAD_CPUTIME_ID],
)];
/// The CPU-time clock of a given process or thread is negative.
const IS_CPU_CLOCK_WITH_ID: &[Test] = &[HasAnyBit(0, c_int::MIN)];

const STAT: Policy = translated(InodeNumber).when(&[IF_RENUMBERED]);
const SENDS_SIGNAL: Policy =
    observed(SendSignal { argument: 1 }).when(&[stop_if(&[IsNoneOf(1, HARMLESS_SIGNALS)])]);

const ENDING_SIGNALS: &[c_int] = &[SIGKILL, SIGTERM, SIGINT, SIGHUP];
/// The signals whose sender does not matter, because they neither end nor stop a process.
const HARMLESS_SIGNALS: &[c_int] = &[0, SIGCHLD, SIGCONT, SIGURG, SIGWINCH];
const CPU_LIMIT: &[c_int] = &[RLIMIT_CPU as c_int];
/// The commands of `fcntl(2)` and the requests of `ioctl(2)` that involve an id.
#[rustfmt::skip]
const FCNTL_IDS: &[c_int] = &[F_SETOWN, F_GETOWN, F_SETOWN_EX, F_GETOWN_EX, F_GETLK, F_OFD_GETLK];
const TERMINAL_IDS: &[c_int] = &[TIOCSPGRP as c_int, TIOCGPGRP as c_int, TIOCGSID as c_int];
/// The operations of `futex(2)` that take a deadline on the monotonic clock.
const TIMED_FUTEX: &[c_int] = &[FUTEX_WAIT_BITSET, FUTEX_WAIT_BITSET | FUTEX_PRIVATE_FLAG];
#[rustfmt::skip]
const PRIORITY_FUTEX: &[c_int] = &[
    FUTEX_LOCK_PI, FUTEX_LOCK_PI | FUTEX_PRIVATE_FLAG,
    FUTEX_LOCK_PI2, FUTEX_LOCK_PI2 | FUTEX_PRIVATE_FLAG,
    FUTEX_TRYLOCK_PI, FUTEX_TRYLOCK_PI | FUTEX_PRIVATE_FLAG,
    FUTEX_UNLOCK_PI, FUTEX_UNLOCK_PI | FUTEX_PRIVATE_FLAG,
];
const BARRIER_SETUP: &[c_int] = &[
    MEMBARRIER_CMD_REGISTER_GLOBAL_EXPEDITED,
    MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED,
    MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED_SYNC_CORE,
    MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED_RSEQ,
];

/// The requests of `ioctl(2)` that would change the contents of files without the tracer's
/// knowledge. They fail as on a file system that lacks them.
const HIDDEN_WRITES: &[c_int] = &[
    FICLONE as c_int,
    FICLONERANGE as c_int,
    0x4030_5829,              // FS_IOC_UNRESVSP
    0x4030_582b,              // FS_IOC_UNRESVSP64
    0x4030_5839,              // FS_IOC_ZERO_RANGE
    0x4030_580a,              // XFS_IOC_ALLOCSP
    0x4030_580b,              // XFS_IOC_FREESP
    0x4030_5824,              // XFS_IOC_ALLOCSP64
    0x4030_5825,              // XFS_IOC_FREESP64
    0x4028_5881,              // XFS_IOC_EXCHANGE_RANGE
    0x4058_5883,              // XFS_IOC_COMMIT_RANGE
    0xc0c0_586d_u32 as c_int, // XFS_IOC_SWAPEXT
    0xc028_660f_u32 as c_int, // EXT4_IOC_MOVE_EXT
    0xc020_f509_u32 as c_int, // F2FS_IOC_MOVE_RANGE
];

/// The options of `prctl(2)` and `arch_prctl(2)` that are queries, that every checkpoint captures,
/// or that matter only to profilers and debuggers.
#[rustfmt::skip]
const HARMLESS_PRCTL: &[c_int] = &[
    PR_GET_NAME, PR_SET_NAME, PR_GET_TID_ADDRESS, PR_SET_VMA, PR_SET_MM, PR_GET_DUMPABLE,
    PR_SET_DUMPABLE, PR_GET_NO_NEW_PRIVS, PR_SET_NO_NEW_PRIVS, PR_GET_PDEATHSIG, PR_GET_KEEPCAPS,
    PR_GET_TIMING, PR_SET_TIMING, PR_GET_SECCOMP, PR_CAPBSET_READ, PR_GET_TSC, PR_GET_SECUREBITS,
    PR_GET_TIMERSLACK, PR_MCE_KILL_GET, PR_GET_CHILD_SUBREAPER, PR_GET_THP_DISABLE,
    PR_GET_SPECULATION_CTRL, abi::PR_GET_MDWE, abi::PR_GET_MEMORY_MERGE, abi::PR_GET_AUXV,
    abi::PR_FUTEX_HASH, PR_TASK_PERF_EVENTS_DISABLE, PR_TASK_PERF_EVENTS_ENABLE,
];
#[rustfmt::skip]
const HARMLESS_ARCH_PRCTL: &[c_int] = &[
    0x1001, 0x1002, 0x1003, 0x1004, // ARCH_{SET,GET}_{FS,GS}
    0x1011,                         // ARCH_GET_CPUID
    0x1021, 0x1022, 0x1023, 0x1024, // ARCH_GET_XCOMP_*, ARCH_REQ_XCOMP_PERM
    0x4001, 0x4003,                 // ARCH_GET_UNTAG_MASK, ARCH_GET_MAX_TAG_BITS
    0x5002, 0x5003, 0x5005,         // ARCH_SHSTK_{DISABLE,LOCK,STATUS}
];

// The calls that `libc` does not define.
const SYS_create_module: c_long = general::__NR_create_module as c_long;
const SYS_get_kernel_syms: c_long = general::__NR_get_kernel_syms as c_long;
const SYS_query_module: c_long = general::__NR_query_module as c_long;
const SYS_io_pgetevents: c_long = general::__NR_io_pgetevents as c_long;
const SYS_uretprobe: c_long = general::__NR_uretprobe as c_long;
const SYS_cachestat: c_long = general::__NR_cachestat as c_long;
const SYS_map_shadow_stack: c_long = general::__NR_map_shadow_stack as c_long;
const SYS_futex_wake: c_long = general::__NR_futex_wake as c_long;
const SYS_futex_wait: c_long = general::__NR_futex_wait as c_long;
const SYS_futex_requeue: c_long = general::__NR_futex_requeue as c_long;
const SYS_statmount: c_long = general::__NR_statmount as c_long;
const SYS_listmount: c_long = general::__NR_listmount as c_long;
const SYS_lsm_get_self_attr: c_long = general::__NR_lsm_get_self_attr as c_long;
const SYS_lsm_list_modules: c_long = general::__NR_lsm_list_modules as c_long;
const SYS_setxattrat: c_long = general::__NR_setxattrat as c_long;
const SYS_getxattrat: c_long = general::__NR_getxattrat as c_long;
const SYS_listxattrat: c_long = general::__NR_listxattrat as c_long;
const SYS_removexattrat: c_long = general::__NR_removexattrat as c_long;
const SYS_open_tree_attr: c_long = general::__NR_open_tree_attr as c_long;
const SYS_file_getattr: c_long = general::__NR_file_getattr as c_long;
const SYS_file_setattr: c_long = general::__NR_file_setattr as c_long;

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::*;

    /// The numbers that Linux has assigned. It skips the gap to align all architectures.
    const NUMBERS: [RangeInclusive<c_long>; 2] = [
        SYS_read..=SYS_uretprobe,
        SYS_pidfd_send_signal..=SYS_file_setattr,
    ];

    #[test]
    fn every_system_call_is_listed_exactly_once() {
        let listed = Vec::from_iter(TABLE.iter().flat_map(|(calls, _)| calls.iter().copied()));
        let assigned = Vec::from_iter(NUMBERS.into_iter().flatten());
        for number in &assigned {
            let count = listed.iter().filter(|it| *it == number).count();
            assert_eq!(count, 1, "the number of entries for system call {number}");
        }
        assert_eq!(listed.len(), assigned.len());
    }

    #[test]
    fn an_unlisted_call_is_refused() {
        for number in [400, SYS_file_setattr + 1, -2] {
            assert_eq!(policy(number).treatment, Treatment::Refused);
        }
    }
}
