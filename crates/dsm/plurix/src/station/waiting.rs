//! Blocks a station until data that a transaction has read changes.

use std::time::{Duration, Instant};

use plurix_protocol::station::Station as Machine;

use super::Station;
use crate::error::{ErrorKind, Result};

/// The waiting state of one transaction, across its attempts.
#[derive(Debug, Default)]
pub(super) struct WaitState {
    since: Option<Instant>,
    pub(super) timed_out: bool,
}

impl Station {
    /// Aborts the attempt and starts watching the cache lines in its read set.
    pub(super) fn abort_and_watch(&mut self, timeout: Option<Duration>) -> Result<()> {
        let reads = self.pages.read_set();
        let mut driver = self.shared.driver();
        if reads.is_empty() && timeout.is_none() {
            driver.machine.abort(&mut self.pages);
            return Err(ErrorKind::NothingToWaitFor.into());
        }
        driver.machine.abort_until_change(&reads, &mut self.pages);
        Ok(())
    }

    /// Blocks until a watched cache line changes or `timeout` expires.
    pub(super) fn wait_until_changed(
        &mut self,
        waits: &mut WaitState,
        timeout: Option<Duration>,
    ) -> Result<()> {
        let mut driver = self.shared.driver();
        let now = driver.platform.now();
        let since = *waits.since.get_or_insert(now);
        let waited = now - since;
        if timeout.is_some() && waits.timed_out {
            let seconds = waited.as_secs_f64();
            return Err(ErrorKind::TimedOut { seconds }.into());
        }
        self.statistics.waits += 1;
        let remaining = timeout.map(|timeout| timeout.saturating_sub(waited));
        waits.timed_out = !driver.wait(remaining, Machine::has_watch_fired)?;
        Ok(())
    }
}
