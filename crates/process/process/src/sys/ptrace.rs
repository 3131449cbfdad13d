//! The `ptrace` requests, and the events that `waitpid` reports for a traced thread.

use std::io;

use libc::{c_long, c_uint};
use serde::{Deserialize, Serialize};
use zerocopy::{FromBytes, FromZeros as _, Immutable, IntoBytes};

use super::abi::{Rseq, SignalInfo};
use super::{Pid, check};

pub(crate) const AUDIT_ARCH_X86_64: u32 = 0xc000_003e;
const NT_X86_XSTATE: u64 = 0x202;
/// Upper bound of the size of the XSAVE area.
const XSAVE_BYTES_MAX: usize = 16 << 10;
const SYSCALL_STOP: i32 = libc::SIGTRAP | 0x80;

/// Kernel-internal results of an interrupted system call, which is repeated afterwards. If a signal
/// handler runs, the first repeats it only with `SA_RESTART`, the second always, and the others
/// never. The last continues from state that the kernel has kept.
pub(crate) const ERESTARTSYS: i64 = 512;
pub(crate) const ERESTARTNOINTR: i64 = 513;
pub(crate) const ERESTARTNOHAND: i64 = 514;
pub(crate) const ERESTART_RESTARTBLOCK: i64 = 516;

/// The general-purpose registers, in the layout of `struct user_regs_struct`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct Registers {
    r15_to_r12: [u64; 4],
    pub(crate) rbp: u64,
    pub(crate) rbx: u64,
    r11: u64,
    pub(crate) r10: u64,
    pub(crate) r9_r8: [u64; 2],
    pub(crate) rax: i64,
    pub(crate) rcx: u64,
    pub(crate) rdx: u64,
    pub(crate) rsi: u64,
    pub(crate) rdi: u64,
    /// The number of the current system call, or -1.
    pub(crate) orig_rax: i64,
    pub(crate) rip: u64,
    cs_eflags: [u64; 2],
    pub(crate) rsp: u64,
    ss: u64,
    /// The address of the thread's control block.
    pub(crate) fs_base: u64,
    segments: [u64; 5],
}

impl Registers {
    /// Returns the arguments of the current system call.
    pub(crate) fn arguments(&self) -> [u64; 6] {
        let [r9, r8] = self.r9_r8;
        [self.rdi, self.rsi, self.rdx, self.r10, r8, r9]
    }

    pub(crate) fn is_64_bit(&self) -> bool {
        const USER_CS: u64 = 0x33;
        self.cs_eflags[0] == USER_CS
    }

    /// Returns whether the integer registers equal those of `other`, apart from `rip` and the
    /// flags.
    pub(crate) fn has_same_values(&self, other: &Self) -> bool {
        let values = ..std::mem::offset_of!(Self, orig_rax);
        self.as_bytes()[values] == other.as_bytes()[values]
    }

    /// Returns whether the thread is in a system call that the kernel would restart.
    pub(crate) fn is_restarting(&self) -> bool {
        self.orig_rax >= 0 && (-ERESTART_RESTARTBLOCK..=-ERESTARTSYS).contains(&self.rax)
    }

    /// Returns whether the interrupted system call continues from state that only the kernel has.
    pub(crate) fn needs_restart_block(&self) -> bool {
        self.orig_rax >= 0 && self.rax == -ERESTART_RESTARTBLOCK
    }
}

/// A system call at which a thread has stopped, in the layout of `struct ptrace_syscall_info`.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes)]
#[repr(C)]
pub(crate) struct Syscall {
    operation: [u8; 8],
    pub(crate) instruction: u64,
    stack: u64,
    /// The number of the call, or its result if it [has returned](Self::has_returned).
    pub(crate) number: i64,
    pub(crate) arguments: [u64; 6],
}

impl Syscall {
    pub(crate) fn has_returned(&self) -> bool {
        self.operation[0] == 2
    }

    /// Returns whether the call uses the x86-64 system call numbers.
    pub(crate) fn is_64_bit(&self) -> bool {
        self.operation[4..] == AUDIT_ARCH_X86_64.to_ne_bytes()
    }
}

/// A change of a traced thread's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    /// The thread has exited with this code.
    Exited(i32),
    /// This signal has terminated the thread.
    Killed(i32),
    /// The thread is about to receive this signal.
    Signal(i32),
    /// The thread is entering or leaving a system call.
    Syscall,
    /// The seccomp filter has selected a system call.
    Seccomp,
    /// The thread has created a thread or a process.
    Spawned,
    /// The thread has executed a new program.
    Executed,
    /// The thread is new, or was [interrupted](interrupt).
    Interrupted,
    /// A signal such as SIGSTOP has stopped the process.
    Suspended,
}

/// Returns the next event of any child or tracee of this thread, or `None` if there is none yet.
pub(crate) fn wait(should_block: bool) -> io::Result<Option<(Pid, Stop)>> {
    wait_for(-1, should_block)
}

