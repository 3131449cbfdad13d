//! The seccomp filter that selects the system calls at which the program stops for the companion.
//! All other calls run at their native speed.
//!
//! `seccompiler` cannot build this filter. It tests neither the instruction pointer nor a range of
//! call numbers, has one action for all rules, and kills a process that makes a 32-bit call.

use std::mem::offset_of;
use std::ops::Range;

use libc::*;
use rustix::process;

use super::stop_signals::{SEND_CALLS, signal_argument};
use super::translation::{self, DEADLINE_CALLS, ID_CALLS, ID_COMMANDS, PATH_CALLS, SHIFTED_CLOCKS};
use super::{Allocations, HANDLER, Launch, RESERVED, Target, fast_path, observed};
use crate::arch::{handler, stub};
use crate::files::{self, splice, stat};
use crate::sys::abi::BpfInstruction;
use crate::sys::namespaces;
use crate::sys::ptrace::AUDIT_ARCH_X86_64;

/// Calls that always stop.
const TRACED: &[c_long] = &[
    SYS_write,
    SYS_writev,
    SYS_pwrite64,
    SYS_pwritev,
    SYS_pwritev2,
    SYS_creat,
    SYS_truncate,
    SYS_ftruncate,
    SYS_fallocate,
    SYS_rename,
    SYS_renameat,
    SYS_renameat2,
    SYS_mkdir,
    SYS_mkdirat,
    SYS_mknod,
    SYS_mknodat,
    SYS_link,
    SYS_linkat,
    SYS_symlink,
    SYS_symlinkat,
    SYS_unlink,
    SYS_unlinkat,
    SYS_rmdir,
    SYS_chmod,
    SYS_fchmod,
    SYS_fchmodat,
    SYS_chown,
    SYS_fchown,
    SYS_lchown,
    SYS_fchownat,
    SYS_setxattr,
    SYS_fsetxattr,
    SYS_lsetxattr,
    SYS_removexattr,
    SYS_fremovexattr,
    SYS_lremovexattr,
    SYS_utime,
    SYS_utimes,
    SYS_futimesat,
    SYS_utimensat,
    SYS_openat2,
    SYS_getdents,
    SYS_getdents64,
    SYS_readlink,
    SYS_readlinkat,
    SYS_rt_sigtimedwait,
    SYS_rt_sigpending,
    SYS_inotify_add_watch,
    SYS_signalfd,
    SYS_signalfd4,
    SYS_bind,
    SYS_connect,
    SYS_exit,
];
/// Calls that would change files without the companion's knowledge. They fail with `ENOSYS`, as on
/// an older kernel, so that libraries fall back to `read` and `write`.
const UNAVAILABLE: &[c_long] = &[
    SYS_tee,
    SYS_vmsplice,
    SYS_io_setup,
    SYS_io_uring_setup,
    SYS_fchmodat2,
    linux_raw_sys::general::__NR_setxattrat as c_long,
    linux_raw_sys::general::__NR_removexattrat as c_long,
];
/// The last system call whose effects have been reviewed: `file_setattr` of Linux 6.17. Later calls
/// could create state that a checkpoint misses, so they fail with `ENOSYS`.
const LAST_KNOWN_CALL: u32 = linux_raw_sys::general::__NR_file_setattr;
/// `ioctl` requests that would change the contents of files without the companion's knowledge.
/// They fail with `EOPNOTSUPP`, as on other file systems.
const UNSUPPORTED_REQUESTS: &[u32] = &[
    FICLONE as u32,
    FICLONERANGE as u32,
    0x4030_5829, // FS_IOC_UNRESVSP
    0x4030_582b, // FS_IOC_UNRESVSP64
    0x4030_5839, // FS_IOC_ZERO_RANGE
    0x4030_580a, // XFS_IOC_ALLOCSP
    0x4030_580b, // XFS_IOC_FREESP
    0x4030_5824, // XFS_IOC_ALLOCSP64
    0x4030_5825, // XFS_IOC_FREESP64
    0x4028_5881, // XFS_IOC_EXCHANGE_RANGE
    0x4058_5883, // XFS_IOC_COMMIT_RANGE
    0xc0c0_586d, // XFS_IOC_SWAPEXT
    0xc028_660f, // EXT4_IOC_MOVE_EXT
    0xc020_f509, // F2FS_IOC_MOVE_RANGE
];
/// The data of a rule whose calls need nothing but a [`translation`].
pub(super) const ONLY_TRANSLATED: u32 = 1;
const NOT_READ_ONLY: c_int = O_ACCMODE | O_DIRECTORY;

