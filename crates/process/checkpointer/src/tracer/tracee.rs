//! Access to the memory and descriptors of a traced thread. The *companion* is this process,
//! which traces the program.

use std::cell::RefCell;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::{PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::old_kernels::{HAS_PIDFD_GETFD, pass_descriptor};
use crate::container::nested_ids::is_exiting;
use crate::error::{Context as _, Result};
use crate::procfs;
use crate::sys::abi::Buffer;
use crate::sys::{self, Pid, ptrace};

thread_local! {
    /// The process whose descriptors this thread has most recently accessed. Opening and closing a
    /// pidfd takes several times as long as using it.
    static LATEST_PIDFD: RefCell<Option<(Pid, OwnedFd)>> = const { RefCell::new(None) };
}

/// A traced thread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Tracee {
    pub(crate) tid: Pid,
    /// The process that the thread belongs to.
    pub(crate) pid: Pid,
}

impl Tracee {
    /// Returns the main thread of process `pid`.
    pub(crate) fn main(pid: Pid) -> Self {
        Self { tid: pid, pid }
    }

    /// Makes the stopped thread execute its current system call instruction again, as call
    /// `number`.
    pub(crate) fn repeat_syscall(self, number: i64) -> Result<()> {
        const ACTION: &str = "repeat a system call of the program";
        let mut registers = ptrace::registers(self.tid).context(ACTION)?;
        registers.repeat_syscall(number);
        ptrace::set_registers(self.tid, registers).context(ACTION)
    }

    /// Reads memory that is readable for the program. On some hosts, any mapped memory can be read.
    pub(crate) fn read_bytes(self, address: u64, buffer: &mut [u8]) -> io::Result<()> {
        let range = address..address.saturating_add(buffer.len() as u64);
        match sys::read_memory(self.tid, &[range], buffer) {
            Ok(count) if count == buffer.len() => Ok(()),
            Ok(_) => Err(self.unless_exiting(io::Error::from_raw_os_error(libc::EFAULT))),
            Err(error) => Err(self.unless_exiting(error)),
        }
    }

    /// Returns the `error` of an access to memory, or `ESRCH` if the thread is exiting. Any stopped
    /// thread can be killed, and `/proc/PID/mem` then fails as if for an invalid address.
    fn unless_exiting(self, error: io::Error) -> io::Error {
        if is_exiting(self.tid) {
            io::Error::from_raw_os_error(libc::ESRCH)
        } else {
            error
        }
    }

    /// Fills `buffer` from the program's memory at `address`. Unlike
    /// [`read_bytes`](Self::read_bytes), this fails with `EFAULT` on every host if the program
    /// itself could not read a page.
    pub(crate) fn read_if_permitted(self, address: u64, buffer: &mut [u8]) -> io::Result<()> {
        // Where `process_vm_readv` is forbidden, `read_bytes` uses `/proc/PID/mem`. That ignores
        // page protections, so check them here.
        if !*sys::HAS_PROCESS_VM && !buffer.is_empty() {
            let end = address.saturating_add(buffer.len() as u64);
            let maps = procfs::maps(self.tid).map_err(io::Error::other)?;
            let mut overlapping = maps.iter().filter(|vma| vma.overlaps(&(address..end)));
            if overlapping.any(|vma| vma.protection & libc::PROT_READ == 0) {
                return Err(io::Error::from_raw_os_error(libc::EFAULT));
            }
        }
        self.read_bytes(address, buffer)
    }

    /// Reads the value at `address`.
    pub(crate) fn read<T: FromBytes + IntoBytes>(self, address: u64) -> io::Result<T> {
        let mut value = T::new_zeroed();
        self.read_bytes(address, value.as_mut_bytes())?;
        Ok(value)
    }

    /// Iterates over the `count` entries of the `iovec` array at `address`, as far as it is
    /// readable.
    pub(crate) fn read_buffers(self, address: u64, count: u64) -> impl Iterator<Item = Buffer> {
        let entry_bytes = size_of::<Buffer>() as u64;
        (0..count).map_while(move |index| self.read(address + index * entry_bytes).ok())
    }

