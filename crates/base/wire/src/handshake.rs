//! The connection handshake: version check and mutual authentication.
//!
//! ```text
//! station                                   page server
//!    | -- ClientHello (version, nonce) -------> |
//!    | <------- ServerHello (cluster, proof) -- |   or Rejected
//!    | -- ClientProof ------------------------> |
//!    | <------------------------- Accepted ---- |   or Rejected, or Redirect
//! ```
//!
//! With several page servers, followers redirect stations to the leader. Page servers identify
//! themselves to each other as [`ClientKind::Server`] and are not redirected.
//!
//! A client on the same host may request the shared-memory transport. If the server agrees, it
//! passes a file descriptor with `Accepted`, and all further traffic uses that memory.
//!
//! A proof is an HMAC-SHA256 (RFC 2104), keyed with the shared secret, over the sender's side, both
//! nonces, the cluster id and the channel binding. It does not reveal the secret and cannot be
//! replayed. It authenticates only the start of the connection, and provides neither encryption nor
//! integrity for later traffic. TLS provides those when the handshake runs over it. The TLS channel
//! binding (RFC 9266) then prevents a proof from being relayed to another connection.
//!
//! Peers of different versions must be able to report the mismatch. The following must therefore
//! never change: the framing, the magic and version at the start of the hello, and the encoding of
//! [`Rejection::Version`].

use serde::{Deserialize, Serialize};

use crate::frame::{self, HEADER_BYTES, Message};
use crate::ids::ClusterId;

/// Identifies the Plurix protocol at the start of every connection.
pub const MAGIC: [u8; 8] = *b"PLURIX\r\n";
/// Version of the wire protocol. Both peers must use the same version.
pub const VERSION: u32 = 41;

/// A random value generated for each connection.
pub type Nonce = [u8; 16];
/// HMAC-SHA256 of the transcript.
pub type Proof = [u8; 32];

/// The client's first frame.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClientHello {
    /// Must be [`MAGIC`].
    pub magic: [u8; 8],
    /// The client's protocol [`VERSION`].
    pub version: u32,
    /// The client's nonce for this connection.
    pub nonce: Nonce,
    /// The cluster that the client expects, if known.
    pub cluster: Option<ClusterId>,
}

impl ClientHello {
    /// Decodes the first frame of a connection, including its header. If the version differs, the
    /// fields after it are ignored, so later versions can extend the hello.
    pub fn decode(frame: &[u8]) -> Result<Self, Rejection> {
        let body = frame.get(HEADER_BYTES..).unwrap_or_default();
        match postcard::from_bytes::<([u8; 8], u32)>(body) {
            Ok((MAGIC, VERSION)) => frame::decode(frame).map_err(|_| Rejection::NotPlurix),
            Ok((MAGIC, offered)) => Err(Rejection::Version {
                expected: VERSION,
                offered,
            }),
            Ok(_) | Err(_) => Err(Rejection::NotPlurix),
        }
    }
}

/// A handshake frame sent by the page server.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum ServerFrame {
    /// The reply to [`ClientHello`].
    Hello {
        /// The server's protocol [`VERSION`].
        version: u32,
        /// The server's cluster.
        cluster: ClusterId,
        /// The server's nonce for this connection.
        nonce: Nonce,
        /// Present if the server has a shared secret. The client must then send a proof as well.
        proof: Option<Proof>,
    },
    /// The handshake succeeded.
    Accepted {
        /// Whether further traffic uses the shared memory whose descriptor accompanies this frame.
        shares_memory: bool,
        /// Addresses of all page servers, if the cluster is replicated.
        servers: Vec<String>,
    },
    /// The handshake failed, and the server closes the connection.
    Rejected(Rejection),
    /// The server is not the leader, and closes the connection.
    Redirect {
        /// Address of the leader, if known.
        leader: Option<String>,
        /// Addresses of all page servers.
        servers: Vec<String>,
    },
}

/// The client's second frame.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClientProof {
    /// The client's proof, or `None` if the server requires none.
    pub proof: Option<Proof>,
    /// Whether the client requests the shared-memory transport.
    pub shares_memory: bool,
    /// The kind of client that is connecting.
    pub kind: ClientKind,
}

