//! Predicts which read faults are followed by a write, so that one request serves both (Cox and
//! Fowler, "Adaptive cache coherency for detecting migratory shared data", ISCA 1993).

use std::collections::BTreeMap;
use std::hash::Hasher as _;

use crate::{Access, Contents, Micros, PAGE_BYTES, Pages};

/// Maximum time from a read fault to the write fault that belongs to it.
const UPGRADE_DELAY: Micros = 500;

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
    migratory_by_block: BTreeMap<u64, u64>,
    /// The page and the time of the latest read fault.
    last_read: Option<(Pages, Micros)>,
    /// The pages that are writable due to a prediction, by address, with their initial checksums.
    /// A checksum is `None` until the page arrives.
    predicted_writes: BTreeMap<u64, Option<u64>>,
}

impl Migratory {
    /// Learns from a fault on `page`, and returns the access to request for it.
    ///
    /// A page is *migratory* if its read fault is soon followed by a write fault (an *upgrade*).
    /// Later read faults on it request write access immediately, which saves a round trip.
    pub(super) fn on_fault(&mut self, page: Pages, kind: FaultKind, now: Micros) -> Access {
        // A read can be upgraded only by the very next fault, so every fault consumes it.
        let last_read = self.last_read.take();
        match kind {
            FaultKind::ReadMiss => self.predict_for_read(page, now),
            FaultKind::Upgrade => {
                let follows_read = last_read
                    .is_some_and(|(read, time)| read == page && now < time + UPGRADE_DELAY);
                if follows_read {
                    *self.migratory_by_block.entry(page.block).or_default() |= page.mask;
                }
                Access::Write
            }
            FaultKind::WriteMiss => Access::Write,
        }
    }

    /// Returns the access to request for a read fault on `page`. It is a write if a write will
    /// probably follow, which saves a second round trip.
    fn predict_for_read(&mut self, page: Pages, now: Micros) -> Access {
        if self.is_migratory(page) {
            self.predicted_writes.insert(page.start(), None);
            Access::Write
        } else {
            // A write fault soon after this read will mark the page as migratory.
            self.last_read = Some((page, now));
            Access::Read
        }
    }

    fn is_migratory(&self, page: Pages) -> bool {
        self.migratory_by_block
            .get(&page.block)
            .is_some_and(|mask| mask & page.mask != 0)
    }

    /// Stores the checksums of the arriving pages for which a write was predicted.
    pub(super) fn record_checksums(&mut self, contents: &Contents) {
        for (range, bytes) in contents.runs() {
            for (address, checksum) in self.predicted_writes.range_mut(range.clone()) {
                *checksum = Some(checksum_at(bytes, address - range.start));
            }
        }
    }

    /// Verifies the write predictions for the pages in `contents`, which this node is sending to
    /// another one.
    ///
    /// A predicted page was made writable after a mere read fault. If its checksum is still that
    /// from its arrival, the threads have not written it. The page then stops being migratory.
    pub(super) fn verify_predictions(&mut self, contents: &Contents) {
        for (range, bytes) in contents.runs() {
            // Each prediction is verified only once, so remove it, whatever the result.
            let leaving =
                Vec::from_iter(self.predicted_writes.extract_if(range.clone(), |_, _| true));
            for (address, initial_checksum) in leaving {
                let is_unchanged =
                    initial_checksum == Some(checksum_at(bytes, address - range.start));
                if is_unchanged {
                    self.forget(Pages::at(address));
                }
            }
        }
    }

    /// Stops treating `page` as migratory.
    pub(super) fn forget(&mut self, page: Pages) {
        *self.migratory_by_block.entry(page.block).or_default() &= !page.mask;
    }
}

/// Returns the checksum of the page at `offset` in `bytes`.
fn checksum_at(bytes: &[u8], offset: u64) -> u64 {
    let mut hasher = std::hash::DefaultHasher::new();
    hasher.write(&bytes[offset as usize..][..PAGE_BYTES as usize]);
    hasher.finish()
}
