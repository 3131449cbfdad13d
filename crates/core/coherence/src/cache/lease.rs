//! Lets a reader return its copy at the barrier after which the owner expects to write the page, so
//! that the write needs no round trip (after Lebeck and Wood, "Dynamic self-invalidation", ISCA
//! 1995).
//!
//! ```text
//!   owner    ── Supply, Lease until phase p ──►                          writes without a fault
//!   holder                                  arrives at p ── Returned ──►
//! ```
//!
//! A lease permits the return, but does not require it. The copy stays recorded until it is
//! returned or invalidated, so safety does not depend on the barrier. A *holder* is a cache that
//! has a copy, and its *source* is the cache that has supplied that copy.
//!
//! **Invariants**
//! 1. A source never relies on the contents of a leased copy, whose return may be in transit.
//! 2. A supply or a confirmed invalidation of a page ends its lease, on both sides. A return that
//!    has crossed the supply or the invalidation has no effect.

use std::collections::BTreeSet;

use plurix_wire::mutant::{self, Mutant};

use super::{Cache, Frames, NO_OPTIONAL_PAGES};
use crate::{Claim, Lease, MEMORY, Message, Micros, NodeId, Pages, Phase, Request};

/// The leases between this cache and others, in one direction and for one block.
#[derive(Debug, Default)]
pub(super) struct Leases(Vec<(NodeId, Lease)>);

impl Leases {
    /// Returns the mask of the pages that have a lease with `node`.
    pub(super) fn with(&self, node: NodeId) -> u64 {
        let leases = self.0.iter().filter(|(other, _)| *other == node);
        leases.fold(0, |mask, (_, lease)| mask | lease.pages.mask)
    }

    /// Ends the leases with `node` for the pages in `mask`.
    pub(super) fn end(&mut self, node: NodeId, mask: u64) {
        self.0.retain_mut(|(other, lease)| {
            if *other == node {
                lease.pages.mask &= !mask;
            }
            lease.pages.mask != 0
        });
    }

    /// Returns the mask of the pages of `lease` for which it has not ended.
    fn in_force(&self, lease: Lease) -> u64 {
        let current = self.0.iter().find(|(_, it)| it.id == lease.id);
        current.map_or(0, |(_, it)| it.pages.overlap(lease.pages))
    }
}

/// The phases at which this cache's leases expire, each with the number of the block.
pub(super) type Expiries = BTreeSet<(Phase, u64)>;

impl Cache {
    /// Gives `holder` leases for those of its copies of `pages` that this node expects to write.
    pub(super) fn grant_leases(&mut self, holder: NodeId, pages: Pages) {
        // The process's own memory passes no barriers.
        if holder == MEMORY {
            return;
        }
        let block = self.blocks.of(pages);
        for (until, written) in block.history.predicted_writes() {
            let mask = pages.mask & written & !block.granted_leases.with(holder);
            if mask != 0 {
                let lease = Lease {
                    id: self.clock.tick(),
                    pages: pages.with(mask),
                    until,
                };
                block.granted_leases.0.push((holder, lease));
                self.messages.push_back((holder, Message::Lease(lease)));
            }
        }
    }

    /// Records a `lease` from `source`, unless the node's threads take no part in the barriers.
    pub(super) fn on_lease(&mut self, source: NodeId, lease: Lease) {
        if self.arrived_phase.is_some() {
            let block = self.blocks.of(lease.pages);
            block.received_leases.0.push((source, lease));
            self.expiries.insert((lease.until, lease.pages.block));
        }
    }

    /// Returns the copies whose leases last until a phase at which the node has arrived.
    pub(super) fn return_expired_copies<F: Frames>(
        &mut self,
        frames: &mut F,
        now: Micros,
    ) -> Result<(), F::Error> {
        while let Some(&(phase, block)) = self.expiries.first()
            && Some(phase) <= self.arrived_phase
        {
            self.expiries.pop_first();
            let leases = &mut self.blocks.of(Pages { block, mask: 0 }).received_leases.0;
            let expired = Vec::from_iter(leases.extract_if(.., |(_, it)| it.until <= phase));
            for (source, lease) in expired {
                self.return_copies(frames, source, lease, now)?;
            }
        }
        Ok(())
    }

    /// Drops the copies of an expired `lease`, except those that are still in use here or that
    /// other nodes depend on. The source invalidates those as usual.
    fn return_copies<F: Frames>(
        &mut self,
        frames: &mut F,
        source: NodeId,
        lease: Lease,
        now: Micros,
    ) -> Result<(), F::Error> {
        // The write that the source has predicted.
        let write = Request {
            requester: source,
            pages: lease.pages,
            optional: NO_OPTIONAL_PAGES,
            claim: Claim::Write,
            phase: lease.until,
            delay: 0,
            age: Request::OLDEST_AGE,
        };
        let in_use = self.retained(write, now);
        let block = self.blocks.of(lease.pages);
        let relayed = block.copies(|_| true);
        let staying_valid = block.owned | block.copies_received_from(|node| node != source);
        let returned = write.with(lease.pages.mask & !(in_use | relayed | staying_valid));
        let pages = returned.pages;
        if pages.mask == 0 {
            return Ok(());
        }

        block.remove_source(source, pages.mask);
        let message = Message::Returned(Lease { pages, ..lease });
        self.messages.push_back((source, message));
        self.drop_copies(frames, returned, now)
    }

    /// Forgets the copies that `holder` has returned under `lease`.
    pub(super) fn on_returned(&mut self, holder: NodeId, lease: Lease) {
        let block = self.blocks.of(lease.pages);
        // A copy that is being invalidated stays recorded until the confirmation arrives.
        let mut returned = block.granted_leases.in_force(lease) & !block.invalidating();

        // A deliberate bug that only mutation tests enable.
        if returned != lease.pages.mask && mutant::triggers(Mutant::AcceptEndedLease) {
            returned = lease.pages.mask;
        }
        block.remove_copies(holder, returned);
    }
}
