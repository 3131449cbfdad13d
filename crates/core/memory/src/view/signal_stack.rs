//! Alternate signal stack on which the protocol handles page faults. A thread's default signal
//! stack is only large enough to report a stack overflow.

use std::cell::Cell;

use crate::Error;
use crate::sys::AlternateStack;

/// Stack size, sufficient for running the station's driver while waiting for a page.
const STACK_BYTES: usize = 256 << 10;

thread_local! {
    /// Whether this thread is inside [`with_fault_stack`].
    static HAS_STACK: Cell<bool> = const { Cell::new(false) };
}

/// Runs `f` on the current thread with an alternate signal stack for handling page faults. Threads
/// may only access a view inside this function. A nested call just runs `f`.
pub fn with_fault_stack<R>(f: impl FnOnce() -> R) -> Result<R, Error> {
    if HAS_STACK.get() {
        return Ok(f());
    }
    // The guards are dropped in reverse order, even if `f` unwinds.
    let _stack =
        AlternateStack::install(STACK_BYTES).map_err(|source| Error::FaultSetup { source })?;
    HAS_STACK.set(true);
    let _flag = StackFlagGuard;
    Ok(f())
}

/// Clears `HAS_STACK` when dropped.
struct StackFlagGuard;

impl Drop for StackFlagGuard {
    fn drop(&mut self) {
        HAS_STACK.set(false);
    }
}
