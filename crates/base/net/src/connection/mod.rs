//! A framed connection with buffered, non-blocking I/O.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use bytes::Bytes;
use plurix_sys::Rings;
use plurix_wire::frame::{self, BorrowedAttachment, Message};
use rustix::event::PollFlags;
use serde::de::DeserializeOwned;
use socket2::{SockRef, TcpKeepalive};

use super::tls::{Session, TlsError, starts_tls};
use super::transport::{Stream, Transport, Wait};

/// Size of one read, in bytes. It holds many page frames.
const READ_BYTES: usize = 64 << 10;
/// An empty output buffer is shrunk to this capacity.
const MAX_IDLE_OUTPUT_BYTES: usize = 1 << 20;

/// Minimum size of a frame whose byte strings are decoded without copying. Those of a smaller frame
/// are copied, because a long-lived reference would pin the whole input buffer.
const MIN_ZERO_COPY_FRAME_BYTES: usize = 64 << 10;

/// Maximum number of input buffers retained for reuse. This roughly covers the pages that a station
/// prefetches.
const MAX_POOLED_BUFFERS: usize = 32;

/// Minimum length of a byte string that is sent in place with vectored I/O. Copying is faster for
/// shorter ones.
const MIN_BORROWED_BYTES: usize = 1 << 10;
/// Maximum number of byte strings per message that are sent in place.
const MAX_BORROWED_SLICES: usize = 32;