/// Offsets in `struct seccomp_data`. Each selects the lower half of a 64-bit field.
const NUMBER: u32 = offset_of!(seccomp_data, nr) as u32;
const ARCHITECTURE: u32 = offset_of!(seccomp_data, arch) as u32;
const INSTRUCTION: u32 = offset_of!(seccomp_data, instruction_pointer) as u32;
const fn argument(index: u32) -> u32 {
    offset_of!(seccomp_data, args) as u32 + 8 * index
}

/// A condition: the field at an offset, a BPF comparison, its operand, and the required outcome.
type Condition = (u32, u32, u32, bool);

/// A BPF program.
#[derive(Default)]
struct Program(Vec<BpfInstruction>);

impl Program {
    fn push(&mut self, code: u32, operand: u32, jumps: [u8; 2]) {
        self.0.push(BpfInstruction {
            code: code as u16,
            jumps,
            operand,
        });
    }

    /// Returns `action` if all `conditions` hold.
    fn rule(&mut self, conditions: &[Condition], action: u32) {
        for (index, &(offset, comparison, operand, outcome)) in conditions.iter().enumerate() {
            let mut jumps = [0; 2];
            jumps[usize::from(outcome)] = 2 * (conditions.len() - index) as u8 - 1;
            self.push(BPF_LD | BPF_W | BPF_ABS, offset, [0; 2]);
            self.push(BPF_JMP | comparison, operand, jumps);
        }
        self.push(BPF_RET, action, [0; 2]);
    }

    /// Permits the calls of the fast path. The kernel cannot cache the result for a call to which
    /// such a rule applies, so each rule names a call that would otherwise stop.
    fn allow_handler(&mut self, files: &files::Files) {
        // The stub maps the shared memory.
        let code = RESERVED.start..RESERVED.start + stub::END;
        self.allow([SYS_open, SYS_mmap, SYS_socket], code.clone());
        let is_translated = translation::is_active();
        if is_translated {
            self.allow([SYS_gettid, SYS_tkill], code.start..code.end + 1);
        }
        let statx = (files.checks_paths() || !files.numbers.is_empty() || is_translated)
            .then_some(SYS_statx);
        let calls = statx
            .into_iter()
            .chain(is_translated.then_some(SYS_getpid))
            .chain([SYS_fcntl])
            .chain(fast_path::CALLS);
        let calls = calls.filter(|it| *it != SYS_readlink || !files.checks_paths());
        self.allow(calls, HANDLER..HANDLER + handler::BYTES as u64);
    }

    fn allow(&mut self, calls: impl IntoIterator<Item = c_long>, code: Range<u64>) {
        for call in calls {
            for code in called_from(code.clone()) {
                self.on_call(call, &code, SECCOMP_RET_ALLOW);
            }
        }
    }

    /// Selects the calls whose effects are [`observed`].
    fn trace_observed(&mut self) {
        // `posix_spawn` can reset the effective ids of each child to those of the job.
        for (call, id) in [
            (SYS_setresuid, process::geteuid().as_raw()),
            (SYS_setresgid, process::getegid().as_raw()),
        ] {
            let arguments = [equals(0, -1), equals(1, id as c_int), equals(2, -1)];
            self.on_call(call, &arguments, SECCOMP_RET_ALLOW);
        }
        self.trace_all(observed::CALLS);
        self.trace(SYS_mmap, &[has(3, observed::MAP_FLAGS)]);
        self.trace(SYS_eventfd2, &[has(1, EFD_SEMAPHORE)]);
        for &(call, index, values) in observed::CALLS_WITH {
            for value in values {
                self.trace(call, &[equals(index, *value)]);
            }
        }
        for &(call, values) in observed::CALLS_EXCEPT {
            let differs = |it: &c_int| (argument(0), BPF_JEQ, *it as u32, false);
            self.trace(call, &Vec::from_iter(values.iter().map(differs)));
        }
    }

