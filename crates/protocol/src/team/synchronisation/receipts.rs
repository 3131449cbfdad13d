//! Receipts: who has had which lock, and what counters were, in one order for the whole team. The [log](crate::team::log) needs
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

use plurix_wire::message::peer::{RECEIPTS_MAX, Receipt, ToCoordinator};

use super::Peer;
use crate::team::{COORDINATOR, Error, View};

/// What a station knows of the receipts of this interval.
#[derive(Debug, Clone, Default)]
pub(super) struct Receipts {
    /// Those of its workers that the coordinator has not been told.
    untold: Vec<Receipt>,
    /// So many has the coordinator told,
    heard: usize,
    /// and so many has it noted by the time that it hears the next word of this station.
    noted: usize,
    /// Numbers that the coordinator was asked for, and has not reached.
    awaited: Vec<usize>,
}

impl<V: View> Peer<V> {
    /// A worker has received something: it has the lock, and has not given it back. If it follows an earlier order, `place` is
    /// where the receipt stood in that; others wait for it then, and are told at once.
    pub(in crate::team) fn note(
        &mut self,
        receipt: Receipt,
        place: Option<usize>,
    ) -> Result<(), Error> {
        let receipts = &mut self.synchronisation.receipts;
        receipts.untold.push(receipt);
        if let Some(place) = place {
            receipts.noted = receipts.noted.max(place + 1);
        }
        if place.is_some() || receipts.untold.len() == RECEIPTS_MAX {
            self.tell_receipts();
        }
        self.settle()
    }

    /// A worker waits until so many receipts of this interval are noted; returns whether they are. Else it asks again when a
    /// message was [handled](Self::handle), or when another worker of this station has noted one.
    pub(in crate::team) fn is_noted(&mut self, count: usize) -> Result<bool, Error> {
        let receipts = &mut self.synchronisation.receipts;
        if receipts.noted < count && !receipts.awaited.contains(&count) {
            receipts.awaited.push(count);
            self.context
                .tell(COORDINATOR, ToCoordinator::AwaitNoted(count as u32));
            self.settle()?;
        }
        Ok(self.synchronisation.receipts.noted >= count)
    }

    /// To be called before anything is said to the coordinator by which others go on.
    pub(super) fn tell_receipts(&mut self) {
        let untold = &mut self.synchronisation.receipts.untold;
        if !untold.is_empty() {
            let note = ToCoordinator::Note(std::mem::take(untold));
            self.context.tell(COORDINATOR, note);
        }
    }

    /// These follow in the coordinator's list.
    pub(super) fn noted(&mut self, news: &[Receipt]) -> Result<(), Error> {
        let receipts = &mut self.synchronisation.receipts;
        let first = receipts.heard;
        let heard = first + news.len();
        (receipts.heard, receipts.noted) = (heard, receipts.noted.max(heard));
        receipts.awaited.retain(|awaited| *awaited > heard);
        self.log_receipts(first, news)
    }
}
