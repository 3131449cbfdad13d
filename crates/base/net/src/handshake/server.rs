//! The server side of the handshake, which accepts a client, rejects it, or redirects it to the
//! leader.

use std::io;

use plurix_sys::Rings;
use plurix_wire::ClusterId;
use plurix_wire::frame::FRAME_BYTES_MAX;
use plurix_wire::handshake::{
    ClientHello, ClientKind, ClientProof, Rejection, ServerFrame, VERSION,
};

use super::random_nonce;
use crate::connection::{Connection, NetError};
use crate::credentials::Credentials;
use crate::peer_user::is_trusted;
use crate::secret::{ProofContext, Side};
use crate::tls::Session;

/// The server side of a handshake, as a non-blocking state machine.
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
        /// Set if TLS is required but the client did not start it.
        lacks_tls: bool,
    },
    AwaitingProof(ProofContext),
}

/// The status of a [`ServerHandshake`].
#[derive(Debug, PartialEq, Eq)]
pub enum Progress {
    /// More input from the client is needed.
    Waiting,
    /// The handshake succeeded, and the connection is ready for use.
    Accepted,
    /// The client was rejected. Flush the reply, then close the connection.
    Rejected(Rejection),
    /// The client was redirected to the leader. Flush the reply, then close the connection.
    Redirected,
}

impl ServerHandshake {
    /// Creates the handshake for a newly accepted connection.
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

    /// Sets the server's role in a replicated cluster. The default is a standalone server.
    #[must_use]
    pub fn role(mut self, role: ServerRole) -> Self {
        self.role = role;
        self
    }

    /// Returns the kind of client. Valid only after the handshake has been accepted.
    #[must_use]
    pub fn caller(&self) -> ClientKind {
        self.caller
    }

    /// Processes the connection's buffered input and queues the replies.
    pub fn advance(&mut self, connection: &mut Connection) -> Result<Progress, NetError> {
        loop {
            let reply = match &self.state {
                ServerState::New => {
                    let Some(starts_tls) = connection.peer_starts_tls() else {
                        return Ok(Progress::Waiting);
                    };
                    // A Unix socket cannot be intercepted, so it needs no TLS.
                    let keys = self.credentials.keys.as_ref();
                    let keys = keys.filter(|_| !connection.is_local());
                    let lacks_tls = keys.is_some() && !starts_tls;
                    self.state = ServerState::AwaitingHello { lacks_tls };
                    match keys {
                        _ if !starts_tls => continue,
                        None => ServerFrame::Rejected(Rejection::TlsUnavailable),
                        Some(keys) => {
                            connection.start_tls(Session::server(keys)?)?;
                            continue;
                        }
                    }
                }
                ServerState::AwaitingHello { lacks_tls } => {
                    match connection.next_with(|frame| Ok(ClientHello::decode(frame))) {
                        Ok(None) => return Ok(Progress::Waiting),
                        Ok(Some(Ok(_))) if *lacks_tls => {
                            ServerFrame::Rejected(Rejection::TlsRequired)
                        }
                        Ok(Some(Ok(hello))) => {
                            self.handle_hello(&hello, connection.channel_binding()?)?
                        }
                        Ok(Some(Err(reason))) => ServerFrame::Rejected(reason),
                        Err(NetError::Wire(_)) => ServerFrame::Rejected(Rejection::NotPlurix),
                        Err(error) => return Err(error),
                    }
                }
                ServerState::AwaitingProof(context) => {
                    let Some(proof) = connection.next::<ClientProof>()? else {
                        return Ok(Progress::Waiting);
                    };
                    self.caller = proof.kind;
                    let servers = self.role.servers.clone();
                    let is_authentic = match &self.credentials.secret {
                        Some(secret) => (proof.proof)
                            .is_some_and(|it| secret.verify(Side::Client, context, &it)),
                        None => connection.plaintext_user()?.is_none_or(is_trusted),
                    };
                    match self.role.redirect_for(proof.kind, self.cluster) {
                        _ if !is_authentic => ServerFrame::Rejected(Rejection::BadSecret),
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

    fn handle_hello(
        &mut self,
        hello: &ClientHello,
        channel_binding: Vec<u8>,
    ) -> io::Result<ServerFrame> {
        let has_cluster_id = self.cluster != ClusterId::default();
        if has_cluster_id && hello.cluster.is_some_and(|cluster| cluster != self.cluster) {
            return Ok(ServerFrame::Rejected(Rejection::WrongCluster(self.cluster)));
        }
        let (server, cluster) = (random_nonce()?, self.cluster);
        let context = ProofContext {
            client: hello.nonce,
            server,
            cluster,
            channel_binding,
        };
        let secret = self.credentials.secret.as_ref();
        let proof = secret.map(|secret| secret.proof(Side::Server, &context));
        self.state = ServerState::AwaitingProof(context);
        Ok(ServerFrame::Hello {
            version: VERSION,
            cluster,
            nonce: server,
            proof,
        })
    }
}

/// Accepts the client, and switches to shared memory if a local client requested it and the rings
/// can be created.
fn accept(
    connection: &mut Connection,
    wants_shm: bool,
    servers: Vec<String>,
) -> Result<(), NetError> {
    let uses_shm = wants_shm && connection.is_local();
    let memory = uses_shm.then(Rings::create).and_then(Result::ok);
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

/// The cluster state that a page server reports during the handshake.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerRole {
    /// The addresses of all page servers, including this one. Empty for a standalone server.
    pub servers: Vec<String>,
    /// `None` on the leader. Otherwise `Some(leader)`, with the leader's address if it is known.
    pub redirect: Option<Option<String>>,
}

impl ServerRole {
    /// Returns `Some(leader)` if `caller` must be redirected, or `None` if this server can serve
    /// it.
    fn redirect_for(&self, caller: ClientKind, cluster: ClusterId) -> Option<Option<String>> {
        let can_serve = match caller {
            ClientKind::Station => false,
            ClientKind::Server => true,
            ClientKind::Shards => cluster != ClusterId::default(),
        };
        self.redirect.clone().filter(|_| !can_serve)
    }
}
