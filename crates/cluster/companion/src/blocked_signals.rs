//! Notices a stop signal that the program has blocked.
//!
//! A *stop signal* is a SIGTERM, SIGINT or SIGHUP from outside the job, for example from a batch
//! scheduler. The *tracer*, the thread that controls the program with `ptrace`, intercepts it, so
//! that the job can take a final checkpoint before it stops.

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
            // This fails once the program has ended, which ends the loop.
            tracer.call(|tree, _| {
                // If one is pending, this interrupts the program, so that the tracer handles it.
                tree.poll_blocked_signals();
                Ok(())
            })?;
        }
    })
}
