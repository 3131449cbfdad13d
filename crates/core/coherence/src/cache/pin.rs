//! Acquires pages and retains them, for accesses that cannot fault, such as those of the kernel.
//!
//! Only the oldest incomplete pin acquires pages, so two pins cannot wait for each other.
//!
//! A *block* is 64 consecutive pages. A `u64` *mask* has one bit for each page of a block, and
//! `pages.with(mask)` selects other pages of the same block. A *pin* is a set of such pages. It is
//! *incomplete* while some of them are missing.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use plurix_wire::mutant::{self, Mutant};

use super::block::Block;
use super::{Cache, NO_OPTIONAL_PAGES};
use crate::{Access, ByAccess, Claim, Pages};

/// Maximum number of blocks that are in transit for one pin.
const IN_TRANSIT_MAX: usize = 16;

/// Identifies a set of pinned pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PinId(u64);

#[derive(Debug, Default)]
struct Pin {
    /// By block, the masks of the pages to read, and of those to write.
    masks: BTreeMap<u64, ByAccess<u64>>,
    /// The claims that may not be satisfied yet.
    missing: VecDeque<(Pages, Claim)>,
}

impl Pin {
    fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }
}

/// Returns the mask of the pages of `block` to which a pin with `masks` denies another cache
/// `access`. A pin keeps only the pages that it has already acquired. Like a read-write lock, it
/// admits other readers to the pages that it only reads.
fn conflicting_pages(masks: ByAccess<u64>, block: &Block, access: Access) -> u64 {
    let held_for_writing = masks.write & block.permitted(Access::Write);
    let held_for_reading = masks.read & !masks.write & block.valid;
    match access {
        Access::Read => held_for_writing,
        Access::Write => held_for_writing | held_for_reading,
    }
}

/// The pins of a cache, oldest first.
#[derive(Debug, Default)]
pub(super) struct Pins(BTreeMap<PinId, Pin>);

impl Pins {
    /// Returns the mask of those `pages` of `block` for which another cache cannot get `access`
    /// now, because a *pin*, such as that for a system call's buffers, keeps them in this cache.
    /// Only the pins that pass `filter` count.
    pub(super) fn denied(
        &self,
        block: &Block,
        pages: Pages,
        access: Access,
        filter: impl Fn(PinId) -> bool,
    ) -> u64 {
        let mut denied = 0;
        for (id, pin) in &self.0 {
            if let Some(masks) = pin.masks.get(&pages.block)
                && filter(*id)
            {
                denied |= conflicting_pages(*masks, block, access);
            }

            // Pins acquire their pages one after another, oldest first, so that they cannot
            // deadlock. The pins after the oldest incomplete one therefore retain nothing yet.
            if !pin.is_complete() {
                break;
            }
        }

        // A deliberate bug that only mutation tests enable.
        if denied != 0 && mutant::triggers(Mutant::IgnorePin) {
            return 0;
        }
        denied & pages.mask
    }

    fn oldest_incomplete(&mut self) -> Option<(PinId, &mut Pin)> {
        let (id, pin) = self.0.iter_mut().find(|(_, pin)| !pin.is_complete())?;
        Some((*id, pin))
    }
}

impl Cache {
    /// Creates a *pin*, which brings `pages` into this cache and retains them until
    /// [`unpin`](Self::unpin) is called. It serves accesses that cannot fault, such as those of the
    /// kernel. Each `Claim` specifies whether a copy or ownership is needed.
    ///
    /// The pages are requested by [`advance`](Self::advance), and have arrived once
    /// [`is_pinned`](Self::is_pinned) holds. Pins may overlap. A caller that has a pin must not
    /// wait for another one, which could deadlock.
    pub fn pin(&mut self, pages: impl IntoIterator<Item = (Pages, Claim)>) -> PinId {
        // The logical clock yields increasing ids, so the pins are sorted by age.
        let id = PinId(self.clock.tick());

        // `masks` has the pages to retain, and `missing` those to acquire, which at first are all.
        let mut pin = Pin::default();
        for (pages, claim) in pages {
            let masks_of_block = pin.masks.entry(pages.block).or_default();
            masks_of_block[Access::from(claim)] |= pages.mask;
            pin.missing.push_back((pages, claim));
        }
        self.pins.0.insert(id, pin);
        id
    }

