//! Substitutes for `pidfd_getfd(2)` and `kcmp(2)`. RHEL 8 lacks the first, and Docker denies both.

use std::fs::{self, File};
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use libc::*;
use rustix::net::{self, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SocketAddrUnix};
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use zerocopy::IntoBytes as _;

use super::reserved::MARKER;
use super::{Batch, Events, Tracee};
use crate::arch::stub;
use crate::error::{Context as _, Error, Result};
use crate::procfs;
use crate::sys::abi::{self, MessageHeader};
use crate::sys::ptrace::{self, Stop};
use crate::sys::{self, Limit, Pid, descriptors};

const ACTION: &str = "get a descriptor of the program";

/// Whether this host permits `pidfd_getfd(2)`.
pub(crate) static HAS_PIDFD_GETFD: LazyLock<bool> = LazyLock::new(|| {
    let own = pidfd_open(getpid(), PidfdFlags::empty());
    let taken = own.and_then(|it| pidfd_getfd(it, i32::MAX, PidfdGetfdFlags::empty()));
    matches!(taken, Err(rustix::io::Errno::BADF))
});
/// Whether this host permits `kcmp(2)`.
pub(crate) static HAS_KCMP: LazyLock<bool> =
    LazyLock::new(|| sys::kcmp([std::process::id() as Pid; 2], abi::KCMP_VM, [0; 2]).is_ok());

/// The socket to which the program sends its descriptors. It has an abstract name.
static RECEIVER: LazyLock<rustix::io::Result<(OwnedFd, Vec<u8>)>> = LazyLock::new(|| {
    let flags = net::SocketFlags::CLOEXEC | net::SocketFlags::NONBLOCK;
    let (family, kind) = (net::AddressFamily::UNIX, net::SocketType::DGRAM);
    let socket = net::socket_with(family, kind, flags, None)?;
    net::sockopt::set_socket_passcred(&socket, true)?;
    net::bind(&socket, &SocketAddrUnix::new_unnamed())?;
    let address = SocketAddrUnix::try_from(net::getsockname(&socket)?)?;
    let name = address.abstract_name().unwrap_or_default();
    Ok((socket, [(AF_UNIX as u16).as_bytes(), &[0], name].concat()))
});

/// Makes a thread send its descriptor `number` to the companion. The thread must be at a stop that
/// is being handled, and is at an equivalent one afterwards.
pub(super) fn pass_descriptor(tracee: Tracee, number: c_int) -> io::Result<File> {
    if tracee.pid as u32 == std::process::id() {
        return descriptors::duplicate(number);
    }
    // A filter that the program has installed could kill it for the injected calls.
    if super::fast_path::is_disabled(tracee) {
        return Err(refusal("has used a seccomp filter of its own"));
    }
    let (socket, address) = RECEIVER.as_ref().map_err(|it| *it)?;
    // Other users can fill the socket's queue.
    while receive(socket, tracee.pid).is_ok() {}
    // The thread needs a descriptor for its own socket.
    let limit = sys::prlimit(tracee.pid, RLIMIT_NOFILE, None)?;
    let mut sent = at_stop(tracee, |events| send(events, tracee, number, address));
    if matches!(&sent, Err(Error::System { source, .. }) if source.raw_os_error() == Some(EMFILE)) {
        let soft = limit.hard;
        sys::prlimit(tracee.pid, RLIMIT_NOFILE, Some(&Limit { soft, ..limit }))?;
        sent = at_stop(tracee, |events| send(events, tracee, number, address));
        sys::prlimit(tracee.pid, RLIMIT_NOFILE, Some(&limit))?;
    }
    sent.map_err(|error| match error {
        Error::System { source, .. } if source.raw_os_error() == Some(EMFILE) => {
            refusal("has reached its limit on open files")
        }
        Error::System { source, .. } => source,
        _ => io::Error::from_raw_os_error(ESRCH),
    })?;
    loop {
        if let Some(file) = receive(socket, tracee.pid)? {
            return Ok(file.into());
        }
    }
}

/// Returns whether a stopped process has added its descriptor `number` to the instance `epoll`.
///
/// The process tries to add the descriptor, which fails with `EEXIST` in exactly that case.
pub(crate) fn is_in_epoll(pid: Pid, epoll: u64, number: u64) -> bool {
    let mut events = Events::of_thread(pid);
    let mut add = Batch::default();
    let event = add.put(&[0_u32; 3]);
    let call = add.try_call(SYS_epoll_ctl, &[epoll, EPOLL_CTL_ADD as u64, number, event]);
    if events.run(Tracee::main(pid), &mut add).is_err() {
        return false;
    }
    if let Err(error) = add.result(call) {
        return error.raw_os_error() == Some(EEXIST);
    }
    let mut remove = Batch::default();
    remove.try_call(SYS_epoll_ctl, &[epoll, EPOLL_CTL_DEL as u64, number]);
    // This fails only if the process has been killed.
    let _ = events.run(Tracee::main(pid), &mut remove);
    false
}

/// Returns an error that becomes an [`Error::Unsupported`] when it gets a context.
fn refusal(reason: &str) -> io::Error {
    let reason = format!("{reason} on a host without pidfd_getfd");
    io::Error::other(Error::Unsupported(reason))
}

