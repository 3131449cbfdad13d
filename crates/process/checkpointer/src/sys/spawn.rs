//! Creates the program's process, with a given id if the host permits that.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::ptr::null;

use libc::{c_char, c_int};
use rustix::process;
use rustix::thread::{self, CapabilitySet};

use super::abi::CloneArguments;
use super::namespaces::{is_isolated, set_last_pid, set_signal_mask};
use super::{Pid, check};

/// The description of a process to create.
#[derive(Debug)]
pub(crate) struct Spawn<'a> {
    /// The preferred id.
    pub(crate) pid: Pid,
    pub(crate) path: CString,
    pub(crate) arguments: Vec<CString>,
    pub(crate) environment: Vec<CString>,
    /// The process's descriptors, each with its number. All sources have higher numbers.
    pub(crate) descriptors: Vec<(c_int, OwnedFd)>,
    pub(crate) directory: BorrowedFd<'a>,
    pub(crate) umask: u32,
    /// Whether the program gets the capability to create threads with given ids.
    pub(crate) grants_capability: bool,
    /// Whether the process gets its own process group.
    pub(crate) starts_group: bool,
    /// Whether address space randomization is off.
    pub(crate) has_fixed_layout: bool,
}

impl Spawn<'_> {
    /// Forks the process that will run the program. Returns its id and the write end of a pipe.
    ///
    /// The child waits until the caller closes that pipe, so that the caller can attach with ptrace
    /// first. It then executes the program, or exits with the error number if that fails.
    pub(crate) fn start(&self) -> io::Result<(Pid, io::PipeWriter)> {
        // The child must not allocate, so everything that it needs is prepared here.
        let pointers = |texts: &[CString]| -> Vec<_> {
            texts.iter().map(|it| it.as_ptr()).chain([null()]).collect()
        };
        let arguments = pointers(&self.arguments);
        let environment = pointers(&self.environment);
        let (read_end, write_end) = io::pipe()?;
        let inherited: Vec<c_int> = crate::procfs::descriptors(std::process::id() as Pid)
            .filter_map(|link| link.file_name().to_str()?.parse().ok())
            .collect();

        // SAFETY: the child only makes system calls.
        let pid = unsafe { fork_with_id(self.pid) }?;
        if pid != 0 {
            return Ok((pid, write_end));
        }

        // Only the child gets here. Its read returns when the last write end is closed.
        drop(write_end);
        let _ = rustix::io::read(&read_end, &mut [0]);
        let Err(error) = self.execute(&arguments, &environment, &inherited);
        // SAFETY: the child must not run the parent's exit handlers.
        unsafe { libc::_exit(error.raw_os_error().unwrap_or(libc::EINVAL)) }
    }

    /// Sets up the newly forked child and executes the program. Returns only on failure.
    ///
    /// `arguments` and `environment` are the null-terminated arrays for `execve`, and `inherited`
    /// lists the parent's descriptors. The parent has prepared them, because the child of a
    /// multi-threaded process must not allocate.
    fn execute(
        &self,
        arguments: &[*const c_char],
        environment: &[*const c_char],
        inherited: &[c_int],
    ) -> io::Result<std::convert::Infallible> {
        if self.starts_group {
            process::setpgid(None, None)?;
        }
        process::fchdir(self.directory)?;
        process::umask(rustix::fs::Mode::from_raw_mode(self.umask));

        self.install_descriptors(inherited)?;
        reset_signals()?;

        let personality = if self.has_fixed_layout {
            libc::ADDR_NO_RANDOMIZE as u64
        } else {
            0
        };
        // SAFETY: the call takes no pointers.
        check(unsafe { libc::personality(personality) })?;

        if self.grants_capability {
            keep_restore_capability_across_exec()?;
        }
        // SAFETY: both arrays are null-terminated, and point to NUL-terminated strings.
        unsafe { libc::execve(self.path.as_ptr(), arguments.as_ptr(), environment.as_ptr()) };
        Err(io::Error::last_os_error())
    }

    /// Gives the program only `self.descriptors`. The `inherited` ones will close at `execve`,
    /// except for those that `dup2` replaces, which clears the close-on-exec flag.
    fn install_descriptors(&self, inherited: &[c_int]) -> io::Result<()> {
        for number in inherited {
            // SAFETY: the call only sets the close-on-exec flag. It fails for a closed descriptor.
            unsafe { libc::fcntl(*number, libc::F_SETFD, libc::FD_CLOEXEC) };
        }
        for (number, source) in &self.descriptors {
            // SAFETY: the child does not use the descriptor that this replaces.
            check(unsafe { libc::dup2(source.as_raw_fd(), *number) })?;
        }
        Ok(())
    }
}

/// Resets the actions and the mask of signals, because ignored and blocked ones survive `execve`.
fn reset_signals() -> io::Result<()> {
    // The C library's wrapper rejects the signals that it reserves, which `posix_spawn` ignores.
    let default_action = [0_u64; 4];
    let (no_previous, mask_bytes) = (0_usize, size_of::<u64>());
    for signal in 1..=libc::c_long::from(u64::BITS) {
        let action = default_action.as_ptr();
        // SAFETY: `action` is as large as the kernel's structure, and needs no handler.
        unsafe {
            libc::syscall(
                libc::SYS_rt_sigaction,
                signal,
                action,
                no_previous,
                mask_bytes,
            )
        };
    }
    set_signal_mask(0)
}

/// Passes on the capability with which a restored program creates threads with their old ids. It
/// survives `execve` only in the ambient set, which requires it to be inheritable.
fn keep_restore_capability_across_exec() -> io::Result<()> {
    let mut sets = thread::capabilities(None)?;
    sets.inheritable = CapabilitySet::CHECKPOINT_RESTORE;
    thread::set_capabilities(None, sets)?;
    thread::configure_capability_in_ambient_set(sets.inheritable, true)?;
    Ok(())
}

/// Like `fork(2)`, but the child gets the id `wanted` if this host permits that, and any other id
/// otherwise. Returns the child's id in the parent, and 0 in the child.
///
/// # Safety
/// The child of a process with several threads must only make system calls.
unsafe fn fork_with_id(wanted: Pid) -> io::Result<Pid> {
    // In a private PID namespace, `clone3` can request the id directly.
    if is_isolated() {
        let options = CloneArguments {
            exit_signal: libc::SIGCHLD as u64,
            ids: &raw const wanted as u64,
            id_count: 1,
            ..CloneArguments::default()
        };
        let size = size_of_val(&options);
        // SAFETY: the child gets a copy of the address space.
        if let Ok(pid) = check(unsafe { libc::syscall(libc::SYS_clone3, &raw const options, size) })
        {
            return Ok(pid as Pid);
        }
    }

    // Otherwise, make `wanted` the next id that the kernel assigns, if possible, and fork. A
    // `clone` with only an exit signal is a plain fork.
    set_last_pid(wanted - 1)?;
    // SAFETY: the child gets a copy of the address space.
    let pid = unsafe {
        libc::syscall(
            libc::SYS_clone,
            libc::SIGCHLD,
            0_usize,
            0_usize,
            0_usize,
            0_usize,
        )
    };
    Ok(check(pid)? as Pid)
}
