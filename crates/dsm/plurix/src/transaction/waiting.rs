//! Blocking transactions: an attempt that cannot proceed sleeps until its read set changes.
//!
//! This is the `retry` operation of Harris, Marlow, Peyton Jones and Herlihy, "Composable Memory
//! Transactions" (PPoPP 2005). The read set defines the wake-up condition, so no explicit signal is
//! needed and no wake-up can be lost.
//!
//! ```text
//!   begin --> closure --Err(tx.wait_for_change())--> undone --> sleeps in the driver
//!     ^                                                            | another station commits a write
//!     +------------------------------------------------------------+ to a cache line that was read
//! ```

use std::time::Duration;

use super::{Retry, Transaction};
use crate::error::{Error, ErrorKind};

impl Transaction<'_> {
    /// Creates an error that, when the closure returns it, blocks the transaction until another
    /// station changes something that this attempt has read.
    ///
    /// The attempt is rolled back, the station sleeps, and the closure runs again at a snapshot
    /// that includes the change. Changes are tracked per 64-byte cache line, so wake-ups can be
    /// spurious and the closure must check its condition again.
    ///
    /// ```
    /// # use plurix::{Cluster, Result};
    /// # fn main() -> Result<()> {
    /// # let mut cluster = Cluster::local(2)?;
    /// # let [consumer, producer] = cluster.stations() else { unreachable!() };
    /// let job = producer.transaction(|tx| tx.alloc(0u64))?;
    /// std::thread::scope(|scope| {
    ///     let consumed = scope.spawn(|| {
    ///         consumer.transaction(|tx| match std::mem::take(tx.get_mut(job)?) {
    ///             0 => Err(tx.wait_for_change()),
    ///             number => Ok(number),
    ///         })
    ///     });
    ///     producer.transaction(|tx| tx.set(job, 7))?;
    ///     assert_eq!(consumed.join().unwrap()?, 7);
    ///     Ok(())
    /// })
    /// # }
    /// ```
    ///
    /// Read only what the condition needs, because every cache line in the read set can end the
    /// wait. Data written by `set` and `set_slice` is not in the read set. Allocations are rolled
    /// back, but they add the allocator's metadata to the read set, so check the condition before
    /// allocating.
    ///
    /// A task may wait, but its station runs no other task meanwhile. If all stations wait for the
    /// effect of a task that none of them is running, they deadlock.
    ///
    /// [`Station::interrupt_handle`](crate::Station::interrupt_handle) ends the wait with
    /// [`ErrorKind::Interrupted`].
    pub fn wait_for_change(&self) -> Error {
        self.wait(None)
    }

    /// Like [`wait_for_change`](Self::wait_for_change), but with a `timeout` that is measured from
    /// the first wait of this transaction. When it expires, the closure runs once more and
    /// [`has_timed_out`](Self::has_timed_out) returns true. If the closure waits again, the
    /// transaction fails with [`ErrorKind::TimedOut`].
    ///
    /// ```
    /// # use std::time::Duration;
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let job = station.transaction(|tx| tx.alloc(0u64))?;
    /// let found = station.transaction(|tx| match *tx.get(job)? {
    ///     0 if tx.has_timed_out() => Ok(None),
    ///     0 => Err(tx.wait_for_change_for(Duration::from_millis(5))),
    ///     number => Ok(Some(number)),
    /// })?;
    /// assert_eq!(found, None);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    pub fn wait_for_change_for(&self, timeout: Duration) -> Error {
        self.wait(Some(timeout))
    }

    /// Whether the timeout of [`wait_for_change_for`](Self::wait_for_change_for) expired before
    /// this attempt began.
    #[must_use]
    pub fn has_timed_out(&self) -> bool {
        self.has_timed_out
    }

    fn wait(&self, timeout: Option<Duration>) -> Error {
        // A poisoned attempt restarts instead of waiting, because its reads may be stale.
        match self.poison.get() {
            None => self.poisoned(Retry::WaitForChange(timeout)),
            Some(_) => ErrorKind::Restart.into(),
        }
    }
}
