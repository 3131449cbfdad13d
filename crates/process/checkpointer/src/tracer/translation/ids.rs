//! The arguments, results and signals that contain ids.

use std::io;

use libc::*;

use super::{Translated, real, visible};
use crate::error::{Context as _, Result};
use crate::sys::Pid;
use crate::sys::abi::{F_GETOWN_EX, F_SETOWN_EX, FileOwner, SignalEvent, SignalInfo};
use crate::sys::ptrace::{self, Syscall};
use crate::tracer::Tracee;

#[rustfmt::skip]
const FIRST_ARGUMENT: &[c_long] = &[
    SYS_kill, SYS_tkill, SYS_tgkill, SYS_rt_sigqueueinfo, SYS_rt_tgsigqueueinfo, SYS_wait4,
    SYS_getpgid, SYS_setpgid, SYS_getsid, SYS_pidfd_open, SYS_prlimit64, SYS_process_vm_readv,
    SYS_process_vm_writev, SYS_get_robust_list, SYS_migrate_pages, SYS_move_pages, SYS_kcmp,
    SYS_sched_getaffinity, SYS_sched_setaffinity, SYS_sched_getparam, SYS_sched_setparam,
    SYS_sched_getscheduler, SYS_sched_setscheduler, SYS_sched_getattr, SYS_sched_setattr,
    SYS_sched_rr_get_interval,
];
#[rustfmt::skip]
const SECOND_ARGUMENT: &[c_long] = &[
    SYS_tgkill, SYS_rt_tgsigqueueinfo, SYS_setpgid, SYS_kcmp, SYS_ptrace, SYS_perf_event_open,
];
#[rustfmt::skip]
const RESULT: &[c_long] = &[
    SYS_getppid, SYS_getpgrp, SYS_getpgid, SYS_getsid, SYS_setsid, SYS_fork, SYS_vfork, SYS_clone,
    SYS_wait4, SYS_set_tid_address,
];
#[rustfmt::skip]
const OTHERS: &[c_long] = &[
    SYS_getpid, SYS_gettid, SYS_waitid, SYS_getpriority, SYS_setpriority, SYS_ioprio_get,
    SYS_ioprio_set, SYS_timer_create, SYS_clock_getres,
];
/// The calls that always need a translation.
pub(in crate::tracer) const ID_CALLS: [&[c_long]; 4] =
    [FIRST_ARGUMENT, SECOND_ARGUMENT, RESULT, OTHERS];
/// The calls that need one if their second argument has one of some values.
#[rustfmt::skip]
pub(in crate::tracer) const ID_COMMANDS: [(c_long, &[c_int]); 2] = [
    (SYS_fcntl, &[F_SETOWN, F_GETOWN, F_SETOWN_EX, F_GETOWN_EX, F_GETLK, F_OFD_GETLK]),
    (SYS_ioctl, &[TIOCSPGRP as c_int, TIOCGPGRP as c_int, TIOCGSID as c_int]),
];

/// Converts the id in the CPU-time `clock` of a process or a thread. Other clocks are unchanged.
pub(crate) fn map_cpu_clock(clock: clockid_t, convert: impl Fn(Pid) -> Pid) -> clockid_t {
    // The complement of the id is above three flag bits. The flags 3 mark a descriptor instead.
    match clock < 0 && clock & 7 != 3 {
        true => !convert(!(clock >> 3)) << 3 | clock & 7,
        false => clock,
    }
}

/// Returns the result of `call` if it only asks for the caller's id.
pub(super) fn emulate(tracee: Tracee, call: &Syscall) -> Option<i64> {
    match call.number {
        SYS_getpid => Some(visible(tracee.pid).into()),
        SYS_gettid => Some(visible(tracee.tid).into()),
        _ => None,
    }
}

/// Converts the ids in the arguments of `call`.
pub(super) fn before(call: &mut Translated) -> io::Result<()> {
    let (tracee, number, arguments) = (call.tracee, call.original.number, call.original.arguments);
    let [first, second] = [0, 1].map(|it| arguments[it] as c_int);
    let is_id = [
        FIRST_ARGUMENT.contains(&number),
        match number {
            SYS_waitid | SYS_ioprio_get | SYS_ioprio_set => matches!(first, 1 | 2),
            SYS_getpriority | SYS_setpriority => first != PRIO_USER as c_int,
            _ => SECOND_ARGUMENT.contains(&number),
        },
        (number, second) == (SYS_fcntl, F_SETOWN),
    ];
    for index in (0..is_id.len()).filter(|it| is_id[*it]) {
        let id = arguments[index] as Pid;
        if real(id) != id {
            call.real.arguments[index] = real(id) as u64;
        }
    }
    if let SYS_clock_gettime | SYS_clock_getres | SYS_clock_nanosleep | SYS_timer_create = number
        && first < 0
    {
        call.real.arguments[0] = map_cpu_clock(first, real) as u64;
    }
    match (number, second) {
        (SYS_ioctl, _) if second == TIOCSPGRP as c_int => {
            call.replace(2, &real(tracee.read(arguments[2])?))
        }
        (SYS_fcntl, F_SETOWN_EX) => {
            let FileOwner { kind, id } = tracee.read(arguments[2])?;
            call.replace(2, &FileOwner { kind, id: real(id) })
        }
        (SYS_timer_create, _) if arguments[1] != 0 => {
            let mut event: SignalEvent = tracee.read(arguments[1])?;
            event.thread = real(event.thread);
            call.replace(1, &event)
        }
        _ => Ok(()),
    }
}

