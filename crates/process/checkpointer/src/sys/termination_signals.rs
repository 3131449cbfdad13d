//! Recognizes SIGTERM, SIGINT and SIGHUP from outside the job. *Stop signals* means these three
//! here, which ask the job to end, and not the signals of job control.

use std::os::fd::AsRawFd as _;
use std::{fs, io};

use libc::{SI_QUEUE, SI_TKILL, SI_USER, SIGHUP, SIGINT, SIGTERM};

use super::abi::SignalInfo;
use super::ptrace::{self, Stop};
use super::{Pid, signal_origin};
use crate::procfs;

/// The stop signals as a kernel signal set.
pub(crate) const STOP_SIGNALS: u64 = 1 << (SIGHUP - 1) | 1 << (SIGINT - 1) | 1 << (SIGTERM - 1);

/// Returns whether `info`, for thread `recipient`, describes a stop signal from outside the job.
pub(crate) fn is_external(recipient: Pid, info: &SignalInfo) -> bool {
    matches!(info.signal, SIGHUP | SIGINT | SIGTERM)
        && matches!(info.code, SI_USER | SI_QUEUE | SI_TKILL)
        && signal_origin::is_outside(recipient, info.sender)
}

/// Sends `signal` to the companion's parent, which can only be addressed by its process group.
pub(crate) fn send_to_parent(signal: i32) {
    const OWN_PROCESS_GROUP: Pid = 0;
    // The call cannot fail, because the companion is a member of the group.
    let _ = super::kill(OWN_PROCESS_GROUP, signal);
}

/// Changes the signals that the signalfd `file` accepts.
pub(crate) fn set_signalfd_mask(file: &fs::File, mask: u64) -> io::Result<()> {
    let file = file.as_raw_fd();
    // SAFETY: `mask` is a kernel signal set of 8 bytes.
    super::check(unsafe { libc::syscall(libc::SYS_signalfd4, file, &raw const mask, 8_usize, 0) })
        .map(drop)
}

/// Redirects to this process each SIGTERM and SIGHUP that `child` receives with `sigwait`, by
/// tracing the waiting thread. Blocks until that thread exits.
///
/// This is meant for Slurm's `srun`, which would kill the job on such a signal before a final
/// checkpoint can be taken. The calling thread must have no children, because it collects the
/// events of all of them.
///
/// # Errors
/// If `child` cannot be traced, or none of its threads is in `sigwait`.
pub fn redirect_stop_signals(child: u32) -> io::Result<()> {
    ptrace::attach(find_signal_waiter(child)?)?;
    while let Some((tid, stop)) = ptrace::wait(ptrace::Wait::ForEvent)? {
        match stop {
            Stop::Exited(_) | Stop::Killed(_) => break,
            // Job control and other signals take effect as they would without tracing.
            Stop::Suspended => ptrace::listen(tid)?,
            Stop::Signal(signal) => ptrace::resume_to_syscall(tid, signal)?,
            // The entry or exit of a system call, or the first stop after attaching.
            _ => {
                redirect_sigwait_result(tid)?;
                ptrace::resume_to_syscall(tid, 0)?;
            }
        }
    }
    Ok(())
}

/// If the stopped thread `tid` is returning from `sigwait` with SIGTERM or SIGHUP, sends that
/// signal to this process instead. The thread sees an interrupted call, and waits again.
fn redirect_sigwait_result(tid: Pid) -> io::Result<()> {
    // `sigwait` calls `rt_sigtimedwait`, whose result is the received signal. At the call's entry,
    // the result register has `-ENOSYS`, which does not match.
    let registers = ptrace::registers(tid)?;
    if registers.syscall_number() == libc::SYS_rt_sigtimedwait
        && let signal @ (SIGTERM | SIGHUP) = registers.result() as i32
    {
        // At an exit, `skip_syscall` merely replaces the result.
        ptrace::skip_syscall(tid, -i64::from(libc::EINTR))?;
        super::kill(std::process::id() as i32, signal)?;
    }
    Ok(())
}

/// Returns a thread of process `pid` that is in `sigwait`.
fn find_signal_waiter(pid: u32) -> io::Result<Pid> {
    let waiter = procfs::ids_in(format!("/proc/{pid}/task")).find(|tid| is_in_sigwait(*tid));
    waiter.ok_or(io::ErrorKind::NotFound.into())
}

pub(super) fn is_in_sigwait(tid: Pid) -> bool {
    // The file starts with the number of the call in which the thread is blocked.
    let call = procfs::read_text(tid, "syscall").unwrap_or_default();
    call.starts_with(&format!("{} ", libc::SYS_rt_sigtimedwait))
}
