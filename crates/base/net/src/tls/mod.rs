//! TLS 1.3 transport between machines.
//!
//! ```text
//!   recv ──► ciphertext ──► rustls ──► input buffer    each read is processed completely
//!   output buffer ──► rustls ──► records ──► sendmsg   records queue until the socket takes them
//! ```
//!
//! A session owns no socket and no thread; the connection's owner drives it. Polling an empty
//! socket costs the same as without TLS. The data of each read is decrypted immediately and
//! completely, so a thread that sleeps on the socket cannot miss buffered input.
//!
//! Both sides present a certificate from the cluster's CA on every connection. Session resumption
//! is disabled, so there are no tickets to steal. There is no early data, so nothing can be
//! replayed.

mod error;
#[cfg(test)]
pub(super) mod tests;

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, ServerConnection};

pub use error::TlsError;

use super::connection::NetError;
use super::keys::Keys;
use super::transport::Wait;

/// Maximum number of bytes per socket read.
const READ_BYTES: usize = 64 << 10;
/// Maximum size of a record, including its header (RFC 8446, section 5.2). This bounds the partial
/// record that rustls may hold.
const MAX_RECORD_BYTES: usize = 5 + (1 << 14) + 256;
/// Content type of a handshake record, and the first byte of every TLS connection (RFC 8446,
/// section 5.1).
const HANDSHAKE_RECORD: u8 = 22;
/// Major version in the header of every handshake record.
const RECORD_VERSION: u8 = 3;
/// Valid values of a record's first byte.
const CONTENT_TYPES: std::ops::RangeInclusive<u8> = 20..=23;
/// Maximum number of bytes retained from the reply of a peer that does not use TLS.
const MAX_PLAINTEXT_REPLY_BYTES: usize = 512;

/// Exporter label for the channel binding (RFC 9266, section 2).
const CHANNEL_BINDING_LABEL: &[u8] = b"EXPORTER-Channel-Binding";

/// A value that is unique to one TLS connection and known only to its two ends.
pub(crate) type ChannelBinding = [u8; 32];

/// Whether `prefix`, the first bytes of a connection, starts a TLS handshake. Returns `None` if
/// more bytes are needed.
pub(crate) fn starts_tls(prefix: &[u8]) -> Option<bool> {
    match *prefix {
        [] => None,
        [kind] if kind == HANDSHAKE_RECORD => None,
        // Two bytes identify TLS, because a plaintext frame that started with the same two bytes
        // would exceed the frame size limit for unauthenticated peers.
        [kind, version, ..] => Some(kind == HANDSHAKE_RECORD && version == RECORD_VERSION),
        _ => Some(false),
    }
}

/// One end of a TLS connection.
#[derive(Debug)]
pub(crate) struct Session {
    session: rustls::Connection,
    /// Buffer for socket reads.
    ciphertext: Box<[u8]>,
    /// Set when the peer has sent `close_notify`.
    peer_closed: bool,
    /// Set after a TLS error. Further input is not decrypted.
    has_failed: bool,
    /// The first bytes from a server that does not use TLS. Empty if the server uses TLS.
    pub(crate) plaintext_reply: Vec<u8>,
    /// Whether any bytes have been received.
    has_received: bool,
}

impl Session {
    /// Creates a client session. The server's certificate must be valid for `host`.
    pub(crate) fn client(keys: &Keys, host: &str) -> Result<Self, TlsError> {
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|_| TlsError::InvalidServerName(host.to_owned()))?;
        let session = ClientConnection::new(Arc::clone(keys.client()), name)?;
        Ok(Self::new(session.into()))
    }

    /// Creates a server session.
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

    /// Returns the channel binding. Fails until the TLS handshake is complete.
    pub(crate) fn channel_binding(&self) -> Result<ChannelBinding, TlsError> {
        let (output, label) = (ChannelBinding::default(), CHANNEL_BINDING_LABEL);
        let session = &self.session;
        Ok(session.export_keying_material(output, label, Some(b""))?)
    }

    /// Reads from the socket and decrypts to `into`. Returns the number of plaintext bytes, which
    /// may be zero.
    pub(crate) fn receive(
        &mut self,
        socket: BorrowedFd<'_>,
        into: &mut [u8],
        wait: Wait,
    ) -> Result<usize, NetError> {
        if self.peer_closed {
            return Err(NetError::Closed);
        }
        // Limit the read so that all plaintext fits, including that of a buffered partial record.
        let max_len = READ_BYTES.min(into.len().saturating_sub(MAX_RECORD_BYTES));
        assert!(
            max_len > 0,
            "the read buffer must be larger than one TLS record"
        );
        let count = wait.recv(socket, &mut self.ciphertext[..max_len])?;
        if self.has_failed || count == 0 {
            return Ok(count);
        }
        let ciphertext = std::mem::take(&mut self.ciphertext);
        let decrypted = self.decrypt(&ciphertext[..count], into);
        self.ciphertext = ciphertext;
        decrypted
    }

    /// Decrypts `ciphertext` to `into`, and returns the number of plaintext bytes.
    pub(crate) fn decrypt(
        &mut self,
        mut ciphertext: &[u8],
        into: &mut [u8],
    ) -> Result<usize, NetError> {
        self.record_plaintext_reply(ciphertext);
        let mut filled = 0;
        while !ciphertext.is_empty() && !self.peer_closed {
            let done = self.session.read_tls(&mut ciphertext);
            let done = done.map_err(TlsError::from);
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
            // The peer started with valid TLS, so the invalid record was corrupted in transit.
            TlsError::NotTls if self.plaintext_reply.is_empty() => TlsError::Tampered,
            error => error,
        }
    }

    fn record_plaintext_reply(&mut self, ciphertext: &[u8]) {
        let Some(first) = ciphertext.first() else {
            return;
        };
        let is_plaintext = match self.has_received {
            false => !CONTENT_TYPES.contains(first),
            true => !self.plaintext_reply.is_empty(),
        };
        self.has_received = true;
        if is_plaintext {
            let room = MAX_PLAINTEXT_REPLY_BYTES - self.plaintext_reply.len();
            self.plaintext_reply.extend(ciphertext.iter().take(room));
        }
    }

    /// Encrypts and sends as much of `slices` as fits. Returns the number of bytes accepted, or
    /// `None` if none can be accepted now.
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
        // Fill the session's buffer. Records that the socket does not accept are sent by a later
        // flush.
        let count = self.session.writer().write_vectored(slices)?;
        self.flush(socket)?;
        Ok((count > 0).then_some(count))
    }

    /// Sends buffered records. Returns `true` if none remain.
    pub(crate) fn flush(&mut self, socket: BorrowedFd<'_>) -> Result<bool, NetError> {
        while self.session.wants_write() {
            let Err(error) = self.session.write_tls(&mut SocketWriter(socket)) else {
                continue;
            };
            match error.kind() {
                ErrorKind::WouldBlock => return Ok(false),
                ErrorKind::Interrupted => {}
                ErrorKind::BrokenPipe | ErrorKind::ConnectionReset => return Err(NetError::Closed),
                _ => return Err(error.into()),
            }
        }
        Ok(true)
    }

    /// Whether records are waiting to be sent.
    pub(crate) fn is_sending(&self) -> bool {
        self.session.wants_write()
    }

    /// Sends `close_notify`, ignoring errors. Its loss is harmless, because message framing already
    /// detects truncation.
    pub(crate) fn send_close_notify(&mut self, socket: BorrowedFd<'_>) {
        self.session.send_close_notify();
        let _ = self.flush(socket);
    }
}

/// Non-blocking `Write` adapter through which rustls writes to a socket.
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
