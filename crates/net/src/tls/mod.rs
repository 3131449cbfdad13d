//! TLS 1.3 between two machines, as one more way for bytes to get to the peer.
//!
//! ```text
//!   recv ──► wire ──► rustls ──► the connection's input         all of it, each time
//!   the connection's output ──► rustls ──► records ──► sendmsg  a record or more ahead of the socket
//! ```
//!
//! The session knows no socket, and there is no thread behind it: whoever drives the connection drives
//! it. A look at an empty socket costs what it costs without TLS. What one read brings is deciphered at
//! once and as a whole, so that nobody who sleeps on the socket can miss what is here already.
//!
//! Both sides show a certificate of the cluster's authority, each time: no session is resumed, so there
//! are no tickets to steal, and nothing is said before both are known, so there is nothing to replay.

mod error;
#[cfg(test)]
pub(super) mod tests;

use std::io::{self, IoSlice, Read, Write};
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendFlags, recv, sendmsg};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, ServerConnection};

pub use error::TlsError;

use super::connection::NetError;
use super::keys::Keys;
use super::transport::{Wait, map_recv_result};

/// Most bytes of one read.
const READ_BYTES: usize = 64 << 10;
/// The longest record (RFC 8446, section 5.2), with its header; what is kept of one that has not come
/// to its end is shorter.
const MAX_RECORD_BYTES: usize = 5 + (1 << 14) + 256;
/// The first byte of every TLS connection: a record of the handshake (RFC 8446, section 5.1).
const HANDSHAKE_RECORD: u8 = 22;
/// The version that every record of the handshake has for its major one.
const RECORD_VERSION: u8 = 3;
/// What records begin with.
const CONTENT_TYPES: std::ops::RangeInclusive<u8> = 20..=23;
/// What is kept of the answer of a peer that does not speak TLS.
const MAX_PLAINTEXT_REPLY_BYTES: usize = 512;

/// The label under which both ends derive what only they know. Source: RFC 9266, section 2.
const CHANNEL_BINDING_LABEL: &[u8] = b"EXPORTER-Channel-Binding";

/// What only the two ends of one connection know.
pub(crate) type ChannelBinding = [u8; 32];

/// Whether a connection that says this first wants TLS; `None` if more must be heard.
pub(crate) fn starts_tls(prefix: &[u8]) -> Option<bool> {
    match *prefix {
        [] => None,
        [kind] if kind == HANDSHAKE_RECORD => None,
        // A plain frame that begins with these two would be longer than a stranger may send.
        [kind, version, ..] => Some(kind == HANDSHAKE_RECORD && version == RECORD_VERSION),
        _ => Some(false),
    }
}

/// One end of a TLS connection.
#[derive(Debug)]
pub(crate) struct Session {
    session: rustls::Connection,
    /// What a read brings.
    ciphertext: Box<[u8]>,
    /// The peer has said that it will say no more.
    peer_closed: bool,
    /// The peer cannot be trusted any more; what it says is dropped.
    has_failed: bool,
    /// The first words of a server that does not speak TLS.
    plaintext_reply: Vec<u8>,
    /// Something has been heard.
    has_received: bool,
}

