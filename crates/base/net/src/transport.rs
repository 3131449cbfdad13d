//! Byte transport of a connection: a stream socket, or shared-memory rings if the peer is on the
//! same host.
//!
//! With shared memory, messages bypass the socket, and no system call is made while both sides are
//! awake. The socket still has two purposes: EOF signals that the peer is gone, and a byte on it
//! wakes a sleeping peer.
//!
//! Between machines, the socket carries TLS if keys are configured.
//!
//! The socket is in blocking mode, and each call that must not block passes `MSG_DONTWAIT`. An
//! otherwise idle reader can therefore sleep in `recv` itself, which saves a system call on the
//! latency-critical path.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use plurix_sys::{Rings, WakeOn};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, IoSliceMut};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, Shutdown, recv, recvmsg, send, sendmsg, shutdown,
};
use socket2::{SockRef, TcpKeepalive};

use super::connection::NetError;
use super::tls::Session;

const SEND_FLAGS: SendFlags = SendFlags::NOSIGNAL.union(SendFlags::DONTWAIT);

/// Timeout of a blocking read, so that the caller can attend to other work. It is set once, as a
/// socket option.
const READ_TIMEOUT: Duration = Duration::from_millis(20);

/// Limit on unsent data in the kernel (`TCP_NOTSENT_LOWAT`). A low limit lets a page server notice
/// that its link is saturated and have other nodes send pages that it has not passed to the kernel.
const MAX_UNSENT_BYTES: u32 = 128 << 10;
/// An idle TCP connection ends about two minutes after its peer's host has vanished.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10));

/// A connected Unix or TCP stream socket.
#[derive(Debug)]
pub(crate) enum Stream {
    Unix(UnixStream),
    Tcp(TcpStream),
}

impl Stream {
    fn configure(&self) -> io::Result<()> {
        match self {
            Self::Unix(stream) => stream.set_nonblocking(false)?,
            Self::Tcp(stream) => {
                // Frames are written whole, so Nagle's algorithm would only delay them.
                stream.set_nodelay(true)?;
                stream.set_nonblocking(false)?;
                // Keepalive probes close an idle connection whose peer's host has crashed. The
                // peer's kernel answers the probes, so a busy or suspended process is not affected.
                SockRef::from(stream).set_tcp_keepalive(&KEEPALIVE)?;
                // Optional: some sandboxes do not support this socket option.
                let _ = SockRef::from(stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
            }
        }
        Ok(set_socket_timeout(self, Timeout::Recv, Some(READ_TIMEOUT))?)
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Unix(stream) => stream.as_fd(),
            Self::Tcp(stream) => stream.as_fd(),
        }
    }
}

/// Whether a read may block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    Never,
    /// Block until data arrives, for at most [`READ_TIMEOUT`].
    Short,
}

impl Wait {
    /// Reads from `socket` and returns the number of bytes, which is zero if none are available.
    #[inline]
    pub(super) fn recv(self, socket: impl AsFd, into: &mut [u8]) -> Result<usize, NetError> {
        let flags = match self {
            Self::Never => RecvFlags::DONTWAIT,
            Self::Short => RecvFlags::empty(),
        };
        // Use the raw system call. The libc wrapper is a cancellation point, which accounts for a
        // fifth of the cost of polling an empty socket.
        map_recv_result(recv(socket, into, flags).map(|(count, _)| count))
    }
}

/// A bidirectional byte stream.
#[derive(Debug)]
pub(super) struct Transport {
    stream: Stream,
    /// The shared-memory rings that carry all data once both sides have mapped them.
    pub(super) rings: Option<Rings>,
    /// The TLS session that encrypts the socket's traffic, if there is one.
    pub(super) tls: Option<Box<Session>>,
    /// Set when the peer has closed the socket. The rings may still hold unread data.
    peer_closed: bool,
}

impl Transport {
    pub(super) fn new(stream: Stream) -> io::Result<Self> {
        stream.configure()?;
        Ok(Self {
            stream,
            rings: None,
            tls: None,
            peer_closed: false,
        })
    }

    /// Whether the peer is on this host.
    pub(super) fn is_local(&self) -> bool {
        matches!(self.stream, Stream::Unix(_))
    }

    /// Returns the user id of the peer, which must be on this host.
    pub(super) fn peer_user(&self) -> io::Result<u32> {
        match &self.stream {
            Stream::Unix(stream) => plurix_sys::peer_uid(stream),
            Stream::Tcp(stream) => crate::peer_user::of_tcp(stream),
        }
    }

