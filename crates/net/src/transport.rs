//! How bytes get to the peer: through a stream socket, or through memory shared with a peer on this
//! host.
//!
//! With shared memory no byte of a message passes the socket, and no system call is made while both
//! sides are awake. The socket is still there for two things: its end is the end of the peer, and a
//! byte on it wakes a side that sleeps on it.
//!
//! Between machines the socket carries TLS, if there are keys.
//!
//! The socket itself is a blocking one; each call says whether it may wait. So a reader that has
//! nothing else to do sleeps in the read that will bring the answer, which saves it a second system
//! call just when it is in a hurry.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use plurix_memory::{Rings, WakeOn};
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

/// A read that waits answers without anything after so long, for whoever has other duties, too.
/// Set once: the kernel keeps it with the socket.
const READ_TIMEOUT: Duration = Duration::from_millis(20);

/// The system takes no more than this beyond what the network carries. What waits here can still change its way: a page
/// server leaves pages to others while its own network is busy.
const MAX_UNSENT_BYTES: u32 = 128 << 10;
/// An idle TCP connection ends about two minutes after its peer's host has vanished.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10));

/// The two kinds of stream socket.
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
                // Frames are written whole; waiting for more would only delay them.
                stream.set_nodelay(true)?;
                stream.set_nonblocking(false)?;
                // Releases idle connections of crashed hosts. The peer's kernel answers the probes,
                // so a busy or suspended process is not affected.
                SockRef::from(stream).set_tcp_keepalive(&KEEPALIVE)?;
                // Systems that do not know it, as some sandboxes, send as well without.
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

/// Whether a read may sleep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    Never,
    /// Until there is something, but not for long.
    Short,
}

impl Wait {
    pub(super) fn flags(self) -> RecvFlags {
        match self {
            Self::Never => RecvFlags::DONTWAIT,
            Self::Short => RecvFlags::empty(),
        }
    }
}

/// A stream of bytes in both directions.
#[derive(Debug)]
pub(super) struct Transport {
    stream: Stream,
    /// The memory through which all bytes go, once both sides have it.
    rings: Option<Rings>,
    /// What enciphers all bytes that go through the socket, between machines that have keys.
    tls: Option<Box<Session>>,
    /// The peer has closed the socket; what it said before may still be in the rings.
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

