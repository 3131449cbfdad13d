//! Converts the process and thread ids in the arguments and results of calls, and in signals.
//!
//! A job that was restored without namespaces keeps its former, *visible* ids. `real` converts such
//! an id to the kernel's, and `visible` converts it back.

use std::io;

use libc::*;

use super::{Translated, real, visible};
use crate::arch::syscall_table;
use crate::error::{Context as _, Result};
use crate::sys::Pid;
use crate::sys::abi::{F_GETOWN_EX, F_SETOWN_EX, FileOwner, SignalEvent, SignalInfo};
use crate::sys::ptrace::{self, Syscall};
use crate::tracer::Tracee;
use crate::tracer::syscall_policy::Id;

/// Converts the id in the CPU-time `clock` of a process or a thread. Other clocks are unchanged.
pub(crate) fn map_cpu_clock(clock: clockid_t, convert: impl Fn(Pid) -> Pid) -> clockid_t {
    // A negative clock id has the complement of a process or thread id above its flag bits.
    const FLAG_BITS: u32 = 3;
    // With these flags, it has a descriptor there instead. This is the kernel's `CLOCKFD`.
    const DESCRIPTOR_FLAGS: clockid_t = 3;
    let flags = clock & ((1 << FLAG_BITS) - 1);
    if clock >= 0 || flags == DESCRIPTOR_FLAGS {
        return clock;
    }
    let id = !(clock >> FLAG_BITS);
    (!convert(id) << FLAG_BITS) | flags
}

/// Returns the result of `call` if it only asks for the caller's id.
pub(super) fn emulate(tracee: Tracee, call: &Syscall) -> Option<i64> {
    match call.number {
        SYS_getpid => Some(visible(tracee.pid).into()),
        SYS_gettid => Some(visible(tracee.tid).into()),
        _ => None,
    }
}

/// Returns whether argument `index` of `call` is the id of a thread, a process or a process group,
/// which must be translated in a restored job. The table of system calls has the answer, except for
/// the calls in which it depends on another argument.
fn is_id_argument(call: &Syscall, index: usize) -> bool {
    let [first, second, ..] = call.arguments.map(|it| it as c_int);
    match call.number {
        // The first argument gives the kind of id: 1 for a process, and 2 for a process group.
        SYS_waitid | SYS_ioprio_get | SYS_ioprio_set => index == 1 && matches!(first, 1 | 2),
        // Here too, the first argument gives the kind of id. A user id needs no translation.
        SYS_getpriority | SYS_setpriority => index == 1 && first != PRIO_USER as c_int,
        // The command `F_SETOWN` takes the recipient of the file's SIGIO.
        SYS_fcntl => index == 2 && second == F_SETOWN,
        number => syscall_table::policy(number)
            .ids
            .contains(&Id::Argument(index)),
    }
}

/// Converts the process and thread ids in a `call` that is about to start, from those that the
/// restored job knows to the kernel's (`real`) ones.
pub(super) fn convert_arguments(call: &mut Translated) -> io::Result<()> {
    convert_id_arguments(call);
    convert_cpu_clock(call);
    convert_id_in_memory(call)
}

/// Converts the arguments of `call` that are ids themselves.
fn convert_id_arguments(call: &mut Translated) {
    for (index, argument) in call.original.arguments.into_iter().enumerate() {
        let visible_id = argument as Pid;
        if is_id_argument(&call.original, index) && real(visible_id) != visible_id {
            call.real.arguments[index] = real(visible_id) as u64;
        }
    }
}

/// Converts the clock argument of `call` if it names the CPU time of a process or a thread, whose
/// id is then encoded in a negative clock id.
fn convert_cpu_clock(call: &mut Translated) {
    let takes_clock = matches!(
        call.original.number,
        SYS_clock_gettime | SYS_clock_getres | SYS_clock_nanosleep | SYS_timer_create
    );
    let clock = call.original.arguments[0] as clockid_t;
    if takes_clock && clock < 0 {
        call.real.arguments[0] = map_cpu_clock(clock, real) as u64;
    }
}

/// Converts the id that a `call` passes through a pointer, if any, to the kernel's (`real`) one.
///
/// `point_argument_to` stores the converted value in a buffer of the tracer, and redirects the
/// argument with the given index there. The program's own memory therefore stays unchanged.
fn convert_id_in_memory(call: &mut Translated) -> io::Result<()> {
    let tracee = call.tracee;
    let arguments = call.original.arguments;
    // The command of an `ioctl` or an `fcntl`.
    let command = arguments[1] as c_int;
    match call.original.number {
        // This sets the foreground process group of a terminal.
        SYS_ioctl if command == TIOCSPGRP as c_int => {
            call.point_argument_to(2, &real(tracee.read(arguments[2])?))
        }
        // This sets the recipient of a file's SIGIO.
        SYS_fcntl if command == F_SETOWN_EX => {
            let FileOwner { kind, id } = tracee.read(arguments[2])?;
            call.point_argument_to(2, &FileOwner { kind, id: real(id) })
        }
        SYS_timer_create if arguments[1] != 0 => {
            // The `sigevent` may name the thread that receives the timer's signal.
            let mut event: SignalEvent = tracee.read(arguments[1])?;
            event.thread = real(event.thread);
            call.point_argument_to(1, &event)
        }
        _ => Ok(()),
    }
}

