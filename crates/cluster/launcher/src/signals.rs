//! Handles signals on a dedicated thread.
//!
//! Schedulers send a *stop signal* (SIGTERM, SIGINT or SIGHUP) to every process of a job. The
//! processes of `plurix run` therefore only report it, and the launcher stops them in order after
//! the final checkpoint.
//!
//! ```text
//!   program ──► companion ──► worker ──► station, page server ──► agent ──► launcher
//! ```

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use rustix::process::Signal;
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2, SIGXCPU};
use signal_hook::iterator::Signals;

use crate::error::{Context, Result};
use crate::threads::spawn;

/// The signal with which a launcher or an agent shuts down a member.
pub const SHUT_DOWN: Signal = Signal::POWER;

/// The signals with which schedulers announce a time limit. `plurix run` passes them on.
pub const WARNING_SIGNALS: [i32; 3] = [SIGUSR1, SIGUSR2, SIGXCPU];

/// Set once `plurix run` knows of a stop signal that ends the run.
pub static IS_STOPPING: AtomicBool = AtomicBool::new(false);

/// Calls `handler` for every subsequent SIGINT or SIGTERM.
pub fn on_stop(mut handler: impl FnMut() + Send + 'static) -> Result<()> {
    on_signals([SIGINT, SIGTERM], move |_| handler())
}

/// Returns the stop signals. They exclude SIGHUP if this process was started with `nohup`.
pub fn stop_signals() -> impl Iterator<Item = i32> {
    let hangup = (!is_ignored(SIGHUP)).then_some(SIGHUP);
    [SIGINT, SIGTERM].into_iter().chain(hangup)
}

/// Calls `handler` whenever this process receives one of `signals`.
pub fn on_signals(
    signals: impl IntoIterator<Item = i32>,
    handler: impl FnMut(i32) + Send + 'static,
) -> Result<()> {
    let mut signals = Signals::new(signals).context("cannot install signal handlers")?;
    let forward = move || signals.forever().for_each(handler);
    spawn("plurix-signals", forward).context("cannot start a thread")
}

/// Keeps this process alive when a scheduler sends one of the [`WARNING_SIGNALS`] to the whole job.
pub fn survive_warning_signals() {
    for signal in WARNING_SIGNALS {
        // Registration fails only for signals that cannot be caught.
        let _ = signal_hook::flag::register(signal, Arc::new(AtomicBool::new(false)));
    }
}

/// Stops ignoring SIGCHLD, which would make the kernel discard the exit statuses of children.
pub(crate) fn retain_exit_statuses() -> Result<()> {
    if is_ignored(SIGCHLD) {
        signal_hook::flag::register(SIGCHLD, Arc::default())?;
    }
    Ok(())
}

/// Returns whether this process ignores `signal`, or `true` if that cannot be determined.
fn is_ignored(signal: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|it| u64::from_str_radix(it.trim(), 16).ok());
    mask.is_none_or(|mask| mask >> (signal - 1) & 1 == 1)
}
