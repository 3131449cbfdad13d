//! A transactional cell that holds a single value.

use super::handle;
use crate::error::Result;
use crate::plain::Plain;
use crate::transaction::Transaction;

handle! {
    /// A single value in the heap that is read and replaced as a whole.
    ///
    /// Every operation is O(1) and touches only the value's cache lines. [`get`](Self::get),
    /// [`update`](Self::update) and [`swap`](Self::swap) read the value, so the transaction
    /// restarts if another station changes it concurrently. [`set`](Self::set) is a blind write:
    /// concurrent calls do not conflict, and the last commit wins.
    ///
    /// ```
    /// use plurix::collections::HeapCell;
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let cell = station.transaction(|tx| HeapCell::new(tx, 5u64))?;
    /// let before = station.transaction(|tx| {
    ///     cell.update(tx, |value| *value += 1)?;
    ///     cell.swap(tx, 10)
    /// })?;
    /// assert_eq!(before, 6);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    HeapCell [T: Plain] leads to T
}

impl<T: Plain> HeapCell<T> {
    /// Creates a cell with a zeroed value.
    pub fn create(tx: &mut Transaction<'_>) -> Result<Self> {
        Self::new(tx, T::new_zeroed())
    }

    /// Creates a cell that contains `value`.
    pub fn new(tx: &mut Transaction<'_>, value: T) -> Result<Self> {
        tx.alloc(value).map(Self::from_ptr)
    }

    /// Returns a copy of the value.
    pub fn get(self, tx: &Transaction<'_>) -> Result<T> {
        tx.get(self.as_ptr()).copied()
    }

    /// Replaces the value without reading it.
    pub fn set(self, tx: &mut Transaction<'_>, value: T) -> Result<()> {
        tx.set(self.as_ptr(), value)
    }

    /// Modifies the value in place and returns the result of `change`.
    pub fn update<R>(
        self,
        tx: &mut Transaction<'_>,
        change: impl FnOnce(&mut T) -> R,
    ) -> Result<R> {
        Ok(change(tx.get_mut(self.as_ptr())?))
    }

    /// Replaces the value and returns the previous one.
    pub fn swap(self, tx: &mut Transaction<'_>, value: T) -> Result<T> {
        self.update(tx, |old| std::mem::replace(old, value))
    }

    /// Frees the cell.
    pub fn destroy(self, tx: &mut Transaction<'_>) -> Result<()> {
        tx.free(self.as_ptr())
    }
}
