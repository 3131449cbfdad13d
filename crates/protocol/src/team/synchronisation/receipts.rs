//! Receipts: who has had which lock, and what counters were, in one order for the whole team. The [log](crate::team::log) needs
//! that to let a phase run again as it did.
//!
//! ```text
//!   worker ──note──► waits here ──Note, before the next word to the coordinator──► its list ──Release──► all stations
//!   worker that repeats ──AwaitNoted(its place in the old list)──► coordinator ──Noted──► goes on
//! ```
//!
//! **Invariant**: if one receipt could have led to another, it comes first in the list. So whoever follows the list never waits
//! for something that waits for it. That holds because one station lets another go on only by way of the coordinator, and its
//! notes go there first, on the same connection. They wake nobody who would not be woken anyway.

use plurix_wire::message::peer::{RECEIPTS_MAX, Receipt, ToCoordinator};

use super::Peer;
use crate::team::{COORDINATOR, Error, View};

/// What a station knows of receipts.
#[derive(Debug, Clone, Default)]
pub(super) struct Receipts {
    /// Those of its workers that the coordinator has not been told.
    untold: Vec<Receipt>,
    /// So many of this interval are noted at least.
    noted: u32,
    /// Numbers that the coordinator was asked for, and has not reached.
    awaited: Vec<u32>,
    /// All of the interval before.
    last: Vec<Receipt>,
}

impl Receipts {
    /// A barrier has opened, before which these were noted.
    pub(super) fn pass(&mut self, last: Vec<Receipt>) {
        *self = Self {
            last,
            ..Self::default()
        };
    }
}

impl<V: View> Peer<V> {
    /// A worker has received something: it has the lock, and has not given it back. If it follows an earlier order, `place` is
    /// where the receipt stood in that; others wait for it then, and are told at once.
    pub fn note(&mut self, receipt: Receipt, place: Option<u32>) -> Result<(), Error> {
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
    pub fn is_noted(&mut self, count: u32) -> Result<bool, Error> {
        let receipts = &mut self.synchronisation.receipts;
        if receipts.noted < count && !receipts.awaited.contains(&count) {
            receipts.awaited.push(count);
            self.context
                .tell(COORDINATOR, ToCoordinator::AwaitNoted(count));
            self.settle()?;
        }
        Ok(self.synchronisation.receipts.noted >= count)
    }

    /// What all workers of the team have noted before the last barrier, since the one before it; `None` if that was too much to
    /// be kept.
    #[must_use]
    pub fn receipts(&self) -> Option<&[Receipt]> {
        let last = &self.synchronisation.receipts.last;
        (last.len() <= RECEIPTS_MAX).then_some(last)
    }

    /// To be called before anything is said to the coordinator by which others go on.
    pub(super) fn tell_receipts(&mut self) {
        let untold = &mut self.synchronisation.receipts.untold;
        if !untold.is_empty() {
            let note = ToCoordinator::Note(std::mem::take(untold));
            self.context.tell(COORDINATOR, note);
        }
    }

    pub(super) fn noted(&mut self, count: u32) {
        let receipts = &mut self.synchronisation.receipts;
        receipts.noted = receipts.noted.max(count);
        receipts.awaited.retain(|awaited| *awaited > count);
    }
}