/// Makes a stopped thread send its descriptor `number` to the Unix socket at `address`.
fn send(events: &mut Events, tracee: Tracee, number: c_int, address: &[u8]) -> Result<()> {
    let mut batch = Batch::default();
    // This is a `struct cmsghdr` with one descriptor.
    let control = [20, 0, SOL_SOCKET, SCM_RIGHTS, number, 0];
    let header = MessageHeader {
        name: batch.put(address),
        name_length: address.len() as _,
        control: batch.put(&control),
        control_length: size_of_val(&control) as u64,
        ..MessageHeader::default()
    };
    let header = batch.put(&header);
    let kind = (SOCK_DGRAM | SOCK_CLOEXEC) as u64;
    batch.call(ACTION, SYS_socket, &[AF_UNIX as u64, kind]);
    let arguments = [stub::OPENED, header, MSG_DONTWAIT as u64];
    batch.call(ACTION, SYS_sendmsg, &arguments);
    batch.try_call(SYS_close, &[stub::OPENED]);
    events.run(tracee, &mut batch)
}

/// Receives one datagram, and returns its descriptor if process `sender` has sent it.
fn receive(socket: &OwnedFd, sender: Pid) -> io::Result<Option<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1), ScmCredentials(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut data = [IoSliceMut::new(&mut [])];
    net::recvmsg(socket, &mut data, &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let mut file = None;
    let mut is_genuine = false;
    for message in control.drain() {
        match message {
            RecvAncillaryMessage::ScmRights(mut files) => file = files.next(),
            RecvAncillaryMessage::ScmCredentials(it) => {
                is_genuine = it.pid.as_raw_nonzero().get() == sender
            }
            _ => {}
        }
    }
    Ok(file.filter(|_| is_genuine))
}

/// Calls `inject`, which runs system calls in a stopped thread, and then recreates the stop.
fn at_stop(tracee: Tracee, inject: impl FnOnce(&mut Events) -> Result<()>) -> Result<()> {
    let mut events = Events::of_thread(tracee.tid);
    let info = ptrace::signal_info(tracee.tid).context(ACTION)?;
    let stop = Stop::of(&info);
    let call = match stop {
        Stop::Seccomp | Stop::Syscall => Some(ptrace::syscall(tracee.tid).context(ACTION)?),
        _ => None,
    };

    let result = inject(&mut events);

    if let Some(call) = call
        && !call.has_returned()
    {
        enter_again(&mut events, tracee, call.number, stop)?;
    } else if let Stop::Signal(_) = stop {
        ptrace::set_signal_info(tracee.tid, info).context(ACTION)?;
    }
    result
}

/// Makes a thread repeat its system call `number` up to `stop`, with all signals blocked.
fn enter_again(events: &mut Events, tracee: Tracee, number: c_long, stop: Stop) -> Result<()> {
    let tid = tracee.tid;
    let mask = ptrace::signal_mask(tid).context(ACTION)?;
    ptrace::set_signal_mask(tid, !0).context(ACTION)?;
    tracee.repeat_syscall(number)?;
    // SIGSTOP cannot be blocked, so it is discarded and sent again.
    let mut was_suspended = false;
    loop {
        match stop {
            Stop::Syscall => ptrace::resume_to_syscall(tid, 0).context(ACTION)?,
            _ => ptrace::resume(tid, 0).context(ACTION)?,
        }
        let next = events.wait_for(tid)?;
        if next == stop {
            break;
        }
        was_suspended |= next == Stop::Signal(SIGSTOP);
    }
    ptrace::set_signal_mask(tid, mask).context(ACTION)?;
    if was_suspended {
        sys::kill(tracee.pid, SIGSTOP).context(ACTION)?;
    }
    Ok(())
}

/// Returns whether two stopped processes have the same open file description under the given
/// descriptor `numbers`.
pub(crate) fn is_same_description(processes: [Pid; 2], numbers: [u64; 2]) -> io::Result<bool> {
    if *HAS_KCMP {
        return sys::kcmp(processes, abi::KCMP_FILE, numbers);
    }
    let one = Tracee::main(processes[0]).descriptor(numbers[0] as c_int)?;
    let other = Tracee::main(processes[1]).descriptor(numbers[1] as c_int)?;
    descriptors::share_signal([one.as_fd(), other.as_fd()])
}

/// Returns whether two threads share their memory ([`abi::KCMP_VM`]), their descriptor table
/// ([`abi::KCMP_FILES`]) or their working directory ([`abi::KCMP_FS`]).
pub(super) fn threads_share(one: Pid, other: Pid, kind: c_int) -> io::Result<bool> {
    if *HAS_KCMP {
        return sys::kcmp([one, other], kind, [0; 2]);
    }
    if kind == abi::KCMP_VM {
        // Write a unique value to one address space, and look for it in the other.
        static LAST_MARK: AtomicU64 = AtomicU64::new(0);
        let mark = LAST_MARK.fetch_add(1, Ordering::Relaxed) + 1;
        Tracee::main(other).write(MARKER, &mark)?;
        return Ok(Tracee::main(one).read::<u64>(MARKER)? == mark);
    }

    // Assume that exactly the threads of one process share these, unless they visibly differ.
    if !fs::exists(format!("/proc/{one}/task/{other}"))? {
        return Ok(false);
    }
    if kind == abi::KCMP_FILES {
        let numbers = |tid| procfs::descriptors(tid).map(|it| it.file_name());
        Ok(numbers(one).eq(numbers(other)))
    } else {
        let directory = |tid| fs::read_link(format!("/proc/{tid}/cwd")).ok();
        Ok(directory(one) == directory(other))
    }
}