    /// Releases or cancels a pin. Call [`advance`](Self::advance) afterwards.
    pub fn unpin(&mut self, id: PinId) {
        self.pins.0.remove(&id);
    }

    /// Returns whether all pages of a pin have arrived.
    #[must_use]
    pub fn is_pinned(&self, id: PinId) -> bool {
        self.pins.0.get(&id).is_some_and(Pin::is_complete)
    }

    /// Returns whether the pin `id` delays another cache, because it retains a page that a queued
    /// request or invalidation needs. The holder of the pin should then release it soon.
    #[must_use]
    pub fn is_pin_contended(&self, id: PinId) -> bool {
        // The queue also has this cache's own requests, which a pin never delays.
        let requests = self.queue.iter().filter(|it| it.requester != self.id);
        // An invalidation carries the write request that has caused it.
        let invalidations = self.invalidations.iter().map(|(_sender, request)| request);
        requests.chain(invalidations).any(|request| {
            let block = &self.blocks.by_number[&request.pages.block];
            let access = Access::from(request.claim);
            let denied = self
                .pins
                .denied(block, request.pages, access, |pin| pin == id);
            denied != 0
        })
    }

    /// Returns whether pages in the address `range` have been requested and not supplied.
    #[must_use]
    pub fn is_requested(&self, range: Range<u64>) -> bool {
        let mut blocks = self.blocks.overlapping(range);
        blocks.any(|(pages, block)| block.requested & pages.mask != 0)
    }

    /// Iterates over the pages in the address `range` that have left memory or have a copy. Pinning
    /// only these is faster, and suffices if no thread accesses the range meanwhile.
    pub fn not_exclusive(&self, range: Range<u64>) -> impl Iterator<Item = Pages> {
        let blocks = self.blocks.overlapping(range);
        let all =
            blocks.map(|(pages, block)| pages.with(pages.mask & !block.permitted(Access::Write)));
        all.filter(|it| it.mask != 0)
    }

    /// Requests the missing pages of the oldest incomplete pin. If they have all arrived, continues
    /// with the next pin.
    pub(super) fn advance_pins(&mut self) {
        while let Some((id, pin)) = self.pins.oldest_incomplete() {
            // The list is taken out and put back, because `request_missing` borrows all of `self`.
            let mut missing = std::mem::take(&mut pin.missing);
            self.request_missing(&mut missing);
            let is_complete = missing.is_empty();
            self.pins.0.entry(id).and_modify(|it| it.missing = missing);
            if !is_complete {
                return;
            }
        }
    }

    /// Requests the pages that a pin still needs. Each entry of `missing` has pages of one block,
    /// and the kind of access that is needed.
    ///
    /// Satisfied entries are removed as they are encountered. At most [`IN_TRANSIT_MAX`] others are
    /// in transit at a time, and a later call continues with the rest.
    fn request_missing(&mut self, missing: &mut VecDeque<(Pages, Claim)>) {
        // The entries in transit stay at the front, so their number is also the next index.
        let mut in_transit = 0;
        while in_transit < IN_TRANSIT_MAX
            && let Some(&(pages, claim)) = missing.get(in_transit)
        {
            let block = self.blocks.of(pages);
            let lacking = pages.mask & !block.permitted(claim.into());
            if lacking == 0 {
                missing.remove(in_transit);
            } else {
                // Skip the pages that are on their way. If that leaves none, nothing is sent.
                let unrequested = pages.with(lacking & !block.requested);
                self.request(unrequested, claim, NO_OPTIONAL_PAGES);
                in_transit += 1;
            }
        }
    }
}
