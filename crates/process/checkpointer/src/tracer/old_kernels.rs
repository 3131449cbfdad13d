//! Substitutes for `pidfd_getfd(2)` and `kcmp(2)`. RHEL 8 lacks the first, and Docker denies both.
//!
//! Most substitutes *inject* system calls: they make a stopped thread execute a [`Batch`] of them.
//! A failure of `Batch::call` fails the whole batch, while one of `Batch::try_call` does not.
//! The *companion* is the Plurix process that runs this code and traces the program.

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

/// Duplicates descriptor `number` of a traced thread on a host without `pidfd_getfd(2)`, by making
/// the thread send it to the companion over a Unix socket.
///
/// The thread must be at a ptrace stop that is being handled, and is at an equivalent one
/// afterwards.
pub(super) fn pass_descriptor(tracee: Tracee, number: c_int) -> io::Result<File> {
    let is_companion_itself = tracee.pid as u32 == std::process::id();
    if is_companion_itself {
        return descriptors::duplicate(number);
    }
    // A seccomp filter of the program could kill the process for the injected calls. The tracer
    // disables its in-process write handler (the fast path) in such a process, so test for that.
    let may_have_own_filter = super::fast_path::is_disabled(tracee);
    if may_have_own_filter {
        return Err(refusal("has used a seccomp filter of its own"));
    }
    let (socket, address) = RECEIVER.as_ref().map_err(|it| *it)?;
    // Any user can send to this socket, so empty its queue to make room for the descriptor.
    // `receive` fails once the queue is empty.
    while receive(socket, tracee.pid).is_ok() {}

    make_thread_send(tracee, number, address)?;

    // The datagram is queued by now, but datagrams from other senders may precede it.
    loop {
        if let Some(file) = receive(socket, tracee.pid)? {
            return Ok(file.into());
        }
    }
}

/// Makes a stopped thread send its descriptor `number` to the Unix socket at `address`, and leaves
/// it at an equivalent ptrace stop. Works even if the process has reached its soft limit on open
/// files, although the thread needs a descriptor for the sending socket.
fn make_thread_send(tracee: Tracee, number: c_int, address: &[u8]) -> io::Result<()> {
    let attempt = || {
        preserving_stop(tracee, |events| {
            inject_send(events, tracee, number, address)
        })
    };

    let limit = sys::prlimit(tracee.pid, RLIMIT_NOFILE, None)?;
    let mut sent = attempt();
    if sent.as_ref().is_err_and(is_out_of_descriptors) {
        // Raise the soft limit for a second attempt only.
        let raised = Limit {
            soft: limit.hard,
            ..limit
        };
        sys::prlimit(tracee.pid, RLIMIT_NOFILE, Some(&raised))?;
        sent = attempt();
        sys::prlimit(tracee.pid, RLIMIT_NOFILE, Some(&limit))?;
    }
    sent.map_err(|error| match error {
        _ if is_out_of_descriptors(&error) => refusal("has reached its limit on open files"),
        Error::System { source, .. } => source,
        // The remaining errors have no error number, and are reported as the death of the thread.
        _ => io::Error::from_raw_os_error(ESRCH),
    })
}

/// Returns whether an injected call has failed because of the process's limit on open files.
fn is_out_of_descriptors(error: &Error) -> bool {
    matches!(error, Error::System { source, .. } if source.raw_os_error() == Some(EMFILE))
}

