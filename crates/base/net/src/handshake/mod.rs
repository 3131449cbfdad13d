//! The handshake defined in [`plurix_wire::handshake`], and its client side. It checks the protocol
//! version and the cluster id, and authenticates both sides by shared secret or user id.

mod server;

use std::io;
use std::net::{TcpStream, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use plurix_wire::ClusterId;
use plurix_wire::frame::{FRAME_BYTES_MAX, HANDSHAKE_BYTES_MAX};
pub use plurix_wire::handshake::ClientKind;
use plurix_wire::handshake::{
    ClientHello, ClientProof, MAGIC, Nonce, Proof, Rejection, ServerFrame, VERSION,
};

use super::address::Address;
use super::connection::{Connection, NetError};
use super::credentials::Credentials;
use super::leader_discovery::LeaderLocator;
use super::peer_user::is_trusted_server;
use super::secret::{ProofContext, Side};
use super::tls::{Session, TlsError};
use super::transport::Stream;
use super::{MAX_TIMEOUT, unix};
pub use server::{Progress, ServerHandshake, ServerRole};

/// An error while connecting to a page server.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The socket connection could not be established.
    #[error("cannot connect to a page server at {address}: {source}")]
    Unreachable {
        /// The server's address.
        address: Address,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The connection broke during the handshake.
    #[error("the handshake with {address} failed: {source}")]
    HandshakeFailed {
        /// The server's address.
        address: Address,
        /// The underlying connection error.
        source: NetError,
    },
    /// TLS authentication failed, or the connection was tampered with.
    #[error("cannot establish a secure connection to {address}: {source}")]
    Tls {
        /// The server's address.
        address: Address,
        /// The underlying TLS error.
        source: TlsError,
    },
    /// The address is on another machine, but no TLS keys are configured.
    #[error(
        "{0} is on another machine, and the connection would be unencrypted; pass --keys (see \
         plurix cluster keys issue), or allow unencrypted traffic with --insecure-plain"
    )]
    KeysNeeded(Address),
    /// The server runs as another user, and neither a secret nor TLS authenticates it.
    #[error(
        "{address} belongs to another user (id {user}); check the address, or share the cluster by \
         passing --secret-file or --keys on both sides"
    )]
    OtherUser {
        /// The server's address.
        address: Address,
        /// The id of the server's user.
        user: u32,
    },
    /// The peer did not finish the handshake in time.
    #[error("handshake with {0} timed out; check that the host is up and runs a page server")]
    TimedOut(Address),
    /// One side rejected the handshake.
    #[error("{address}: {reason}")]
    Rejected {
        /// The server's address.
        address: Address,
        /// The reason for the rejection.
        reason: Rejection,
    },
    /// The server is a follower and redirected the client.
    #[error("{address} is a follower, and {}", leader.as_ref().map_or_else(
        || "no leader is elected".to_owned(),
        |leader| format!("this machine cannot reach its leader {leader}"),
    ))]
    NotLeader {
        /// The follower's address.
        address: Address,
        /// The current leader, if the follower knows one.
        leader: Option<Address>,
        /// All page servers of the cluster.
        servers: Vec<Address>,
    },
}

impl ConnectError {
    /// Whether a later retry may succeed.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        !matches!(
            self,
            Self::Rejected { .. } | Self::Tls { .. } | Self::KeysNeeded(_) | Self::OtherUser { .. }
        )
    }

    /// Whether an attacker on the network path could have caused this error. Such an error must not
    /// end an established session, because the real peer may answer the next attempt.
    pub fn may_be_forged(&self) -> bool {
        let unauthenticated = [
            Rejection::TlsUnavailable,
            Rejection::TlsRequired,
            Rejection::NotPlurix,
        ];
        match self {
            Self::Tls { .. } | Self::OtherUser { .. } => true,
            Self::Rejected { reason, .. } => unauthenticated.contains(reason),
            _ => false,
        }
    }

    fn rejected(address: &Address, reason: Rejection) -> Self {
        let address = address.clone();
        Self::Rejected { address, reason }
    }

    fn from_net_error(address: &Address, source: NetError) -> Self {
        let address = address.clone();
        match source {
            NetError::Tls(source) => Self::Tls { address, source },
            source => Self::HandshakeFailed { address, source },
        }
    }
}

