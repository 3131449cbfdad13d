//! A modeled connection: two frame queues, and two ends that detect a disconnect independently.
//!
//! ```text
//!   station end                                  leader end
//!     Open  ---- to_leader: frame, frame --->      Open
//!     Open  <--- to_station: frame, frame ---      Open
//! ```
//!
//! An end that is not `Open` receives nothing more, and frames sent to it are dropped. The other
//! end may still receive any prefix of its frames in flight before it detects the disconnect. This
//! is how the model loses replies.

use std::collections::VecDeque;

use plurix_protocol::ConnectionId;
use plurix_wire::message::{ToLeader, ToStation};
use plurix_wire::{Generation, Incarnation};

/// The state of one end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum EndState {
    Open,
    /// Closed gracefully: the peer receives all frames that were sent before.
    Closed,
    /// The connection broke: the peer may receive only a prefix of the frames sent before.
    Lost,
    /// The process at this end crashed.
    Crashed,
}

/// A connection between a station and the leader.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Connection {
    pub(crate) id: ConnectionId,
    /// Index of the process that opened the connection.
    pub(crate) station: usize,
    pub(crate) station_end: EndState,
    pub(crate) leader_end: EndState,
    pub(crate) to_leader: VecDeque<ToLeader>,
    pub(crate) to_station: VecDeque<ToStation>,
    /// The member that the leader has admitted on this connection.
    pub(crate) member: Option<(Incarnation, Generation)>,
}

impl Connection {
    pub(crate) fn new(id: ConnectionId, station: usize) -> Self {
        Self {
            id,
            station,
            station_end: EndState::Open,
            leader_end: EndState::Open,
            to_leader: VecDeque::new(),
            to_station: VecDeque::new(),
            member: None,
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        (self.station_end, self.leader_end) == (EndState::Open, EndState::Open)
    }

    /// Returns whether neither end is open.
    pub(crate) fn is_closed(&self) -> bool {
        self.station_end != EndState::Open && self.leader_end != EndState::Open
    }

    /// Returns whether the leader can now detect that the station's end has closed.
    pub(crate) fn leader_can_see_close(&self, same_host: bool) -> bool {
        let graceful = match self.station_end {
            EndState::Open => return false,
            EndState::Closed => true,
            // On the same host, all frames of a crashed process are read before its exit is seen.
            EndState::Crashed => same_host,
            EndState::Lost => false,
        };
        self.leader_end == EndState::Open && (!graceful || self.to_leader.is_empty())
    }

    /// Returns whether the station can now detect that the leader's end has closed.
    pub(crate) fn station_can_see_close(&self) -> bool {
        let graceful = match self.leader_end {
            EndState::Open => return false,
            EndState::Closed => true,
            EndState::Lost | EndState::Crashed => false,
        };
        self.station_end == EndState::Open && (!graceful || self.to_station.is_empty())
    }

    pub(crate) fn close_station_end(&mut self, end: EndState) {
        self.station_end = end;
        self.to_station.clear();
    }

    pub(crate) fn close_leader_end(&mut self, end: EndState) {
        self.leader_end = end;
        self.to_leader.clear();
    }
}
