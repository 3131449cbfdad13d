//! Failure detection for teams: ends every wait on a peer or on the page server.
//!
//! A host that loses power or its network closes no connection, so the end of a connection cannot
//! be the only sign of failure. Two state machines cover the connections of a station in a team:
//!
//! - [`FailureDetector`] watches the other stations of the team.
//! - [`ConnectionMonitor`] watches the connection of the checkpoint client.
//!
//! Both take their view of the cluster from the station's session with the leader, and both are
//! scaled by the cluster's failure timeout. Neither counts time during which this process was
//! suspended or had no contact with the leader, because such silence is no evidence about the peer.

mod connection_monitor;
mod failure_detector;

use std::collections::BTreeSet;

use plurix_wire::{Incarnation, Term};

pub use connection_monitor::{ConnectionAction, ConnectionMonitor};
pub use failure_detector::{FailureDetector, Participant, PeerAction, Verdict};

/// The cluster as a station's session currently sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// This station's incarnation. `None` while it has no session, for example after the leader
    /// declared it failed.
    pub incarnation: Option<Incarnation>,
    /// All members, including membership changes that arrived after the station's snapshot.
    pub members: BTreeSet<Incarnation>,
    /// The term of the leader that most recently accepted the session.
    pub term: Term,
    /// Whether the session is open and has recently received a message from the leader.
    pub has_leader: bool,
}
