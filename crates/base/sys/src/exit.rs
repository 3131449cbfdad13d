//! Process exit while other threads are still running.

#![allow(unsafe_code)]

/// Ends the process with `code`, without flushing buffers or running the exit handlers and static
/// destructors of its libraries.
pub fn exit_immediately(code: i32) -> ! {
    // SAFETY: `_exit` accepts any code, and runs no code of this process.
    unsafe { libc::_exit(code) }
}
