//! Predicts which read faults are followed by a write, so that one request serves both (Cox and
//! Fowler, "Adaptive cache coherency for detecting migratory shared data", ISCA 1993).

use std::collections::BTreeMap;
use std::hash::Hasher as _;

use super::Fault;
use crate::{Access, Contents, Micros, PAGE_BYTES, Pages};

/// Maximum time from a read fault to the write fault that belongs to it.
const UPGRADE_DELAY: Micros = 500;
const CREDIT_MAX: u64 = 16;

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
    /// Returns the access to request. `is_upgrade` is set if the page is readable.
    pub(super) fn on_fault(&mut self, fault: Fault, is_upgrade: bool, now: Micros) -> Access {
        let page = Pages::at(fault.address);
        let migratory = self.blocks.entry(page.block).or_default();
        let last_read = self.last_read.take();
        if fault.access == Access::Write {
            let follows = |(read, at)| read == page && now < at + UPGRADE_DELAY;
            if is_upgrade && last_read.is_some_and(follows) {
                *migratory |= page.mask;
                self.streak += 1;
                self.credit = (self.streak / 2 * 4).min(CREDIT_MAX);
            }
            return Access::Write;
        }
        if last_read.is_some() {
            self.streak = 0;
        }
        if *migratory & page.mask == 0 {
            if self.credit == 0 {
                self.last_read = Some((page, now));
                return Access::Read;
            }
            self.credit -= 1;
        }
        self.predicted.insert(page.start(), None);
        Access::Write
    }

    pub(super) fn on_install(&mut self, contents: &Contents) {
        for (range, bytes) in contents.runs() {
            for (address, checksum) in self.predicted.range_mut(range.clone()) {
                *checksum = Some(checksum_at(bytes, address - range.start));
            }
        }
    }

    /// Withdraws the predictions for pages that have not changed.
    pub(super) fn on_release(&mut self, contents: &Contents) {
        for (range, bytes) in contents.runs() {
            for (address, old) in
                Vec::from_iter(self.predicted.extract_if(range.clone(), |_, _| true))
            {
                if old == Some(checksum_at(bytes, address - range.start)) {
                    self.forget(Pages::at(address));
                }
            }
        }
    }

    pub(super) fn forget(&mut self, page: Pages) {
        (self.streak, self.credit) = (0, 0);
        *self.blocks.entry(page.block).or_default() &= !page.mask;
    }
}

fn checksum_at(bytes: &[u8], offset: u64) -> u64 {
    let mut hasher = std::hash::DefaultHasher::new();
    hasher.write(&bytes[offset as usize..][..PAGE_BYTES as usize]);
    hasher.finish()
}
