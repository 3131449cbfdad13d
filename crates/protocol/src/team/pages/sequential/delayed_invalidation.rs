//! Copies in total store order: one that is out of date stays a little longer, so that a worker can go on reading a page that
//! another one stores to.
//!
//! The station confirms at once that the copy is gone, and the other one stores. But the program loses it only when this
//! station gets anything that may have been made after that store: a page, a lock, a flag, or the end of a barrier. So what
//! it loads is memory as it was at one moment, which never goes back. A worker that waits for another one's store, and
//! asks for nothing, finds it after [`Settings::invalidation_delay`](crate::team::Settings::invalidation_delay).
//!
//! The other one need not wait for that confirmation either. It stores at once, and tells nobody anything that may have
//! been made later until all have confirmed: no page leaves it, no lock, and it comes to no barrier.
//!
//! After Dubois, Wang, Barroso, Lee and Chen, "Delayed consistency and its effects on the miss rate of parallel programs",
//! Supercomputing 1991. That stores may be seen late by others, and are seen by all in one order, is what x86 promises.

use plurix_wire::message::PageRange;
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Consistency, PageNumber};

use super::{Access, Sequential, SequentialPages, View};
use crate::Time;

/// Copies that others take for gone, and until when they stay.
#[derive(Debug, Clone, Default)]
pub(super) struct DelayedInvalidations {
    pages: Vec<PageNumber>,
    deadline: Time,
}

impl SequentialPages {
    /// Whether copies of a page may stay when they are out of date.
    pub(super) fn is_tso(&self, page: PageNumber) -> bool {
        let region = self.regions.region(page);
        region.is_some_and(|region| region.consistency == Consistency::TotalStoreOrder)
    }
}

impl<V: View> Sequential<'_, V> {
    /// The program goes on reading copies that are gone.
    pub(super) fn delay_invalidation(&mut self, range: PageRange) {
        let delayed = &mut self.pages.delayed;
        if delayed.pages.is_empty() {
            delayed.deadline = self.context.now + self.pages.settings.invalidation_delay;
            self.pages.next_check = self.pages.next_check.min(delayed.deadline);
        }
        delayed.pages.extend(range.pages());
    }

    /// Whether all others know of all stores.
    pub(in crate::team) fn all_invalidations_acked(&self) -> bool {
        self.pages.unacked_invalidations == 0
    }

    /// From now on the program sees all that others had stored when this station last heard of them.
    pub(in crate::team) fn apply_invalidations(&mut self) {
        if self.pages.delayed.pages.is_empty() {
            return;
        }
        let mut stale = std::mem::take(&mut self.pages.delayed.pages);
        stale.sort_unstable();
        if !mutant::triggers(Mutant::KeepCopy) {
            self.context.view.set_access_each(stale, Access::None);
        }
    }

    pub(super) fn poll_invalidations(&mut self) {
        let delayed = &self.pages.delayed;
        if delayed.pages.is_empty() {
            return;
        }
        match self.context.now >= delayed.deadline {
            true => self.apply_invalidations(),
            false => self.pages.next_check = delayed.deadline,
        }
    }
}
