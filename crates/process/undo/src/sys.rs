//! Safe wrappers for the system calls that `rustix` does not provide.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::sync::atomic::AtomicU64;

use libc::c_int;
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

const F_SETSIG: c_int = 10;
const F_GETSIG: c_int = 11;

/// The start of a file as atomic words, which other processes may map as well.
#[derive(Debug)]
pub struct SharedWords {
    start: *mut AtomicU64,
    count: usize,
}

// SAFETY: the value owns its mapping, which shared references access only atomically.
unsafe impl Send for SharedWords {}
// SAFETY: see above.
unsafe impl Sync for SharedWords {}

impl SharedWords {
    /// Maps the first `count` words of `file`. Fails if the file is shorter.
    pub fn map(file: &File, count: usize) -> io::Result<Self> {
        Self::map_at(file, 0, count)
    }

    /// Maps `count` 64-bit words of `file`, from the page-aligned byte `offset` on, as writable
    /// memory that is shared with other processes. Fails if the file is too short, because an
    /// access beyond its end would raise `SIGBUS`.
    pub fn map_at(file: &File, offset: u64, count: usize) -> io::Result<Self> {
        if file.metadata()?.len().saturating_sub(offset) / 8 < count as u64 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let any_address = std::ptr::null_mut();
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses an unused address.
        let start = unsafe {
            mmap(
                any_address,
                count * 8,
                access,
                MapFlags::SHARED,
                file,
                offset,
            )
        }?;
        Ok(Self {
            start: start.cast(),
            count,
        })
    }

    /// Wakes a thread that waits on the futex in the lower half of word `index`.
    pub fn wake(&self, index: usize) {
        // SAFETY: the address is mapped, and the kernel uses it only as a key.
        unsafe { libc::syscall(libc::SYS_futex, self[index].as_ptr(), libc::FUTEX_WAKE, 1) };
    }

    /// Fills `buffer` with the bytes at `offset`. They are unspecified if another process is
    /// writing them.
    ///
    /// # Panics
    /// If the range is not mapped.
    pub fn read(&mut self, offset: usize, buffer: &mut [u8]) {
        assert!(offset.saturating_add(buffer.len()) <= self.count * 8);
        let source = self.start.cast::<u8>().wrapping_add(offset);
        // SAFETY: the range is mapped, no other thread has access to it, and any byte is valid.
        unsafe { source.copy_to_nonoverlapping(buffer.as_mut_ptr(), buffer.len()) };
    }
}

impl std::ops::Deref for SharedWords {
    type Target = [AtomicU64];

    fn deref(&self) -> &[AtomicU64] {
        // SAFETY: the mapping is aligned, has this length, and lives as long as `self`.
        unsafe { std::slice::from_raw_parts(self.start, self.count) }
    }
}

impl Drop for SharedWords {
    fn drop(&mut self) {
        // SAFETY: no reference to the mapping outlives `self`.
        let _ = unsafe { munmap(self.start.cast(), self.count * 8) };
    }
}

/// Copies the page-aligned `range` of `source` to `offset` in `target`, by mapping it and passing
/// the mapping to `pwrite`. If `target` has `O_DIRECT`, the disk reads straight from the page cache
/// of `source`, and the CPU copies nothing. A failed or short write is reported as `WriteZero`.
pub(crate) fn write_from_mapping(
    source: &File,
    range: Range<u64>,
    target: &File,
    offset: u64,
) -> io::Result<()> {
    let any_address = std::ptr::null_mut();
    let length = (range.end - range.start) as usize;
    let flags = MapFlags::SHARED | MapFlags::POPULATE;
    // SAFETY: the kernel chooses an unused address.
    let start = unsafe {
        mmap(
            any_address,
            length,
            ProtFlags::READ,
            flags,
            source,
            range.start,
        )
    }?;

    // SAFETY: the buffer is the mapping. The kernel reports a failed access as an error.
    let written = unsafe { libc::pwrite(target.as_raw_fd(), start, length, offset as i64) };
    // SAFETY: there is no reference to the mapping.
    unsafe { munmap(start, length) }?;
    if written != length as isize {
        return Err(io::ErrorKind::WriteZero.into());
    }
    Ok(())
}

/// A kind of lease of `fcntl(2)`.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LeaseKind {
    /// Requires that no other process has the file open for writing.
    Read,
    /// Requires that no other process has the file open.
    Write,
}

/// Takes a lease on `file`, which lasts until it is closed. Fails with `WouldBlock` if another
/// process has the file open in a way that `kind` excludes.
pub(crate) fn lease(file: &File, kind: LeaseKind) -> io::Result<()> {
    // A process that opens the file triggers a signal. Choose one that is ignored by default.
    fcntl(file, F_SETSIG, libc::SIGURG)?;
    let kind = match kind {
        LeaseKind::Read => libc::F_RDLCK,
        LeaseKind::Write => libc::F_WRLCK,
    };
    fcntl(file, libc::F_SETLEASE, kind).map(drop)
}

/// Checks that `file` is the only open file description of its inode, by taking a write [`lease`]
/// and releasing it. Also fails if `file` has a lease already.
pub(crate) fn probe_write_lease(file: &File) -> io::Result<()> {
    if fcntl(file, libc::F_GETLEASE, 0)? != libc::F_UNLCK {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    // `lease` changes the signal of the open file description, which the program may share.
    let signal = fcntl(file, F_GETSIG, 0)?;
    let probed =
        lease(file, LeaseKind::Write).and_then(|()| fcntl(file, libc::F_SETLEASE, libc::F_UNLCK));
    // Restore the signal even if the probe has failed.
    fcntl(file, F_SETSIG, signal)?;
    probed.map(drop)
}

fn fcntl(file: &File, command: c_int, argument: c_int) -> io::Result<c_int> {
    // SAFETY: the commands that this module uses take an integer.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, argument) } {
        -1 => Err(io::Error::last_os_error()),
        result => Ok(result),
    }
}

/// Takes a write lock on all of `file`, which lasts until it is closed. Fails with `WouldBlock` if
/// another process holds a lock of `fcntl(2)`.
pub(crate) fn lock_whole(file: &File) -> io::Result<()> {
    let lock = libc::flock {
        l_type: libc::F_WRLCK as i16,
        l_whence: 0,
        l_start: 0,
        // A length of zero extends the lock to the end of the file, however that grows.
        l_len: 0,
        l_pid: 0,
    };
    // SAFETY: the command reads a `struct flock`.
    match unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const lock) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Starts to write the modified pages in `range` of `file` to disk, without waiting.
pub(crate) fn start_writeback(file: &File, range: Range<u64>) {
    let (offset, length) = (range.start as i64, (range.end - range.start) as i64);
    // SAFETY: the call takes no pointers. A failure is reported by a later `fsync`.
    unsafe {
        libc::sync_file_range(
            file.as_raw_fd(),
            offset,
            length,
            libc::SYNC_FILE_RANGE_WRITE,
        )
    };
}
