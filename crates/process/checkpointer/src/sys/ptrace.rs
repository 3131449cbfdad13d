//! The `ptrace` requests, and the events that `waitpid` reports for a traced thread.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::sync::LazyLock;

use libc::{c_long, c_uint};
use zerocopy::{FromBytes, FromZeros as _, IntoBytes};

use super::abi::{Rseq, SignalInfo};
use super::{Pid, check, wait_timer};
use crate::arch::{AUDIT_ARCH, Registers, SYSCALL_BYTES};

const SYSCALL_STOP: i32 = libc::SIGTRAP | 0x80;

/// Kernel-internal results of an interrupted system call, which is repeated afterwards. If a signal
/// handler runs, the first repeats it only with `SA_RESTART`, the second always, and the others
/// never. The last continues from state that the kernel has kept.
pub(crate) const ERESTARTSYS: i64 = 512;
pub(crate) const ERESTARTNOINTR: i64 = 513;
pub(crate) const ERESTARTNOHAND: i64 = 514;
pub(crate) const ERESTART_RESTARTBLOCK: i64 = 516;

/// `PTRACE_SYSCALL_INFO_ENTRY` and `PTRACE_SYSCALL_INFO_EXIT`.
const AT_ENTRY: u8 = 1;
const AT_EXIT: u8 = 2;

/// A system call at which a thread has stopped, in the layout of `struct ptrace_syscall_info`.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes)]
#[repr(C)]
pub(crate) struct Syscall {
    /// The kind of stop, such as [`AT_EXIT`].
    operation: u8,
    padding: [u8; 3],
    architecture: u32,
    /// The address that follows the instruction.
    pub(crate) instruction: u64,
    pub(crate) stack: u64,
    /// The number of the call, or its result if it [has returned](Self::has_returned).
    pub(crate) number: i64,
    pub(crate) arguments: [u64; 6],
}

impl Syscall {
    /// Describes a 64-bit call that is about to start.
    pub(crate) fn new(number: i64, arguments: [u64; 6]) -> Self {
        Self {
            operation: AT_ENTRY,
            architecture: AUDIT_ARCH,
            number,
            arguments,
            ..Self::new_zeroed()
        }
    }

    /// Returns the result of a call that [has returned](Self::has_returned).
    pub(crate) fn result(&self) -> i64 {
        self.number
    }

    pub(crate) fn has_returned(&self) -> bool {
        self.operation == AT_EXIT
    }

