//! One framed connection: buffers, reads and writes that do not block, and waiting.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use bytes::Bytes;
use plurix_memory::Rings;
use plurix_wire::frame::{self, BorrowedAttachment, Message};
use rustix::event::PollFlags;
use serde::de::DeserializeOwned;

use super::tls::{Session, TlsError, starts_tls};
use super::transport::{Stream, Transport, Wait};

/// Bytes read at a time; a page with its frame fits many times.
const READ_BYTES: usize = 64 << 10;
/// An emptied output buffer larger than this is given back.
const MAX_IDLE_OUTPUT_BYTES: usize = 1 << 20;

/// The byte strings of a frame from this length on stay where they were received; those of a shorter one are
/// copied, as they may live long, and would keep a whole buffer alive.
const MIN_ZERO_COPY_FRAME_BYTES: usize = 64 << 10;

/// Buffers that are kept to be used again: about those of the pages that a station has asked for ahead.
const MAX_POOLED_BUFFERS: usize = 32;

/// Byte strings from this length on are sent from where they are; a shorter one is copied faster.
const MIN_BORROWED_BYTES: usize = 1 << 10;
/// Most byte strings of one message that are sent so.
const MAX_BORROWED_SLICES: usize = 32;

/// What can go wrong with a connection.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NetError {
    /// The other side closed it.
    #[error("the peer closed the connection")]
    Closed,
    /// The system reports an error.
    #[error("connection: {0}")]
    Io(#[from] io::Error),
    /// The peer sent what cannot be decoded.
    #[error(transparent)]
    Wire(#[from] plurix_wire::Error),
    /// TLS with the peer does not come about, or the connection was tampered with.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Memory cannot be shared with the peer, or the peer damaged it.
    #[error(transparent)]
    Memory(#[from] plurix_memory::Error),
}

/// A transport with its buffers.
#[derive(Debug)]
pub struct Connection {
    transport: Transport,
    input: Vec<u8>,
    /// What of `input` is filled and not yet consumed.
    filled: std::ops::Range<usize>,
    /// The last buffers whose parts messages have kept; each is used again when they are gone. A new one
    /// costs its page faults, which is more than to fill it.
    buffer_pool: Vec<Bytes>,
    output: Vec<u8>,
    /// How much of `output` is sent.
    sent: usize,
    /// The longest frame accepted.
    max_frame_bytes: usize,
    traffic: Traffic,
    /// `traffic.received` at the previous call of [`is_receiving`](Self::is_receiving).
    received_before: u64,
}

/// Bytes that went through a connection.
#[derive(Debug, Clone, Copy, Default)]
pub struct Traffic {
    /// From the peer.
    pub received: u64,
    /// To the peer.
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

    /// Whether the end of this connection proves the end of the process behind it: so it is with a
    /// peer on this host; a TCP connection can break on its way.
    pub fn is_local(&self) -> bool {
        self.transport.is_local()
    }

    /// From here on all that is said is enciphered by `session`, and all that was received and not yet
    /// read was.
    pub(super) fn start_tls(&mut self, mut session: Session) -> Result<(), NetError> {
        let received = self.input[self.filled.clone()].to_vec();
        let decrypted = session.decrypt(&received, &mut self.input);
        // It may have something to say even if that was wrong.
        self.transport.start_tls(session);
        self.filled = 0..decrypted?;
        Ok(())
    }

    /// What a peer has answered in plain words, where TLS was expected.
    pub(super) fn plaintext_reply<M: Message + DeserializeOwned>(&mut self) -> Option<M> {
        let plaintext = self.transport.tls()?.plaintext_reply();
        let length = frame::length(plaintext, self.max_frame_bytes).ok()??;
        frame::decode(plaintext.get(..length)?).ok()
    }

    /// What only the two ends of this connection know; nothing without TLS.
    pub(super) fn channel_binding(&mut self) -> Result<Vec<u8>, NetError> {
        let channel_binding = self
            .transport
            .tls()
            .map(|tls| tls.channel_binding())
            .transpose()?;
        Ok(channel_binding.map_or_else(Vec::new, Vec::from))
    }

    /// Whether the peer begins with TLS; `None` if that is not known yet.
    pub(super) fn peer_starts_tls(&self) -> Option<bool> {
        starts_tls(&self.input[self.filled.clone()])
    }

    /// Says that nothing follows what was sent, and sends no more.
    pub fn shutdown_write(&mut self) -> io::Result<()> {
        self.transport.shutdown_write()
    }

    /// Ends a connection to a peer that is refused, so that it hears why if it listens; waits for that up
    /// to `timeout`.
    pub fn close_gracefully(&mut self, timeout: Duration) {
        let begin = Instant::now();
        let mut is_open = self.flush().is_ok() && self.shutdown_write().is_ok();
        while is_open {
            let remaining = timeout.saturating_sub(begin.elapsed());
            is_open =
                !remaining.is_zero() && self.wait(remaining).is_ok() && self.discard().is_ok();
        }
    }

    /// From here on the peer is trusted with frames of up to `max_frame_bytes` bytes.
    pub fn set_max_frame_bytes(&mut self, max_frame_bytes: usize) {
        self.max_frame_bytes = max_frame_bytes;
    }

    /// How bytes get to the peer, in a word.
    pub fn kind(&self) -> &'static str {
        self.transport.kind()
    }

    /// What went through it so far.
    pub fn traffic(&self) -> Traffic {
        self.traffic
    }

    /// Whether what is said goes through memory that both sides share.
    pub fn uses_shm(&self) -> bool {
        self.transport.uses_shm()
    }

    /// Sends what is queued, and with it the descriptor by which the peer finds the other side of
    /// `rings`. They carry everything after that.
    pub(super) fn offer_shm(&mut self, rings: Rings, descriptor: &OwnedFd) -> Result<(), NetError> {
        self.transport
            .send_with_fd(&self.output[self.sent..], descriptor)?;
        self.output.clear();
        self.sent = 0;
        self.transport.attach_rings(rings);
        Ok(())
    }

    /// [`receive`](Self::receive), and what the peer [`offer_shm`](Self::offer_shm)s.
    pub(super) fn receive_with_fd(&mut self) -> Result<(bool, Option<OwnedFd>), NetError> {
        self.reserve_input()?;
        let into = &mut self.input[self.filled.end..];
        let (count, fd) = self.transport.receive_with_fd(into)?;
        self.filled.end += count;
        Ok((count > 0, fd))
    }

    /// Goes on through the memory that the peer has handed over.
    pub(super) fn attach_shm(&mut self, descriptor: &OwnedFd) -> Result<(), NetError> {
        if !self.filled.is_empty() {
            return Err(plurix_wire::Error::Invalid("bytes after the handshake").into());
        }
        self.transport.attach_rings(Rings::open(descriptor)?);
        Ok(())
    }

    /// Whether it is known without a system call that there is something to read or to send.
    #[inline]
    pub fn is_ready(&self) -> bool {
        self.transport.is_ready(self.is_sending())
    }

    /// Reads what is there; returns whether there was anything. Asks shared memory alone, if there
    /// is some, which does not tell that the peer has closed. Never blocks.
    pub fn poll_input(&mut self) -> Result<bool, NetError> {
        if self.uses_shm() && !self.is_ready() {
            // For the other thread of this processor's core, if there is one.
            std::hint::spin_loop();
            return Ok(false);
        }
        self.read(Transport::poll_input)
    }

    /// Reads what is there; returns whether there was anything. Never blocks.
    pub fn receive(&mut self) -> Result<bool, NetError> {
        self.read(|transport, into| transport.receive(into, Wait::Never))
    }

    /// Reads what is there and forgets it and what was received before; returns whether there was
    /// anything. No message can be read after that. Never blocks.
    pub fn discard(&mut self) -> Result<bool, NetError> {
        self.filled = 0..0;
        let received = self.receive();
        self.filled = 0..0;
        received
    }

    /// Sleeps until there is something to read, or for 20 ms, and reads it; returns whether there
    /// was anything.
    pub fn receive_blocking(&mut self) -> Result<bool, NetError> {
        self.read(|transport, into| transport.receive(into, Wait::Short))
    }

    /// Sees to it that [`poll_input`](Self::poll_input) tells, from here on, that the peer has closed.
    pub fn check_closed(&mut self) -> Result<(), NetError> {
        self.transport.check_closed()
    }

    fn read(
        &mut self,
        read: impl FnOnce(&mut Transport, &mut [u8]) -> Result<usize, NetError>,
    ) -> Result<bool, NetError> {
        self.reserve_input()?;
        let count = read(&mut self.transport, &mut self.input[self.filled.end..])?;
        self.filled.end += count;
        self.traffic.received += count as u64;
        Ok(count > 0)
    }

    /// The next whole message that was received.
    #[allow(
        clippy::should_implement_trait,
        reason = "what comes next depends on what the caller takes it for"
    )]
    pub fn next<M: Message + DeserializeOwned>(&mut self) -> Result<Option<M>, NetError> {
        let buffered = &self.input[self.filled.clone()];
        let length = frame::length(buffered, self.max_frame_bytes)?.unwrap_or(0);
        // Of a buffer that is much longer, too much would stay with it.
        let min_len = MIN_ZERO_COPY_FRAME_BYTES.max(self.input.len() / 4);
        if (min_len..=buffered.len()).contains(&length) {
            let frame = self.take_frame(length);
            return Ok(Some(frame::decode_shared(&frame)?));
        }
        self.next_with(frame::decode)
    }

    /// The first frame received, which has so many bytes, as a part of the buffer where it is.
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

    /// The next whole frame that was received, as `decode` reads it.
    pub fn next_with<M>(
        &mut self,
        decode: impl FnOnce(&[u8]) -> Result<M, plurix_wire::Error>,
    ) -> Result<Option<M>, NetError> {
        let buffered = &self.input[self.filled.clone()];
        let Some(length) = frame::length(buffered, self.max_frame_bytes)? else {
            return Ok(None);
        };
        let Some(bytes) = buffered.get(..length) else {
            return Ok(None);
        };
        let message = decode(bytes)?;
        self.filled.start += length;
        if self.filled.is_empty() {
            self.filled = 0..0;
        }
        Ok(Some(message))
    }

    /// Queues a message; [`flush`](Self::flush) sends it.
    pub fn queue<M: Message>(&mut self, message: &M) -> Result<(), NetError> {
        Ok(frame::encode(message, &mut self.output)?)
    }

    /// Sends what is queued and then `message`, as [`flush`](Self::flush) does. Its long byte
    /// strings are copied only if the socket does not take them at once.
    pub fn send<M: Message>(&mut self, message: &M) -> Result<bool, NetError> {
        self.send_inner(message, false)
    }

    /// As [`send`](Self::send), and wakes nobody for it who [dozes deeply](Self::prepare_deep_sleep).
    pub fn send_deferrable<M: Message>(&mut self, message: &M) -> Result<bool, NetError> {
        self.send_inner(message, true)
    }

    fn send_inner<M: Message>(&mut self, message: &M, deferrable: bool) -> Result<bool, NetError> {
        if self.is_sending() {
            // The socket was full, and takes hardly all of both: what waits is copied once.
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
            // The message does not stay; what the socket has not taken of it is kept here.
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

    /// Sends what is queued, as far as the socket takes it; returns whether that was all.
    pub fn flush(&mut self) -> Result<bool, NetError> {
        self.flush_inner(false)
    }

    fn flush_inner(&mut self, deferrable: bool) -> Result<bool, NetError> {
        while self.sent < self.output.len() {
            let rest = IoSlice::new(&self.output[self.sent..]);
            match self.transport.send(&[rest], deferrable)? {
                Some(count) => {
                    self.sent += count;
                    self.traffic.sent += count as u64;
                }
                None => return Ok(false),
            }
        }
        self.output.clear();
        self.output.shrink_to(MAX_IDLE_OUTPUT_BYTES);
        self.sent = 0;
        self.transport.flush()
    }

    /// Bytes that wait to be sent.
    pub fn queued_bytes(&self) -> usize {
        self.output.len() - self.sent
    }

    /// Whether a whole message was received that nobody has taken.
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

    /// Makes the connection fail when the peer's host has acknowledged nothing for `timeout`. The
    /// kernel of a busy or stopped peer still does, as long as little is sent.
    pub fn detect_host_failure(&self, timeout: Duration) -> io::Result<()> {
        if self.is_local() {
            return Ok(());
        }
        let probe = Duration::from_secs(1);
        let keepalive = socket2::TcpKeepalive::new()
            .with_time(probe)
            .with_interval(probe);
        let socket = socket2::SockRef::from(self);
        socket.set_tcp_keepalive(&keepalive)?;
        socket.set_tcp_user_timeout(Some(timeout))
    }

    /// Whether something waits to be sent.
    pub fn is_sending(&self) -> bool {
        self.sent < self.output.len() || self.transport.is_sending()
    }

    /// Says that this side is about to sleep on its socket; returns whether it may. If so, whoever
    /// sleeps says afterwards that it is awake: [`mark_awake`](Self::mark_awake).
    pub fn prepare_sleep(&self) -> bool {
        self.transport.prepare_sleep(self.is_sending(), false)
    }

    /// As [`prepare_sleep`](Self::prepare_sleep), of a side that looks by itself before it needs what the peer sends [quietly](Self::send_deferrable).
    /// Only through shared memory can anything come without waking it.
    pub fn prepare_deep_sleep(&self) -> bool {
        self.transport.prepare_sleep(self.is_sending(), true)
    }

    /// Says that this side is awake.
    pub fn mark_awake(&self) {
        self.transport.mark_awake();
    }

    /// Whether the peer was on the processor of this thread when it said something last: then only one of both can go on.
    /// `None` if that is not known; it is known of those who share memory.
    pub fn peer_on_same_cpu(&self) -> Option<bool> {
        self.transport.peer_on_same_cpu()
    }

    /// What a side that sleeps on its socket waits for there.
    pub fn interest(&self) -> PollFlags {
        self.transport.interest(self.is_sending())
    }

    /// Blocks until there is something to read, what is queued can be sent, or `timeout` is over.
    pub fn wait(&mut self, timeout: Duration) -> Result<(), NetError> {
        self.transport.wait(self.is_sending(), timeout)
    }

    /// Sees to it that a read has room: for the rest of the frame that has begun, at least.
    fn reserve_input(&mut self) -> Result<(), NetError> {
        let buffered = &self.input[self.filled.clone()];
        let frame = frame::length(buffered, self.max_frame_bytes)?.unwrap_or(0);
        if self.filled.end + READ_BYTES / 2 <= self.input.len()
            && self.filled.start + frame <= self.input.len()
        {
            return Ok(());
        }
        self.input.copy_within(self.filled.clone(), 0);
        self.filled = 0..self.filled.len();
        // Grows with what has arrived, not with what is announced: an announcement is free.
        let wanted = frame
            .min(4 * self.filled.len())
            .max(self.filled.len() + READ_BYTES);
        if self.input.len() < wanted.max(READ_BYTES) {
            // Frames that grow little by little need no new buffer each time.
            let min_len = wanted.max(READ_BYTES);
            self.input.resize(min_len + min_len / 8, 0);
        }
        Ok(())
    }
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.transport.as_fd()
    }
}

#[cfg(test)]
pub(super) mod tests;
