//! Safe wrappers for the system calls that `rustix` does not provide.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use libc::c_int;

const F_SETSIG: c_int = 10;

/// Takes a lease on `file`, which lasts until it is closed. Fails with `WouldBlock` if another
/// process has the file open: in any mode for an exclusive lease, and otherwise for writing.
pub(crate) fn lease(file: &File, is_exclusive: bool) -> io::Result<()> {
    // A process that opens the file triggers a signal. Choose one that is ignored by default.
    fcntl(file, F_SETSIG, libc::SIGURG)?;
    let kind = [libc::F_RDLCK, libc::F_WRLCK][usize::from(is_exclusive)];
    fcntl(file, libc::F_SETLEASE, kind)
}

fn fcntl(file: &File, command: c_int, argument: c_int) -> io::Result<()> {
    // SAFETY: the commands that this module uses take an integer.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, argument) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Returns a checksum of the file handle of `file`, which includes its inode's generation.
pub(crate) fn handle_checksum(file: &File) -> Option<u32> {
    // `struct file_handle`: the capacity in bytes, the type, and the handle.
    let (mut handle, mut mount) = ([128_u32; 34], 0_i32);
    let (call, flags) = (libc::SYS_name_to_handle_at, libc::AT_EMPTY_PATH);
    let (file, path) = (file.as_raw_fd(), c"".as_ptr());
    // SAFETY: `path` is NUL-terminated, and `handle` has the capacity that it states.
    let result = unsafe { libc::syscall(call, file, path, &raw mut handle, &raw mut mount, flags) };
    (result == 0).then(|| crc32fast::hash(zerocopy::IntoBytes::as_bytes(&handle)))
}

/// Starts to write the modified pages of `file` to disk, without waiting.
pub(crate) fn start_writeback(file: &File) {
    // SAFETY: the call takes no pointers. A failure is reported by a later `fsync`.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}
