//! Waiting for a change: a transaction that found nothing to do sleeps until it may find something.
//! This is `retry` of Harris, Marlow, Peyton Jones and Herlihy, "Composable Memory Transactions"
//! (PPoPP 2005): the lines read say what a change must touch, so nobody has to signal anything, and
//! no wake-up can be forgotten.
//!
//! ```text
//!   begin --> closure --Err(tx.wait_for_change())--> undone --> sleeps in the driver
//!     ^                                                            | a commit of another station
//!     +------------------------------------------------------------+ touches a line that was read
//! ```

use std::time::Duration;

use super::{Retry, Transaction};
use crate::error::{Error, ErrorKind};

impl Transaction<'_> {
    /// Waits until something that this attempt has read is changed by anybody else: return what this
    /// returns from the closure. The attempt ends without effects, the station sleeps, and the
    /// closure runs again at a snapshot that has the change. It may find the same again, for what
    /// counts is the line of 64 bytes and not the value; so it decides anew.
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
    /// Read as little as the decision needs: each line that was read can end the wait. What
    /// `set` and `set_slice` overwrite does not count. Memory that was allocated in the attempt is
    /// given back, and the allocator's lines count as read, so decide before you allocate.
    ///
    /// Within an activity this is allowed. The station then runs no other activity while it waits;
    /// if all stations wait for what only an activity that nobody runs would bring, they wait for
    /// ever.
    ///
    /// [`Station::interrupt_handle`](crate::Station::interrupt_handle) ends the wait with [`ErrorKind::Interrupted`].
    pub fn wait_for_change(&self) -> Error {
        self.wait(None)
    }

    /// As [`wait_for_change`](Self::wait_for_change), for no longer than `timeout`, which counts from
    /// the first wait of this transaction. Then the closure runs once more, and
    /// [`has_timed_out`](Self::has_timed_out) tells it so; if it asks to wait again, the transaction
    /// returns [`ErrorKind::TimedOut`].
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

    /// Whether the limit of [`wait_for_change_for`](Self::wait_for_change_for) was over before this
    /// attempt began.
    #[must_use]
    pub fn has_timed_out(&self) -> bool {
        self.has_timed_out
    }

    fn wait(&self, timeout: Option<Duration>) -> Error {
        // An attempt that cannot succeed has nothing to wait for: what it read may be out of date.
        match self.poison.get() {
            None => self.poisoned(Retry::WaitForChange(timeout)),
            Some(_) => ErrorKind::Restart.into(),
        }
    }
}
