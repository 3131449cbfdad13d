//! The reasons for which the page server closes a connection, as they appear in its log output.

use plurix_net::NetError;
use plurix_protocol::ConnectionId;
use plurix_wire::handshake::Rejection;
use tracing::{debug, warn};

use super::peer::{HANDSHAKE_TIMEOUT, UNREAD_TIMEOUT};

/// The reason why a connection was refused or closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CloseReason {
    /// The connection is broken, or carried a message that could not be decoded.
    #[error(transparent)]
    Connection(#[from] NetError),
    /// The handshake failed. The peer receives the reason.
    #[error("handshake: {0}")]
    Rejected(#[from] Rejection),
    /// This server is not the leader. The peer receives a redirect.
    #[error("this page server is not the leader")]
    NotLeader,
    /// The handshake did not complete in time.
    #[error("no handshake within {HANDSHAKE_TIMEOUT:?}")]
    HandshakeTimeout,
    /// The connection was still unauthenticated when a connection limit was reached.
    #[error("too many unauthenticated connections; closing the oldest (ulimit -n is {0})")]
    Shed(u64),
    /// The maximum number of connections is open.
    #[error(
        "too many connections ({0} are open); raise the station limit or the open file limit \
         (ulimit -n)"
    )]
    TooManyConnections(usize),
    /// The peer sends requests but does not read the replies.
    #[error("the peer has not read its replies for {UNREAD_TIMEOUT:?}")]
    SendTimeout,
    /// The peer did not close its side during a graceful close.
    #[error("the peer did not close the connection in time")]
    CloseTimeout,
}

/// Logs a closed connection. Ordinary disconnects and redirects are logged at debug level,
/// everything else as a warning.
pub(super) fn log(connection: ConnectionId, reason: &CloseReason) {
    let connection = connection.0;
    match reason {
        CloseReason::Connection(NetError::Closed) => {
            debug!(target: "plurix::server", connection, "closed");
        }
        CloseReason::NotLeader => {
            debug!(target: "plurix::server", connection, "redirected to leader")
        }
        reason => warn!(target: "plurix::server", connection, %reason, "refused"),
    }
}