/// Returns the address of the id that `call` writes to memory, apart from those in a `siginfo_t`.
fn output(call: &Syscall) -> Option<u64> {
    let [_, second, third, fourth, ..] = call.arguments;
    match (call.number, second as c_int) {
        (SYS_ioctl, it) if [TIOCGPGRP, TIOCGSID].contains(&(it as _)) => Some(third),
        (SYS_fcntl, F_GETOWN_EX) => Some(third + std::mem::offset_of!(FileOwner, id) as u64),
        (SYS_fcntl, F_GETLK | F_OFD_GETLK) => {
            Some(third + std::mem::offset_of!(flock, l_pid) as u64)
        }
        (SYS_getsockopt, SOL_SOCKET) if third as c_int == SO_PEERCRED => Some(fourth),
        _ => None,
    }
}

/// Returns the address of the `siginfo_t` that `call` fills in.
fn signal_output(call: &Syscall) -> Option<u64> {
    let calls = [SYS_rt_sigtimedwait, SYS_waitid];
    let index = calls.iter().position(|it| *it == call.number)?;
    Some(call.arguments[1 + index]).filter(|it| *it != 0)
}

fn returns_id(call: &Syscall) -> bool {
    RESULT.contains(&call.number)
        || (call.number, call.arguments[1] as c_int) == (SYS_fcntl, F_GETOWN)
}

/// Returns whether `call` returns an id, or writes one to memory.
pub(super) fn has_result(call: &Syscall) -> bool {
    returns_id(call) || output(call).or(signal_output(call)).is_some()
}

pub(super) fn visible_result(call: &Syscall, result: i64) -> i64 {
    match result > 0 && returns_id(call) {
        true => visible(result as Pid).into(),
        false => result,
    }
}

/// Converts the ids that `call` has written to memory.
pub(super) fn correct_outputs(call: &Translated, result: i64) -> io::Result<()> {
    let (tracee, call) = (call.tracee, &call.original);
    if result < 0 {
        return Ok(());
    }
    if call.number == SYS_clone && call.arguments[0] as c_int & CLONE_PARENT_SETTID != 0 {
        correct_word(tracee, call.arguments[2], result as Pid)?;
    }
    if let Some(address) = signal_output(call)
        && has_sender(&tracee.read(address)?)
    {
        let address = address + std::mem::offset_of!(SignalInfo, sender) as u64;
        tracee.write(address, &visible(tracee.read(address)?))?;
    }
    output(call).map_or(Ok(()), |it| tracee.write(it, &visible(tracee.read(it)?)))
}

/// Converts the id of a new thread at `address`, unless that has been done. The thread has not run
/// in that case, so it cannot clear the word meanwhile.
fn correct_word(tracee: Tracee, address: u64, id: Pid) -> io::Result<()> {
    match visible(id) != id && tracee.read::<Pid>(address)? == id {
        true => tracee.write(address, &visible(id)),
        false => Ok(()),
    }
}

/// If `tracee` is at its first stop, converts the id that the kernel has stored for it.
pub(in crate::tracer) fn correct_new_thread(tracee: Tracee) -> Result<()> {
    if visible(tracee.tid) == tracee.tid {
        return Ok(());
    }
    let registers = ptrace::registers(tracee.tid).context("inspect a new thread")?;
    let [flags, _, of_parent, of_child, ..] = registers.arguments();
    let words = [
        (CLONE_PARENT_SETTID | CLONE_VM, of_parent),
        (CLONE_CHILD_SETTID, of_child),
    ];
    for (needed, address) in words {
        if (registers.syscall_number(), registers.result()) == (SYS_clone, 0)
            && flags as c_int & needed == needed
        {
            // The kernel ignores an invalid address too.
            let _ = correct_word(tracee, address, tracee.tid);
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
