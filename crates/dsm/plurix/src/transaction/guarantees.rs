//! Optional per-transaction guarantees: reading the latest commits, and a durable commit.

use super::{AttemptStart, Retry, Transaction};
use crate::error::{ErrorKind, Result};

/// The optional guarantees that the program has requested for a transaction.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Guarantees {
    /// The snapshot includes every commit that preceded the program's request.
    pub(crate) is_latest: bool,
    /// The transaction returns only once its commit is durable.
    pub(crate) is_durable: bool,
}

impl Transaction<'_> {
    /// Ensures that the snapshot includes every commit that preceded this call. This makes a
    /// read-only transaction strictly serializable; transactions that write always are.
    ///
    /// It costs one round trip to the page server, shared by all attempts of the transaction. If it
    /// is called before any access, it advances the snapshot. If it is called later and the
    /// snapshot is stale, the closure restarts immediately, once.
    ///
    /// ```
    /// # let mut cluster = plurix::Cluster::local(2)?;
    /// # let [writer, reader] = cluster.stations() else { unreachable!() };
    /// let value = writer.transaction(|tx| tx.alloc(1u64))?;
    /// writer.transaction(|tx| tx.set(value, 2))?;
    /// let seen = reader.transaction(|tx| {
    ///     tx.latest()?;
    ///     tx.get(value).copied()
    /// })?;
    /// assert_eq!(seen, 2);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    pub fn latest(&mut self) -> Result<()> {
        if self.poison.get().is_some() {
            return Err(ErrorKind::Restart.into());
        }
        if self.guarantees.is_latest {
            return Ok(());
        }
        if self.is_pipelined {
            // The earlier in-flight commits have no position in the commit order yet, so restart
            // after they have been acknowledged.
            return Err(self.poisoned(Retry::Stale));
        }
        let mut driver = self.shared.driver();
        if driver.catch_up().is_err() {
            // Restart the attempt. The connection error is reported when the station next waits for
            // the page server.
            return Err(self.poisoned(Retry::SessionLost));
        }
        self.guarantees.is_latest = true;
        if !self.pages.has_writes() && self.pages.read_set().is_empty() {
            driver.machine.abort(self.pages);
            // Nothing has been accessed yet, so begin again at the new snapshot without restarting
            // the closure. This does not block, because the session is active.
            self.start = AttemptStart::begin(&mut driver, self.pages)?;
            return Ok(());
        }
        let is_latest = driver.machine.is_snapshot_current();
        match driver.machine.incarnation() == Some(self.incarnation()) {
            true if is_latest => Ok(()),
            true => Err(self.poisoned(Retry::Stale)),
            false => Err(self.poisoned(Retry::SessionLost)),
        }
    }

    /// Makes this transaction return only after its changes and all earlier commits are on the page
    /// server's disk. They then survive a power failure, even in `memory` durability mode. A
    /// read-only transaction waits until everything that it could have read is on disk.
    ///
    /// It costs one round trip and one fsync of the write-ahead log. The page server keeps serving
    /// other stations meanwhile, and requests that arrive during an fsync share the next one (group
    /// commit). In `durable` mode it costs nothing. [`on_commit`](Self::on_commit) callbacks run
    /// after the wait.
    ///
    /// ```
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// station.transaction(|tx| {
    ///     tx.durable();
    ///     tx.alloc(5u64)
    /// })?;
    /// assert!(station.durable() >= station.statistics().last_commit);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    ///
    /// If the wait fails, because the station is interrupted or the page server is unreachable, the
    /// transaction returns that error. It has then committed in memory, but may not be durable. If
    /// a power failure has undone it, the error is [`ErrorKind::RolledBack`].
    pub fn durable(&mut self) {
        self.guarantees.is_durable = true;
    }
}
