//! A connection as the models see it: two queues of frames, and two ends that learn of its loss
//! separately.
//!
//! ```text
//!   station end                                  leader end
//!     Open  ---- to_leader: frame, frame --->      Open
//!     Open  <--- to_station: frame, frame ---      Open
//! ```
//!
//! An end that is not `Open` receives nothing more, and what is sent to it vanishes. What was under
//! way to the other end may still arrive there, a prefix of it, until that end learns of the loss:
//! this is how answers get lost.

use std::collections::VecDeque;

use plurix_protocol::ConnectionId;
use plurix_wire::message::{ToLeader, ToStation};
use plurix_wire::{Generation, Incarnation};

/// How an end of a connection stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum EndState {
    Open,
    /// Closed in order: the peer reads what was sent before.
    Closed,
    /// The connection broke: of what was sent before, the peer may read a part.
    Lost,
    /// The process behind it died.
    Crashed,
}

/// One connection.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Connection {
    pub(crate) id: ConnectionId,
    /// The process that made it.
    pub(crate) station: usize,
    pub(crate) station_end: EndState,
    pub(crate) leader_end: EndState,
    pub(crate) to_leader: VecDeque<ToLeader>,
    pub(crate) to_station: VecDeque<ToStation>,
    /// Whom the leader has welcomed on it.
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

    /// Neither end knows of it any more.
    pub(crate) fn is_closed(&self) -> bool {
        self.station_end != EndState::Open && self.leader_end != EndState::Open
    }

    /// Whether the leader can notice now that the station's end is not open any more.
    pub(crate) fn leader_can_see_close(&self, same_host: bool) -> bool {
        let graceful = match self.station_end {
            EndState::Open => return false,
            EndState::Closed => true,
            // What a process on the same host had sent is read before its end counts.
            EndState::Crashed => same_host,
            EndState::Lost => false,
        };
        self.leader_end == EndState::Open && (!graceful || self.to_leader.is_empty())
    }

    /// Whether the station can notice now that the leader's end is not open any more.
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
