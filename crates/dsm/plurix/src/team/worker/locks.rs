//! A worker's team-wide locks.

use std::ops::{Deref, DerefMut};

use super::{Memory, Worker};
use crate::error::Result;

impl<'t> Worker<'t> {
    /// Acquires a team-wide lock, which is held until the guard is dropped. The writes of all
    /// previous holders are then visible. The program chooses the lock numbers.
    ///
    /// # Errors
    /// [`TeamError::UnsupportedInTransactions`] in a transactional team. Use
    /// [`atomically`](Self::atomically) there. [`TeamError::ReservedLock`] for `u32::MAX` in a team
    /// that mixes transactional and other regions.
    ///
    /// [`TeamError::UnsupportedInTransactions`]: crate::team::TeamError::UnsupportedInTransactions
    /// [`TeamError::ReservedLock`]: crate::team::TeamError::ReservedLock
    pub fn lock(&mut self, lock: u32) -> Result<LockGuard<'_, 't>> {
        if let Memory::Pages(pages) = &self.memory {
            pages.check_lock_number(lock)?;
        }
        self.sync().lock(lock)?;
        Ok(LockGuard { worker: self, lock })
    }
}

/// A held team-wide lock, which is released on drop. The guard dereferences to the [`Worker`].
pub struct LockGuard<'w, 't> {
    worker: &'w mut Worker<'t>,
    lock: u32,
}

impl<'t> Deref for LockGuard<'_, 't> {
    type Target = Worker<'t>;

    fn deref(&self) -> &Worker<'t> {
        self.worker
    }
}

impl DerefMut for LockGuard<'_, '_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.worker
    }
}

impl Drop for LockGuard<'_, '_> {
    fn drop(&mut self) {
        self.worker.sync().unlock(self.lock);
    }
}
