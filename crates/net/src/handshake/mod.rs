//! Both sides of the handshake of [`plurix_wire::handshake`]: who speaks here, which cluster, and
//! does the other side know the secret.

mod server_role;

use std::io;
use std::net::{TcpStream, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use plurix_memory::Rings;
use plurix_wire::ClusterId;
use plurix_wire::frame::{FRAME_BYTES_MAX, HANDSHAKE_BYTES_MAX};
pub use plurix_wire::handshake::ClientKind;
use plurix_wire::handshake::{
    ClientHello, ClientProof, Greeting, MAGIC, Nonce, Proof, Rejection, ServerFrame, VERSION,
};

use super::MAX_TIMEOUT;
use super::address::Address;
use super::connection::{Connection, NetError};
use super::credentials::Credentials;
use super::leader_discovery::LeaderLocator;
use super::secret::{ProofContext, Side};
use super::tls::{Session, TlsError};
use super::transport::Stream;
use super::unix;
pub use server_role::ServerRole;

/// Why a page server could not be joined.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// Nobody answers there.
    #[error("no page server answers at {address}: {source}")]
    Unreachable {
        /// The address tried.
        address: Address,
        /// What the system says.
        source: io::Error,
    },
    /// The connection broke during the handshake.
    #[error("the handshake with {address} failed: {source}")]
    HandshakeFailed {
        /// The address tried.
        address: Address,
        /// What happened.
        source: NetError,
    },
    /// The two sides do not trust each other, or somebody between them interferes.
    #[error("the connection to {address} is not safe: {source}")]
    Tls {
        /// The address tried.
        address: Address,
        /// What is the matter.
        source: TlsError,
    },
    /// The address is another machine's, and there are no keys.
    #[error(
        "{0} is on another machine, and what is said on the way there would not be protected; give this \
         machine's keys (--keys, from plurix keys issue), or allow it (--insecure-plain)"
    )]
    KeysNeeded(Address),
    /// The peer did not finish the handshake in time.
    #[error("{0} does not answer; check that its host is up and that it is a page server")]
    TimedOut(Address),
    /// One side rejects the other.
    #[error("{address}: {reason}")]
    Rejected {
        /// The address tried.
        address: Address,
        /// Why.
        reason: Rejection,
    },
    /// It is one of several page servers, and does not lead.
    #[error("{address} is a follower, and {}", leader.as_ref().map_or_else(
        || "no leader is elected".to_owned(),
        |leader| format!("this machine cannot reach its leader {leader}"),
    ))]
    NotLeader {
        /// The address tried.
        address: Address,
        /// Who leads, as far as it knows.
        leader: Option<Address>,
        /// All page servers.
        servers: Vec<Address>,
    },
}

impl ConnectError {
    /// Whether trying again later may help.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        !matches!(
            self,
            Self::Rejected { .. } | Self::Tls { .. } | Self::KeysNeeded(_)
        )
    }

    /// Whether somebody on the way could have caused it. So it is no reason to give a session up that has
    /// been: the true peer may answer the next time.
    pub fn may_be_forged(&self) -> bool {
        let unauthenticated = [
            Rejection::TlsUnavailable,
            Rejection::TlsRequired,
            Rejection::NotPlurix,
        ];
        match self {
            Self::Tls { .. } => true,
            Self::Rejected { reason, .. } => unauthenticated.contains(reason),
            _ => false,
        }
    }
}

/// Who connects, and what it wants.
#[derive(Debug)]
pub struct Client<'a> {
    /// With a secret, the server must prove that it knows it too; with keys, that it is who it should be.
    pub credentials: &'a Credentials,
    /// The only cluster that will do.
    pub cluster: Option<ClusterId>,
    /// On one host, what is said goes through shared memory, if that can be had.
    pub shm_transport: bool,
    /// The time for all of it.
    pub timeout: Duration,
    /// It only reads, and has a snapshot from any of several page servers.
    pub read_only: bool,
}

/// Who is at the other end of a new connection.
#[derive(Debug)]
pub struct Connected {
    /// The connection.
    pub connection: Connection,
    /// Its cluster; all zero if it has none yet.
    pub cluster: ClusterId,
    /// All page servers, if there are several.
    pub servers: Vec<Address>,
}

