//! Descriptors that this process has inherited, and that no Rust value owns.

#![allow(unsafe_code)]

use std::{fs, io};

/// Sets close-on-exec on every descriptor except the standard streams, so that child processes do
/// not inherit them.
///
/// # Errors
/// If `/proc` is not mounted.
pub fn withhold_descriptors_from_children() -> io::Result<()> {
    for entry in fs::read_dir("/proc/self/fd")? {
        let number = entry?.file_name().to_str().and_then(|it| it.parse().ok());
        if let Some(number @ 3..) = number {
            // SAFETY: `F_SETFD` accesses no memory and closes nothing. It fails with `EBADF` if
            // another thread has closed the descriptor.
            unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) };
        }
    }
    Ok(())
}
