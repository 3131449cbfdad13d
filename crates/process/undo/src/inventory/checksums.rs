//! Checksums of a file's contents, which are updated block by block.
//!
//! The program's *own* bytes are those that it has written. Each block has one checksum for them,
//! and one for the rest, which other processes may write.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use serde::{Deserialize, Serialize};

use crate::RangeSet;

const BLOCK_BYTES: u64 = 256 << 10;
/// A file with more blocks is sampled at regular intervals.
const BLOCKS_MAX: u64 = 1 << 16;
/// A file in which the program has written more separate ranges counts as its own entirely.
const RANGES_MAX: usize = 4096;

/// The result of a comparison, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Likeness {
    Equal,
    /// No difference was found, but some blocks have no checksum.
    SamplesEqual,
    /// Only the parts that the program has written are unchanged.
    OwnPartsEqual,
    Different,
}

/// The bytes that calls of the `write` family have covered.
#[derive(Debug, Default)]
pub(super) struct Written {
    pub(super) bytes: RangeSet,
    pub(super) is_log: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Checksums {
    /// Whether the program appends to the file. The bytes that follow its own are then ignored,
    /// because the rollback of another job may remove them.
    pub(super) is_log: bool,
    /// The bytes that the program has written. Other processes may write to the rest.
    pub(super) own: RangeSet,
    /// For each block, the checksums of the `own` bytes and of the rest.
    blocks: BTreeMap<u64, [u32; 2]>,
}

impl Checksums {
    /// Drops the checksums that cover `bytes`.
    pub(super) fn invalidate(&mut self, bytes: &RangeSet) {
        let is_valid = |index| !bytes.overlaps(block(index, u64::MAX));
        self.blocks.retain(|index, _| is_valid(*index));
    }

    /// Returns the size below which a file of `size` bytes must not shrink.
    pub(super) fn required_size(&self, size: u64) -> u64 {
        match self.own.within(0..size).last() {
            Some(last_append) if self.is_log => last_append.end,
            _ => size,
        }
    }

    /// Returns whether all bytes that the program has written below `size` have a checksum.
    pub(super) fn covers_own(&self, size: u64) -> bool {
        let covered = self.blocks.keys().map(|it| block(*it, size)).collect();
        let uncovered = self.own.difference(&covered);
        !uncovered.overlaps(0..size)
    }

    /// Adds the `written` bytes to `own`, the part of the file that the program has written.
    pub(super) fn add_own(&mut self, written: &Written) {
        self.is_log |= written.is_log;
        let mut new_own = self.own.union(&written.bytes);
        // A program that appends to a log also depends on all bytes before its appends.
        if written.is_log
            && let Some(last_append) = written.bytes.iter().last()
        {
            new_own.insert(0..last_append.end);
        }
        // To bound the size of the set, a file with too many ranges counts as written entirely.
        let has_too_many_ranges = new_own.iter().nth(RANGES_MAX).is_some();
        if has_too_many_ranges {
            new_own = (0..u64::MAX).into();
        }

        // Each block has one checksum for its `own` bytes and one for the rest. Both are outdated
        // where that division changes.
        let added = new_own.difference(&self.own);
        self.invalidate(&added);
        self.own = new_own;
    }

