//! Receipts: who has had which lock, and what counters were, in one order for the whole team. The [log](crate::team::message_log) needs
//! that to let a phase run again as it did.
//!
//! ```text
//!   worker ──note──► waits here ──Note, before the next word to the coordinator──► its list
//!   its list ──Noted, before a station's workers go on──► that station's log
//!   worker that repeats ──AwaitNoted(its place in the old list)──► coordinator ──Noted──► goes on
//! ```
//!
//! **Invariants**
//! 1. If one receipt could have led to another, it comes first in the list. So whoever follows the list never waits for something
//!    that waits for it. That holds because one station lets another go on only by way of the coordinator, and its notes go
//!    there first, on the same connection.
//! 2. A station knows all receipts that the work of its workers rests on. That is causal logging (Alvisi and Marzullo, "Message
//!    logging: pessimistic, optimistic, causal, and optimal", IEEE TSE 24(2), 1998).

use plurix_wire::message::peer::{DETERMINANTS_MAX, Determinant, ToCoordinator};

use super::Peer;
use crate::team::{COORDINATOR, Error, View};

/// What a station knows of the receipts of this interval.
#[derive(Debug, Clone, Default)]
pub(super) struct Determinants {
    /// Those of its workers that the coordinator has not been told.
    unsent: Vec<Determinant>,
    /// So many has the coordinator told,
    received: usize,
    /// and so many has it noted by the time that it hears the next word of this station.
    ordered: usize,
    /// Numbers that the coordinator was asked for, and has not reached.
    awaited: Vec<usize>,
}

impl<V: View> Peer<V> {
    /// A worker has received something: it has the lock, and has not given it back. If it follows an earlier order, `replay_index` is
    /// where the receipt stood in that; others wait for it then, and are told at once.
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

    /// A worker waits until so many receipts of this interval are noted; returns whether they are. Else it asks again when a
    /// message was [handled](Self::handle), or when another worker of this station has noted one.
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

    /// To be called before anything is said to the coordinator by which others go on.
    pub(super) fn send_determinants(&mut self) {
        let unsent = &mut self.sync.determinants.unsent;
        if !unsent.is_empty() {
            let message = ToCoordinator::LogDeterminants(std::mem::take(unsent));
            self.context.send(COORDINATOR, message);
        }
    }

    /// These follow in the coordinator's list.
    pub(super) fn on_determinants(&mut self, determinants: &[Determinant]) -> Result<(), Error> {
        let state = &mut self.sync.determinants;
        let first = state.received;
        let received = first + determinants.len();
        (state.received, state.ordered) = (received, state.ordered.max(received));
        state.awaited.retain(|awaited| *awaited > received);
        self.log_determinants(first, determinants)
    }
}
