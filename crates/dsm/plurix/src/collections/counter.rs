//! A striped counter that stations can increment concurrently without conflicts.

use super::striped_sum::{self, Stripes};
use super::{check_fingerprint, handle};
use crate::error::Result;
use crate::plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

handle! {
    /// A counter that many stations can increment concurrently.
    ///
    /// [`add`](Self::add) is O(1). It reads a rarely written cache line and writes this station's
    /// own stripe, so up to 64 stations do not conflict; further stations share stripes.
    /// [`get`](Self::get) reads all stripes, in groups of eight, so a transaction that calls it
    /// restarts after any concurrent `add` unless it is read-only. A new counter occupies 640
    /// bytes.
    ///
    /// ```
    /// use plurix::collections::Counter;
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let visits = station.transaction(|tx| tx.named::<Counter>("visits"))?;
    /// station.transaction(|tx| visits.add(tx, 3))?;
    /// station.transaction(|tx| visits.add(tx, -1))?;
    /// assert_eq!(station.transaction(|tx| visits.get(tx))?, 2);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    Counter [],
    /// The header of a [`Counter`].
    CounterHeader holds Header
}

#[plain]
struct Header {
    fingerprint: u64,
    _unused: [u64; 7],
    stripes: Stripes,
}

impl Counter {
    /// Creates a counter with the value zero.
    pub fn create(tx: &mut Transaction<'_>) -> Result<Self> {
        let header = Header {
            fingerprint: Self::FINGERPRINT,
            _unused: [0; 7],
            stripes: Stripes::create(tx)?,
        };
        Self::make(tx, header)
    }

    /// Adds `delta`, wrapping on overflow.
    pub fn add(self, tx: &mut Transaction<'_>, delta: i64) -> Result<()> {
        striped_sum::add(tx, self.stripes(tx)?, delta)
    }

    /// Returns the current value.
    pub fn get(self, tx: &Transaction<'_>) -> Result<i64> {
        striped_sum::sum(tx, self.stripes(tx)?)
    }

    /// Resets the counter to zero. Conflicts with every concurrent [`add`](Self::add).
    pub fn reset(self, tx: &mut Transaction<'_>) -> Result<()> {
        striped_sum::reset(tx, self.stripes(tx)?)
    }

    /// Frees the counter.
    pub fn destroy(self, tx: &mut Transaction<'_>) -> Result<()> {
        striped_sum::destroy(tx, self.stripes(tx)?)?;
        tx.get_mut(self.inner())?.fingerprint = 0;
        tx.free(self.inner())
    }

    fn stripes(self, tx: &Transaction<'_>) -> Result<Ptr<Stripes>> {
        let header = Ptr::<u64>::at(self.inner().offset());
        check_fingerprint(*tx.get(header)?, Self::FINGERPRINT, "counter")?;
        let at = std::mem::offset_of!(Header, stripes) as u64;
        Ok(Ptr::at(self.inner().offset().wrapping_add(at)))
    }
}