/// Connects to the page server at `address`, or to the one that leads if there are several, and shakes hands.
pub fn connect(
    address: &Address,
    client: &Client<'_>,
) -> Result<(Connection, ClusterId), ConnectError> {
    LeaderLocator::new(address).connect(client)
}

/// Connects to the process at `address`, and to no other, as a `caller`.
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
            let reason = "it names several places";
            return Err(unreachable(io::Error::new(
                io::ErrorKind::InvalidInput,
                reason,
            )));
        }
    };
    let credentials = client.credentials;
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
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
                return start_tls_if_configured(
                    connection.map_err(unreachable)?,
                    address,
                    credentials,
                );
            }
            Err(error) => last_error = error,
        }
    }
    Err(unreachable(last_error))
}

/// Begins TLS, if there are keys.
fn start_tls_if_configured(
    mut connection: Connection,
    address: &Address,
    credentials: &Credentials,
) -> Result<Connection, ConnectError> {
    if let Some(keys) = &credentials.keys {
        let session = Session::client(keys, address.host()).map_err(NetError::from);
        let started = session.and_then(|session| connection.start_tls(session));
        started.map_err(|source| ConnectError::from_net_error(address, source))?;
    }
    Ok(connection)
}

impl ConnectError {
    fn from_net_error(address: &Address, source: NetError) -> Self {
        let address = address.clone();
        match source {
            NetError::Tls(source) => Self::Tls { address, source },
            source => Self::HandshakeFailed { address, source },
        }
    }
}

