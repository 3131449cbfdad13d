//! Recognizes SIGTERM, SIGINT and SIGHUP from outside the job. *Stop signals* means these three
//! here, which ask the job to end, and not the signals of job control.

use std::collections::BTreeSet;
use std::os::fd::AsRawFd as _;
use std::sync::Mutex;
use std::{fs, io};

use libc::{SI_QUEUE, SI_TKILL, SI_USER, SIGHUP, SIGINT, SIGTERM};

use super::abi::SignalInfo;
use super::ptrace::{self, Stop};
use super::{Pid, namespaces};

/// The stop signals as a kernel signal set.
pub(crate) const STOP_SIGNALS: u64 = 1 << (SIGHUP - 1) | 1 << (SIGINT - 1) | 1 << (SIGTERM - 1);

/// The job's processes that have sent a signal which stops or ends a process. They may have exited.
static SENDERS: Mutex<BTreeSet<Pid>> = Mutex::new(BTreeSet::new());

/// Notes that process `pid` of the job sends such a signal.
pub(crate) fn add_sender(pid: Pid) {
    if let Ok(mut senders) = SENDERS.lock() {
        senders.insert(pid);
    }
}

/// Returns whether the `sender` of such a signal is outside the job.
pub(crate) fn is_outside(sender: Pid) -> bool {
    let is_inside = || {
        sender as u32 == std::process::id() || SENDERS.lock().is_ok_and(|it| it.contains(&sender))
    };
    // With a private PID namespace, exactly the outside senders have the id zero.
    sender == 0 || !namespaces::is_isolated() && !is_inside()
}

/// Returns whether `info` describes a stop signal from outside the job.
pub(crate) fn is_external(info: &SignalInfo) -> bool {
    matches!(info.signal, SIGHUP | SIGINT | SIGTERM)
        && matches!(info.code, SI_USER | SI_QUEUE | SI_TKILL)
        && is_outside(info.sender)
}

/// Passes an external stop signal to the companion's parent. Returns `false` for any other signal.
pub(crate) fn intercept(info: &SignalInfo) -> bool {
    let is_external = is_external(info);
    if is_external {
        pass_on(info.signal);
    }
    is_external
}

/// Sends `signal` to the companion's parent, which can only be addressed by its process group.
pub(super) fn pass_on(signal: i32) {
    // The call cannot fail, because the companion is a member of the group.
    let _ = super::kill(0, signal);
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
                // `sigwait` calls `rt_sigtimedwait`, whose result is the received signal. At the
                // call's entry, the result register has `-ENOSYS`, which does not match.
                let registers = ptrace::registers(tid)?;
                if registers.syscall_number() == libc::SYS_rt_sigtimedwait
                    && let signal @ (SIGTERM | SIGHUP) = registers.result() as i32
                {
                    // At an exit, `skip_syscall` merely replaces the result. The child sees an
                    // interrupted call instead of the signal, and waits again.
                    ptrace::skip_syscall(tid, -i64::from(libc::EINTR))?;
                    super::kill(std::process::id() as i32, signal)?;
                }
                ptrace::resume_to_syscall(tid, 0)?;
            }
        }
    }
    Ok(())
}

/// Returns a thread of process `pid` that is in `sigwait`.
fn find_signal_waiter(pid: u32) -> io::Result<Pid> {
    // A thread's `syscall` file starts with the number of the call in which it is blocked.
    let prefix = format!("{} ", libc::SYS_rt_sigtimedwait);
    for thread in fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
        let call = fs::read_to_string(thread.path().join("syscall")).unwrap_or_default();
        if call.starts_with(&prefix)
            && let Ok(tid) = thread.file_name().to_string_lossy().parse()
        {
            return Ok(tid);
        }
    }
    Err(io::ErrorKind::NotFound.into())
}
