//! Sets of pages and their contents.
//!
//! A *block* is 64 consecutive pages, and a `u64` *mask* has one bit for each of them, with the
//! lowest page in the lowest bit.

mod dictionary;

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use dictionary::Dictionary;
use dictionary::packed_bytes;

/// Size of a page, the unit of coherence, in bytes.
pub const PAGE_BYTES: u64 = 4096;
/// Size of a block in bytes. A message refers to pages of one block.
pub const BLOCK_BYTES: u64 = 64 * PAGE_BYTES;

static ZEROS: [u8; BLOCK_BYTES as usize] = [0; _];

/// A set of pages within one block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pages {
    /// The address of the block, divided by [`BLOCK_BYTES`].
    pub block: u64,
    /// One bit per page, starting at the least significant bit.
    pub mask: u64,
}

impl Pages {
    /// Returns the page that contains `address`.
    #[must_use]
    pub fn at(address: u64) -> Self {
        Self {
            block: address / BLOCK_BYTES,
            mask: 1 << (address % BLOCK_BYTES / PAGE_BYTES),
        }
    }

    /// Returns the pages of the 64-page block number `block` that overlap the address `range`. The
    /// set is empty if the range lies outside the block.
    #[must_use]
    pub fn within(block: u64, range: &Range<u64>) -> Self {
        if range.is_empty() {
            return Self { block, mask: 0 };
        }

        // Converts an address to an offset in the block, clamped to the block's bounds.
        let offset = |address: u64| address.saturating_sub(block * BLOCK_BYTES).min(BLOCK_BYTES);
        let first_page = offset(range.start) / PAGE_BYTES;
        let end_page = offset(range.end).div_ceil(PAGE_BYTES);

        // The mask of the pages with a lower index. For index zero, the shift by 64 yields zero.
        let mask_below = |page: u64| u64::MAX.unbounded_shr(u64::BITS - page as u32);
        let mask = mask_below(end_page) & !mask_below(first_page);
        Self { block, mask }
    }

    /// Iterates over the pages that overlap the address `range`, block by block.
    pub fn covering(range: Range<u64>) -> impl Iterator<Item = Self> {
        let blocks = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        let pages = blocks.map(move |block| Self::within(block, &range));
        pages.filter(|it| it.mask != 0)
    }

    /// Returns other pages of the same block.
    #[must_use]
    pub fn with(self, mask: u64) -> Self {
        Self { mask, ..self }
    }

    /// Returns the address of the first page. The set must not be empty.
    #[must_use]
    pub fn start(self) -> u64 {
        self.block * BLOCK_BYTES + u64::from(self.mask.trailing_zeros()) * PAGE_BYTES
    }

    /// Returns the mask of the pages that are also in `other`.
    #[must_use]
    pub fn overlap(self, other: Self) -> u64 {
        if self.block == other.block {
            self.mask & other.mask
        } else {
            0
        }
    }

    /// Returns the total size of the pages in bytes.
    #[must_use]
    pub fn bytes(self) -> usize {
        self.mask.count_ones() as usize * PAGE_BYTES as usize
    }

    /// Iterates over the address ranges of the maximal runs of consecutive pages in this set, in
    /// ascending order.
    pub fn ranges(self) -> impl Iterator<Item = Range<u64>> {
        let base = self.block * BLOCK_BYTES;
        let address = move |index: u32| base + u64::from(index) * PAGE_BYTES;
        runs_of_ones(self.mask).map(move |run| address(run.start)..address(run.end))
    }

    /// Iterates over the addresses of the pages, in ascending order.
    pub fn addresses(self) -> impl Iterator<Item = u64> {
        self.ranges().flat_map(|it| it.step_by(PAGE_BYTES as usize))
    }
}

/// Iterates over the index ranges of the maximal runs of set bits in `mask`, lowest first.
fn runs_of_ones(mask: u64) -> impl Iterator<Item = Range<u32>> {
    let mut remaining = mask;
    std::iter::from_fn(move || {
        if remaining == 0 {
            return None;
        }
        let first = remaining.trailing_zeros();
        let end = first + (remaining >> first).trailing_ones();
        remaining &= u64::MAX.unbounded_shl(end);
        Some(first..end)
    })
}

/// The contents of a set of pages. Pages that are zero take no space.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// The pages.
    pub pages: Pages,
    /// The mask of the pages that are zero, which `bytes` omits.
    zero: u64,
    /// Empty unless the value is [packed](Dictionary::pack). Then each stored page has the mask of its
    /// cache lines that are stored.
    lines: Vec<u64>,
    #[serde(skip)]
    bytes: Bytes,
}