fn client_handshake(
    mut connection: Connection,
    address: &Address,
    client: &Client<'_>,
    caller: ClientKind,
    deadline: Instant,
) -> Result<Connected, ConnectError> {
    let Client {
        credentials,
        cluster,
        shm_transport,
        ..
    } = *client;
    let handshake_error = |source| ConnectError::from_net_error(address, source);
    let rejected = |reason| ConnectError::Rejected {
        address: address.clone(),
        reason,
    };
    let client_nonce = random_nonce().map_err(|error| handshake_error(error.into()))?;
    let hello = ClientHello {
        magic: MAGIC,
        version: VERSION,
        nonce: client_nonce,
        cluster,
    };
    connection.queue(&hello).map_err(handshake_error)?;
    let (hello, _) = await_reply(&mut connection, address, deadline)?;
    let (server_cluster, server_nonce, proof) = parse_server_hello(hello).map_err(rejected)?;
    let channel_binding = connection.channel_binding().map_err(handshake_error)?;
    let context = ProofContext {
        client: &client_nonce,
        server: &server_nonce,
        cluster: server_cluster,
        channel_binding: &channel_binding,
    };
    let secret = credentials.secret.as_ref();
    if let Some(secret) = secret {
        let proven = proof.is_some_and(|proof| secret.verify(Side::Server, context, &proof));
        if !proven {
            return Err(rejected(Rejection::BadSecret));
        }
    }
    let proof = secret.map(|secret| secret.proof(Side::Client, context));
    let proof = ClientProof {
        proof,
        shares_memory: shm_transport,
        kind: caller,
    };
    connection.queue(&proof).map_err(handshake_error)?;
    let (verdict, fd) = await_reply(&mut connection, address, deadline)?;
    match (verdict, fd) {
        (
            ServerFrame::Accepted {
                shares_memory: uses_shm,
                servers,
            },
            fd,
        ) if uses_shm == fd.is_some() => {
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
        (ServerFrame::Redirect { leader, servers }, _) => Err(ConnectError::NotLeader {
            address: address.clone(),
            leader: leader.and_then(|leader| leader.parse().ok()),
            servers: parse_addresses(&servers),
        }),
        (ServerFrame::Rejected(reason), _) => Err(rejected(reason)),
        (ServerFrame::Accepted { .. } | ServerFrame::Hello { .. }, _) => {
            Err(rejected(Rejection::NotPlurix))
        }
    }
}

/// Those of the texts that are addresses.
fn parse_addresses(texts: &[String]) -> Vec<Address> {
    texts.iter().filter_map(|text| text.parse().ok()).collect()
}

/// The server's cluster, nonce and proof, if it speaks this version.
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

/// Sends what is queued and waits for the server's next frame, and what is passed with it.
fn await_reply(
    connection: &mut Connection,
    address: &Address,
    deadline: Instant,
) -> Result<(ServerFrame, Option<OwnedFd>), ConnectError> {
    let handshake_error = |source| ConnectError::from_net_error(address, source);
    let mut memory = None;
    loop {
        // Who has sent a last word takes no more; what it said tells more than that.
        let flushed = connection.flush();
        let received = connection.receive_with_fd().map(|(_, fd)| {
            memory = fd.or(memory.take());
        });
        if let Err(NetError::Tls(source)) = received {
            // Lets the peer know.
            let _ = connection.flush();
            return Err(match connection.plaintext_reply() {
                Some(ServerFrame::Rejected(reason)) => ConnectError::Rejected {
                    address: address.clone(),
                    reason,
                },
                _ => handshake_error(source.into()),
            });
        }
        match connection.next() {
            Ok(Some(frame)) => return Ok((frame, memory)),
            Ok(None) => {}
            // To try again would not make it one.
            Err(NetError::Wire(_)) => {
                return Err(ConnectError::Rejected {
                    address: address.clone(),
                    reason: Rejection::NotPlurix,
                });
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

/// The server's side of one handshake; it never waits.
#[derive(Debug)]
pub struct ServerHandshake {
    cluster: ClusterId,
    credentials: Credentials,
    role: ServerRole,
    caller: ClientKind,
    state: ServerState,
}

#[derive(Debug)]
enum ServerState {
    New,
    AwaitingHello {
        /// The peer has left out TLS.
        lacks_tls: bool,
    },
    AwaitingProof {
        client: Nonce,
        server: Nonce,
        channel_binding: Vec<u8>,
    },
}

/// How far a handshake has come.
#[derive(Debug, PartialEq, Eq)]
pub enum Progress {
    /// The peer has to say more.
    Waiting,
    /// The connection is open.
    Accepted,
    /// It must be closed, once the reason is sent.
    Rejected(Rejection),
    /// The same, for the peer looks for whoever leads.
    Redirected,
}

impl ServerHandshake {
    /// One that has heard nothing yet.
    #[must_use]
    pub fn new(cluster: ClusterId, credentials: Credentials) -> Self {
        Self {
            cluster,
            credentials,
            role: ServerRole::default(),
            caller: ClientKind::Station,
            state: ServerState::New,
        }
    }

    /// One of several page servers.
    #[must_use]
    pub fn role(mut self, role: ServerRole) -> Self {
        self.role = role;
        self
    }

    /// What has connected, once it is accepted.
    #[must_use]
    pub fn caller(&self) -> ClientKind {
        self.caller
    }

    /// Goes on with what the connection has received, and queues the answer.
    pub fn advance(&mut self, connection: &mut Connection) -> Result<Progress, NetError> {
        loop {
            let reply = match &self.state {
                ServerState::New => match self.detect_tls(connection)? {
                    Some(None) => continue,
                    Some(Some(reason)) => ServerFrame::Rejected(reason),
                    None => return Ok(Progress::Waiting),
                },
                ServerState::AwaitingHello { lacks_tls } => {
                    match connection.next_with(Greeting::decode) {
                        Ok(None) => return Ok(Progress::Waiting),
                        Ok(Some(Greeting::Hello(_))) if *lacks_tls => {
                            ServerFrame::Rejected(Rejection::TlsRequired)
                        }
                        Ok(Some(greeting)) => {
                            self.handle_hello(&greeting, connection.channel_binding()?)?
                        }
                        Err(NetError::Wire(_)) => ServerFrame::Rejected(Rejection::NotPlurix),
                        Err(error) => return Err(error),
                    }
                }
                ServerState::AwaitingProof { .. } => {
                    let Some(proof) = connection.next::<ClientProof>()? else {
                        return Ok(Progress::Waiting);
                    };
                    self.caller = proof.kind;
                    let servers = self.role.servers.clone();
                    match self.role.redirect_for(proof.kind, self.cluster) {
                        _ if !self.verify_proof(&proof) => {
                            ServerFrame::Rejected(Rejection::BadSecret)
                        }
                        Some(leader) => ServerFrame::Redirect { leader, servers },
                        _ => {
                            accept(connection, proof.shares_memory, servers)?;
                            return Ok(Progress::Accepted);
                        }
                    }
                }
            };
            connection.queue(&reply)?;
            match reply {
                ServerFrame::Rejected(reason) => return Ok(Progress::Rejected(reason)),
                ServerFrame::Redirect { .. } => return Ok(Progress::Redirected),
                _ => {}
            }
        }
    }

    /// Looks whether the peer begins with TLS, and whether it should; returns why not to go on, if it is
    /// known.
    fn detect_tls(
        &mut self,
        connection: &mut Connection,
    ) -> Result<Option<Option<Rejection>>, NetError> {
        let Some(starts_tls) = connection.peer_starts_tls() else {
            return Ok(None);
        };
        let keys = self.credentials.keys.as_ref();
        // Nobody is between the ends of a Unix socket.
        let keys = keys.filter(|_| !connection.is_local());
        let lacks_tls = keys.is_some() && !starts_tls;
        self.state = ServerState::AwaitingHello { lacks_tls };
        match keys {
            None if starts_tls => return Ok(Some(Some(Rejection::TlsUnavailable))),
            Some(keys) if starts_tls => connection.start_tls(Session::server(keys)?)?,
            _ => {}
        }
        Ok(Some(None))
    }

    fn handle_hello(
        &mut self,
        greeting: &Greeting,
        channel_binding: Vec<u8>,
    ) -> io::Result<ServerFrame> {
        let hello = match greeting {
            Greeting::Hello(hello) => hello,
            Greeting::OtherVersion(client_version) => {
                return Ok(ServerFrame::Rejected(Rejection::Version {
                    expected: VERSION,
                    offered: *client_version,
                }));
            }
            Greeting::UnknownProtocol => return Ok(ServerFrame::Rejected(Rejection::NotPlurix)),
        };
        let has_cluster_id = self.cluster != ClusterId::default();
        if has_cluster_id && hello.cluster.is_some_and(|cluster| cluster != self.cluster) {
            return Ok(ServerFrame::Rejected(Rejection::WrongCluster(self.cluster)));
        }
        let (client, server, cluster) = (hello.nonce, random_nonce()?, self.cluster);
        let context = ProofContext {
            client: &client,
            server: &server,
            cluster,
            channel_binding: &channel_binding,
        };
        let secret = self.credentials.secret.as_ref();
        let proof = secret.map(|secret| secret.proof(Side::Server, context));
        self.state = ServerState::AwaitingProof {
            client,
            server,
            channel_binding,
        };
        Ok(ServerFrame::Hello {
            version: VERSION,
            cluster,
            nonce: server,
            proof,
        })
    }

    fn verify_proof(&self, message: &ClientProof) -> bool {
        let ServerState::AwaitingProof {
            client,
            server,
            channel_binding,
        } = &self.state
        else {
            return false;
        };
        let context = ProofContext {
            client,
            server,
            cluster: self.cluster,
            channel_binding,
        };
        self.credentials.secret.as_ref().is_none_or(|secret| {
            message
                .proof
                .is_some_and(|proof| secret.verify(Side::Client, context, &proof))
        })
    }
}

/// Opens the connection, with shared memory if the client wishes that and the system has some.
fn accept(
    connection: &mut Connection,
    wants_shm: bool,
    servers: Vec<String>,
) -> Result<(), NetError> {
    let memory = if wants_shm && connection.is_local() {
        Rings::create().ok()
    } else {
        None
    };
    connection.queue(&ServerFrame::Accepted {
        shares_memory: memory.is_some(),
        servers,
    })?;
    if let Some((rings, descriptor)) = memory {
        connection.offer_shm(rings, &descriptor)?;
    }
    connection.set_max_frame_bytes(FRAME_BYTES_MAX);
    Ok(())
}

fn random_nonce() -> io::Result<Nonce> {
    let mut nonce = Nonce::default();
    getrandom::fill(&mut nonce).map_err(io::Error::other)?;
    Ok(nonce)
}

#[cfg(test)]
mod tests;