    /// Reads the NUL-terminated path at `address` in the program's memory.
    pub(crate) fn read_path(self, mut address: u64) -> io::Result<PathBuf> {
        // The length is unknown, and reading past the end of a mapping would fail. Read in aligned
        // parts, which never cross a page boundary.
        const PART_BYTES: u64 = 512;
        let mut bytes = Vec::new();
        while bytes.len() < libc::PATH_MAX as usize {
            let start = bytes.len();
            let count = PART_BYTES - address % PART_BYTES;
            bytes.resize(start + count as usize, 0);
            self.read_bytes(address, &mut bytes[start..])?;
            if let Some(end) = memchr::memchr(0, &bytes) {
                bytes.truncate(end);
                return Ok(OsString::from_vec(bytes).into());
            }
            address += count;
        }
        Err(io::Error::from_raw_os_error(libc::ENAMETOOLONG))
    }

    /// Writes to private memory, even if it is read-only for the program.
    pub(crate) fn write<T>(self, address: u64, value: &T) -> io::Result<()>
    where
        T: IntoBytes + Immutable + ?Sized,
    {
        let bytes = value.as_bytes();
        if sys::write_memory(self.tid, address, bytes).is_ok_and(|it| it == bytes.len()) {
            return Ok(());
        }
        // Fall back to `/proc/PID/mem`, which ignores page protections.
        let written = self
            .open_memory()
            .and_then(|file| file.write_all_at(bytes, address));
        written.map_err(|error| self.unless_exiting(error))
    }

    /// Opens the address space for writing, which is cheaper for several changes to code.
    pub(crate) fn open_memory(self) -> io::Result<File> {
        let path = format!("/proc/{}/mem", self.tid);
        File::options().write(true).open(path)
    }

    /// Like [`descriptor`](Self::descriptor), but may only identify a file that is not regular.
    pub(crate) fn inspect(self, number: i32) -> io::Result<File> {
        let link = format!("/proc/{}/fd/{number}", self.tid);
        if !*HAS_PIDFD_GETFD && std::fs::metadata(&link).is_ok_and(|it| !it.is_file()) {
            // This is much cheaper than making the thread pass its descriptor.
            return sys::open(link, OFlags::PATH);
        }
        self.descriptor(number)
    }

    /// Duplicates descriptor `number` of the program into the companion. The duplicate shares the
    /// offset and the flags. Without [`HAS_PIDFD_GETFD`], the thread must be stopped, because it
    /// has to send the descriptor itself.
    pub(crate) fn descriptor(self, number: i32) -> io::Result<File> {
        if !*HAS_PIDFD_GETFD {
            return pass_descriptor(self, number);
        }
        // `rustix` rejects negative numbers. Substitute one that no process has open, so that the
        // call fails with `EBADF`.
        let number = if number < 0 { i32::MAX } else { number };
        let duplicate = |pidfd: &OwnedFd| pidfd_getfd(pidfd, number, PidfdGetfdFlags::empty());
        LATEST_PIDFD.with_borrow_mut(|latest| {
            if let Some((_, pidfd)) = latest.as_ref().filter(|(pid, _)| *pid == self.pid) {
                match duplicate(pidfd) {
                    // The pidfd may belong to an earlier process with the same id.
                    Err(Errno::SRCH) => {}
                    result => return Ok(result?.into()),
                }
            }
            let (_, pidfd) = latest.insert((self.pid, self.open_pidfd()?));
            Ok(duplicate(pidfd)?.into())
        })
    }

    /// Makes this thread's next call of [`descriptor`](Self::descriptor) faster, if it concerns the
    /// same process.
    pub(super) fn prepare_descriptor_access(self) {
        if *HAS_PIDFD_GETFD {
            LATEST_PIDFD.set(self.open_pidfd().ok().map(|pidfd| (self.pid, pidfd)));
        }
    }

    fn open_pidfd(self) -> rustix::io::Result<OwnedFd> {
        let pid = rustix::process::Pid::from_raw(self.pid).ok_or(Errno::SRCH)?;
        pidfd_open(pid, PidfdFlags::empty())
    }
}