/// Client-side parameters of a connection attempt.
#[derive(Debug)]
pub struct Client<'a> {
    /// The client's credentials. If they include a secret, the server must prove that it knows the
    /// secret. If they include keys, the server must present a valid certificate.
    pub credentials: &'a Credentials,
    /// If set, a server of any other cluster rejects the connection.
    pub cluster: Option<ClusterId>,
    /// Whether to request the shared-memory transport if the server is on the same host.
    pub shm_transport: bool,
    /// Timeout for connecting and completing the handshake.
    pub timeout: Duration,
}

impl<'a> Client<'a> {
    /// Describes a client that does not request the shared-memory transport, which is not worth
    /// setting up for a few messages.
    pub fn new(
        credentials: &'a Credentials,
        cluster: Option<ClusterId>,
        timeout: Duration,
    ) -> Self {
        Self {
            credentials,
            cluster,
            shm_transport: false,
            timeout,
        }
    }
}

/// The result of a successful client handshake.
#[derive(Debug)]
pub struct Connected {
    /// The established connection.
    pub connection: Connection,
    /// The server's cluster id, or all zeros if it has none yet.
    pub cluster: ClusterId,
    /// All page servers of a replicated cluster. Empty for a standalone server.
    pub servers: Vec<Address>,
}

/// Connects to the page server at `address` and performs the handshake. In a replicated cluster,
/// follows redirects to the leader.
pub fn connect(
    address: &Address,
    client: &Client<'_>,
) -> Result<(Connection, ClusterId), ConnectError> {
    LeaderLocator::new(address).connect(client)
}

/// Connects to `address` in the role `caller`, without following redirects.
pub fn connect_to(
    address: &Address,
    client: &Client<'_>,
    caller: ClientKind,
) -> Result<Connected, ConnectError> {
    let deadline = Instant::now() + client.timeout.min(MAX_TIMEOUT);
    client_handshake(open(address, client)?, address, client, caller, deadline)
}

fn open(address: &Address, client: &Client<'_>) -> Result<Connection, ConnectError> {
    let unreachable = |source| ConnectError::Unreachable {
        address: address.clone(),
        source,
    };
    let over_unix =
        |stream| Connection::new(Stream::Unix(stream), HANDSHAKE_BYTES_MAX).map_err(unreachable);
    let text = match address {
        Address::Unix(path) => {
            return over_unix(unix::connect(path, client.timeout).map_err(unreachable)?);
        }
        Address::Tcp(text) => text,
        Address::Any(_) => {
            let reason = "expected one address, not a list";
            let error = io::Error::new(io::ErrorKind::InvalidInput, reason);
            return Err(unreachable(error));
        }
    };
    let credentials = client.credentials;
    let reason = "the host name resolves to no address";
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, reason);
    for socket in text.to_socket_addrs().map_err(unreachable)? {
        if let Some(stream) = unix::connect_alias(socket, client.timeout) {
            return over_unix(stream);
        }
        if credentials.keys.is_none() && !credentials.allows_plaintext(socket.ip()) {
            return Err(ConnectError::KeysNeeded(address.clone()));
        }
        match TcpStream::connect_timeout(&socket, client.timeout) {
            Ok(stream) => {
                let connection = Connection::new(Stream::Tcp(stream), HANDSHAKE_BYTES_MAX);
                let mut connection = connection.map_err(unreachable)?;
                if let Some(keys) = &credentials.keys {
                    let session = Session::client(keys, address.host()).map_err(NetError::from);
                    let started = session.and_then(|session| connection.start_tls(session));
                    started.map_err(|source| ConnectError::from_net_error(address, source))?;
                }
                return Ok(connection);
            }
            Err(error) => last_error = error,
        }
    }
    Err(unreachable(last_error))
}

