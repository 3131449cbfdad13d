//! Allocator workload: any worker allocates or frees the block in a random slot. Each block has a
//! unique fill pattern, which reveals overlapping blocks and use after free.

use plurix::{Ptr, Result, Station};

use super::Workload;
use super::registers::element;
use crate::history::TransactionKind;
use crate::recorder::Recorder;
use crate::tables::SLOTS;

/// Number of leading words of a block that the history records. The rest is only compared with the
/// fill pattern.
const RECORDED_WORDS: usize = 6;

impl Workload {
    /// Frees the block in a random slot, or allocates one if the slot is empty.
    pub(super) fn churn(&mut self, station: &mut Station) -> Result<()> {
        let slot = element(self.tables.slots, self.random.below(SLOTS as u64) as usize);
        let words = match self.random.within(0..20) {
            0 => self.random.within(512..3000),
            1..4 => self.random.within(40..400),
            _ => self.random.within(1..24),
        };
        let tag = self.unique_value();
        self.run(station, TransactionKind::Churn, |tx| {
            let block = tx.get_plain(slot)?;
            if block.is_null() {
                let block = fill(tx, words as usize, tag)?;
                tx.set_plain(slot, block)
            } else {
                check(tx, block)?;
                tx.tx.free(block)?;
                tx.set_plain(slot, Ptr::null())
            }
        })
    }
}

fn fill(tx: &mut Recorder<'_, '_>, words: usize, tag: u64) -> Result<Ptr<[u64]>> {
    let values: Vec<u64> = (0..words as u64).map(|index| pattern(tag, index)).collect();
    let block = tx.tx.alloc_slice_from(&values)?;
    for (index, value) in values.iter().enumerate().take(RECORDED_WORDS) {
        tx.set(element(block, index), *value)?;
    }
    Ok(block)
}

fn check(tx: &Recorder<'_, '_>, block: Ptr<[u64]>) -> Result<()> {
    for index in 0..block.len().min(RECORDED_WORDS) {
        tx.get(element(block, index))?;
    }
    if !is_intact(tx.tx.get(block)?) {
        tx.report_corruption(format!("{block:?} has a corrupt fill pattern"));
    }
    Ok(())
}

/// Returns whether a block still contains its fill pattern.
pub(crate) fn is_intact(words: &[u64]) -> bool {
    let tag = words.first().copied().unwrap_or_default();
    (0..).zip(words).all(|(at, word)| *word == pattern(tag, at))
}

/// Returns word `index` of the fill pattern for `tag`. Word 0 is the tag itself.
fn pattern(tag: u64, index: u64) -> u64 {
    tag ^ index.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