/// The kind of client that connects to a page server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientKind {
    /// A station or an administration tool.
    Station,
    /// Another page server.
    Server,
    /// A client of the [shard store](crate::message::shards), which followers serve too.
    Shards,
}

/// The reason for a failed handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// The peer did not start with [`MAGIC`].
    #[error("the peer does not speak the Plurix protocol")]
    NotPlurix,
    /// The peers use different protocol versions.
    #[error(
        "protocol version mismatch: {offered} locally, {expected} on the peer; \
         run the same release on every machine"
    )]
    Version {
        /// Protocol version of the rejecting side.
        expected: u32,
        /// Protocol version of the rejected side.
        offered: u32,
    },
    /// The client belongs to another cluster.
    #[error("the page server belongs to a different cluster ({0}); check the address")]
    WrongCluster(ClusterId),
    /// The proof of the shared secret is missing or wrong.
    #[error("wrong or missing shared secret; use the same secret file as the page server")]
    BadSecret,
    /// The client connected without TLS to a port that requires it.
    #[error("the port requires TLS; pass this machine's keys with --keys")]
    TlsRequired,
    /// The client used TLS on a plaintext port.
    #[error("the peer does not use TLS; pass --keys on both machines or on neither")]
    TlsUnavailable,
}

impl Message for ClientHello {}
impl Message for ServerFrame {}
impl Message for ClientProof {}

/// Returns the bytes that a proof authenticates.
///
/// `side` is `b"client"` or `b"server"`, which prevents reflection attacks. `channel` is the TLS
/// channel binding, or empty without TLS.
#[must_use]
pub fn transcript(
    side: &[u8; 6],
    client: &Nonce,
    server: &Nonce,
    cluster: ClusterId,
    channel: &[u8],
) -> Vec<u8> {
    let prefix = [&MAGIC[..], side, &VERSION.to_le_bytes()].concat();
    [&prefix[..], client, server, &cluster.0, channel].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELLO: ClientHello = ClientHello {
        magic: MAGIC,
        version: VERSION,
        nonce: [3; 16],
        cluster: Some(ClusterId([5; 16])),
    };

    /// Frames an arbitrary serializable value.
    #[derive(Serialize)]
    struct Raw<T>(T);

    impl<T: Serialize> Message for Raw<T> {}

    fn framed(message: &impl Serialize) -> Vec<u8> {
        let mut frame = Vec::new();
        frame::encode(&Raw(message), &mut frame).unwrap();
        frame
    }

    #[test]
    fn hello_of_current_version_must_decode_exactly() {
        assert_eq!(ClientHello::decode(&framed(&HELLO)), Ok(HELLO));
        for frame in [
            framed(&(HELLO, "more")),
            framed(&(MAGIC, VERSION)),
            framed(&(*b"HTTP/1.1", VERSION)),
            framed(&MAGIC),
            framed(&()),
            Vec::new(),
        ] {
            assert_eq!(ClientHello::decode(&frame), Err(Rejection::NotPlurix));
        }
    }

    #[test]
    fn other_version_is_detected_regardless_of_trailing_fields() {
        for (expected, offered) in [0, VERSION + 1, u32::MAX].map(|it| (VERSION, it)) {
            let other = Err(Rejection::Version { expected, offered });
            let longer = (MAGIC, offered, [9u8; 32], "a field from a later version");
            assert_eq!(ClientHello::decode(&framed(&longer)), other);
            assert_eq!(ClientHello::decode(&framed(&(MAGIC, offered))), other);
        }
    }

    /// Older and newer peers rely on these exact bytes.
    #[test]
    fn version_negotiation_encoding_is_stable() {
        let hello = framed(&HELLO);
        assert_eq!(hello[4..12], *b"PLURIX\r\n");
        // A version below 128 is encoded as one byte.
        assert_eq!(u32::from(hello[12]), VERSION);
        let rejection = Rejection::Version {
            expected: 1,
            offered: 300,
        };
        let rejected = framed(&ServerFrame::Rejected(rejection));
        assert_eq!(rejected, [5, 0, 0, 0, 2, 1, 1, 0xac, 0x02]);
    }
}