fn client_handshake(
    mut connection: Connection,
    address: &Address,
    client: &Client<'_>,
    caller: ClientKind,
    deadline: Instant,
) -> Result<Connected, ConnectError> {
    let handshake_error = |source| ConnectError::from_net_error(address, source);
    let rejected = |reason| ConnectError::rejected(address, reason);
    let client_nonce = random_nonce().map_err(|error| handshake_error(error.into()))?;
    let hello = ClientHello {
        magic: MAGIC,
        version: VERSION,
        nonce: client_nonce,
        cluster: client.cluster,
    };
    connection.queue(&hello).map_err(handshake_error)?;
    let (hello, _) = await_reply(&mut connection, address, deadline)?;
    let (server_cluster, server_nonce, proof) = parse_server_hello(hello).map_err(rejected)?;
    let context = ProofContext {
        client: client_nonce,
        server: server_nonce,
        cluster: server_cluster,
        channel_binding: connection.channel_binding().map_err(handshake_error)?,
    };
    let secret = client.credentials.secret.as_ref();
    match (secret, proof) {
        (Some(secret), Some(proof)) if secret.verify(Side::Server, &context, &proof) => {}
        (Some(_), _) => return Err(rejected(Rejection::BadSecret)),
        (None, _) => match connection.plaintext_user() {
            Ok(None) => {}
            Ok(Some(user)) if is_trusted_server(user, address) => {}
            _ if proof.is_some() => return Err(rejected(Rejection::BadSecret)),
            Ok(Some(user)) => {
                let address = address.clone();
                return Err(ConnectError::OtherUser { address, user });
            }
            Err(error) => return Err(handshake_error(error.into())),
        },
    }
    let proof = ClientProof {
        proof: secret.map(|secret| secret.proof(Side::Client, &context)),
        shares_memory: client.shm_transport,
        kind: caller,
    };
    connection.queue(&proof).map_err(handshake_error)?;
    let (verdict, fd) = await_reply(&mut connection, address, deadline)?;
    match verdict {
        ServerFrame::Accepted {
            shares_memory,
            servers,
        } if shares_memory == fd.is_some() => {
            if let Some(memory) = fd {
                connection.attach_shm(&memory).map_err(handshake_error)?;
            }
            connection.set_max_frame_bytes(FRAME_BYTES_MAX);
            Ok(Connected {
                connection,
                cluster: server_cluster,
                servers: parse_addresses(&servers),
            })
        }
        ServerFrame::Redirect { leader, servers } => Err(ConnectError::NotLeader {
            address: address.clone(),
            leader: leader.and_then(|leader| leader.parse().ok()),
            servers: parse_addresses(&servers),
        }),
        ServerFrame::Rejected(reason) => Err(rejected(reason)),
        ServerFrame::Accepted { .. } | ServerFrame::Hello { .. } => {
            Err(rejected(Rejection::NotPlurix))
        }
    }
}

/// Parses `texts`, skipping invalid addresses.
fn parse_addresses(texts: &[String]) -> Vec<Address> {
    texts.iter().filter_map(|text| text.parse().ok()).collect()
}

/// Checks the protocol version, and returns the server's cluster id, nonce and proof.
fn parse_server_hello(hello: ServerFrame) -> Result<(ClusterId, Nonce, Option<Proof>), Rejection> {
    match hello {
        ServerFrame::Rejected(reason) => Err(reason),
        ServerFrame::Accepted { .. } | ServerFrame::Redirect { .. } => Err(Rejection::NotPlurix),
        ServerFrame::Hello { version, .. } if version != VERSION => Err(Rejection::Version {
            expected: version,
            offered: VERSION,
        }),
        ServerFrame::Hello {
            cluster,
            nonce,
            proof,
            ..
        } => Ok((cluster, nonce, proof)),
    }
}

/// Flushes queued output and waits for the server's next frame. Also returns any file descriptor
/// attached to it.
fn await_reply(
    connection: &mut Connection,
    address: &Address,
    deadline: Instant,
) -> Result<(ServerFrame, Option<OwnedFd>), ConnectError> {
    let handshake_error = |source| ConnectError::from_net_error(address, source);
    let mut memory = None;
    loop {
        // Report a flush error only after reading. A server that rejects the client closes the
        // connection, which can make the flush fail, and the rejection is the more useful error.
        let flushed = connection.flush();
        let received = connection.receive_with_fd();
        let received = received.map(|fd| memory = fd.or(memory.take()));
        if let Err(NetError::Tls(source)) = received {
            // Send the TLS alert to the peer.
            let _ = connection.flush();
            return Err(match connection.plaintext_reply() {
                Some(ServerFrame::Rejected(reason)) => ConnectError::rejected(address, reason),
                _ => handshake_error(source.into()),
            });
        }
        match connection.next() {
            Ok(Some(frame)) => return Ok((frame, memory)),
            Ok(None) => {}
            // The peer uses another protocol, so report a permanent error.
            Err(NetError::Wire(_)) => {
                return Err(ConnectError::rejected(address, Rejection::NotPlurix));
            }
            Err(error) => return Err(handshake_error(error)),
        }
        received.map_err(handshake_error)?;
        flushed.map_err(handshake_error)?;
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(ConnectError::TimedOut(address.clone()));
        }
        connection.wait(remaining).map_err(handshake_error)?;
    }
}

fn random_nonce() -> io::Result<Nonce> {
    let mut nonce = Nonce::default();
    getrandom::fill(&mut nonce).map_err(io::Error::other)?;
    Ok(nonce)
}

#[cfg(test)]
pub(crate) mod tests;
