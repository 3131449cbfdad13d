//! Why the page server ends a connection, for whoever reads its log.

use plurix_net::NetError;
use plurix_protocol::ConnectionId;
use plurix_wire::handshake::Rejection;
use tracing::{debug, warn};

use super::peer::{HANDSHAKE_MAX, UNREAD_MAX};

/// Why a connection is not served, or no longer.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    /// It is broken, or carries what cannot be decoded.
    #[error(transparent)]
    Connection(#[from] NetError),
    /// The handshake has failed; the peer is told.
    #[error("handshake: {0}")]
    Rejected(#[from] Rejection),
    /// Another page server leads; the peer is told.
    #[error("another page server leads")]
    Elsewhere,
    /// The handshake has not ended in time.
    #[error("no handshake within {HANDSHAKE_MAX:?}")]
    Slow,
    /// The handshake has not ended, and there are as many connections as may wait for theirs, or in all.
    #[error("too many unauthenticated connections; closing the oldest (ulimit -n is {0})")]
    Crowded(u64),
    /// There are as many connections as there may be.
    #[error(
        "{0} connections are open; allow more stations, or more open files (ulimit -n), if all are needed"
    )]
    Full(usize),
    /// It asks and does not read.
    #[error("it has read nothing of what it asked for within {UNREAD_MAX:?}")]
    Unread,
    /// It was told to go.
    #[error("it keeps a connection open that has ended")]
    Stays,
}

/// Logs the end of a connection: as a warning, unless the peer has just gone.
pub(super) fn tell(connection: ConnectionId, why: &Refusal) {
    let connection = connection.0;
    match why {
        Refusal::Connection(NetError::Closed) => {
            debug!(target: "plurix::server", connection, "closed");
        }
        Refusal::Elsewhere => debug!(target: "plurix::server", connection, "sent to who leads"),
        why => warn!(target: "plurix::server", connection, %why, "refused"),
    }
}
