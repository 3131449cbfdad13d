//! Tracks the holders of each page: the members that cache it and must receive its updates.

use plurix_wire::PageNumber;
use smallvec::SmallVec;

use super::{PageTable, Slot};
use crate::state_hash::Unordered;

/// The members that hold a copy of one page. Most pages have few, which need no allocation.
pub(super) type Holders = Unordered<SmallVec<Slot, 4>>;

impl PageTable {
    /// Returns the members that cache `page`.
    pub(crate) fn holders(&self, page: PageNumber) -> &[Slot] {
        self.get(page).map_or(&[], |entry| &entry.holders.0)
    }

    /// Adds a holder of `page`. The member must not already be one.
    pub(crate) fn add_holder(&mut self, page: PageNumber, slot: Slot) {
        self.entry(page).holders.0.push(slot);
    }

    pub(crate) fn remove_holder(&mut self, page: PageNumber, slot: Slot) {
        let holders = &mut self.entry(page).holders.0;
        holders.retain(|holder| *holder != slot);
        if holders.is_empty() {
            // Free the allocation, because a station with a small cache cycles through every page
            // of a large heap.
            *holders = SmallVec::new();
        }
    }
}
