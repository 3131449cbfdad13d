//! Notices a stop signal that the program has blocked.

use std::time::Duration;

use plurix_checkpointer::Result;

use crate::failure::spawn;
use crate::tracer_thread::TracerThread;

const POLL_PERIOD: Duration = Duration::from_millis(500);

/// Starts a thread that polls the program's pending signals until the program ends.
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
