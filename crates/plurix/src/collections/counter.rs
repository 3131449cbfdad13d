//! A counter that any number of stations add to without a conflict.

use super::striped_sum::{self, Stripes};
use super::{check_fingerprint, handle};
use crate::error::Result;
use crate::plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

handle! {
    /// A number that is added to from many stations at once.
    ///
    /// [`add`](Self::add) is O(1), reads a line that nobody writes any more, and changes a line of this
    /// station's own: stations do not conflict (beyond 64 they share lines). [`get`](Self::get) is O(8)
    /// for each eight stations and reads all their lines: a transaction that gets the number runs again
    /// if anybody adds to it meanwhile, unless it changes nothing itself. It takes 640 bytes.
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
    /// What a [`Counter`] leads to.
    CounterHeader holds Header
}

#[plain]
struct Header {
    fingerprint: u64,
    _unused: [u64; 7],
    stripes: Stripes,
}

impl Counter {
    /// Makes a counter that is zero.
    pub fn create(tx: &mut Transaction<'_>) -> Result<Self> {
        let header = Header {
            fingerprint: Self::FINGERPRINT,
            _unused: [0; 7],
            stripes: Stripes::create(tx)?,
        };
        Self::make(tx, header)
    }

    /// Adds `delta`, modulo 2^64.
    pub fn add(self, tx: &mut Transaction<'_>, delta: i64) -> Result<()> {
        let stripes = self.stripes(tx)?;
        striped_sum::add(tx, stripes, delta)
    }

    /// The sum of all that was added.
    pub fn get(self, tx: &Transaction<'_>) -> Result<i64> {
        striped_sum::sum(tx, self.stripes(tx)?)
    }

    /// Makes it zero; conflicts with everybody who adds.
    pub fn reset(self, tx: &mut Transaction<'_>) -> Result<()> {
        let stripes = self.stripes(tx)?;
        striped_sum::reset(tx, stripes)
    }

    /// Frees it.
    pub fn destroy(self, tx: &mut Transaction<'_>) -> Result<()> {
        let stripes = self.stripes(tx)?;
        striped_sum::destroy(tx, stripes)?;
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