/// Returns whether the stopped process `pid` has added its descriptor `number` to the epoll
/// instance with the descriptor `epoll`. This substitutes for `kcmp(2)`.
///
/// The process is made to add the descriptor, which fails with `EEXIST` in exactly that case. If
/// that call cannot be injected, the answer is `false`.
pub(crate) fn is_in_epoll(pid: Pid, epoll: u64, number: u64) -> bool {
    let mut events = Events::of_thread(pid);
    let mut add = Batch::default();
    // An empty `struct epoll_event`.
    let event = add.put(&[0_u32; 3]);
    let call = add.try_call(SYS_epoll_ctl, &[epoll, EPOLL_CTL_ADD as u64, number, event]);
    if events.run(Tracee::main(pid), &mut add).is_err() {
        return false;
    }
    if let Err(error) = add.result(call) {
        return error.raw_os_error() == Some(EEXIST);
    }

    // The descriptor was not in the instance, but is now, so undo the probe.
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

/// Makes a stopped thread send its descriptor `number` to the Unix socket at `address`, by
/// injecting `socket`, `sendmsg` and `close`.
fn inject_send(events: &mut Events, tracee: Tracee, number: c_int, address: &[u8]) -> Result<()> {
    let mut batch = Batch::default();
    // A `struct cmsghdr` with one descriptor, in 32-bit words: the 64-bit length of 20 bytes, the
    // level, the type, the descriptor, and padding.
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
    // `stub::OPENED` stands for the descriptor that the `socket` call returns.
    let arguments = [stub::OPENED, header, MSG_DONTWAIT as u64];
    batch.call(ACTION, SYS_sendmsg, &arguments);
    batch.try_call(SYS_close, &[stub::OPENED]);
    events.run(tracee, &mut batch)
}

/// Receives one datagram from the non-blocking `socket`, and returns the descriptor that it
/// carries. Any local process can send to the socket, so the result is `None` unless the kernel's
/// credentials show that process `sender` has sent the datagram. Fails if the queue is empty.
fn receive(socket: &OwnedFd, sender: Pid) -> io::Result<Option<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1), ScmCredentials(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut data = [IoSliceMut::new(&mut [])];
    net::recvmsg(socket, &mut data, &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let mut file = None;
    let mut is_from_sender = false;
    for message in control.drain() {
        match message {
            RecvAncillaryMessage::ScmRights(mut files) => file = files.next(),
            RecvAncillaryMessage::ScmCredentials(credentials) => {
                is_from_sender = credentials.pid.as_raw_nonzero().get() == sender;
            }
            _ => {}
        }
    }
    if !is_from_sender {
        return Ok(None);
    }
    Ok(file)
}

/// Calls `inject`, which makes the stopped thread execute other system calls, and then puts the
/// thread back into an equivalent ptrace stop. Injection moves a thread out of its stop, but the
/// code that is handling that stop must not notice.
fn preserving_stop(tracee: Tracee, inject: impl FnOnce(&mut Events) -> Result<()>) -> Result<()> {
    let mut events = Events::of_thread(tracee.tid);
    let signal_info = ptrace::signal_info(tracee.tid).context(ACTION)?;
    let stop = Stop::of(&signal_info);
    let call_at_entry = match stop {
        Stop::Seccomp | Stop::Syscall => {
            let call = ptrace::syscall(tracee.tid).context(ACTION)?;
            (!call.has_returned()).then_some(call)
        }
        _ => None,
    };

    // Return an error only at the end, because the stop must be restored in any case.
    let result = inject(&mut events);

    // The injection restores the registers and leaves the thread stopped, which suffices for all
    // but two kinds of stop.
    if let Some(call) = call_at_entry {
        enter_again(&mut events, tracee, call.number, stop)?;
    } else if let Stop::Signal(_) = stop {
        // The thread was about to receive a signal, whose details the injection has replaced.
        ptrace::set_signal_info(tracee.tid, signal_info).context(ACTION)?;
    }
    result
}

/// Makes a thread start its system call `number` again, and runs it until it reports `stop` at the
/// call's entry. `stop` is `Stop::Syscall` or `Stop::Seccomp`. Signals are blocked meanwhile, so
/// that no handler runs in between.
fn enter_again(events: &mut Events, tracee: Tracee, number: c_long, stop: Stop) -> Result<()> {
    let tid = tracee.tid;
    let mask = ptrace::signal_mask(tid).context(ACTION)?;
    ptrace::set_signal_mask(tid, u64::MAX).context(ACTION)?;
    // Move the thread back to its `syscall` instruction.
    tracee.repeat_syscall(number)?;

    // SIGSTOP cannot be blocked. If one arrives, it is discarded here and sent again at the end.
    let mut has_discarded_sigstop = false;
    loop {
        // A system call stop occurs only on request, while the seccomp filter stops by itself.
        match stop {
            Stop::Syscall => ptrace::resume_to_syscall(tid, 0).context(ACTION)?,
            _ => ptrace::resume(tid, 0).context(ACTION)?,
        }
        let next = events.wait_for(tid)?;
        if next == stop {
            break;
        }
        has_discarded_sigstop |= next == Stop::Signal(SIGSTOP);
    }
    ptrace::set_signal_mask(tid, mask).context(ACTION)?;
    if has_discarded_sigstop {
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
    descriptors::share_description([one.as_fd(), other.as_fd()])
}

/// Returns whether two threads share the resource `kind`: their memory ([`abi::KCMP_VM`]), their
/// descriptor table ([`abi::KCMP_FILES`]) or their working directory ([`abi::KCMP_FS`]).
///
/// On a host without `kcmp(2)`, the answer for the last two is an estimate from `/proc`.
pub(super) fn threads_share(one: Pid, other: Pid, kind: c_int) -> io::Result<bool> {
    if *HAS_KCMP {
        return sys::kcmp([one, other], kind, [0; 2]);
    }
    if kind == abi::KCMP_VM {
        return share_memory(one, other);
    }

    // Assume that separate processes share neither, and that the threads of one process share both
    // unless `/proc` shows a difference.
    let is_same_process = fs::exists(format!("/proc/{one}/task/{other}"))?;
    if !is_same_process {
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

/// Returns whether two threads share their memory. Writes a unique value to `MARKER`, a word that
/// the tracer has reserved in each address space, through `writer`, and reads it through `reader`.
fn share_memory(reader: Pid, writer: Pid) -> io::Result<bool> {
    static LAST_MARK: AtomicU64 = AtomicU64::new(0);
    let mark = LAST_MARK.fetch_add(1, Ordering::Relaxed) + 1;
    Tracee::main(writer).write(MARKER, &mark)?;
    Ok(Tracee::main(reader).read::<u64>(MARKER)? == mark)
}