    /// Selects the calls that need a [`translation`]. These rules must be the last.
    fn trace_translated(&mut self) {
        let mut trace = |call, conditions: &[Condition]| {
            self.on_call(call, conditions, SECCOMP_RET_TRACE | ONLY_TRANSLATED);
        };
        if translation::is_active() {
            ID_CALLS.concat().into_iter().for_each(|it| trace(it, &[]));
            for (call, commands) in ID_COMMANDS {
                commands
                    .iter()
                    .for_each(|it| trace(call, &[equals(1, *it)]));
            }
            for call in PATH_CALLS.concat() {
                let has_path = match call {
                    SYS_statx => Some(lacks(2, AT_EMPTY_PATH)),
                    SYS_newfstatat => Some(lacks(3, AT_EMPTY_PATH)),
                    _ => None,
                };
                trace(call, has_path.as_slice());
            }
        }
        if translation::shifts_clocks() {
            for clock in SHIFTED_CLOCKS {
                let is_unmarked = (argument(2), BPF_JEQ, stub::SHIFTED, false);
                trace(SYS_clock_gettime, &[equals(0, clock), is_unmarked]);
            }
            DEADLINE_CALLS
                .iter()
                .for_each(|it| trace(*it, &[has(1, TIMER_ABSTIME)]));
            for private in [0, FUTEX_PRIVATE_FLAG] {
                for half in [0, 4] {
                    let has_deadline = (argument(3) + half, BPF_JEQ, 0, false);
                    let is_wait = equals(1, FUTEX_WAIT_BITSET | private);
                    trace(SYS_futex, &[is_wait, has_deadline]);
                }
            }
        }
        // The arguments of these calls are in memory. Libraries use older calls instead.
        if translation::is_active() {
            self.deny(SYS_clone3);
        }
        if translation::shifts_clocks() {
            self.deny(SYS_futex_waitv);
        }
    }

    /// Returns `action` for `call` if all `conditions` hold.
    fn on_call(&mut self, call: c_long, conditions: &[Condition], action: u32) {
        let is_call = (NUMBER, BPF_JEQ, call as u32, true);
        self.rule(&[&[is_call], conditions].concat(), action);
    }

    fn trace(&mut self, call: c_long, conditions: &[Condition]) {
        self.on_call(call, conditions, SECCOMP_RET_TRACE);
    }

    fn trace_all<'a>(&mut self, calls: impl IntoIterator<Item = &'a c_long>) {
        calls.into_iter().for_each(|call| self.trace(*call, &[]));
    }

    /// Makes `call` fail with `ENOSYS`.
    fn deny(&mut self, call: c_long) {
        self.on_call(call, &[], SECCOMP_RET_ERRNO | ENOSYS as u32);
    }
}

/// Returns the alternatives that match an instruction in `code`. BPF compares only 32 bits, so each
/// covers an aligned part of 4 GiB.
fn called_from(code: Range<u64>) -> impl Iterator<Item = [Condition; 3]> {
    (code.start >> 32..code.end.div_ceil(1 << 32)).map(move |part| {
        let first = code.start.max(part << 32);
        let last = code.end.min((part + 1) << 32) - 1;
        [
            (INSTRUCTION + 4, BPF_JEQ, part as u32, true),
            (INSTRUCTION, BPF_JGE, first as u32, true),
            (INSTRUCTION, BPF_JGT, last as u32, false),
        ]
    })
}

fn has(index: u32, bits: c_int) -> Condition {
    (argument(index), BPF_JSET, bits as u32, true)
}

fn lacks(index: u32, bits: c_int) -> Condition {
    (argument(index), BPF_JSET, bits as u32, false)
}

fn equals(index: u32, value: c_int) -> Condition {
    (argument(index), BPF_JEQ, value as u32, true)
}

