//! Turns fuzzer input into decisions for the state machine targets.
//!
//! Once the input is exhausted, every decision takes the first choice, so a shorter input gives a
//! simpler history.

use arbitrary::Unstructured;
use plurix_wire::{PAGE_BYTES, PageNumber, WriteSet, WriteSetBuilder};

/// The remaining fuzzer input.
pub(crate) struct Input<'a>(Unstructured<'a>);

impl<'a> Input<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self(Unstructured::new(bytes))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a number below `end`, which must be at least 1.
    pub(crate) fn below(&mut self, end: usize) -> usize {
        self.0.int_in_range(0..=end - 1).unwrap_or_default()
    }

    pub(crate) fn byte(&mut self) -> u8 {
        self.0.arbitrary().unwrap_or_default()
    }

    pub(crate) fn word(&mut self) -> u64 {
        self.0.arbitrary().unwrap_or_default()
    }

    /// Returns `true` for one in `odds` inputs, and never once the input is exhausted.
    pub(crate) fn rarely(&mut self, odds: u8) -> bool {
        self.byte() % odds == odds - 1
    }

    /// Usually returns `expected` or a number close to it, and sometimes an arbitrary number.
    pub(crate) fn near(&mut self, expected: u64) -> u64 {
        match self.byte() % 16 {
            0..=9 => expected,
            10 => expected.saturating_add(1),
            11 => expected.saturating_sub(1),
            12 => expected.saturating_sub(u64::from(self.byte())),
            13 => 0,
            14 => u64::MAX,
            _ => self.word(),
        }
    }

    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> Option<T> {
        (!choices.is_empty()).then(|| choices[self.below(choices.len())])
    }

    /// Returns a well-formed write set within the first `pages` pages.
    pub(crate) fn writes(&mut self, pages: u32) -> WriteSet {
        let mut builder = WriteSetBuilder::new();
        let mut page = self.below(pages as usize) as u32;
        for _ in 0..=self.below(3) {
            let mut at = self.below(PAGE_BYTES);
            for _ in 0..=self.below(2) {
                let length = [1, 8, 64, 200][self.below(4)].min(PAGE_BYTES - at);
                builder.push(PageNumber(page), at, &vec![self.byte(); length]);
                at += length + self.below(100);
                if at >= PAGE_BYTES {
                    break;
                }
            }
            page += 1 + self.below(2) as u32;
            if page >= pages {
                break;
            }
        }
        builder.finish()
    }
}
