//! A program that makes a mistake which ends processes: what it was, in which worker and where, becomes the program's
//! end. It would do the same again.

#![allow(unsafe_code)]

use std::backtrace::Backtrace;
use std::ffi::{c_int, c_void};
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicBool, Ordering};

use libc::{sigaction, siginfo_t};

use crate::{exit, stack, worker};

/// Signals that an instruction of the program leads to, by their names, and what most often does.
const SIGNALS: [(c_int, &str, &str); 6] = [
    (
        libc::SIGSEGV,
        "SIGSEGV",
        "a pointer is wrong, or the stack is full",
    ),
    (libc::SIGBUS, "SIGBUS", "a pointer is wrong"),
    (libc::SIGFPE, "SIGFPE", "division by zero"),
    (libc::SIGILL, "SIGILL", "no instruction of this processor"),
    (
        libc::SIGABRT,
        "SIGABRT",
        "the program has called abort, or an assertion failed",
    ),
    (libc::SIGTRAP, "SIGTRAP", "a trap"),
];
/// Whoever cannot write down the end of the program in time ends without.
const REPORT_TIMEOUT_SECS: u32 = 10;

static IS_CRASHING: AtomicBool = AtomicBool::new(false);

/// Catches these signals, as far as nobody who comes later does better: faults on the program's own pages are served.
pub(crate) fn install_handlers() {
    for (signal, ..) in SIGNALS {
        // SAFETY: all of it are numbers; zeros mean nothing.
        let mut action: sigaction = unsafe { MaybeUninit::zeroed().assume_init() };
        action.sa_sigaction = crashed as extern "C" fn(c_int, *mut siginfo_t, *mut c_void) as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_NODEFER;
        // SAFETY: the handler has the type that the flag promises.
        unsafe { sigaction(signal, &action, std::ptr::null_mut()) };
    }
}

extern "C" fn crashed(signal: c_int, info: *mut siginfo_t, _: *mut c_void) {
    let is_nested = IS_CRASHING.swap(true, Ordering::AcqRel);
    if is_nested || worker::slot_state().is_none() {
        // What cannot be told here is told by the process's end.
        // SAFETY: sets what the kernel does by itself.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
        // SAFETY: raises the signal in this thread, once the handler has returned or at once.
        unsafe { libc::raise(signal) };
        return;
    }
    // SAFETY: ends the process if it takes too long.
    unsafe { libc::alarm(REPORT_TIMEOUT_SECS) };
    let known = SIGNALS.iter().find(|known| known.0 == signal);
    let (name, hint) = known.map_or(("a signal", ""), |known| (known.1, known.2));
    let index = worker::index();
    let mut text = format!("worker {index} was ended by {name}: {hint}");
    if matches!(signal, libc::SIGSEGV | libc::SIGBUS) {
        // SAFETY: the kernel passes what the flag promises.
        let info = unsafe { &*info };
        // SAFETY: such a signal has an address.
        let address = unsafe { info.si_addr() }.addr();
        text += &format!("; it has used the address {address:#x}");
        let stack_range = stack::addresses(index);
        if (stack_range.start.saturating_sub(1 << 20)..stack_range.start).contains(&address) {
            let stack_mib = stack_range.len() >> 20;
            text += &format!(
                ", below its stack of {stack_mib} MiB: functions call each other too deeply"
            );
            // To look at each of them would take very long.
            exit::finish_job(128 + signal, Some(&text));
        }
    }
    text += &program_backtrace();
    exit::finish_job(128 + signal, Some(&text));
}

/// The functions that the program was in, without those that are here.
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
    // First come those of the C library that have raised the signal.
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
