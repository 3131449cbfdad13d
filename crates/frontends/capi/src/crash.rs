//! Handling of fatal signals. A crash fails the job with the signal, the worker and a backtrace.
//! The worker is not restarted, because it would crash again.

#![allow(unsafe_code)]

use std::backtrace::Backtrace;
use std::ffi::{c_int, c_void};
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicBool, Ordering};

use libc::{sigaction, siginfo_t};

use crate::{exit, stack, worker};

/// The fatal signals that a program can raise, each with its name and most likely cause.
const SIGNALS: [(c_int, &str, &str); 6] = [
    (
        libc::SIGSEGV,
        "SIGSEGV",
        "invalid pointer or stack overflow",
    ),
    (libc::SIGBUS, "SIGBUS", "invalid pointer"),
    (libc::SIGFPE, "SIGFPE", "division by zero"),
    (libc::SIGILL, "SIGILL", "illegal instruction"),
    (
        libc::SIGABRT,
        "SIGABRT",
        "the program called abort, or an assertion failed",
    ),
    (libc::SIGTRAP, "SIGTRAP", "breakpoint or trap instruction"),
];
/// Time allowed for recording a crash in the heap. After that, `SIGALRM` terminates the process.
const REPORT_TIMEOUT_SECS: u32 = 10;

static IS_CRASHING: AtomicBool = AtomicBool::new(false);

/// Installs the handler for fatal signals. The page fault handler, which is installed later, takes
/// precedence for faults on the job's memory.
pub(crate) fn install_handlers() {
    for (signal, ..) in SIGNALS {
        // SAFETY: all-zero bytes are a valid `sigaction`.
        let mut action: sigaction = unsafe { MaybeUninit::zeroed().assume_init() };
        action.sa_sigaction = crashed as extern "C" fn(c_int, *mut siginfo_t, *mut c_void) as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_NODEFER;
        // SAFETY: the handler has the signature that `SA_SIGINFO` requires.
        unsafe { sigaction(signal, &action, std::ptr::null_mut()) };
    }
}

extern "C" fn crashed(signal: c_int, info: *mut siginfo_t, _: *mut c_void) {
    let is_nested = IS_CRASHING.swap(true, Ordering::AcqRel);
    if is_nested || worker::slot_state().is_none() {
        // The crash cannot be recorded, so let the exit status of the process report it.
        // SAFETY: restoring the default disposition is always sound.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
        // SAFETY: the call only raises the signal on this thread.
        unsafe { libc::raise(signal) };
        return;
    }
    // SAFETY: the call only arms a timer that terminates the process.
    unsafe { libc::alarm(REPORT_TIMEOUT_SECS) };
    let known = SIGNALS.iter().find(|known| known.0 == signal);
    let (name, hint) = known.map_or(("a signal", ""), |known| (known.1, known.2));
    let index = worker::index();
    let mut text = format!("worker {index} crashed with {name}: {hint}");
    if matches!(signal, libc::SIGSEGV | libc::SIGBUS) {
        // SAFETY: with `SA_SIGINFO`, the kernel passes a valid `siginfo_t`.
        let info = unsafe { &*info };
        // SAFETY: `si_addr` is set for `SIGSEGV` and `SIGBUS`.
        let address = unsafe { info.si_addr() }.addr();
        text += &format!("; faulting address {address:#x}");
        let stack_range = stack::addresses(index);
        if (stack_range.start.saturating_sub(1 << 20)..stack_range.start).contains(&address) {
            let stack_mib = stack_range.len() >> 20;
            text += &format!(", just below its {stack_mib} MiB stack: stack overflow");
            // Exit without a backtrace, which would take too long for an overflowed stack.
            exit::finish_job(128 + signal, Some(&text));
        }
    }
    text += &program_backtrace();
    exit::finish_job(128 + signal, Some(&text));
}

/// Returns a backtrace of the program's frames, without those of the runtime and the signal
/// handler.
fn program_backtrace() -> String {
    let trace = Backtrace::force_capture().to_string();
    let lines: Vec<&str> = trace.lines().collect();
    let is_frame = |line: &&str| {
        line.trim_start()
            .split(':')
            .next()
            .is_some_and(|number| number.parse::<u32>().is_ok())
    };
    let handler_frame = lines.iter().rposition(|line| {
        is_frame(line)
            && (line.contains("crashed")
                || line.contains("on_fault")
                || line.contains("__restore_rt"))
    });
    let callers = lines.iter().skip(handler_frame.map_or(0, |at| at + 1));
    // Skip the leading frames of the C library, which raised the signal.
    let is_library = |line: &&&str| {
        let name = line.split_once(": ").map_or("__", |(_, name)| name);
        !is_frame(line) || name.starts_with("__") || name.starts_with("<unknown>")
    };
    let mut shown = String::new();
    for line in callers.skip_while(is_library) {
        if line.contains("plurix_capi") {
            break;
        }
        shown += "\n";
        shown += line;
    }
    shown
}
