//! Determinants: the lock acquisitions and counter results of a team, in one global order. The
//! [message log](crate::team::message_log) needs them to re-execute a phase deterministically.
//!
//! ```text
//!   worker ──► local buffer ── before the next coordinator message ──► coordinator's list
//!   coordinator's list ── before a station's workers are unblocked ──► that station's log
//!   replaying worker ── waits for its logged index ──► coordinator ── list ──► continues
//! ```
//!
//! **Invariants**
//! 1. The list respects causality, so a replay that follows it cannot deadlock. This holds because
//!    one station unblocks another only through the coordinator, which then manages all locks too,
//!    and sends its determinants first on the same connection.
//! 2. A station has all determinants that its workers' state depends on. This is causal logging
//!    (Alvisi and Marzullo, "Message logging: pessimistic, optimistic, causal, and optimal", IEEE
//!    TSE 24(2), 1998).

use plurix_wire::message::peer::{DETERMINANTS_MAX, Determinant, ToCoordinator};

use super::Peer;
use crate::team::{COORDINATOR, Error, View};

/// A station's view of the determinants of the current interval.
#[derive(Debug, Clone, Default)]
pub(super) struct Determinants {
    /// Local determinants that have not been sent to the coordinator.
    unsent: Vec<Determinant>,
    /// Number of determinants received from the coordinator.
    received: usize,
    /// Number of determinants that the coordinator will have ordered when it receives this
    /// station's next message.
    ordered: usize,
    /// List lengths that this station has asked the coordinator to report, and that have not been
    /// reached.
    awaited: Vec<usize>,
}

impl<V: View> Peer<V> {
    /// Records a determinant. For a lock, call this while the worker still holds it. During replay,
    /// `replay_index` is the determinant's logged position, and it is sent immediately because
    /// other stations are waiting for it.
    pub(in crate::team) fn record_determinant(
        &mut self,
        determinant: Determinant,
        replay_index: Option<usize>,
    ) -> Result<(), Error> {
        let state = &mut self.sync.determinants;
        state.unsent.push(determinant);
        if let Some(replay_index) = replay_index {
            state.ordered = state.ordered.max(replay_index + 1);
        }
        if replay_index.is_some() || state.unsent.len() == DETERMINANTS_MAX {
            self.send_determinants();
        }
        self.drain_loopback()
    }

    /// Returns whether `count` determinants of this interval have been ordered, and asks the
    /// coordinator if not. Retry after a message has been [handled](Self::handle) or another local
    /// worker has recorded a determinant.
    pub(in crate::team) fn poll_determinants(&mut self, count: usize) -> Result<bool, Error> {
        let state = &mut self.sync.determinants;
        if state.ordered < count && !state.awaited.contains(&count) {
            state.awaited.push(count);
            self.context
                .send(COORDINATOR, ToCoordinator::AwaitDeterminants(count as u32));
            self.drain_loopback()?;
        }
        Ok(self.sync.determinants.ordered >= count)
    }

    /// Sends the buffered determinants. Must be called before any coordinator message that can
    /// unblock other stations.
    pub(super) fn send_determinants(&mut self) {
        let unsent = &mut self.sync.determinants.unsent;
        if !unsent.is_empty() {
            let message = ToCoordinator::LogDeterminants(std::mem::take(unsent));
            self.context.send(COORDINATOR, message);
        }
    }

    /// Handles the next determinants of the coordinator's list.
    pub(super) fn on_determinants(&mut self, determinants: &[Determinant]) -> Result<(), Error> {
        let state = &mut self.sync.determinants;
        let first = state.received;
        let received = first + determinants.len();
        (state.received, state.ordered) = (received, state.ordered.max(received));
        state.awaited.retain(|awaited| *awaited > received);
        self.log_determinants(first, determinants)
    }
}