/// Like [`wait`], but reports an exit to `before_exit` before the thread's parent can learn of it.
pub(crate) fn wait_with(
    should_block: bool,
    before_exit: impl FnOnce(Pid),
) -> io::Result<Option<(Pid, Stop)>> {
    let flags = wait_flags(should_block) | libc::WEXITED | libc::WNOWAIT;
    let mut info = SignalInfo::new_zeroed();
    // SAFETY: `info` has the size of `siginfo_t`.
    check(unsafe { libc::waitid(libc::P_ALL, 0, (&raw mut info).cast(), flags) })?;
    match (info.sender, info.code) {
        (0, _) => return Ok(None),
        (tid, libc::CLD_EXITED | libc::CLD_KILLED | libc::CLD_DUMPED) => before_exit(tid),
        _ => {}
    }
    wait_for(info.sender, false)
}

fn wait_flags(should_block: bool) -> libc::c_int {
    libc::__WALL | libc::__WNOTHREAD | if should_block { 0 } else { libc::WNOHANG }
}

fn wait_for(wanted: Pid, should_block: bool) -> io::Result<Option<(Pid, Stop)>> {
    let mut status = 0;
    // SAFETY: `status` is valid for writing.
    let tid = unsafe { libc::waitpid(wanted, &raw mut status, wait_flags(should_block)) };
    let tid = check(tid)? as Pid;
    let stop = match (status >> 16, libc::WSTOPSIG(status)) {
        _ if libc::WIFEXITED(status) => Stop::Exited(libc::WEXITSTATUS(status)),
        _ if libc::WIFSIGNALED(status) => Stop::Killed(libc::WTERMSIG(status)),
        (0, SYSCALL_STOP) => Stop::Syscall,
        (0, signal) => Stop::Signal(signal),
        (libc::PTRACE_EVENT_SECCOMP, _) => Stop::Seccomp,
        (libc::PTRACE_EVENT_EXEC, _) => Stop::Executed,
        (libc::PTRACE_EVENT_STOP, libc::SIGTRAP) => Stop::Interrupted,
        (libc::PTRACE_EVENT_STOP, _) => Stop::Suspended,
        _ => Stop::Spawned,
    };
    Ok((tid != 0).then_some((tid, stop)))
}

/// Makes a request whose arguments are integers.
fn control(request: c_uint, tid: Pid, address: u64, data: u64) -> io::Result<()> {
    // SAFETY: the callers pass only requests that do not access this process's memory.
    check(unsafe { libc::ptrace(request, tid, address, data) }).map(drop)
}

/// Makes a request that reads or fills exactly one `T`.
fn transfer<T>(request: c_uint, tid: Pid, address: u64, value: &mut T) -> io::Result<c_long>
where
    T: FromBytes + IntoBytes,
{
    // SAFETY: the callers pass the type that the request expects, and any bytes are a valid `T`.
    check(unsafe { libc::ptrace(request, tid, address, std::ptr::from_mut(value)) })
}

fn get<T: FromBytes + IntoBytes>(request: c_uint, tid: Pid) -> io::Result<T> {
    let mut value = T::new_zeroed();
    transfer(request, tid, size_of::<T>() as u64, &mut value)?;
    Ok(value)
}

/// Starts to trace a process and all its future descendants. They are killed if the tracer exits.
pub(crate) fn seize(pid: Pid) -> io::Result<()> {
    let options = libc::PTRACE_O_EXITKILL
        | libc::PTRACE_O_TRACESYSGOOD
        | libc::PTRACE_O_TRACESECCOMP
        | libc::PTRACE_O_TRACEEXEC
        | libc::PTRACE_O_TRACECLONE
        | libc::PTRACE_O_TRACEFORK
        | libc::PTRACE_O_TRACEVFORK;
    control(libc::PTRACE_SEIZE, pid, 0, options as u64)
}

/// Starts to trace and stops one thread, which continues if the tracer exits.
pub(crate) fn attach(tid: Pid) -> io::Result<()> {
    let options = libc::PTRACE_O_TRACESYSGOOD as u64;
    control(libc::PTRACE_SEIZE, tid, 0, options).and_then(|()| interrupt(tid))
}

/// Asks a thread to stop. Any other stop that occurs first cancels the request.
pub(crate) fn interrupt(tid: Pid) -> io::Result<()> {
    control(libc::PTRACE_INTERRUPT, tid, 0, 0)
}

/// Resumes a stopped thread, and delivers `signal` unless it is zero.
pub(crate) fn resume(tid: Pid, signal: i32, stops_at_syscalls: bool) -> io::Result<()> {
    let request = [libc::PTRACE_CONT, libc::PTRACE_SYSCALL][usize::from(stops_at_syscalls)];
    control(request, tid, 0, signal as u64)
}