impl Session {
    /// The side that connects, to a machine that must be called `host`.
    pub(crate) fn client(keys: &Keys, host: &str) -> Result<Self, TlsError> {
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|_| TlsError::InvalidServerName(host.to_owned()))?;
        let session = ClientConnection::new(Arc::clone(keys.client()), name)?;
        Ok(Self::new(session.into()))
    }

    /// The side that is connected to.
    pub(crate) fn server(keys: &Keys) -> Result<Self, TlsError> {
        let session = ServerConnection::new(Arc::clone(keys.server()))?;
        Ok(Self::new(session.into()))
    }

    fn new(session: rustls::Connection) -> Self {
        Self {
            session,
            ciphertext: vec![0; READ_BYTES].into(),
            peer_closed: false,
            has_failed: false,
            plaintext_reply: Vec::new(),
            has_received: false,
        }
    }

    /// What only the two ends of this connection know, once they know each other.
    pub(crate) fn channel_binding(&self) -> Result<ChannelBinding, TlsError> {
        let empty = ChannelBinding::default();
        Ok(self
            .session
            .export_keying_material(empty, CHANNEL_BINDING_LABEL, Some(b""))?)
    }

    /// What a peer has answered that does not speak TLS.
    pub(crate) fn plaintext_reply(&self) -> &[u8] {
        &self.plaintext_reply
    }

    /// Takes what is there; zero if that is nothing that is meant for the peer's reader.
    pub(crate) fn receive(
        &mut self,
        socket: BorrowedFd<'_>,
        into: &mut [u8],
        wait: Wait,
    ) -> Result<usize, NetError> {
        if self.peer_closed {
            return Err(NetError::Closed);
        }
        // So there is room for all that it can turn out to be.
        let max_len = READ_BYTES.min(into.len().saturating_sub(MAX_RECORD_BYTES));
        assert!(max_len > 0, "a read has room for more than a record");
        let read = recv(socket, &mut self.ciphertext[..max_len], wait.flags());
        let count = map_recv_result(read.map(|(count, _)| count))?;
        if self.has_failed || count == 0 {
            return Ok(count);
        }
        let ciphertext = std::mem::take(&mut self.ciphertext);
        let decrypted = self.decrypt(&ciphertext[..count], into);
        self.ciphertext = ciphertext;
        decrypted
    }

    /// Deciphers what has come.
    pub(crate) fn decrypt(
        &mut self,
        mut ciphertext: &[u8],
        into: &mut [u8],
    ) -> Result<usize, NetError> {
        self.record_plaintext_reply(ciphertext);
        let mut filled = 0;
        while !ciphertext.is_empty() && !self.peer_closed {
            let done = self
                .session
                .read_tls(&mut ciphertext)
                .map_err(TlsError::from);
            let state = done.and_then(|_| Ok(self.session.process_new_packets()?));
            let state = state.map_err(|error| self.fail(error))?;
            let count = state.plaintext_bytes_to_read();
            let part = &mut into[filled..filled + count];
            self.session.reader().read_exact(part)?;
            filled += count;
            self.peer_closed = state.peer_has_closed();
        }
        if self.peer_closed && filled == 0 {
            return Err(NetError::Closed);
        }
        Ok(filled)
    }

    fn fail(&mut self, error: TlsError) -> TlsError {
        self.has_failed = true;
        match error {
            // It did speak TLS.
            TlsError::NotTls if self.plaintext_reply.is_empty() => TlsError::Tampered,
            error => error,
        }
    }

    fn record_plaintext_reply(&mut self, ciphertext: &[u8]) {
        if ciphertext.is_empty() {
            return;
        }
        let is_plaintext = match self.has_received {
            false => ciphertext
                .first()
                .is_some_and(|kind| !CONTENT_TYPES.contains(kind)),
            true => !self.plaintext_reply.is_empty(),
        };
        self.has_received = true;
        if is_plaintext {
            let room = MAX_PLAINTEXT_REPLY_BYTES - self.plaintext_reply.len();
            self.plaintext_reply.extend(ciphertext.iter().take(room));
        }
    }

    /// Enciphers `slices` and sends them, as far as there is room; `None` if there is none.
    pub(crate) fn send(
        &mut self,
        socket: BorrowedFd<'_>,
        slices: &[IoSlice<'_>],
    ) -> Result<Option<usize>, NetError> {
        if !self.flush(socket)? || self.session.is_handshaking() {
            return Ok(None);
        }
        if self.has_failed {
            return Err(NetError::Closed);
        }
        // As much as the session keeps: what the socket does not take of that is sent later.
        let count = self.session.writer().write_vectored(slices)?;
        self.flush(socket)?;
        Ok((count > 0).then_some(count))
    }

    /// Sends the records that wait; returns whether that was all.
    pub(crate) fn flush(&mut self, socket: BorrowedFd<'_>) -> Result<bool, NetError> {
        while self.session.wants_write() {
            match self.session.write_tls(&mut SocketWriter(socket)) {
                Ok(_) => {}
                Err(error) => match error.kind() {
                    io::ErrorKind::WouldBlock => return Ok(false),
                    io::ErrorKind::Interrupted => {}
                    io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => {
                        return Err(NetError::Closed);
                    }
                    _ => return Err(error.into()),
                },
            }
        }
        Ok(true)
    }

    /// Whether records wait to be sent.
    pub(crate) fn is_sending(&self) -> bool {
        self.session.wants_write()
    }

    /// Says that nothing follows. A peer that does not hear it, because the connection breaks, makes
    /// nothing else of it: each message says itself where it ends.
    pub(crate) fn send_close_notify(&mut self, socket: BorrowedFd<'_>) {
        self.session.send_close_notify();
        let _ = self.flush(socket);
    }
}

/// Lets the session write to a socket without waiting.
struct SocketWriter<'a>(BorrowedFd<'a>);

impl Write for SocketWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
        let control = &mut SendAncillaryBuffer::default();
        sendmsg(self.0, slices, control, flags).map_err(Errno::into)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
