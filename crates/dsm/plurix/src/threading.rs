//! Helpers for threads and locks.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{Builder, JoinHandle, ScopedJoinHandle};

use crate::error::{ErrorKind, Result};

pub(crate) trait MutexExt<T> {
    /// Locks the mutex even if a thread panicked while holding it. That panic is reported when its
    /// thread is joined, so a second panic here would only hide the cause.
    fn lock_unpoisoned(&self) -> MutexGuard<'_, T>;
}

impl<T> MutexExt<T> for Mutex<T> {
    #[inline]
    fn lock_unpoisoned(&self) -> MutexGuard<'_, T> {
        self.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) fn spawn_named<T: Send + 'static>(
    name: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>> {
    let spawned = Builder::new().name(name.to_owned()).spawn(body);
    Ok(spawned.map_err(ErrorKind::system)?)
}

/// Waits for `thread` and returns its result. If the thread panicked, the caller panics too.
pub(crate) fn join_scoped<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    let result = thread.join();
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