/// An error on a [`Connection`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NetError {
    /// The peer closed the connection.
    #[error("the peer closed the connection")]
    Closed,
    /// A socket operation failed, or the shared memory is unusable or corrupt.
    #[error("connection error: {0}")]
    Io(#[from] io::Error),
    /// The peer sent data that cannot be decoded.
    #[error(transparent)]
    Wire(#[from] plurix_wire::Error),
    /// The TLS handshake failed, or the connection was tampered with.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// A buffered connection that sends and receives framed messages.
#[derive(Debug)]
pub struct Connection {
    transport: Transport,
    input: Vec<u8>,
    /// The range of `input` that has been received but not yet consumed.
    filled: std::ops::Range<usize>,
    /// Recent input buffers that decoded messages may still reference. Each is reused after those
    /// messages are dropped, because page-faulting a new buffer costs more than filling it.
    buffer_pool: Vec<Bytes>,
    output: Vec<u8>,
    /// Number of bytes of `output` that have been sent.
    sent: usize,
    /// Maximum size of an incoming frame.
    max_frame_bytes: usize,
    traffic: Traffic,
    /// `traffic.received` at the previous call of [`is_receiving`](Self::is_receiving).
    received_before: u64,
}

/// Byte counters of a connection.
#[derive(Debug, Clone, Copy, Default)]
pub struct Traffic {
    /// Bytes received from the peer.
    pub received: u64,
    /// Bytes sent to the peer.
    pub sent: u64,
}

impl Connection {
    pub(crate) fn new(stream: Stream, max_frame_bytes: usize) -> io::Result<Self> {
        Ok(Self {
            transport: Transport::new(stream)?,
            input: vec![0; READ_BYTES],
            filled: 0..0,
            buffer_pool: Vec::new(),
            output: Vec::new(),
            sent: 0,
            max_frame_bytes,
            traffic: Traffic::default(),
            received_before: 0,
        })
    }

    /// Whether this is a Unix socket connection to a peer on the same host. If so, EOF proves that
    /// the peer's process is gone, whereas a TCP connection can also break in the network.
    pub fn is_local(&self) -> bool {
        self.transport.is_local()
    }

    /// Returns the user id of the peer, or `None` if TLS has authenticated the peer.
    pub(super) fn plaintext_user(&self) -> io::Result<Option<u32>> {
        let is_plaintext = self.transport.tls.is_none();
        is_plaintext.then(|| self.transport.peer_user()).transpose()
    }

    /// Encrypts all further traffic with `session`. Input that is buffered but not yet consumed is
    /// treated as TLS records.
    pub(super) fn start_tls(&mut self, mut session: Session) -> Result<(), NetError> {
        let received = self.input[self.filled.clone()].to_vec();
        let decrypted = session.decrypt(&received, &mut self.input);
        // Install the session even after an error, because it may have an alert to send.
        self.transport.tls = Some(Box::new(session));
        self.filled = 0..decrypted?;
        Ok(())
    }

    /// Decodes the unencrypted reply of a peer that was expected to use TLS.
    pub(super) fn plaintext_reply<M: Message + DeserializeOwned>(&mut self) -> Option<M> {
        let plaintext = &self.transport.tls.as_ref()?.plaintext_reply;
        let length = frame::length(plaintext, self.max_frame_bytes).ok()??;
        frame::decode(plaintext.get(..length)?).ok()
    }

    #[cfg(test)]
    pub(super) fn tls(&self) -> Option<&Session> {
        self.transport.tls.as_deref()
    }

    /// Returns the TLS channel binding, or an empty vector without TLS.
    pub(super) fn channel_binding(&mut self) -> Result<Vec<u8>, NetError> {
        match &self.transport.tls {
            Some(tls) => Ok(tls.channel_binding()?.into()),
            None => Ok(Vec::new()),
        }
    }

    /// Whether the peer's first bytes start a TLS handshake, or `None` if too few have arrived.
    pub(super) fn peer_starts_tls(&self) -> Option<bool> {
        starts_tls(&self.input[self.filled.clone()])
    }

    /// Closes the sending direction of the connection.
    pub fn shutdown_write(&mut self) -> io::Result<()> {
        self.transport.shutdown_write()
    }

    /// Flushes, closes the sending direction, and discards input until the peer closes or `timeout`
    /// expires. This lets a rejected peer read the reason.
    pub fn close_gracefully(&mut self, timeout: Duration) {
        let begin = Instant::now();
        let mut is_open = self.flush().is_ok() && self.shutdown_write().is_ok();
        while is_open {
            let remaining = timeout.saturating_sub(begin.elapsed());
            is_open =
                !remaining.is_zero() && self.wait(remaining).is_ok() && self.discard().is_ok();
        }
    }

    /// Sets the maximum size of an incoming frame, typically once the peer is authenticated.
    pub fn set_max_frame_bytes(&mut self, max_frame_bytes: usize) {
        self.max_frame_bytes = max_frame_bytes;
    }

    /// Returns the name of the transport: `ring` (shared memory), `unix`, `tls` or `tcp`.
    pub fn kind(&self) -> &'static str {
        self.transport.kind()
    }

    /// Returns the number of bytes sent and received so far.
    pub fn traffic(&self) -> Traffic {
        self.traffic
    }

    /// Whether the connection uses the shared-memory transport.
    pub fn uses_shm(&self) -> bool {
        self.transport.rings.is_some()
    }

    /// Sends the queued output together with the file descriptor of `rings`, and switches all
    /// further traffic to the rings.
    pub(super) fn offer_shm(&mut self, rings: Rings, descriptor: &OwnedFd) -> Result<(), NetError> {
        self.transport
            .send_with_fd(&self.output[self.sent..], descriptor)?;
        self.output.clear();
        self.sent = 0;
        self.transport.rings = Some(rings);
        Ok(())
    }

    /// Reads without blocking, and returns the file descriptor that the peer sent with
    /// [`offer_shm`](Self::offer_shm), if any.
    pub(super) fn receive_with_fd(&mut self) -> Result<Option<OwnedFd>, NetError> {
        self.reserve_input()?;
        let into = &mut self.input[self.filled.end..];
        let (count, fd) = self.transport.receive_with_fd(into)?;
        self.filled.end += count;
        Ok(fd)
    }

    /// Maps the rings that the peer has offered, and switches all further traffic to them.
    pub(super) fn attach_shm(&mut self, descriptor: &OwnedFd) -> Result<(), NetError> {
        if !self.filled.is_empty() {
            return Err(plurix_wire::Error::Invalid("bytes after the handshake").into());
        }
        self.transport.rings = Some(Rings::open(descriptor)?);
        Ok(())
    }

    /// Returns whether a read or a pending send is known to succeed without waiting, judging only
    /// from shared memory. Makes no system call.
    #[inline]
    pub fn is_ready(&self) -> bool {
        self.transport.is_ready(self.is_sending())
    }

    /// Reads without blocking, for use in a spin loop. Returns whether any bytes arrived.
    ///
    /// With shared memory, this checks only the ring. Call [`check_closed`](Self::check_closed) to
    /// detect that the peer has closed the connection.
    pub fn poll_input(&mut self) -> Result<bool, NetError> {
        if self.uses_shm() && !self.is_ready() {
            // Leaves the core's resources to the sibling hyperthread, if there is one.
            std::hint::spin_loop();
            return Ok(false);
        }
        self.read(Transport::poll_input)
    }

    /// Reads without blocking. Returns whether any bytes arrived.
    pub fn receive(&mut self) -> Result<bool, NetError> {
        self.read(|transport, into| transport.receive(into, Wait::Never))
    }

    /// Reads without blocking and discards all input, including buffered input. Returns whether any
    /// bytes arrived. No message can be decoded afterwards, because framing is lost.
    pub fn discard(&mut self) -> Result<bool, NetError> {
        self.filled = 0..0;
        let received = self.receive();
        self.filled = 0..0;
        received
    }

    /// Reads, blocking for up to 20 ms until data is available. Returns whether any bytes arrived.
    pub fn receive_blocking(&mut self) -> Result<bool, NetError> {
        self.read(|transport, into| transport.receive(into, Wait::Short))
    }

    /// Checks the socket for EOF, so that [`poll_input`](Self::poll_input) reports a closed peer
    /// even with shared memory.
    pub fn check_closed(&mut self) -> Result<(), NetError> {
        self.transport.check_closed()
    }

    fn read(
        &mut self,
        read: impl FnOnce(&mut Transport, &mut [u8]) -> Result<usize, NetError>,
    ) -> Result<bool, NetError> {
        let length = self.reserve_input()?;
        let mut end = self.input.len();
        let is_incomplete = length >= MIN_ZERO_COPY_FRAME_BYTES && length > self.filled.len();
        // TLS needs space for a whole record.
        if is_incomplete && self.transport.tls.is_none() {
            // `take_frame` copies whatever follows a large frame, so read only the next header.
            end = end.min(self.filled.start + length + frame::HEADER_BYTES);
        }
        let count = read(&mut self.transport, &mut self.input[self.filled.end..end])?;
        self.filled.end += count;
        self.traffic.received += count as u64;
        Ok(count > 0)
    }

    /// Decodes the next message, or returns `None` if no complete frame is buffered.
    #[allow(
        clippy::should_implement_trait,
        reason = "the caller chooses the message type for each call"
    )]
    pub fn next<M: Message + DeserializeOwned>(&mut self) -> Result<Option<M>, NetError> {
        let buffered = &self.input[self.filled.clone()];
        let length = frame::length(buffered, self.max_frame_bytes)?.unwrap_or(0);
        // A frame must not pin a buffer that is much larger than the frame itself.
        let min_len = MIN_ZERO_COPY_FRAME_BYTES.max(self.input.len() / 4);
        if (min_len..=buffered.len()).contains(&length) {
            let frame = self.take_frame(length);
            return Ok(Some(frame::decode_shared(&frame)?));
        }
        self.next_with(frame::decode)
    }

    /// Returns the first `length` buffered bytes without copying them, and continues with another
    /// input buffer.
    fn take_frame(&mut self, length: usize) -> Bytes {
        let frame = self.filled.start..self.filled.start + length;
        let rest = &self.input[frame.end..self.filled.end];
        let size = self.input.len();
        let mut pool = self.buffer_pool.iter();
        let spare = pool.position(|buffer| buffer.is_unique() && buffer.len() >= size);
        let mut input = match spare {
            Some(spare) => Vec::from(self.buffer_pool.swap_remove(spare)),
            None => vec![0; size],
        };
        input[..rest.len()].copy_from_slice(rest);
        self.filled = 0..rest.len();
        let whole = Bytes::from(std::mem::replace(&mut self.input, input));
        let frame = whole.slice(frame);
        if self.buffer_pool.len() == MAX_POOLED_BUFFERS {
            self.buffer_pool.remove(0);
        }
        self.buffer_pool.push(whole);
        frame
    }

    /// Like [`next`](Self::next), but decodes the frame with `decode`.
    pub fn next_with<M>(
        &mut self,
        decode: impl FnOnce(&[u8]) -> Result<M, plurix_wire::Error>,
    ) -> Result<Option<M>, NetError> {
        let buffered = &self.input[self.filled.clone()];
        let length = frame::length(buffered, self.max_frame_bytes)?;
        let Some(bytes) = length.and_then(|length| buffered.get(..length)) else {
            return Ok(None);
        };
        let message = decode(bytes)?;
        self.filled.start += bytes.len();
        if self.filled.is_empty() {
            self.filled = 0..0;
        }
        Ok(Some(message))
    }

    /// Queues a message; [`flush`](Self::flush) sends it.
    pub fn queue<M: Message>(&mut self, message: &M) -> Result<(), NetError> {
        Ok(frame::encode(message, &mut self.output)?)
    }

    /// Queues `message` and then behaves like [`flush`](Self::flush). Large byte strings in the
    /// message are copied only if the socket does not accept them immediately.
    pub fn send<M: Message>(&mut self, message: &M) -> Result<bool, NetError> {
        self.send_inner(message, false)
    }

    /// Like [`send`](Self::send), but does not wake a peer in [deep
    /// sleep](Self::prepare_deep_sleep).
    pub fn send_deferrable<M: Message>(&mut self, message: &M) -> Result<bool, NetError> {
        self.send_inner(message, true)
    }

    fn send_inner<M: Message>(&mut self, message: &M, deferrable: bool) -> Result<bool, NetError> {
        if self.is_sending() {
            // Earlier output is still queued, so the socket is unlikely to accept this message now.
            // Encode it directly into the send queue, which copies it only once.
            self.queue(message)?;
            return self.flush();
        }
        let mut remaining = MAX_BORROWED_SLICES;
        let borrowed = frame::encode_vectored(message, &mut self.output, |bytes| {
            let borrows = bytes.len() >= MIN_BORROWED_BYTES && remaining > 0;
            remaining -= usize::from(borrows);
            borrows
        })?;
        if !borrowed.is_empty() {
            let mut slices = [IoSlice::new(&[]); 2 * MAX_BORROWED_SLICES + 1];
            let (mut count, mut from) = (0, self.sent);
            for BorrowedAttachment { at, bytes } in &borrowed {
                slices[count] = IoSlice::new(&self.output[from..*at]);
                slices[count + 1] = IoSlice::new(bytes);
                (count, from) = (count + 2, *at);
            }
            if from < self.output.len() {
                slices[count] = IoSlice::new(&self.output[from..]);
                count += 1;
            }
            let mut slices = &mut slices[..count];
            let sent = self.transport.send(slices, deferrable);
            let count = sent.as_ref().map_or(0, |count| count.unwrap_or(0));
            self.traffic.sent += count as u64;
            IoSlice::advance_slices(&mut slices, count);
            // The message is only borrowed, so copy the part that was not sent.
            if slices.is_empty() {
                self.output.clear();
            } else {
                let rest: Vec<&[u8]> = slices.iter().map(|slice| &**slice).collect();
                self.output = rest.concat();
            }
            self.sent = 0;
            sent?;
        }
        self.flush_inner(deferrable)
    }

    /// Sends as much queued output as possible without blocking. Returns `true` if none remains.
    pub fn flush(&mut self) -> Result<bool, NetError> {
        self.flush_inner(false)
    }

    fn flush_inner(&mut self, deferrable: bool) -> Result<bool, NetError> {
        while self.sent < self.output.len() {
            let rest = IoSlice::new(&self.output[self.sent..]);
            let Some(count) = self.transport.send(&[rest], deferrable)? else {
                return Ok(false);
            };
            self.sent += count;
            self.traffic.sent += count as u64;
        }
        self.output.clear();
        self.output.shrink_to(MAX_IDLE_OUTPUT_BYTES);
        self.sent = 0;
        self.transport.flush()
    }

    /// Returns the number of bytes in the send queue.
    pub fn queued_bytes(&self) -> usize {
        self.output.len() - self.sent
    }

    /// Whether a complete frame is buffered and not yet consumed.
    pub fn has_frame(&self) -> bool {
        let buffered = &self.input[self.filled.clone()];
        let length = frame::length(buffered, self.max_frame_bytes);
        matches!(length, Ok(Some(length)) if length <= buffered.len())
    }

    /// Whether bytes have arrived since the previous call and some are not yet consumed. This shows
    /// that the peer is alive while a long message is in transit.
    pub fn is_receiving(&mut self) -> bool {
        let before = std::mem::replace(&mut self.received_before, self.traffic.received);
        before != self.traffic.received && !self.filled.is_empty()
    }

    /// Makes the connection fail when the peer's host has sent no TCP acknowledgment for `timeout`.
    /// A busy or stopped peer process does not trigger this, because its kernel keeps acknowledging
    /// until its receive buffer is full.
    pub fn detect_host_failure(&self, timeout: Duration) -> io::Result<()> {
        if self.is_local() {
            return Ok(());
        }
        let probe = Duration::from_secs(1);
        let keepalive = TcpKeepalive::new().with_time(probe).with_interval(probe);
        let socket = SockRef::from(self);
        socket.set_tcp_keepalive(&keepalive)?;
        socket.set_tcp_user_timeout(Some(timeout))
    }

    /// Whether any output is waiting to be sent.
    pub fn is_sending(&self) -> bool {
        self.sent < self.output.len() || self.transport.is_sending()
    }

    /// Announces that this side is about to sleep on its socket. Returns `false` if it must not
    /// sleep because work is pending. After sleeping, call [`mark_awake`](Self::mark_awake).
    pub fn prepare_sleep(&self) -> bool {
        self.transport.prepare_sleep(self.is_sending(), false)
    }

    /// Like [`prepare_sleep`](Self::prepare_sleep), but [deferrable
    /// messages](Self::send_deferrable) do not wake this side, so the caller must poll before it
    /// needs them. The difference applies only to the shared-memory transport.
    pub fn prepare_deep_sleep(&self) -> bool {
        self.transport.prepare_sleep(self.is_sending(), true)
    }

    /// Announces that this side has woken up, so that the peer stops sending wake-ups.
    pub fn mark_awake(&self) {
        self.transport.mark_awake();
    }

    /// Whether the peer last sent from this thread's CPU, in which case the two cannot run in
    /// parallel. Returns `None` if that is unknown, as it always is without shared memory.
    pub fn peer_on_same_cpu(&self) -> Option<bool> {
        self.transport.rings.as_ref()?.peer_shares_cpu()
    }

    /// Returns the poll events to wait for on the connection's socket.
    pub fn interest(&self) -> PollFlags {
        self.transport.interest(self.is_sending())
    }

    /// Blocks until input is available, queued output can be sent, or `timeout` expires.
    pub fn wait(&mut self, timeout: Duration) -> Result<(), NetError> {
        self.transport.wait(self.is_sending(), timeout)
    }

    /// Drives the connection until `poll` returns a value or the deadline passes.
    pub fn wait_until<T>(
        &mut self,
        deadline: Instant,
        mut poll: impl FnMut(&mut Self) -> Result<Option<T>, NetError>,
    ) -> Result<Option<T>, NetError> {
        loop {
            // Process data that arrived before the peer closed, then report the error.
            let received = self.receive();
            if let Some(response) = poll(self)? {
                return Ok(Some(response));
            }
            received?;
            self.flush()?;
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Ok(None);
            }
            self.wait(remaining)?;
        }
    }

    /// Sends `request` and returns the response, or `None` if none arrives before the deadline.
    pub fn exchange<R: Message + DeserializeOwned>(
        &mut self,
        request: &impl Message,
        deadline: Instant,
    ) -> Result<Option<R>, NetError> {
        self.queue(request)?;
        self.wait_until(deadline, Self::next)
    }

    /// Like [`wait`](Self::wait), for a caller that reads no input until its output has been sent.
    pub fn wait_writable(&mut self, timeout: Duration) -> Result<(), NetError> {
        // Pending input would end the wait immediately, so move it into the input buffer.
        match self.receive()? {
            true => Ok(()),
            false => self.wait(timeout),
        }
    }

    /// Makes space in the input buffer for the next read, by compacting or growing it. Returns the
    /// length of the first buffered frame, or 0 if its header is incomplete.
    fn reserve_input(&mut self) -> Result<usize, NetError> {
        let buffered = &self.input[self.filled.clone()];
        let frame = frame::length(buffered, self.max_frame_bytes)?.unwrap_or(0);
        if self.filled.end + READ_BYTES / 2 <= self.input.len()
            && self.filled.start + frame <= self.input.len()
        {
            return Ok(frame);
        }
        self.input.copy_within(self.filled.clone(), 0);
        self.filled = 0..self.filled.len();
        // Grow in proportion to the bytes received, not to the announced frame length, which costs
        // an attacker nothing.
        let buffered = self.filled.len();
        let wanted = frame.min(4 * buffered).max(buffered + READ_BYTES);
        if self.input.len() < wanted {
            // Add headroom, so that slowly growing frames do not reallocate each time.
            self.input.resize(wanted + wanted / 8, 0);
        }
        Ok(frame)
    }
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.transport.as_fd()
    }
}

#[cfg(test)]
pub(super) mod tests;
