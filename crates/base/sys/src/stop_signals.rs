//! Keeps a job's worker process alive when a scheduler signals all processes of the job.

#![allow(unsafe_code)]

use std::ptr::{null, null_mut};
use std::sync::OnceLock;

use libc::{c_int, c_void, siginfo_t};
use rustix::process::{Pid, Signal, getpid, getppid, kill_process};

/// The signal with which a worker process reports a stop signal to its station. A process that has
/// no handler ignores it.
pub const STOP_REPORT: Signal = Signal::URG;
const STOP_SIGNALS: [c_int; 3] = [libc::SIGHUP, libc::SIGINT, libc::SIGTERM];

/// The worker process, and its previous action for each of the [`STOP_SIGNALS`].
static WORKER: OnceLock<(Pid, [(c_int, libc::sigaction); 3])> = OnceLock::new();

/// Makes this process send [`STOP_REPORT`] to its parent, and continue, when another process sends
/// it SIGTERM, SIGINT or SIGHUP. Ignored signals stay ignored. Child processes, and signals that
/// this process sends to itself, get the previous action.
pub fn report_stop_signals() {
    let previous = |signal| {
        // SAFETY: all-zero bytes are a valid `sigaction`.
        let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
        // SAFETY: `action` is valid for writing.
        unsafe { libc::sigaction(signal, null(), &raw mut action) };
        (signal, action)
    };
    let (_, actions) = *WORKER.get_or_init(|| (getpid(), STOP_SIGNALS.map(previous)));
    for (signal, mut action) in actions {
        if action.sa_sigaction != libc::SIG_IGN {
            action.sa_sigaction = on_signal as *const () as usize;
            action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
            // SAFETY: the handler has the signature for `SA_SIGINFO`, and is async-signal-safe.
            unsafe { libc::sigaction(signal, &raw const action, null_mut()) };
        }
    }
}

extern "C" fn on_signal(signal: c_int, info: &siginfo_t, _: *mut c_void) {
    let Some((worker, actions)) = WORKER.get() else {
        return;
    };
    // SAFETY: the kernel initializes the whole structure.
    let sender = unsafe { info.si_pid() };
    if getpid() == *worker && sender != worker.as_raw_nonzero().get() {
        // If the station has exited, this process is about to be killed.
        let _ = getppid().map(|station| kill_process(station, STOP_REPORT));
    } else if let Some((_, action)) = actions.iter().find(|it| it.0 == signal) {
        // SAFETY: the action was installed before.
        unsafe { libc::sigaction(signal, action, null_mut()) };
        // SAFETY: the call takes no pointers.
        unsafe { libc::raise(signal) };
    }
}
