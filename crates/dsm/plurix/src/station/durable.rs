//! Querying and waiting for the durability of commits.

use std::time::Duration;

use plurix_wire::CommitNumber;

use super::Station;
use crate::error::{ErrorKind, Result};

impl Station {
    /// The latest commit that this station knows to be durable. It and all earlier commits survive
    /// a power failure on the page server's machine. In `durable` mode, this includes every
    /// acknowledged commit.
    #[must_use]
    pub fn durable(&self) -> CommitNumber {
        self.shared.driver().machine.durable()
    }

    /// Waits until `commit` and all earlier commits are durable, or `timeout` expires. Returns
    /// false on timeout. The page server syncs its write-ahead log for this, and keeps serving
    /// other requests meanwhile.
    ///
    /// ```
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// station.transaction(|tx| tx.alloc(5u64))?;
    /// let commit = station.statistics().last_commit;
    /// assert!(station.wait_durable(commit, None)?);
    /// assert!(station.durable() >= commit);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::NoSuchCommit`] if no commit has that number, and [`ErrorKind::RolledBack`] if
    /// the commit was lost. Also fails if the station is interrupted or can no longer rejoin the
    /// cluster.
    pub fn wait_durable(
        &mut self,
        commit: CommitNumber,
        timeout: Option<Duration>,
    ) -> Result<bool> {
        let mut driver = self.shared.driver();
        if !driver.machine.request_durable(commit) {
            // `commit` is unknown here, but may be another station's recent commit. Catch up with
            // the page server and try again.
            drop(driver);
            self.latest()?;
            driver = self.shared.driver();
            if !driver.machine.request_durable(commit) {
                return Err(ErrorKind::NoSuchCommit(commit).into());
            }
        }
        driver.wait(timeout, |machine| machine.durable() >= commit)
    }
}
