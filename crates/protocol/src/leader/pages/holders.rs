//! Holders: which members have a copy of a page, and are told what changes in it.

use plurix_wire::PageNumber;

use super::{PageTable, Slot};
use crate::state_hash::Unordered;

/// The members that hold a copy of one page.
pub(super) type Holders = Unordered<Vec<Slot>>;

impl PageTable {
    /// Who has a copy of `page`.
    pub(crate) fn holders(&self, page: PageNumber) -> &[Slot] {
        self.get(page).map_or(&[], |entry| &entry.holders.0)
    }

    /// A member that had no copy of `page` has one now.
    pub(crate) fn add_holder(&mut self, page: PageNumber, slot: Slot) {
        self.entry(page).holders.0.push(slot);
    }

    /// A member has no copy of `page` any more.
    pub(crate) fn remove_holder(&mut self, page: PageNumber, slot: Slot) {
        let holders = &mut self.entry(page).holders.0;
        holders.retain(|holder| *holder != slot);
        if holders.is_empty() {
            // Stations with little memory give up every page of a large heap in turn.
            *holders = Vec::new();
        }
    }
}