    /// Computes the missing block checksums of a file with `size` bytes, and subtracts the bytes
    /// read from `budget`. Stops when that is used up, and a later call continues. `open` is called
    /// only if there is something to read.
    pub(super) fn update(
        &mut self,
        open: impl FnOnce() -> io::Result<File>,
        size: u64,
        budget: &mut u64,
    ) -> io::Result<()> {
        let stride = sampling_stride(size);
        // The stride grows with the file, so some earlier samples may no longer be needed.
        self.blocks.retain(|index, _| index % stride == 0);
        let missing = self.missing_blocks(size, stride);
        // A large file gets one checksum even without budget, so that its replacement is noticed.
        let needs_sample = size > BLOCK_BYTES && self.blocks.is_empty();
        let may_read = *budget > 0 || needs_sample;
        if missing.is_empty() || !may_read {
            return Ok(());
        }
        let file = open()?;
        for index in missing {
            let range = block(index, size);
            let mut bytes = vec![0; (range.end - range.start) as usize];
            file.read_exact_at(&mut bytes, range.start)?;
            self.blocks
                .insert(index, self.checksum_own_and_rest(range, &bytes));
            *budget = budget.saturating_sub(bytes.len() as u64);
            if *budget == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Returns the indices that still need a checksum, among every `stride`-th block of a file with
    /// `size` bytes.
    fn missing_blocks(&self, size: u64, stride: u64) -> Vec<u64> {
        let block_count = size.div_ceil(BLOCK_BYTES);
        let mut missing: Vec<_> = (0..block_count).step_by(stride as usize).collect();
        missing.retain(|index| !self.blocks.contains_key(index));
        // In bit-reversed order, the blocks are spread evenly even if the caller stops early.
        missing.sort_unstable_by_key(|index| index.reverse_bits());
        missing
    }

    /// Compares a file's present contents, which `read` returns by range, with these checksums from
    /// when it had `size` bytes. Each block has one checksum for the bytes that the program has
    /// written (`own`), and one for the `rest`, which other processes may write.
    ///
    /// Blocks without checksums are not read. If there are any, a match is only `SamplesEqual`.
    pub(super) fn compare<E>(
        &self,
        size: u64,
        mut read: impl FnMut(Range<u64>) -> Result<Vec<u8>, E>,
    ) -> Result<Likeness, E> {
        let is_complete = self.blocks.len() as u64 == size.div_ceil(BLOCK_BYTES);
        let mut likeness = if is_complete {
            Likeness::Equal
        } else {
            Likeness::SamplesEqual
        };
        for (&index, &saved) in &self.blocks {
            let range = block(index, size);
            let current = self.checksum_own_and_rest(range.clone(), &read(range)?);
            likeness = likeness.max(self.compare_block(saved, current));
            if likeness == Likeness::Different {
                break;
            }
        }
        Ok(likeness)
    }

    /// Compares the `saved` checksums of a block with the `current` ones.
    fn compare_block(&self, saved: [u32; 2], current: [u32; 2]) -> Likeness {
        let [saved_own, saved_rest] = saved;
        let [own, rest] = current;
        if own != saved_own {
            Likeness::Different
        } else if rest == saved_rest {
            Likeness::Equal
        } else if self.own.is_empty() {
            // A file that the program has not written is an input, and must be equal entirely.
            Likeness::Different
        } else if self.is_log {
            // The rest is what other processes have appended after the program, and is ignored.
            Likeness::Equal
        } else {
            Likeness::OwnPartsEqual
        }
    }

    /// Returns the checksums of the program's own part of the `bytes` in `block`, and of the rest.
    fn checksum_own_and_rest(&self, block: Range<u64>, bytes: &[u8]) -> [u32; 2] {
        let own: RangeSet = self.own.within(block.clone()).collect();
        let rest = RangeSet::from(block.clone()).difference(&own);
        let index_of = |offset| (offset - block.start) as usize;
        [own, rest].map(|ranges| {
            let mut crc = crc32fast::Hasher::new();
            for range in ranges.iter() {
                crc.update(&bytes[index_of(range.start)..index_of(range.end)]);
            }
            crc.finalize()
        })
    }
}

/// Returns the distance between the blocks that get a checksum in a file of `size` bytes. It is one
/// unless the file has more than [`BLOCKS_MAX`] blocks.
fn sampling_stride(size: u64) -> u64 {
    let block_count = size.div_ceil(BLOCK_BYTES);
    block_count.div_ceil(BLOCKS_MAX).next_power_of_two()
}

/// Returns the bytes of the block with `index` in a file of `size` bytes.
fn block(index: u64, size: u64) -> Range<u64> {
    index * BLOCK_BYTES..size.min((index + 1) * BLOCK_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successive_updates_cover_what_the_program_has_written() {
        let (mut checksums, size) = (Checksums::default(), 4 * BLOCK_BYTES);
        checksums.own.insert(0..BLOCK_BYTES + 1);
        for is_covered in [false, false, true] {
            let open = || File::open("/dev/zero");
            checksums.update(open, size, &mut 1).unwrap();
            assert_eq!(checksums.covers_own(size), is_covered);
        }
    }
}
