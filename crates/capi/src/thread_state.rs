//! What the thread that runs the program has for itself.

#![allow(unsafe_code)]

use std::cell::UnsafeCell;

/// A variable of the one thread that runs the program.
pub(crate) struct ThreadState<T>(UnsafeCell<T>);

// SAFETY: only one thread of a process runs the program, and `with` is called there alone.
unsafe impl<T> Sync for ThreadState<T> {}

impl<T> ThreadState<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(UnsafeCell::new(value))
    }

    /// Looks at it, or changes it.
    ///
    /// # Safety
    /// The caller is the thread that runs the program, or there is none yet; and `f` comes to no other `with` of the
    /// same variable.
    pub(crate) unsafe fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R {
        // SAFETY: by the caller's promise there is no other reference.
        f(unsafe { &mut *self.0.get() })
    }
}
