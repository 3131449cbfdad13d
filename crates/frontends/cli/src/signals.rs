//! Handles SIGINT and SIGTERM on a dedicated thread.

use anyhow::Context;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

/// Calls `handler` for every subsequent SIGINT or SIGTERM.
pub(crate) fn on_stop(mut handler: impl FnMut() + Send + 'static) -> anyhow::Result<()> {
    let mut signals = Signals::new([SIGINT, SIGTERM]).context("cannot install signal handlers")?;
    std::thread::Builder::new()
        .name("plurix-signals".to_owned())
        .spawn(move || signals.forever().for_each(|_| handler()))
        .context("cannot start a thread")?;
    Ok(())
}
