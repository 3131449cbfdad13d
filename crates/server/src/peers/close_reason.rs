//! Why the page server ends a connection, for whoever reads its log.

use plurix_net::NetError;
use plurix_protocol::ConnectionId;
use plurix_wire::handshake::Rejection;
use tracing::{debug, warn};

use super::peer::{HANDSHAKE_TIMEOUT, UNREAD_TIMEOUT};

/// Why a connection is not served, or no longer.
#[derive(Debug, thiserror::Error)]
pub(super) enum CloseReason {
    /// It is broken, or carries what cannot be decoded.
    #[error(transparent)]
    Connection(#[from] NetError),
    /// The handshake has failed; the peer is told.
    #[error("handshake: {0}")]
    Rejected(#[from] Rejection),
    /// Another page server leads; the peer is told.
    #[error("another page server leads")]
    NotLeader,
    /// The handshake has not ended in time.
    #[error("no handshake within {HANDSHAKE_TIMEOUT:?}")]
    HandshakeTimeout,
    /// The handshake has not ended, and there are as many connections as may wait for theirs, or in all.
    #[error("too many unauthenticated connections; closing the oldest (ulimit -n is {0})")]
    Shed(u64),
    /// There are as many connections as there may be.
    #[error(
        "{0} connections are open; allow more stations, or more open files (ulimit -n), if all are needed"
    )]
    TooManyConnections(usize),
    /// It asks and does not read.
    #[error("it has read nothing of what it asked for within {UNREAD_TIMEOUT:?}")]
    SendTimeout,
    /// It was told to go.
    #[error("it keeps a connection open that has ended")]
    CloseTimeout,
}

/// Logs the end of a connection: as a warning, unless the peer has just gone.
pub(super) fn log(connection: ConnectionId, reason: &CloseReason) {
    let connection = connection.0;
    match reason {
        CloseReason::Connection(NetError::Closed) => {
            debug!(target: "plurix::server", connection, "closed");
        }
        CloseReason::NotLeader => debug!(target: "plurix::server", connection, "sent to who leads"),
        reason => warn!(target: "plurix::server", connection, %reason, "refused"),
    }
}
