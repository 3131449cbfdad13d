//! Handles SIGINT and SIGTERM on a dedicated thread.

use anyhow::Context;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::threads::spawn;

/// Calls `handler` for every subsequent SIGINT or SIGTERM.
pub(crate) fn on_stop(mut handler: impl FnMut() + Send + 'static) -> anyhow::Result<()> {
    on_signal(false, move |_| handler())
}

/// Like [`on_stop`], but passes the number of the signal to `handler`. If `has_hangup` is
/// set, SIGHUP is handled too, unless this process was started with `nohup`.
pub(crate) fn on_signal(
    has_hangup: bool,
    handler: impl FnMut(i32) + Send + 'static,
) -> anyhow::Result<()> {
    let hangup = (has_hangup && !is_ignored(SIGHUP)).then_some(SIGHUP);
    let mut signals = Signals::new([SIGINT, SIGTERM].into_iter().chain(hangup))
        .context("cannot install signal handlers")?;
    let forward = move || signals.forever().for_each(handler);
    spawn("plurix-signals", forward).context("cannot start a thread")
}

fn is_ignored(signal: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|it| u64::from_str_radix(it.trim(), 16).ok());
    mask.is_none_or(|mask| mask >> (signal - 1) & 1 == 1)
}