/// Builds the filter. The files of the dynamic loader of `process` are redirected.
/// `is_restored` also selects the calls that can reveal a restore.
pub(super) fn filter(
    process: &Target<'_>,
    is_restored: bool,
    launch: &Launch,
) -> Vec<BpfInstruction> {
    let (executable, files) = (&process.state.executable, &*process.files);
    let mut program = Program::default();
    let is_foreign = (ARCHITECTURE, BPF_JEQ, AUDIT_ARCH_X86_64, false);
    program.rule(&[is_foreign], SECCOMP_RET_TRACE);
    program.allow_handler(files);

    for code in called_from(executable.loader.clone()) {
        for call in [SYS_open, SYS_openat, SYS_stat] {
            program.trace(call, &code);
        }
        let has_path = lacks(3, AT_EMPTY_PATH);
        program.trace(SYS_newfstatat, &[&code[..], &[has_path]].concat());
    }
    program.trace(SYS_open, &[has(1, O_CREAT | O_TRUNC)]);
    program.trace(SYS_openat, &[has(2, O_CREAT | O_TRUNC)]);

    program.trace(SYS_flock, &[has(1, LOCK_EX)]);
    program.trace(SYS_mmap, &[has(3, MAP_SHARED)]);
    let large = files::MappedDescriptions::BYTES_MIN as u32;
    program.trace(SYS_munmap, &[(argument(1), BPF_JGT, large, true)]);
    program.trace(SYS_munmap, &[(argument(1) + 4, BPF_JGT, 0, true)]);
    for call in [SYS_socket, SYS_socketpair] {
        program.trace(call, &[equals(0, AF_UNIX), has(1, SOCK_DGRAM)]);
    }
    program.trace(SYS_mprotect, &[has(2, PROT_WRITE)]);
    program.trace(SYS_pkey_mprotect, &[has(2, PROT_WRITE)]);
    for request in UNSUPPORTED_REQUESTS {
        let action = SECCOMP_RET_ERRNO | EOPNOTSUPP as u32;
        program.on_call(SYS_ioctl, &[equals(1, *request as c_int)], action);
    }
    let mut signals = vec![SIGKILL, SIGTERM, SIGINT, SIGHUP];
    if !namespaces::is_isolated() {
        signals.extend(SIGSTOP..=SIGTTOU);
        for operation in [
            FUTEX_LOCK_PI,
            FUTEX_UNLOCK_PI,
            FUTEX_TRYLOCK_PI,
            FUTEX_LOCK_PI2,
        ] {
            for private in [0, FUTEX_PRIVATE_FLAG] {
                program.trace(SYS_futex, &[equals(1, operation | private)]);
            }
        }
    }
    for signal in signals {
        for call in SEND_CALLS {
            program.trace(call, &[equals(signal_argument(call) as u32, signal)]);
        }
    }
    // The companion could not inspect an undumpable process, so the call succeeds without effect.
    let undumpable = [equals(0, PR_SET_DUMPABLE), equals(1, 0)];
    program.on_call(SYS_prctl, &undumpable, SECCOMP_RET_ERRNO);
    if executable.xsave.len() > 1 {
        program.trace(SYS_rt_sigreturn, &[]);
    }
    program.trace_all(files::path_calls(files));
    if !files.numbers.is_empty() {
        program.trace_all(&stat::CALLS);
    }
    if launch.is_profiling {
        program.trace_all(&Allocations::CALLS);
    }
    // Restartable sequences rely on all threads sharing one scheduler.
    if launch.is_distributed {
        program.deny(SYS_rseq);
    }
    if is_restored {
        let peer_credentials = [equals(1, SOL_SOCKET), equals(2, SO_PEERCRED)];
        program.trace(SYS_getsockopt, &peer_credentials);
        program.trace(SYS_open, &[lacks(1, NOT_READ_ONLY)]);
        program.trace(SYS_openat, &[lacks(2, NOT_READ_ONLY)]);
    }
    if is_restored || launch.is_distributed {
        program.trace_all(&[SYS_getrusage, SYS_times]);
        program.trace(SYS_wait4, &[has(3, !0)]);
        program.trace(SYS_clock_gettime, &[equals(0, CLOCK_PROCESS_CPUTIME_ID)]);
        program.trace(SYS_clock_gettime, &[equals(0, CLOCK_THREAD_CPUTIME_ID)]);
        // The CPU-time clock of a given process or thread has a negative id.
        program.trace(SYS_clock_gettime, &[has(0, c_int::MIN)]);
    }
    program.trace_observed();
    // The number -1 marks a call that the companion has skipped.
    let is_unknown = [
        (NUMBER, BPF_JGT, LAST_KNOWN_CALL, true),
        (NUMBER, BPF_JEQ, !0, false),
    ];
    program.rule(&is_unknown, SECCOMP_RET_ERRNO | ENOSYS as u32);
    program.trace_all(TRACED.iter().chain(&splice::CALLS));
    UNAVAILABLE.iter().for_each(|call| program.deny(*call));
    program.trace_translated();
    program.rule(&[], SECCOMP_RET_ALLOW);
    program.0
}