    /// Returns whether the call uses the 64-bit system call numbers.
    pub(crate) fn is_64_bit(&self) -> bool {
        self.architecture == AUDIT_ARCH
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

impl Stop {
    /// Determines why a traced thread is stopped from its `PTRACE_GETSIGINFO` result, for callers
    /// that do not have the status from `waitpid`.
    pub(crate) fn of(info: &SignalInfo) -> Self {
        // For a stop that ptrace itself causes, `code` is `event << 8 | signal` at a ptrace event,
        // or `SIGTRAP | 0x80` (`SYSCALL_STOP`) at a system call. Any other code, such as `SI_USER`,
        // is the origin of a real signal.
        let SignalInfo { code, signal, .. } = *info;
        let contains_signal = code > 0 && code & 0x7f == signal;
        let has_ptrace_event = code > 0xff;
        let is_ptrace_stop = contains_signal && (has_ptrace_event || code == SYSCALL_STOP);
        if is_ptrace_stop {
            // Such a code is what `waitpid` would have reported, so convert it to a wait status.
            Self::decode(libc::W_STOPCODE(code))
        } else {
            Self::Signal(signal)
        }
    }

    /// Decodes a status that `waitpid(2)` has reported for a traced thread. Its bits from 16 on are
    /// the `PTRACE_EVENT_*`, or zero for a stop at a signal or a system call.
    fn decode(status: libc::c_int) -> Self {
        if libc::WIFEXITED(status) {
            return Self::Exited(libc::WEXITSTATUS(status));
        }
        if libc::WIFSIGNALED(status) {
            return Self::Killed(libc::WTERMSIG(status));
        }
        let event = status >> 16;
        match (event, libc::WSTOPSIG(status)) {
            (0, SYSCALL_STOP) => Self::Syscall,
            (0, signal) => Self::Signal(signal),
            (libc::PTRACE_EVENT_SECCOMP, _) => Self::Seccomp,
            (libc::PTRACE_EVENT_EXEC, _) => Self::Executed,
            // `PTRACE_INTERRUPT` and a new thread report SIGTRAP, and a group stop its signal.
            (libc::PTRACE_EVENT_STOP, libc::SIGTRAP) => Self::Interrupted,
            (libc::PTRACE_EVENT_STOP, _) => Self::Suspended,
            // The only other events that are enabled are those of `clone`, `fork` and `vfork`.
            _ => Self::Spawned,
        }
    }
}

/// Whether to block if no thread has an event.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Wait {
    ForEvent,
    /// For at most [`wait_timer::PERIOD`]. The timer must be [available](wait_timer::is_available).
    Briefly,
    Never,
}

impl Wait {
    /// Makes a `call` of `waitpid` or `waitid` with the flags for this way of waiting, and returns
    /// its result. A brief wait that times out returns zero, as `WNOHANG` does without an event.
    fn perform(self, call: impl FnOnce(libc::c_int) -> libc::c_int) -> io::Result<c_long> {
        let own_threads = libc::__WALL | libc::__WNOTHREAD;
        match self {
            Self::ForEvent => check(call(own_threads)),
            Self::Briefly => Ok(wait_timer::limit(|| check(call(own_threads)))?.unwrap_or(0)),
            Self::Never => check(call(own_threads | libc::WNOHANG)),
        }
    }
}

thread_local! {
    /// If the kernel lacks `PTRACE_GET_SYSCALL_INFO`, the threads whose latest stop was inside a
    /// system call that has not returned.
    static THREADS_AT_ENTRY: RefCell<Option<BTreeSet<Pid>>> = const { RefCell::new(None) };

    /// The result of the latest [`registers`] call, until a request or an event may have changed
    /// it. Several independent steps examine the registers at each stop.
    static CACHED_REGISTERS: Cell<Option<(Pid, Registers)>> = const { Cell::new(None) };
}

/// Returns the next event of any child or tracee of this thread, or `None` if there is none yet.
pub(crate) fn wait(wait: Wait) -> io::Result<Option<(Pid, Stop)>> {
    wait_for(-1, wait)
}

/// Returns the next event of any traced thread, or `None` if there is none and `wait` forbids
/// blocking. If the event is an exit, calls `before_exit` with the thread's id first.
///
/// The thread's real parent learns of an exit only after the tracer has collected it, so the
/// callback can clean up before the parent reacts.
pub(crate) fn wait_with_exit_hook(
    wait: Wait,
    mut before_exit: impl FnMut(Pid),
) -> io::Result<Option<(Pid, Stop)>> {
    while let Some(event) = peek_event(libc::P_ALL, 0, wait)? {
        if let libc::CLD_EXITED | libc::CLD_KILLED | libc::CLD_DUMPED = event.code {
            before_exit(event.tid);
        }
        // A stop disappears if its thread is killed after the peek.
        if let Some(collected) = wait_for(event.tid, Wait::Never)? {
            return Ok(Some(collected));
        }
    }
    Ok(None)
}

/// Returns whether the traced thread `tid` has a pending stop, without blocking. The stop is not
/// collected, so a later [`wait_for`] still reports it.
///
/// # Errors
/// `ESRCH` if the thread no longer exists, or if its pending event is an exit or an `execve`. After
/// either, the caller's view of the thread is obsolete. That event also remains pending.
pub(crate) fn has_stopped(tid: Pid) -> io::Result<bool> {
    let obsolete = || io::Error::from_raw_os_error(libc::ESRCH);
    let peeked = peek_event(libc::P_PID, tid, Wait::Never).map_err(|_| obsolete())?;
    let Some(event) = peeked else {
        return Ok(false);
    };
    let is_exit = event.code != libc::CLD_TRAPPED;
    let is_exec = event.ptrace_event == libc::PTRACE_EVENT_EXEC;
    if is_exit || is_exec {
        return Err(obsolete());
    }
    Ok(true)
}

/// Returns whether thread `tid` is traced, and its exit has not been collected.
pub(crate) fn is_traced(tid: Pid) -> bool {
    peek_event(libc::P_PID, tid, Wait::Never).is_ok()
}

/// An event of a traced thread that has not been collected yet.
struct PendingEvent {
    tid: Pid,
    /// A `CLD_*` value, which is `CLD_TRAPPED` for every ptrace stop.
    code: i32,
    /// The `PTRACE_EVENT_*` of a ptrace stop, or zero.
    ptrace_event: i32,
}

/// Returns the next event of the threads that `id_type` and `id` select, as in `waitid(2)`, without
/// collecting it. Returns `None` if there is none and `wait` forbids blocking.
fn peek_event(id_type: libc::idtype_t, id: Pid, wait: Wait) -> io::Result<Option<PendingEvent>> {
    let mut info = SignalInfo::new_zeroed();
    wait.perform(|flags| {
        let flags = flags | libc::WEXITED | libc::WNOWAIT;
        // SAFETY: `info` has the size of `siginfo_t`.
        unsafe { libc::waitid(id_type, id as libc::id_t, (&raw mut info).cast(), flags) }
    })?;
    // `sender` is the `si_pid` field, which stays zero if there is no event.
    if info.sender == 0 {
        return Ok(None);
    }
    let [_si_uid, si_status, ..] = info.rest;
    Ok(Some(PendingEvent {
        tid: info.sender,
        code: info.code,
        ptrace_event: si_status as i32 >> 8,
    }))
}

/// Collects the next event of the traced thread `wanted`, or of any thread for -1. Returns the
/// thread and its event, or `None` if there is none and `wait` forbids blocking.
pub(crate) fn wait_for(wanted: Pid, wait: Wait) -> io::Result<Option<(Pid, Stop)>> {
    let mut status = 0;
    // SAFETY: `status` is valid for writing.
    let call = |flags| unsafe { libc::waitpid(wanted, &raw mut status, flags) };
    let tid = wait.perform(call)? as Pid;
    let has_event = tid != 0;
    if !has_event {
        return Ok(None);
    }
    CACHED_REGISTERS.set(None);
    let stop = Stop::decode(status);
    track_syscall_entry(tid, stop);
    Ok(Some((tid, stop)))
}

/// Records whether `stop` has left thread `tid` at the entry of a system call. A kernel without
/// `PTRACE_GET_SYSCALL_INFO` reports entries and exits alike, so the tracer must keep track. Does
/// nothing on other kernels, where the set of such threads is `None`.
fn track_syscall_entry(tid: Pid, stop: Stop) {
    THREADS_AT_ENTRY.with_borrow_mut(|threads| {
        let Some(threads) = threads else {
            return;
        };
        // Any new stop ends the previous entry. A system call stop after an entry is its exit.
        let was_at_entry = threads.remove(&tid);
        // The kernel presets the result register to `-ENOSYS` when a call starts, so any other
        // value rules out an entry.
        let has_no_result =
            || registers(tid).is_ok_and(|it| it.result() == -i64::from(libc::ENOSYS));
        let is_entry = match stop {
            // A seccomp stop always precedes the execution of its call.
            Stop::Seccomp => true,
            Stop::Syscall => !was_at_entry && has_no_result(),
            _ => false,
        };
        if is_entry {
            threads.insert(tid);
        }
    });
}

/// Makes a request whose arguments are integers.
fn control(request: c_uint, tid: Pid, address: u64, data: u64) -> io::Result<()> {
    CACHED_REGISTERS.set(None);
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
pub(crate) fn resume(tid: Pid, signal: i32) -> io::Result<()> {
    if *HAS_INHERITED_FILTER {
        complete_skipped_call(tid)?;
    }
    control(libc::PTRACE_CONT, tid, 0, signal as u64)
}

/// Like [`resume`], but the thread stops again at the next entry or exit of a system call.
pub(crate) fn resume_to_syscall(tid: Pid, signal: i32) -> io::Result<()> {
    if *HAS_INHERITED_FILTER && complete_skipped_call(tid)? {
        // The thread has run to the call's exit already, and that stop is still pending.
        return Ok(());
    }
    control(libc::PTRACE_SYSCALL, tid, 0, signal as u64)
}

/// Whether the program inherits a seccomp filter, such as that of a container.
static HAS_INHERITED_FILTER: LazyLock<bool> = LazyLock::new(|| {
    std::fs::read_to_string("/proc/self/status").is_ok_and(|it| it.contains("\nSeccomp:\t2"))
});

/// Works around an inherited seccomp filter, such as a container's, for a system call that the
/// tracer has decided to skip by setting its number to -1.
///
/// The filter runs after the ptrace stop at the call's entry. An allow list would reject -1, and
/// overwrite the result that the tracer has set. So the thread makes a harmless call instead, and
/// gets the intended registers back at that call's exit.
///
/// Returns `true` once thread `tid` has stopped at that exit. The stop is not collected, because
/// the caller may be about to wait for it. Returns `false` without any effect if the thread is not
/// at the entry of a skipped call.
fn complete_skipped_call(tid: Pid) -> io::Result<bool> {
    let intended = registers(tid)?;
    let is_skipped = intended.syscall_number() == -1;
    if !is_skipped || !is_at_syscall_entry(tid)? {
        return Ok(false);
    }

    // Run `sched_yield` up to its exit, and then put the intended registers back.
    let mut harmless = intended;
    harmless.set_syscall_number(libc::SYS_sched_yield);
    set_registers(tid, harmless)?;
    control(libc::PTRACE_SYSCALL, tid, 0, 0)?;
    // Poll instead of waiting, because a wait would consume the stop.
    while !has_stopped(tid)? {
        std::thread::yield_now();
    }
    set_registers(tid, intended).map(|()| true)
}

/// Returns whether thread `tid` is at a [`Stop::Syscall`] for a call that has not returned.
fn is_at_syscall_entry(tid: Pid) -> io::Result<bool> {
    let is_syscall_stop = signal_info(tid).is_ok_and(|it| Stop::of(&it) == Stop::Syscall);
    Ok(is_syscall_stop && !syscall(tid)?.has_returned())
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
    set(Registers::SYSCALL_NUMBER_OFFSET, -1)?;
    set(Registers::RESULT_OFFSET, result)
}

/// Changes an argument of the system call at which a thread has stopped.
pub(crate) fn set_argument(tid: Pid, index: usize, value: u64) -> io::Result<()> {
    let offset = Registers::ARGUMENT_OFFSETS[index];
    control(libc::PTRACE_POKEUSER, tid, offset as u64, value)
}

/// Returns the data of the rule that has [selected](Stop::Seccomp) the system call of `tid`.
pub(crate) fn rule_data(tid: Pid) -> io::Result<u32> {
    get::<u64>(libc::PTRACE_GETEVENTMSG, tid).map(|it| it as u32)
}

/// Returns the thread or process that `tid` has just [created](Stop::Spawned).
pub(crate) fn child(tid: Pid) -> io::Result<Pid> {
    get::<u64>(libc::PTRACE_GETEVENTMSG, tid).map(|it| it as Pid)
}

/// Describes the system call at whose entry or exit the traced thread `tid` has stopped.
pub(crate) fn syscall(tid: Pid) -> io::Result<Syscall> {
    let has_syscall_info = THREADS_AT_ENTRY.with_borrow(|threads| threads.is_none());
    if has_syscall_info {
        get(libc::PTRACE_GET_SYSCALL_INFO, tid)
    } else {
        syscall_from_registers(tid, tracked_syscall_stop(tid))
    }
}

/// Returns where in its system call thread `tid` is, according to [`track_syscall_entry`].
fn tracked_syscall_stop(tid: Pid) -> SyscallStop {
    THREADS_AT_ENTRY.with_borrow(|threads| match threads {
        Some(threads) if threads.contains(&tid) => SyscallStop::Entry,
        _ => SyscallStop::Exit,
    })
}

/// Where in a system call a thread has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SyscallStop {
    Entry,
    Exit,
}

/// Emulates `PTRACE_GET_SYSCALL_INFO` for an old kernel, from the registers of the stopped thread
/// `tid`. `stop` specifies the call's entry or exit, which the registers do not reveal.
fn syscall_from_registers(tid: Pid, stop: SyscallStop) -> io::Result<Syscall> {
    let registers = registers(tid)?;
    let call_end = registers.instruction_pointer();
    // The instruction that made the call distinguishes `syscall` from the 32-bit `int 0x80`. If it
    // is unreadable, the bytes stay zero.
    let mut instruction = [0; SYSCALL_BYTES as usize];
    let range = call_end.saturating_sub(SYSCALL_BYTES)..call_end;
    let _ = super::read_memory(tid, &[range], &mut instruction);

    let mut call = Syscall::new(registers.syscall_number(), registers.arguments());
    call.instruction = call_end;
    call.stack = registers.stack_pointer();
    if !registers.is_64_bit_syscall(instruction) {
        // Any value but the native one marks the call as 32-bit.
        call.architecture = 0;
    }
    if stop == SyscallStop::Exit {
        call.operation = AT_EXIT;
        // At an exit, the kernel's structure has the result instead of the number.
        call.number = registers.result();
    }
    Ok(call)
}

/// Makes [`syscall`] use the registers if the kernel cannot describe the stopped thread `tid`.
pub(crate) fn probe_syscall_info(tid: Pid) {
    if syscall(tid).is_err_and(|it| it.raw_os_error() == Some(libc::EIO)) {
        THREADS_AT_ENTRY.set(Some(BTreeSet::new()));
    }
}

/// Returns the general registers of a stopped thread. Success does not prove that the thread is
/// still alive, because they may be cached.
pub(crate) fn registers(tid: Pid) -> io::Result<Registers> {
    if let Some((cached_tid, registers)) = CACHED_REGISTERS.get()
        && cached_tid == tid
    {
        return Ok(registers);
    }
    let registers = get(libc::PTRACE_GETREGS, tid)?;
    CACHED_REGISTERS.set(Some((tid, registers)));
    Ok(registers)
}

pub(crate) fn set_registers(tid: Pid, mut registers: Registers) -> io::Result<()> {
    CACHED_REGISTERS.set(None);
    transfer(libc::PTRACE_SETREGS, tid, 0, &mut registers).map(drop)
}

/// Writes `word` to the private memory of a stopped thread, even if that is read-only.
pub(crate) fn write_word(tid: Pid, address: u64, word: u64) -> io::Result<()> {
    control(libc::PTRACE_POKETEXT, tid, address, word)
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

/// A queue of pending signals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Queue {
    /// The signals for one thread.
    Thread,
    /// The signals for any thread of a process.
    Process,
}

/// Returns the signals that are pending for the stopped thread `tid` or for its whole process, as
/// `queue` selects, without removing them.
pub(crate) fn pending_signals(tid: Pid, queue: Queue) -> io::Result<Vec<SignalInfo>> {
    let mut signals = Vec::new();
    loop {
        let query = libc::ptrace_peeksiginfo_args {
            // Ask for one signal at a time, at the first position that has not been read.
            off: signals.len() as u64,
            flags: match queue {
                Queue::Thread => 0,
                Queue::Process => libc::PTRACE_PEEKSIGINFO_SHARED,
            },
            nr: 1,
        };
        let query_address = &raw const query as u64;
        let mut info = SignalInfo::default();
        let copied_signals = transfer(libc::PTRACE_PEEKSIGINFO, tid, query_address, &mut info)?;
        if copied_signals == 0 {
            return Ok(signals);
        }
        signals.push(info);
    }
}

/// Returns a thread's registration of restartable sequences, or `None` before Linux 5.13.
pub(crate) fn rseq(tid: Pid) -> io::Result<Option<Rseq>> {
    match get(libc::PTRACE_GET_RSEQ_CONFIGURATION, tid) {
        Err(error) if error.raw_os_error() == Some(libc::EIO) => Ok(None),
        result => result.map(Some),
    }
}

/// Reads the register set `kind` of a stopped thread into `buffer`, and returns its size in bytes.
pub(crate) fn read_register_set(tid: Pid, kind: i32, buffer: &mut [u8]) -> io::Result<usize> {
    let mut iovec = [buffer.as_mut_ptr() as u64, buffer.len() as u64];
    transfer(libc::PTRACE_GETREGSET, tid, kind as u64, &mut iovec)?;
    let [_, length] = iovec;
    Ok(length as usize)
}

pub(crate) fn write_register_set(tid: Pid, kind: i32, bytes: &[u8]) -> io::Result<()> {
    let mut iovec = [bytes.as_ptr() as u64, bytes.len() as u64];
    transfer(libc::PTRACE_SETREGSET, tid, kind as u64, &mut iovec).map(drop)
}
