//! Total store order (TSO) through delayed invalidation. A stale copy stays readable for a short
//! time, so that a worker can keep reading a page while another station writes it.
//!
//! The reader acknowledges an invalidation immediately, but applies it only when it receives
//! something that may depend on the remote store: a page, a lock, a flag or a barrier release. Its
//! loads therefore observe a consistent snapshot that only moves forward. A worker that spins on a
//! remote store, and receives nothing else, sees the store after
//! [`Settings::invalidation_delay`](crate::team::Settings::invalidation_delay).
//!
//! The writer does not wait for the acknowledgments before it stores. Until all of them have
//! arrived, it exposes nothing that may depend on the store: it sends no page, returns no lock and
//! arrives at no barrier.
//!
//! See Dubois, Wang, Barroso, Lee and Chen, "Delayed consistency and its effects on the miss rate
//! of parallel programs", Supercomputing 1991. As on x86, stores may become visible late, but all
//! stations observe them in one order.

use plurix_wire::message::PageRange;
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Consistency, PageNumber};

use super::{Access, Sequential, SequentialPages, View};
use crate::Time;

/// Invalidations that have been acknowledged but not applied, and the time by which they must be.
#[derive(Debug, Clone, Default)]
pub(super) struct DelayedInvalidations {
    pages: Vec<PageNumber>,
    deadline: Time,
}

impl SequentialPages {
    /// Returns whether `page` is in a total-store-order region, where invalidations may be delayed.
    pub(super) fn is_tso(&self, page: PageNumber) -> bool {
        let region = self.regions.region(page);
        region.is_some_and(|region| region.consistency == Consistency::TotalStoreOrder)
    }
}

impl<V: View> Sequential<'_, V> {
    /// Leaves the invalidated copies in `range` readable for now.
    pub(super) fn delay_invalidation(&mut self, range: PageRange) {
        let delayed = &mut self.pages.delayed;
        if delayed.pages.is_empty() {
            delayed.deadline = self.context.now + self.context.settings.invalidation_delay;
            self.pages.next_check = self.pages.next_check.min(delayed.deadline);
        }
        delayed.pages.extend(range.pages());
    }

    /// Applies all delayed invalidations, so that the program observes the corresponding remote
    /// stores.
    pub(super) fn apply_invalidations(&mut self) {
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
