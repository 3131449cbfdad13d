//! Predicts which read faults are followed by a write, so that one request serves both (Cox and
//! Fowler, "Adaptive cache coherency for detecting migratory shared data", ISCA 1993).

use std::collections::BTreeMap;
use std::hash::Hasher as _;

use crate::{Access, Contents, Micros, PAGE_BYTES, Pages};

/// Maximum time from a read fault to the write fault that belongs to it.
const UPGRADE_DELAY: Micros = 500;
/// Each pair of consecutive upgrades lets this many further read faults ask for write access,
/// up to a maximum.
const CREDIT_PER_PAIR: u64 = 4;
const CREDIT_MAX: u64 = 16;

/// What a fault lacks.
#[derive(Debug, Clone, Copy)]
pub(super) enum FaultKind {
    ReadMiss,
    WriteMiss,
    /// A write to a page that is readable.
    Upgrade,
}

#[derive(Debug, Default)]
pub(super) struct Migratory {
    /// By block, the pages that are migratory.
    blocks: BTreeMap<u64, u64>,
    /// The page and the time of the latest read fault.
    last_read: Option<(Pages, Micros)>,
    /// Number of consecutive read faults that were followed by a write, and of further ones for
    /// which this is assumed, whatever their page.
    streak: u64,
    credit: u64,
    /// The pages that are writable due to a prediction, by address, with their initial checksums.
    predicted: BTreeMap<u64, Option<u64>>,
}

impl Migratory {
    /// Learns from a fault on `page`, and returns the access to request for it.
    pub(super) fn on_fault(&mut self, page: Pages, kind: FaultKind, now: Micros) -> Access {
        let last_read = self.last_read.take();
        match kind {
            FaultKind::ReadMiss => {
                // No write has followed the previous read.
                if last_read.is_some() {
                    self.streak = 0;
                }
                return self.predict(page, now);
            }
            FaultKind::Upgrade => {
                if last_read.is_some_and(|(read, time)| read == page && now < time + UPGRADE_DELAY)
                {
                    *self.blocks.entry(page.block).or_default() |= page.mask;
                    self.streak += 1;
                    self.credit = (self.streak / 2 * CREDIT_PER_PAIR).min(CREDIT_MAX);
                }
            }
            FaultKind::WriteMiss => {}
        }
        Access::Write
    }

    /// Returns the access to request for a read fault. It is a write if `page` is known to be
    /// migratory, or if recent upgrades of other pages have left credit.
    fn predict(&mut self, page: Pages, now: Micros) -> Access {
        let is_migratory = self
            .blocks
            .get(&page.block)
            .is_some_and(|mask| mask & page.mask != 0);
        if !is_migratory {
            if self.credit == 0 {
                self.last_read = Some((page, now));
                return Access::Read;
            }
            self.credit -= 1;
        }
        self.predicted.insert(page.start(), None);
        Access::Write
    }

    /// Stores the checksums of the arriving pages for which a write was predicted.
    pub(super) fn on_install(&mut self, contents: &Contents) {
        for (range, bytes) in contents.runs() {
            for (address, checksum) in self.predicted.range_mut(range.clone()) {
                *checksum = Some(checksum_at(bytes, address - range.start));
            }
        }
    }

    /// Checks the pages that the node gives up, and withdraws the predictions for those that the
    /// threads have not changed.
    pub(super) fn on_release(&mut self, contents: &Contents) {
        for (range, bytes) in contents.runs() {
            let released = Vec::from_iter(self.predicted.extract_if(range.clone(), |_, _| true));
            for (address, initial_checksum) in released {
                if initial_checksum == Some(checksum_at(bytes, address - range.start)) {
                    self.forget(Pages::at(address));
                }
            }
        }
    }

    /// Stops treating `page` as migratory, and cancels the credit.
    pub(super) fn forget(&mut self, page: Pages) {
        self.streak = 0;
        self.credit = 0;
        *self.blocks.entry(page.block).or_default() &= !page.mask;
    }
}

/// Returns the checksum of the page at `offset` in `bytes`.
fn checksum_at(bytes: &[u8], offset: u64) -> u64 {
    let mut hasher = std::hash::DefaultHasher::new();
    hasher.write(&bytes[offset as usize..][..PAGE_BYTES as usize]);
    hasher.finish()
}