    /// What carries the bytes, in a word.
    pub(super) fn kind(&self) -> &'static str {
        match (&self.rings, &self.stream) {
            (Some(_), _) => "ring",
            (None, Stream::Unix(_)) => "unix",
            (None, Stream::Tcp(_)) if self.tls.is_some() => "tls",
            (None, Stream::Tcp(_)) => "tcp",
        }
    }

    pub(super) fn uses_shm(&self) -> bool {
        self.rings.is_some()
    }

    /// From here on all bytes go through `rings`.
    pub(super) fn attach_rings(&mut self, rings: Rings) {
        self.rings = Some(rings);
    }

    /// From here on all bytes pass through `session`.
    pub(super) fn start_tls(&mut self, session: Session) {
        self.tls = Some(Box::new(session));
    }

    /// What protects the bytes on their way.
    pub(super) fn tls(&mut self) -> Option<&mut Session> {
        self.tls.as_deref_mut()
    }

    /// Whether it is known without a system call that a read or, if something `is_sending`, a send
    /// would find something to do.
    #[inline]
    pub(super) fn is_ready(&self, is_sending: bool) -> bool {
        self.peer_closed
            || self
                .rings
                .as_ref()
                .is_some_and(|rings| rings.has_input() || is_sending && rings.has_space())
    }

    /// Takes what is there; zero if that is nothing. Asks the memory alone, if there is some: that
    /// does not tell that the peer has closed.
    pub(super) fn poll_input(&mut self, into: &mut [u8]) -> Result<usize, NetError> {
        match self.rings {
            Some(_) => self.read_ring(into),
            None => self.receive(into, Wait::Never),
        }
    }

    /// Takes what is there; zero if that is nothing.
    pub(super) fn receive(&mut self, into: &mut [u8], wait: Wait) -> Result<usize, NetError> {
        let Some(rings) = &self.rings else {
            if let Some(tls) = &mut self.tls {
                return tls.receive(self.stream.as_fd(), into, wait);
            }
            // The bare system call: that of the C library is a point of cancellation, which costs
            // a fifth of a look at an empty socket.
            return map_recv_result(recv(&self.stream, into, wait.flags()).map(|(count, _)| count));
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

    /// Learns from the socket whether the peer has closed, if a look does not tell.
    pub(super) fn check_closed(&mut self) -> Result<(), NetError> {
        match self.rings {
            Some(_) => self.drain_wakeups(Wait::Never),
            None => Ok(()),
        }
    }

    /// Takes from the socket what was sent to wake this side.
    fn drain_wakeups(&mut self, wait: Wait) -> Result<(), NetError> {
        match map_recv_result(
            recv(&self.stream, &mut [0; 64], wait.flags()).map(|(count, _)| count),
        ) {
            Ok(_) => Ok(()),
            Err(NetError::Closed) => {
                self.peer_closed = true;
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    fn read_ring(&mut self, into: &mut [u8]) -> Result<usize, NetError> {
        let rings = self.rings.as_mut().expect("only called with memory");
        let count = rings.pull(into)?;
        if count == 0 {
            // What the peer said before it closed was in the rings before it closed.
            return if self.peer_closed {
                Err(NetError::Closed)
            } else {
                Ok(0)
            };
        }
        self.wake_peer(WakeOn::InputOrSpace);
        Ok(count)
    }

    /// Sends `slices` as far as there is room; `None` if there is none. Through shared memory, what `deferrable`
    /// wakes nobody who [dozes deeply](Self::doze), unless there was too little room.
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

    /// Sends what was taken before and waits here; returns whether that was all.
    pub(super) fn flush(&mut self) -> Result<bool, NetError> {
        match &mut self.tls {
            Some(tls) => tls.flush(self.stream.as_fd()),
            None => Ok(true),
        }
    }

    /// Whether something that was taken waits here.
    pub(super) fn is_sending(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_sending())
    }

    /// Says that nothing follows, and sends no more.
    pub(super) fn shutdown_write(&mut self) -> io::Result<()> {
        if let Some(tls) = &mut self.tls {
            tls.send_close_notify(self.stream.as_fd());
        }
        Ok(shutdown(&self.stream, Shutdown::Write)?)
    }

    /// Wakes the peer if it sleeps and wants to be woken for what was `event`. A peer that has
    /// closed is noticed by the next read, and one whose socket is full of wake-ups is awake.
    fn wake_peer(&self, event: WakeOn) {
        if let Some(rings) = &self.rings
            && rings.should_wake(event)
        {
            let _ = send(&self.stream, &[0], SEND_FLAGS);
        }
    }

    /// Sends `bytes` through the socket, and a descriptor with them.
    pub(super) fn send_with_fd(&self, bytes: &[u8], descriptor: &OwnedFd) -> Result<(), NetError> {
        let descriptors = [descriptor.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(control.push(SendAncillaryMessage::ScmRights(&descriptors)));
        let slices = [IoSlice::new(bytes)];
        match map_send_result(sendmsg(&self.stream, &slices, &mut control, SEND_FLAGS))? {
            Some(count) if count == bytes.len() => Ok(()),
            // Never with the few bytes of a handshake, unless the peer has stopped reading.
            _ => Err(NetError::Closed),
        }
    }

    /// Takes from the socket what is there, and a descriptor that came with it.
    pub(super) fn receive_with_fd(
        &mut self,
        into: &mut [u8],
    ) -> Result<(usize, Option<OwnedFd>), NetError> {
        if let Some(tls) = &mut self.tls {
            // A descriptor cannot leave a machine.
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

    /// Says that this side is about to sleep on its socket; returns whether it may. Whoever does so `urgent_only` is not woken
    /// for what can wait.
    pub(super) fn prepare_sleep(&self, is_sending: bool, urgent_only: bool) -> bool {
        let wake_on = match (is_sending, urgent_only) {
            (true, _) => WakeOn::InputOrSpace,
            (false, true) => WakeOn::Urgent,
            (false, false) => WakeOn::Input,
        };
        !self.peer_closed
            && self
                .rings
                .as_ref()
                .is_none_or(|rings| rings.prepare_to_sleep(wake_on))
    }

    /// Says that this side is awake again.
    pub(super) fn mark_awake(&self) {
        self.rings.iter().for_each(Rings::mark_awake);
    }

    /// See [`Rings::peer_shares_cpu`].
    pub(super) fn peer_on_same_cpu(&self) -> Option<bool> {
        self.rings.as_ref()?.peer_shares_cpu()
    }

    /// What a side that sleeps on the socket has to wait for.
    pub(super) fn interest(&self, is_sending: bool) -> PollFlags {
        let mut flags = PollFlags::IN;
        // What TLS does not take, it takes after the peer's answer, which is no reason to ask for room.
        let needs_room = match &self.tls {
            Some(tls) => tls.is_sending(),
            None => is_sending && self.rings.is_none(),
        };
        flags.set(PollFlags::OUT, needs_room);
        flags
    }

    /// Sleeps until there is something to read, or to send if something `is_sending`, or for
    /// `timeout`.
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

/// How much a read brought.
pub(super) fn map_recv_result(count: Result<usize, Errno>) -> Result<usize, NetError> {
    match count {
        Ok(0) | Err(Errno::CONNRESET) => Err(NetError::Closed),
        Ok(count) => Ok(count),
        // Who was interrupted by a signal may have a reason not to wait any more.
        Err(Errno::AGAIN | Errno::INTR) => Ok(0),
        Err(error) => Err(NetError::Io(error.into())),
    }
}

/// How much the socket took; `None` if it takes nothing now.
fn map_send_result(sent: Result<usize, Errno>) -> Result<Option<usize>, NetError> {
    match sent {
        Ok(0) | Err(Errno::PIPE | Errno::CONNRESET) => Err(NetError::Closed),
        Ok(count) => Ok(Some(count)),
        Err(Errno::AGAIN) => Ok(None),
        Err(Errno::INTR) => Ok(Some(0)),
        Err(error) => Err(NetError::Io(error.into())),
    }
}
