//! Counters: kept by the coordinator, who replies to additions in order.

use std::collections::{BTreeMap, VecDeque};

use plurix_wire::SyncId;
use plurix_wire::message::peer::ToCoordinator;

use super::Peer;
use crate::team::{COORDINATOR, Error, View};

/// Names an addition until its reply is taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// Additions of this station.
#[derive(Debug, Clone, Default)]
pub(super) struct Counters {
    next: u64,
    /// Asked for, in order.
    asked: VecDeque<Ticket>,
    replies: BTreeMap<Ticket, u64>,
}

impl<V: View> Peer<V> {
    /// Adds to a counter, which begins at zero; [`before`](Self::before) tells what it was.
    pub fn add(&mut self, counter: SyncId, value: u64) -> Result<Ticket, Error> {
        let counters = &mut self.synchronisation.counters;
        let ticket = Ticket(counters.next);
        counters.next += 1;
        counters.asked.push_back(ticket);
        // So the order has those of all stations in turns, and several successors can follow it side by side.
        self.tell_receipts();
        self.context
            .tell(COORDINATOR, ToCoordinator::Add { counter, value });
        self.settle()?;
        Ok(ticket)
    }

    /// What the counter was before an addition, once the reply is here; it is taken.
    pub fn before(&mut self, ticket: Ticket) -> Option<u64> {
        self.synchronisation.counters.replies.remove(&ticket)
    }

    pub(super) fn added(&mut self, before: u64) -> Result<(), Error> {
        let counters = &mut self.synchronisation.counters;
        let ticket = counters.asked.pop_front();
        let ticket = ticket.ok_or(Error::Violation(COORDINATOR, "a reply to no addition"))?;
        counters.replies.insert(ticket, before);
        Ok(())
    }
}
