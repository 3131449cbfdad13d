//! Handles SIGINT and SIGTERM on a dedicated thread.

use anyhow::Context;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::threads::spawn;

/// Calls `handler` for every subsequent SIGINT or SIGTERM.
pub(crate) fn on_stop(mut handler: impl FnMut() + Send + 'static) -> anyhow::Result<()> {
    on_signal(move |_| handler())
}

/// Like [`on_stop`], but passes the number of the signal to `handler`.
pub(crate) fn on_signal(handler: impl FnMut(i32) + Send + 'static) -> anyhow::Result<()> {
    let mut signals = Signals::new([SIGINT, SIGTERM]).context("cannot install signal handlers")?;
    let forward = move || signals.forever().for_each(handler);
    spawn("plurix-signals", forward).context("cannot start a thread")
}
