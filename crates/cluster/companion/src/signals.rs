//! Notices a stop signal that the program has blocked.

use std::time::Duration;

use plurix_checkpointer::Result;

use crate::worker::{MainThread, spawn};

const POLL_PERIOD: Duration = Duration::from_millis(500);

/// Starts a thread that polls the program's pending signals until the program ends.
pub(crate) fn watch_blocked(main: MainThread) -> Result<()> {
    spawn("plurix-signals", move || {
        loop {
            std::thread::sleep(POLL_PERIOD);
            main.call(|process, _| {
                process.poll_blocked_signals();
                Ok(())
            })?;
        }
    })
}
