//! Acquires pages and retains them, for accesses that cannot fault, such as those of the kernel.
//!
//! Only the oldest incomplete pin acquires pages, so two pins cannot wait for each other.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use plurix_wire::mutant::{self, Mutant};

use super::Cache;
use crate::{Access, BLOCK_BYTES, Claim, Pages};

/// Maximum number of blocks that are in transit for one pin.
const WINDOW: usize = 16;

/// Identifies a set of pinned pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PinId(u64);

#[derive(Debug, Default)]
pub(super) struct Pin {
    /// By block, the masks of the pages to read, and of those to write.
    masks: BTreeMap<u64, [u64; 2]>,
    /// The claims that may not be satisfied yet.
    missing: VecDeque<(Pages, Claim)>,
}

impl Cache {
    /// Acquires `pages`, and retains them until [`unpin`](Self::unpin) is called. Pins do not
    /// exclude each other. A caller that has a pin must not wait for another one.
    pub fn pin(&mut self, pages: impl IntoIterator<Item = (Pages, Claim)>) -> PinId {
        let (id, mut pin) = (PinId(self.tick()), Pin::default());
        for (pages, claim) in pages {
            pin.masks.entry(pages.block).or_default()[Access::from(claim) as usize] |= pages.mask;
            pin.missing.push_back((pages, claim));
        }
        self.pins.insert(id, pin);
        id
    }

    /// Releases or cancels a pin. Call [`advance`](Self::advance) afterwards.
    pub fn unpin(&mut self, id: PinId) {
        self.pins.remove(&id);
    }

    /// Returns whether all pages of a pin have arrived.
    #[must_use]
    pub fn is_pinned(&self, id: PinId) -> bool {
        self.pins.get(&id).is_some_and(|it| it.missing.is_empty())
    }

    /// Returns whether another cache waits for the release of a pin.
    #[must_use]
    pub fn is_awaited(&self, id: PinId) -> bool {
        let invalidations = self.invalidations.iter().map(|it| &it.1);
        let others = self.queue.iter().filter(|it| it.requester != self.id);
        (others.chain(invalidations))
            .any(|it| self.pinned(it.pages, it.claim.into(), |pin| pin == id) != 0)
    }

    /// Returns whether pages in the address `range` have been requested and not supplied.
    #[must_use]
    pub fn is_requested(&self, range: Range<u64>) -> bool {
        let numbers = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        let mut blocks = self.blocks.range(numbers);
        blocks.any(|(number, it)| it.requested & Pages::within(*number, &range).mask != 0)
    }

    /// Iterates over the pages in the address `range` that have left memory or have a copy. Pinning
    /// only these is faster, and suffices if no thread accesses the range meanwhile.
    pub fn shared(&self, range: Range<u64>) -> impl Iterator<Item = Pages> {
        let numbers = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        let all = self.blocks.range(numbers).map(move |(number, it)| {
            let pages = Pages::within(*number, &range);
            pages.with(pages.mask & !it.permitted(Access::Write))
        });
        all.filter(|it| it.mask != 0)
    }

    /// Returns the mask of those `pages` to which a pin that passes `filter` denies others
    /// `access`.
    pub(super) fn pinned(
        &self,
        pages: Pages,
        access: Access,
        filter: impl Fn(PinId) -> bool,
    ) -> u64 {
        let (block, mut denied) = (&self.blocks[&pages.block], 0);
        for (id, pin) in &self.pins {
            if let Some(&[read, write]) = pin.masks.get(&pages.block).filter(|_| filter(*id)) {
                denied |= write & block.permitted(Access::Write);
                denied |= [0, read & !write & block.valid][access as usize];
            }
            if !pin.missing.is_empty() {
                break;
            }
        }
        match denied != 0 && mutant::triggers(Mutant::IgnorePin) {
            true => 0,
            false => denied & pages.mask,
        }
    }

    pub(super) fn advance_pins(&mut self) {
        while let Some((&id, pin)) = self.pins.iter_mut().find(|it| !it.1.missing.is_empty()) {
            let (mut missing, mut index) = (std::mem::take(&mut pin.missing), 0);
            while let Some(&(pages, claim)) = missing.get(index).filter(|_| index < WINDOW) {
                let block = self.block(pages);
                let lacking = pages.mask & !block.permitted(claim.into());
                let unrequested = pages.with(lacking & !block.requested);
                self.request(unrequested, claim, 0);
                match lacking {
                    0 => _ = missing.remove(index),
                    _ => index += 1,
                }
            }
            self.pins.entry(id).and_modify(|it| it.missing = missing);
            if index > 0 {
                return;
            }
        }
    }
}