/// Resumes a stopped thread for one instruction, after which it receives SIGTRAP.
pub(crate) fn step(tid: Pid) -> io::Result<()> {
    control(libc::PTRACE_SINGLESTEP, tid, 0, 0)
}

/// Resumes a stopped thread until its next system call, which the kernel does not execute.
pub(crate) fn resume_emulating(tid: Pid) -> io::Result<()> {
    control(libc::PTRACE_SYSEMU, tid, 0, 0)
}

/// Leaves a [suspended](Stop::Suspended) thread stopped until it receives SIGCONT.
pub(crate) fn listen(tid: Pid) -> io::Result<()> {
    control(libc::PTRACE_LISTEN, tid, 0, 0)
}

/// Skips the system call at which a thread has stopped, and makes it return `result`.
pub(crate) fn skip_syscall(tid: Pid, result: i64) -> io::Result<()> {
    let set = |offset, value| control(libc::PTRACE_POKEUSER, tid, offset as u64, value as u64);
    set(std::mem::offset_of!(Registers, orig_rax), -1)?;
    set(std::mem::offset_of!(Registers, rax), result)
}

/// Returns the thread or process that `tid` has just [created](Stop::Spawned).
pub(crate) fn child(tid: Pid) -> io::Result<Pid> {
    get::<u64>(libc::PTRACE_GETEVENTMSG, tid).map(|it| it as Pid)
}

pub(crate) fn syscall(tid: Pid) -> io::Result<Syscall> {
    get(libc::PTRACE_GET_SYSCALL_INFO, tid)
}

pub(crate) fn registers(tid: Pid) -> io::Result<Registers> {
    get(libc::PTRACE_GETREGS, tid)
}

pub(crate) fn set_registers(tid: Pid, mut registers: Registers) -> io::Result<()> {
    transfer(libc::PTRACE_SETREGS, tid, 0, &mut registers).map(drop)
}

pub(crate) fn signal_mask(tid: Pid) -> io::Result<u64> {
    get(libc::PTRACE_GETSIGMASK, tid)
}

pub(crate) fn set_signal_mask(tid: Pid, mut mask: u64) -> io::Result<()> {
    transfer(libc::PTRACE_SETSIGMASK, tid, 8, &mut mask).map(drop)
}

/// Describes the signal that a thread is about to receive.
pub(crate) fn signal_info(tid: Pid) -> io::Result<SignalInfo> {
    get(libc::PTRACE_GETSIGINFO, tid)
}

/// Replaces the signal that a thread is about to receive.
pub(crate) fn set_signal_info(tid: Pid, mut info: SignalInfo) -> io::Result<()> {
    transfer(libc::PTRACE_SETSIGINFO, tid, 0, &mut info).map(drop)
}

/// Returns the pending signals of a thread, or those of its process.
pub(crate) fn pending_signals(tid: Pid, of_process: bool) -> io::Result<Vec<SignalInfo>> {
    let mut signals = Vec::new();
    loop {
        let query = libc::ptrace_peeksiginfo_args {
            off: signals.len() as u64,
            flags: of_process.into(),
            nr: 1,
        };
        let (query, mut info) = (&raw const query as u64, SignalInfo::default());
        match transfer(libc::PTRACE_PEEKSIGINFO, tid, query, &mut info)? {
            0 => return Ok(signals),
            _ => signals.push(info),
        }
    }
}

pub(crate) fn rseq(tid: Pid) -> io::Result<Rseq> {
    get(libc::PTRACE_GET_RSEQ_CONFIGURATION, tid)
}

/// Returns a thread's floating-point and vector registers, as an uncompacted XSAVE area.
pub(crate) fn xsave(tid: Pid) -> io::Result<Vec<u8>> {
    let mut area = vec![0; XSAVE_BYTES_MAX];
    let mut iovec = [area.as_mut_ptr() as u64, area.len() as u64];
    transfer_xsave(libc::PTRACE_GETREGSET, tid, &mut iovec)?;
    area.truncate(crate::xsave::BASE_BYTES.max(iovec[1] as usize));
    Ok(area)
}

pub(crate) fn set_xsave(tid: Pid, area: &[u8]) -> io::Result<()> {
    let mut iovec = [area.as_ptr() as u64, area.len() as u64];
    transfer_xsave(libc::PTRACE_SETREGSET, tid, &mut iovec).map(drop)
}

/// Without XSAVE, as in QEMU's default CPU model, only the x87 and SSE registers are transferred.
fn transfer_xsave(request: c_uint, tid: Pid, iovec: &mut [u64; 2]) -> io::Result<c_long> {
    match transfer(request, tid, NT_X86_XSTATE, iovec) {
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => {
            transfer(request, tid, libc::NT_PRFPREG as u64, iovec)
        }
        result => result,
    }
}
