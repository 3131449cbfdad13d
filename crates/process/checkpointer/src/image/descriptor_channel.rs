//! Passes files to a process that is being restored. They are passed one at a time, so that neither
//! process needs many more descriptors than the program had. Also replaces a descriptor of a
//! running process.
//!
//! A `Batch` collects system calls, which `process.run` injects into the stopped process. `put`
//! places data in the process and returns its address, and `get` reads it back after the run.

use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;

use libc::{
    AF_UNIX, RLIMIT_NOFILE, SOCK_CLOEXEC, SOCK_SEQPACKET, SYS_close, SYS_dup3, SYS_recvmsg,
    SYS_socketpair, c_int, cmsghdr,
};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use crate::error::{Context as _, Result};
use crate::sys::abi::MessageHeader;
use crate::sys::{self, Limit};
use crate::tracer::{Batch, Events, Target, Tracee};

const ACTION: &str = "pass a file to the program";
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(1));

/// A socket whose peer belongs to the program.
#[derive(Debug)]
pub(super) struct Channel {
    socket: Arc<UnixDatagram>,
    /// The peer's descriptor number, which the program does not use.
    pub(super) number: u64,
}

impl Channel {
    /// Creates a channel from `socket`, whose peer is descriptor 0 of `process`. Moves the peer to
    /// the unused descriptor `number`, so that restoring the program's descriptors leaves it open.
    pub(super) fn new(
        process: &mut Target<'_>,
        socket: Arc<UnixDatagram>,
        number: u64,
    ) -> Result<Self> {
        let mut batch = Batch::default();
        renumber(&mut batch, 0, number);
        process.run(&mut batch)?;
        Ok(Self { socket, number })
    }

    /// Sends `file` to the stopped `process` with `SCM_RIGHTS`, and returns the descriptor number
    /// that it gets there. The calls that are waiting in `batch` run first, together with the
    /// `recvmsg`, which leaves `batch` empty.
    pub(super) fn pass(
        &self,
        process: &mut Target<'_>,
        batch: &mut Batch,
        file: BorrowedFd<'_>,
    ) -> Result<u64> {
        self.send(file)?;
        let main = Tracee::main(process.pid);
        self.receive(process.events, main, std::mem::take(batch), 0)
    }

    /// Does the work of [`replace_descriptor`] through a temporary channel.
    fn replace(
        events: &mut Events,
        tracee: Tracee,
        number: i32,
        file: BorrowedFd<'_>,
        flags: c_int,
    ) -> Result<()> {
        let mut batch = Batch::default();
        let pair = batch.put(&[0_i32; 2]);
        let kind = (SOCK_SEQPACKET | SOCK_CLOEXEC) as u64;
        batch.call(ACTION, SYS_socketpair, &[AF_UNIX as u64, kind, 0, pair]);
        events.run(tracee, &mut batch)?;
        let [receiver, sender]: [i32; 2] = batch.get(pair);
        let socket = OwnedFd::from(tracee.descriptor(sender).context(ACTION)?);
        let channel = Self {
            socket: Arc::new(socket.into()),
            number: receiver as u64,
        };

        channel.send(file)?;
        let mut batch = Batch::default();
        batch.call(ACTION, SYS_close, &[sender as u64]);
        // Another thread may start a program meanwhile.
        let received = channel.receive(events, tracee, batch, libc::MSG_CMSG_CLOEXEC)?;

        let mut batch = Batch::default();
        batch.call(ACTION, SYS_dup3, &[received, number as u64, flags as u64]);
        batch.call(ACTION, SYS_close, &[received]);
        batch.call(ACTION, SYS_close, &[channel.number]);
        events.run(tracee, &mut batch)
    }

    fn send(&self, file: BorrowedFd<'_>) -> Result<()> {
        let files = [file];
        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&files));
        let data = [IoSlice::new(&[0])];
        sendmsg(&self.socket, &data, &mut control, SendFlags::empty()).context(ACTION)?;
        Ok(())
    }

    /// Makes `tracee` run `batch` and then receive one file. Returns the file's descriptor number.
    /// `flags` are those of `recvmsg(2)`.
    fn receive(
        &self,
        events: &mut Events,
        tracee: Tracee,
        mut batch: Batch,
        flags: c_int,
    ) -> Result<u64> {
        // The control buffer is filled with ones, so that the number reads as -1 if the process has
        // no free descriptor and the kernel writes none.
        let control_address = batch.put(&[u8::MAX; CONTROL_BYTES]);
        let header = batch.put(&MessageHeader {
            control: control_address,
            control_length: CONTROL_BYTES as u64,
            ..MessageHeader::default()
        });
        let arguments = [self.number, header, (flags | libc::MSG_DONTWAIT) as u64];
        batch.call(ACTION, SYS_recvmsg, &arguments);
        events.run(tracee, &mut batch)?;

        // The received descriptor number follows the header of the control message.
        let received: i32 = batch.get(control_address + size_of::<cmsghdr>() as u64);
        let number = u64::try_from(received).map_err(|_| rustix::io::Errno::MFILE);
        number.context(ACTION)
    }
}

/// Makes the stopped `tracee` replace its descriptor `number` with `file`. `flags` are those of
/// `dup3(2)`. The process needs two unused descriptors below its hard limit.
pub(crate) fn replace_descriptor(
    events: &mut Events,
    tracee: Tracee,
    number: i32,
    file: BorrowedFd<'_>,
    flags: c_int,
) -> Result<()> {
    // The program may have used up its soft limit, and the channel needs two more descriptors.
    let limit = sys::prlimit(tracee.pid, RLIMIT_NOFILE, None).context(ACTION)?;
    let raised = Limit {
        soft: limit.hard,
        ..limit
    };
    sys::prlimit(tracee.pid, RLIMIT_NOFILE, Some(&raised)).context(ACTION)?;
    let replaced = Channel::replace(events, tracee, number, file, flags);
    sys::prlimit(tracee.pid, RLIMIT_NOFILE, Some(&limit)).context(ACTION)?;
    replaced
}

/// Adds the calls that move a descriptor.
pub(super) fn renumber(batch: &mut Batch, from: u64, to: u64) {
    if from != to {
        batch.call(ACTION, SYS_dup3, &[from, to, 0]);
        batch.call(ACTION, SYS_close, &[from]);
    }
}
