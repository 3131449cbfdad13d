//! Notices a stop signal that the program has blocked.

use std::time::Duration;

use plurix_checkpointer::Result;

use crate::failure::spawn;
use crate::tracer_thread::TracerThread;

const POLL_PERIOD: Duration = Duration::from_millis(500);

/// Starts a thread that periodically makes the tracer look for a stop signal that the program has
/// blocked. Polling is necessary, because a blocked signal causes no `ptrace` event. The thread
/// ends with the program.
pub(crate) fn watch(tracer: TracerThread) -> Result<()> {
    spawn("plurix-signals", move || {
        loop {
            std::thread::sleep(POLL_PERIOD);
            tracer.call(|tree, _| {
                tree.poll_blocked_signals();
                Ok(())
            })?;
        }
    })
}
