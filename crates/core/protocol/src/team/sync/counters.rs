//! Fetch-and-add counters. The coordinator stores them and answers additions in the order received.

use std::collections::{BTreeMap, VecDeque};

use plurix_wire::SyncId;
use plurix_wire::message::peer::ToCoordinator;

use super::Peer;
use crate::team::{COORDINATOR, Error, View};

/// Identifies a fetch-and-add operation on a counter until its result is taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// This station's outstanding and completed fetch-and-add operations.
#[derive(Debug, Clone, Default)]
pub(super) struct Counters {
    next: u64,
    /// Additions awaiting a reply, oldest first.
    pending: VecDeque<Ticket>,
    replies: BTreeMap<Ticket, u64>,
}

impl<V: View> Peer<V> {
    /// Adds `value` to a counter, which starts at zero. Pass the ticket to
    /// [`take_previous_value`](Self::take_previous_value) to get the result.
    pub fn add(&mut self, counter: SyncId, value: u64) -> Result<Ticket, Error> {
        self.add_for(None, counter, value)
    }

    /// Like [`add`](Self::add). If `worker` is given, the coordinator also records the result as a
    /// determinant of that worker.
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
        // Send the buffered determinants first, because other stations can observe this addition
        // and so come to depend on them.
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

    /// Takes the counter's value from before the addition, if the reply has arrived.
    pub fn take_previous_value(&mut self, ticket: Ticket) -> Option<u64> {
        self.sync.counters.replies.remove(&ticket)
    }

    pub(super) fn on_added(&mut self, previous: u64) -> Result<(), Error> {
        let counters = &mut self.sync.counters;
        let ticket = counters.pending.pop_front();
        let ticket = ticket.ok_or(Error::Violation(COORDINATOR, "unexpected counter reply"))?;
        counters.replies.insert(ticket, previous);
        Ok(())
    }
}