impl Contents {
    /// Creates the contents of `pages` from their concatenated `bytes`, in ascending order. Pages
    /// that are all zero are only noted in a mask, so that they take no space in a message.
    ///
    /// # Panics
    /// If the length of `bytes` differs from [`Pages::bytes`].
    #[must_use]
    pub fn new(pages: Pages, mut bytes: Vec<u8>) -> Self {
        const PAGE: usize = PAGE_BYTES as usize;
        assert_eq!(bytes.len(), pages.bytes());

        // Compact in place: the pages that are not zero move to the front, up to offset `end`.
        let mut zero = 0;
        let mut end = 0;
        for (start, address) in (0..).step_by(PAGE).zip(pages.addresses()) {
            if bytes[start..start + PAGE] == ZEROS[..PAGE] {
                zero |= Pages::at(address).mask;
                continue;
            }
            if start != end {
                bytes.copy_within(start..start + PAGE, end);
            }
            end += PAGE;
        }
        bytes.truncate(end);
        Self {
            pages,
            zero,
            lines: Vec::new(),
            bytes: bytes.into(),
        }
    }

    /// Like [`new`](Self::new), but `bytes` omits the pages in the mask `zero`.
    #[must_use]
    pub fn with_zeros(pages: Pages, zero: u64, bytes: Vec<u8>) -> Self {
        let rest = Self::new(pages.with(pages.mask & !zero), bytes);
        let zero = rest.zero | pages.mask & zero;
        Self {
            pages,
            zero,
            ..rest
        }
    }

    /// Iterates over address ranges with their bytes, in no particular order.
    pub fn runs(&self) -> impl Iterator<Item = (Range<u64>, &[u8])> {
        self.runs_within(!0)
    }

    /// Iterates over the runs of consecutive pages among those in `mask`, as address ranges with
    /// their bytes. The runs of all-zero pages, which are not stored, come after the others.
    pub fn runs_within(&self, mask: u64) -> impl Iterator<Item = (Range<u64>, &[u8])> {
        let length = |range: &Range<u64>| (range.end - range.start) as usize;
        let stored = self.stored();
        let stored_runs = stored.with(stored.mask & mask).ranges().map(move |range| {
            let bytes = &self.bytes[self.offset_of(range.start)..][..length(&range)];
            (range, bytes)
        });
        let zero = self.pages.with(self.pages.mask & self.zero & mask);
        let zero_runs = zero
            .ranges()
            .map(move |range| (range.clone(), &ZEROS[..length(&range)]));
        stored_runs.chain(zero_runs)
    }

    /// Iterates over the runs of consecutive pages, as address ranges with their bytes. Unlike
    /// [`runs`](Self::runs), it yields reference-counted bytes, which can outlive `self` without a
    /// copy.
    pub fn shared_runs(&self) -> impl Iterator<Item = (Range<u64>, Bytes)> {
        self.runs().map(|(range, bytes)| {
            // All-zero pages are not in the buffer, and a run has either only such pages or none.
            let is_zero = self.zero & Pages::at(range.start).mask != 0;
            if is_zero {
                (range, Bytes::from_static(&ZEROS[..bytes.len()]))
            } else {
                (range, self.bytes.slice_ref(bytes))
            }
        })
    }

    /// Returns the pages that are not zero.
    fn stored(&self) -> Pages {
        self.pages.with(self.pages.mask & !self.zero)
    }

    /// Returns the offset in `bytes` of the stored page at `address`. The buffer has the stored
    /// pages in ascending order, without gaps.
    fn offset_of(&self, address: u64) -> usize {
        // Subtracting one from a single bit sets all bits below it.
        let lower_pages = Pages::at(address).mask - 1;
        let stored = self.stored();
        stored.with(stored.mask & lower_pages).bytes()
    }

    /// Returns the bytes that serialization omits.
    #[must_use]
    pub fn attachment(&self) -> &[u8] {
        &self.bytes
    }

    /// Completes a deserialized value with the `bytes` of its pages, which travel separately as its
    /// [`attachment`](Self::attachment). If the sender has packed the value, the receiver must then
    /// [unpack](crate::Dictionary::unpack) it.
    ///
    /// # Errors
    /// If `bytes` has the wrong length.
    pub fn attach(&mut self, bytes: Bytes) -> Result<(), plurix_wire::Error> {
        let is_valid = if self.lines.is_empty() {
            bytes.len() == self.stored().bytes()
        } else {
            self.lines.len() == self.stored().mask.count_ones() as usize
                && bytes.len() == packed_bytes(&self.lines)
        };
        self.bytes = bytes;
        is_valid
            .then_some(())
            .ok_or(plurix_wire::Error::Invalid("length of pages"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_covered_by_whole_pages() {
        let ranges = |range| Vec::from_iter(Pages::covering(range).flat_map(Pages::ranges));
        assert_eq!(ranges(5000..5000), []);
        assert_eq!(
            ranges(4097..2 * BLOCK_BYTES + 1),
            [
                4096..BLOCK_BYTES,
                BLOCK_BYTES..2 * BLOCK_BYTES,
                2 * BLOCK_BYTES..2 * BLOCK_BYTES + 4096
            ]
        );
    }

    #[test]
    fn zero_pages_take_no_space() {
        let pages = Pages::at(0).with(0b10111);
        let contents = Contents::new(pages, [1, 0, 2, 3].map(|it| [it; 4096]).concat());
        assert_eq!(contents.attachment().len(), 3 * 4096);
        let runs = contents.runs().map(|(at, it)| (at.start / 4096, it[0]));
        assert_eq!(Vec::from_iter(runs), [(0, 1), (2, 2), (4, 3), (1, 0)]);
    }
}
