//! How a station sleeps until what a transaction has read is changed.

use std::time::{Duration, Instant};

use plurix_protocol::station::Station as Machine;

use super::Station;
use crate::error::{ErrorKind, Result};

/// The waits of one transaction so far.
#[derive(Debug, Default)]
pub(super) struct WaitState {
    since: Option<Instant>,
    pub(super) timed_out: bool,
}

impl Station {
    /// Ends the attempt, whose lines read are those to watch.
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

    /// Sleeps until one of the lines watched has changed, or the limit is over.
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
