//! Requests that read and change the state behind special descriptors.

use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use libc::c_int;
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use zerocopy::{FromBytes, IntoBytes};

use super::abi::{self, FileOwner, TerminalModes};
use super::{Pid, adopt, check};

/// An `ioctl(2)` request whose argument points to a `T`.
pub(crate) struct Request<T>(libc::Ioctl, PhantomData<T>);

pub(crate) const TCGETS2: Request<TerminalModes> = Request(libc::TCGETS2, PhantomData);
pub(crate) const TCSETS2: Request<TerminalModes> = Request(libc::TCSETS2, PhantomData);
pub(crate) const TIOCGWINSZ: Request<[u16; 4]> = Request(libc::TIOCGWINSZ, PhantomData);
pub(crate) const TIOCSWINSZ: Request<[u16; 4]> = Request(libc::TIOCSWINSZ, PhantomData);
pub(crate) const TIOCGDEV: Request<u32> = Request(libc::TIOCGDEV, PhantomData);
pub(crate) const TIOCGETD: Request<c_int> = Request(libc::TIOCGETD, PhantomData);
pub(crate) const TIOCGEXCL: Request<c_int> = Request(libc::TIOCGEXCL, PhantomData);
pub(crate) const TIOCGPKT: Request<c_int> = Request(libc::TIOCGPKT, PhantomData);
pub(crate) const TIOCSPTLCK: Request<c_int> = Request(libc::TIOCSPTLCK, PhantomData);
pub(crate) const TFD_IOC_SET_TICKS: Request<u64> = Request(0x4008_5400, PhantomData);
pub(crate) const PIDFD_GET_INFO: Request<[i32; 16]> = Request(0xc040_ff0b_u32 as _, PhantomData);

impl<T: FromBytes + IntoBytes> Request<T> {
    /// Makes the request, and returns the argument as the kernel has left it.
    pub(crate) fn call(&self, file: impl AsFd, mut argument: T) -> io::Result<T> {
        // SAFETY: each request accesses only one `T`, for which all bytes are valid.
        check(unsafe { libc::ioctl(file.as_fd().as_raw_fd(), self.0, &raw mut argument) })?;
        Ok(argument)
    }

    pub(crate) fn get(&self, file: impl AsFd) -> io::Result<T> {
        self.call(file, T::new_zeroed())
    }
}

/// Chooses the watch descriptor that an inotify instance assigns next.
pub(crate) fn set_next_watch(inotify: impl AsFd, id: u64) -> io::Result<()> {
    const INOTIFY_IOC_SETNEXTWD: libc::Ioctl = 0x4004_4900;
    // SAFETY: the request takes an integer.
    check(unsafe { libc::ioctl(inotify.as_fd().as_raw_fd(), INOTIFY_IOC_SETNEXTWD, id) }).map(drop)
}

pub(crate) fn signalfd(mask: u64, flags: c_int) -> io::Result<OwnedFd> {
    // SAFETY: `mask` is a kernel signal set of 8 bytes.
    let file = unsafe { libc::syscall(libc::SYS_signalfd4, -1, &raw const mask, 8_usize, flags) };
    // SAFETY: the call returns a new descriptor.
    unsafe { adopt(file as c_int) }
}

/// Returns the recipient and the signal for signal-driven I/O.
pub(crate) fn owner(file: impl AsFd) -> io::Result<(FileOwner, c_int)> {
    let (file, mut owner) = (file.as_fd().as_raw_fd(), FileOwner::default());
    // SAFETY: `owner` has the layout of `struct f_owner_ex`.
    check(unsafe { libc::fcntl(file, abi::F_GETOWN_EX, &raw mut owner) })?;
    // SAFETY: the command has no argument.
    Ok((owner, unsafe { libc::fcntl(file, abi::F_GETSIG) }))
}

pub(crate) fn set_owner(file: impl AsFd, (owner, signal): (FileOwner, c_int)) -> io::Result<()> {
    let file = file.as_fd().as_raw_fd();
    // SAFETY: `owner` has the layout of `struct f_owner_ex`.
    check(unsafe { libc::fcntl(file, abi::F_SETOWN_EX, &raw const owner) })?;
    // SAFETY: the command takes an integer.
    check(unsafe { libc::fcntl(file, abi::F_SETSIG, signal) }).map(drop)
}

/// Returns whether two descriptors share an open file description. The signal for signal-driven I/O
/// belongs to the description, so this briefly changes that signal through `one`, and checks
/// whether `other` shows the change.
pub(crate) fn share_description([one, other]: [BorrowedFd<'_>; 2]) -> io::Result<bool> {
    let fcntl = |file: BorrowedFd<'_>, command, value: c_int| {
        // SAFETY: both commands take at most an integer.
        check(unsafe { libc::fcntl(file.as_raw_fd(), command, value) })
    };
    let original_signal = fcntl(one, abi::F_GETSIG, 0)?;
    let other_before = fcntl(other, abi::F_GETSIG, 0)?;
    // Any value works that differs from the original. The signal is only selected, and not sent.
    let probe = if original_signal == 0 {
        libc::SIGHUP
    } else {
        0
    };
    fcntl(one, abi::F_SETSIG, probe)?;
    let other_after = fcntl(other, abi::F_GETSIG, 0)?;
    fcntl(one, abi::F_SETSIG, original_signal as c_int)?;
    Ok(other_after != other_before)
}

/// Duplicates a descriptor of this process.
pub fn duplicate(number: c_int) -> io::Result<std::fs::File> {
    // SAFETY: the command takes an integer.
    let copy = unsafe { libc::fcntl(number, libc::F_DUPFD_CLOEXEC, 0) };
    // SAFETY: the command returns a new descriptor.
    unsafe { adopt(copy) }.map(Into::into)
}

/// Forks a child that immediately ends with the wait `status`, calls `open` with its id, and then
/// reaps the child. Returns the result of `open`.
///
/// A restore uses this to re-create a descriptor that refers to a process that is gone, such as a
/// pidfd or a file in `/proc/PID`. The id stays valid until the child is reaped.
pub(crate) fn with_dying_child<T>(
    status: c_int,
    open: impl FnOnce(Pid) -> io::Result<T>,
) -> io::Result<T> {
    // SAFETY: the child only makes system calls.
    let pid = check(unsafe { libc::fork() })? as Pid;
    if pid == 0 {
        end_with_status(status);
    }

    let opened = open(pid);
    // SAFETY: the status may be null.
    check(unsafe { libc::waitpid(pid, std::ptr::null_mut(), 0) }).and(opened)
}

/// Ends this forked child without a core dump, so that its parent gets the wait `status`. Errors
/// are ignored, because the child cannot report them.
fn end_with_status(status: c_int) -> ! {
    let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);

    // For a normal exit, the signal is 0, which has no effect.
    let signal = libc::WTERMSIG(status);
    let _ = super::namespaces::set_signal_mask(0);
    // SAFETY: the default action needs no handler.
    unsafe { libc::signal(signal, libc::SIG_DFL) };
    let _ = super::kill(std::process::id() as Pid, signal);

    // SAFETY: the child must not run the parent's exit handlers.
    unsafe { libc::_exit(libc::WEXITSTATUS(status)) }
}