/// Returns the address at which `call` stores the id of a process, a group or a session, so that
/// the tracer can translate it for a restored job. `siginfo_output_address` covers the ids in a
/// `siginfo_t`.
fn id_output_address(call: &Syscall) -> Option<u64> {
    let [_, second, third, fourth, ..] = call.arguments;
    match (call.number, second as c_int) {
        (SYS_ioctl, request) if [TIOCGPGRP, TIOCGSID].contains(&(request as _)) => Some(third),
        (SYS_fcntl, F_GETOWN_EX) => Some(third + std::mem::offset_of!(FileOwner, id) as u64),
        (SYS_fcntl, F_GETLK | F_OFD_GETLK) => {
            Some(third + std::mem::offset_of!(flock, l_pid) as u64)
        }
        // The process id is the first field of `struct ucred`.
        (SYS_getsockopt, SOL_SOCKET) if third as c_int == SO_PEERCRED => Some(fourth),
        _ => None,
    }
}

/// Returns the address of the `siginfo_t` that `call` fills in.
fn siginfo_output_address(call: &Syscall) -> Option<u64> {
    let address = match call.number {
        SYS_rt_sigtimedwait => call.arguments[1],
        SYS_waitid => call.arguments[2],
        _ => return None,
    };
    (address != 0).then_some(address)
}

fn returns_id(call: &Syscall) -> bool {
    match call.number {
        SYS_fcntl => call.arguments[1] as c_int == F_GETOWN,
        number => syscall_table::policy(number).ids.contains(&Id::Result),
    }
}

/// Returns whether `call` returns an id, or writes one to memory.
pub(super) fn outputs_id(call: &Syscall) -> bool {
    returns_id(call)
        || id_output_address(call)
            .or(siginfo_output_address(call))
            .is_some()
}

/// Returns the result that the program sees if the kernel returns `result` for `call`.
pub(super) fn visible_result(call: &Syscall, result: i64) -> i64 {
    if result > 0 && returns_id(call) {
        visible(result as Pid).into()
    } else {
        result
    }
}

/// Converts the process and thread ids that a successful `call` has stored in the program's memory,
/// from the kernel's to those that the restored job knows (`visible`).
pub(super) fn correct_outputs(tracee: Tracee, call: &Syscall, result: i64) -> io::Result<()> {
    if result < 0 {
        return Ok(());
    }
    // `clone` has stored the id of the child, which is also its result.
    let [flags, _, parent_tid_address, ..] = call.arguments;
    if call.number == SYS_clone && flags as c_int & CLONE_PARENT_SETTID != 0 {
        make_child_id_visible_once(tracee, parent_tid_address, result as Pid)?;
    }
    // `waitid` and `sigtimedwait` fill a `siginfo_t`, which may name a process.
    if let Some(address) = siginfo_output_address(call)
        && has_sender(&tracee.read(address)?)
    {
        let sender_address = address + std::mem::offset_of!(SignalInfo, sender) as u64;
        make_id_visible(tracee, sender_address)?;
    }
    // Some commands of `ioctl`, `fcntl` and `getsockopt` store an id.
    if let Some(address) = id_output_address(call) {
        make_id_visible(tracee, address)?;
    }
    Ok(())
}

/// Replaces the real id at `address` with the visible one.
fn make_id_visible(tracee: Tracee, address: u64) -> io::Result<()> {
    tracee.write(address, &visible(tracee.read(address)?))
}

/// Converts the real `id` of a new thread that `clone(2)` has stored at `address`. Both the
/// creator's return and the thread's first stop call this, in either order. An unconverted word
/// therefore means that the thread has not run, and cannot clear the word concurrently.
fn make_child_id_visible_once(tracee: Tracee, address: u64, id: Pid) -> io::Result<()> {
    if visible(id) != id && tracee.read::<Pid>(address)? == id {
        tracee.write(address, &visible(id))?;
    }
    Ok(())
}

/// If `tracee` is a new thread at its first stop, converts the thread id that `clone(2)` has stored
/// in memory to the id that the restored job knows (`visible`). This must happen before the thread
/// runs and reads that id.
pub(in crate::tracer) fn correct_id_if_new_thread(tracee: Tracee) -> Result<()> {
    let is_id_translated = visible(tracee.tid) != tracee.tid;
    if !is_id_translated {
        return Ok(());
    }
    let registers = ptrace::registers(tracee.tid).context("inspect a new thread")?;
    // A new thread's registers show a `clone` that has returned zero.
    let is_child_of_clone = registers.syscall_number() == SYS_clone && registers.result() == 0;
    if !is_child_of_clone {
        return Ok(());
    }
    let [flags, _, parent_tid_address, child_tid_address, ..] = registers.arguments();
    // `clone` stores the id at an address only if its `SETTID` flag is set. The word at the
    // parent's address is in the parent's memory, which this thread shares only with `CLONE_VM`.
    let locations = [
        (CLONE_PARENT_SETTID | CLONE_VM, parent_tid_address),
        (CLONE_CHILD_SETTID, child_tid_address),
    ];
    for (required_flags, address) in locations {
        if flags as c_int & required_flags == required_flags {
            // The kernel ignores an invalid address too.
            let _ = make_child_id_visible_once(tracee, address, tracee.tid);
        }
    }
    Ok(())
}

/// Returns whether the kernel has stored the id of a process in `info`.
pub(crate) fn has_sender(info: &SignalInfo) -> bool {
    matches!(info.code, SI_USER | SI_TKILL) || (info.signal == SIGCHLD && info.code > 0)
}

/// Converts the sender of the signal that thread `tid` is about to receive.
pub(in crate::tracer) fn correct_sender(tid: Pid, info: SignalInfo) -> Result<()> {
    let sender = visible(info.sender);
    if sender != info.sender && has_sender(&info) {
        ptrace::set_signal_info(tid, SignalInfo { sender, ..info }).context("change a signal")?;
    }
    Ok(())
}
