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
    pending: VecDeque<Ticket>,
    replies: BTreeMap<Ticket, u64>,
}

impl<V: View> Peer<V> {
    /// Adds to a counter, which begins at zero; [`before`](Self::before) tells what it was.
    pub fn add(&mut self, counter: SyncId, value: u64) -> Result<Ticket, Error> {
        self.add_for(None, counter, value)
    }

    /// The same; if there is a `worker`, the coordinator notes what it receives.
    pub(in crate::team) fn add_for(
        &mut self,
        worker: Option<u32>,
        counter: SyncId,
        value: u64,
    ) -> Result<Ticket, Error> {
        let counters = &mut self.sync.counters;
        let ticket = Ticket(counters.next);
        counters.next += 1;
        counters.pending.push_back(ticket);
        // What others find in the counter rests on all that was received here before.
        self.send_determinants();
        let add = ToCoordinator::FetchAdd {
            counter,
            value,
            worker,
        };
        self.context.send(COORDINATOR, add);
        self.drain_loopback()?;
        Ok(ticket)
    }

    /// What the counter was before an addition, once the reply is here; it is taken.
    pub fn take_previous_value(&mut self, ticket: Ticket) -> Option<u64> {
        self.sync.counters.replies.remove(&ticket)
    }

    pub(super) fn on_added(&mut self, previous: u64) -> Result<(), Error> {
        let counters = &mut self.sync.counters;
        let ticket = counters.pending.pop_front();
        let ticket = ticket.ok_or(Error::Violation(COORDINATOR, "a reply to no addition"))?;
        counters.replies.insert(ticket, previous);
        Ok(())
    }
}