    /// Returns the name of the transport: `ring`, `unix`, `tls` or `tcp`.
    pub(super) fn kind(&self) -> &'static str {
        match (&self.rings, &self.stream) {
            (Some(_), _) => "ring",
            (None, Stream::Unix(_)) => "unix",
            (None, Stream::Tcp(_)) if self.tls.is_some() => "tls",
            (None, Stream::Tcp(_)) => "tcp",
        }
    }

    /// Whether a read, or a send if `is_sending`, is known to make progress. Makes no system call.
    #[inline]
    pub(super) fn is_ready(&self, is_sending: bool) -> bool {
        let is_ready = |rings: &Rings| rings.has_input() || is_sending && rings.has_space();
        self.peer_closed || self.rings.as_ref().is_some_and(is_ready)
    }

    /// Reads without blocking, and returns the number of bytes read. With shared memory, it checks
    /// only the ring and does not detect that the peer has closed the socket.
    pub(super) fn poll_input(&mut self, into: &mut [u8]) -> Result<usize, NetError> {
        match self.rings {
            Some(_) => self.read_ring(into),
            None => self.receive(into, Wait::Never),
        }
    }

    /// Reads the available bytes and returns their number, which is zero if there are none.
    pub(super) fn receive(&mut self, into: &mut [u8], wait: Wait) -> Result<usize, NetError> {
        let Some(rings) = &self.rings else {
            if let Some(tls) = &mut self.tls {
                return tls.receive(self.stream.as_fd(), into, wait);
            }
            return wait.recv(&self.stream, into);
        };
        match wait {
            Wait::Never => self.drain_wakeups(wait)?,
            Wait::Short if !rings.prepare_to_sleep(WakeOn::Input) => {}
            Wait::Short => {
                let drained = self.drain_wakeups(wait);
                self.mark_awake();
                drained?;
            }
        }
        self.read_ring(into)
    }

    /// Checks the socket for EOF, which [`Self::poll_input`] does not do with shared memory.
    pub(super) fn check_closed(&mut self) -> Result<(), NetError> {
        match self.rings {
            Some(_) => self.drain_wakeups(Wait::Never),
            None => Ok(()),
        }
    }

    /// Discards wake-up bytes from the socket, and records EOF.
    fn drain_wakeups(&mut self, wait: Wait) -> Result<(), NetError> {
        match wait.recv(&self.stream, &mut [0; 64]) {
            Ok(_) => {}
            Err(NetError::Closed) => self.peer_closed = true,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn read_ring(&mut self, into: &mut [u8]) -> Result<usize, NetError> {
        let rings = self.rings.as_mut().expect("the transport has rings");
        let count = rings.pull(into)?;
        if count > 0 {
            self.wake_peer(WakeOn::InputOrSpace);
        } else if self.peer_closed {
            // The peer wrote all its data to the ring before closing, so none is lost.
            return Err(NetError::Closed);
        }
        Ok(count)
    }

    /// Sends as much of `slices` as fits. Returns the number of bytes sent, or `None` if there is
    /// no space.
    ///
    /// With shared memory, a `deferrable` send does not wake a peer that [waits only for urgent
    /// input](Self::prepare_sleep), unless the data did not all fit.
    pub(super) fn send(
        &mut self,
        slices: &[IoSlice<'_>],
        deferrable: bool,
    ) -> Result<Option<usize>, NetError> {
        if let Some(rings) = &mut self.rings {
            let count = rings.push(slices.iter().map(|slice| &**slice))?;
            let is_complete = count == slices.iter().map(|slice| slice.len()).sum::<usize>();
            self.wake_peer(match deferrable && is_complete {
                true => WakeOn::Input,
                false => WakeOn::Urgent,
            });
            return Ok((count > 0).then_some(count));
        }
        if let Some(tls) = &mut self.tls {
            return tls.send(self.stream.as_fd(), slices);
        }
        map_send_result(match slices {
            [slice] => send(&self.stream, slice, SEND_FLAGS),
            _ => {
                let control = &mut SendAncillaryBuffer::default();
                sendmsg(&self.stream, slices, control, SEND_FLAGS)
            }
        })
    }

    /// Sends buffered TLS records. Returns `true` if none remain.
    pub(super) fn flush(&mut self) -> Result<bool, NetError> {
        match &mut self.tls {
            Some(tls) => tls.flush(self.stream.as_fd()),
            None => Ok(true),
        }
    }

    /// Whether TLS records are waiting to be sent.
    pub(super) fn is_sending(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_sending())
    }

    /// Closes the sending direction, after sending `close_notify` if TLS is in use.
    pub(super) fn shutdown_write(&mut self) -> io::Result<()> {
        if let Some(tls) = &mut self.tls {
            tls.send_close_notify(self.stream.as_fd());
        }
        Ok(shutdown(&self.stream, Shutdown::Write)?)
    }

    /// Wakes the peer if it is sleeping and waits for `event`. Errors are ignored: the next read
    /// detects a closed peer, and a full socket already holds a wake-up.
    fn wake_peer(&self, event: WakeOn) {
        if let Some(rings) = &self.rings
            && rings.should_wake(event)
        {
            let _ = send(&self.stream, &[0], SEND_FLAGS);
        }
    }

    /// Sends `bytes` on the socket, with a file descriptor attached (`SCM_RIGHTS`).
    pub(super) fn send_with_fd(&self, bytes: &[u8], descriptor: &OwnedFd) -> Result<(), NetError> {
        let descriptors = [descriptor.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(control.push(SendAncillaryMessage::ScmRights(&descriptors)));
        let slices = [IoSlice::new(bytes)];
        match map_send_result(sendmsg(&self.stream, &slices, &mut control, SEND_FLAGS))? {
            Some(count) if count == bytes.len() => Ok(()),
            // A handshake frame is small, so a short write means that the peer has stopped reading.
            _ => Err(NetError::Closed),
        }
    }

    /// Reads from the socket without blocking. Returns the number of bytes and any attached file
    /// descriptor.
    pub(super) fn receive_with_fd(
        &mut self,
        into: &mut [u8],
    ) -> Result<(usize, Option<OwnedFd>), NetError> {
        if let Some(tls) = &mut self.tls {
            // File descriptors cannot be passed over TCP.
            let count = tls.receive(self.stream.as_fd(), into, Wait::Never)?;
            return Ok((count, None));
        }
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let slices = &mut [IoSliceMut::new(into)];
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        let result = recvmsg(&self.stream, slices, &mut control, flags);
        let count = map_recv_result(result.map(|result| result.bytes))?;
        let fd = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        Ok((count, fd))
    }

    /// Announces that this side is about to sleep on its socket. Returns `false` if it must not
    /// sleep because work is pending. With `urgent_only`, deferrable sends do not wake it.
    pub(super) fn prepare_sleep(&self, is_sending: bool, urgent_only: bool) -> bool {
        let wake_on = match (is_sending, urgent_only) {
            (true, _) => WakeOn::InputOrSpace,
            (false, true) => WakeOn::Urgent,
            (false, false) => WakeOn::Input,
        };
        let rings = self.rings.as_ref();
        !self.peer_closed && rings.is_none_or(|rings| rings.prepare_to_sleep(wake_on))
    }

    /// Announces that this side has woken up.
    pub(super) fn mark_awake(&self) {
        self.rings.iter().for_each(Rings::mark_awake);
    }

    /// Returns the poll events to wait for on the socket.
    pub(super) fn interest(&self, is_sending: bool) -> PollFlags {
        let mut flags = PollFlags::IN;
        // With TLS, wait for a writable socket only if encrypted records are pending. Plaintext
        // that is queued during the TLS handshake waits for the peer's reply instead.
        let needs_room = match &self.tls {
            Some(tls) => tls.is_sending(),
            None => is_sending && self.rings.is_none(),
        };
        flags.set(PollFlags::OUT, needs_room);
        flags
    }

    /// Blocks until the transport is readable, or writable if `is_sending`, for at most `timeout`.
    pub(super) fn wait(&mut self, is_sending: bool, timeout: Duration) -> Result<(), NetError> {
        if !self.prepare_sleep(is_sending, false) {
            return Ok(());
        }
        let timeout = Timespec::try_from(timeout).unwrap_or(Timespec {
            tv_sec: 1,
            tv_nsec: 0,
        });
        let flags = self.interest(is_sending);
        let woken = poll(&mut [PollFd::new(&self.stream, flags)], Some(&timeout));
        self.mark_awake();
        match woken {
            Ok(_) | Err(Errno::INTR) => self.check_closed(),
            Err(error) => Err(NetError::Io(error.into())),
        }
    }
}

impl AsFd for Transport {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

/// Converts the result of `recv` to a byte count, which is zero if no data is available.
fn map_recv_result(count: Result<usize, Errno>) -> Result<usize, NetError> {
    match count {
        Ok(0) | Err(Errno::CONNRESET) => Err(NetError::Closed),
        Ok(count) => Ok(count),
        // Return on `EINTR`, because the signal may be a reason for the caller to stop waiting.
        Err(Errno::AGAIN | Errno::INTR) => Ok(0),
        Err(error) => Err(NetError::Io(error.into())),
    }
}

/// Converts the result of `send` to a byte count, or `None` if the socket is full.
fn map_send_result(sent: Result<usize, Errno>) -> Result<Option<usize>, NetError> {
    match sent {
        Ok(0) | Err(Errno::PIPE | Errno::CONNRESET) => Err(NetError::Closed),
        Ok(count) => Ok(Some(count)),
        Err(Errno::AGAIN) => Ok(None),
        Err(Errno::INTR) => Ok(Some(0)),
        Err(error) => Err(NetError::Io(error.into())),
    }
}
