//! Unsynchronized global state of the thread that runs the program.

#![allow(unsafe_code)]

use std::cell::UnsafeCell;

/// A global variable that only the program's thread accesses.
pub(crate) struct ThreadState<T>(UnsafeCell<T>);

// SAFETY: only one thread per process runs the program, and only that thread calls `with`.
unsafe impl<T> Sync for ThreadState<T> {}

impl<T> ThreadState<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(UnsafeCell::new(value))
    }

    /// Calls `f` with a mutable reference to the value.
    ///
    /// # Safety
    /// The caller must be the program's thread, unless that thread has not started yet. `f` must
    /// not call `with` on the same variable.
    pub(crate) unsafe fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R {
        // SAFETY: the caller guarantees that no other reference exists.
        f(unsafe { &mut *self.0.get() })
    }
}
