//! Deferred redo: buffers logged writes to pages that are not in memory.
//!
//! WAL replay only appends to an arena, so it waits neither for page reads nor for free memory. A
//! page's buffered writes are applied together when the page is used or written out. If a page has
//! too many writes or the arena is full, the caller must bring the page up to date instead of
//! buffering more.
//!
//! ```text
//!   chain.newest ──▶ previous | offset | length | bytes ──previous──▶ … ──previous──▶ 0
//!                    u32        u16      u16
//! ```
//!
//! This is on-demand single-page redo with per-page log chains (Graefe, Guy and Sauer, "Instant
//! recovery with write-ahead logging", 2014).

use crate::encoding::{u16_at, u32_at};
use crate::{PageBytes, Section};

/// Maximum number of buffered writes per page, which bounds the latency of redo.
const WRITES_MAX: u16 = 1024;
const HEADER_BYTES: usize = 8;

/// The linked list of one page's pending writes in a [`RedoBuffer`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct RedoChain {
    /// Arena offset of the latest write plus one, or zero if the chain is empty.
    newest: u32,
    writes: u16,
}

impl RedoChain {
    /// Returns `true` if the page has no pending writes.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.newest == 0
    }
}

/// An arena that stores the pending writes of all pages.
#[derive(Debug, Clone, Hash)]
pub struct RedoBuffer {
    arena: Vec<u8>,
    bytes_max: usize,
    /// Number of non-empty chains.
    chains: u64,
}

impl RedoBuffer {
    /// Creates a buffer that holds at most `bytes_max` bytes, including headers.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self {
            arena: Vec::new(),
            bytes_max: bytes_max.min(u32::MAX as usize - 1),
            chains: 0,
        }
    }

    /// Appends the writes of `section` to `chain`. Returns `false` if a limit would be exceeded, in
    /// which case the caller must bring the page up to date now.
    pub fn push(&mut self, chain: &mut RedoChain, section: &Section<'_>) -> bool {
        let extents = section.extents();
        let (count, bytes) = extents.fold((0, 0), |(count, bytes), extent| {
            (count + 1, bytes + HEADER_BYTES + extent.bytes.len())
        });
        let writes = usize::from(chain.writes) + count;
        if writes > usize::from(WRITES_MAX) || self.arena.len() + bytes > self.bytes_max {
            return false;
        }
        self.chains += u64::from(chain.is_empty() && count > 0);
        for extent in section.extents() {
            let at = self.arena.len();
            self.arena.extend_from_slice(&chain.newest.to_le_bytes());
            self.arena.extend_from_slice(&extent.offset.to_le_bytes());
            let length = extent.bytes.len() as u16;
            self.arena.extend_from_slice(&length.to_le_bytes());
            self.arena.extend_from_slice(extent.bytes);
            chain.newest = at as u32 + 1;
        }
        chain.writes = writes as u16;
        true
    }

    /// Applies the writes in `chain` to `page`, oldest first.
    pub fn apply(&self, chain: RedoChain, page: &mut PageBytes) {
        let mut offsets = Vec::with_capacity(usize::from(chain.writes));
        let mut next = chain.newest;
        while next > 0 {
            let at = next as usize - 1;
            offsets.push(at);
            next = u32_at(&self.arena, at);
        }
        for at in offsets.into_iter().rev() {
            let offset = usize::from(u16_at(&self.arena, at + 4));
            let length = usize::from(u16_at(&self.arena, at + 6));
            let bytes = &self.arena[at + HEADER_BYTES..][..length];
            page[offset..offset + length].copy_from_slice(bytes);
        }
    }

    /// Clears `chain` after its page has been brought up to date. Releasing the last chain frees
    /// the arena.
    pub fn release(&mut self, chain: &mut RedoChain) {
        if std::mem::take(chain).is_empty() {
            return;
        }
        self.chains -= 1;
        if self.chains == 0 {
            self.arena = Vec::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{PAGE_BYTES, PageNumber, WriteSet};

    fn write(offset: usize, bytes: &[u8]) -> WriteSet {
        WriteSet::single(PageNumber(0), offset, bytes)
    }

    #[test]
    fn chain_length_is_bounded() {
        let mut redo = RedoBuffer::new(usize::MAX);
        let mut chain = RedoChain::default();
        let writes = write(100, b"7");
        let section = writes.sections().next().expect("one page was written");
        let accepted = (0..2 * WRITES_MAX).filter(|_| redo.push(&mut chain, &section));
        assert_eq!(accepted.count(), usize::from(WRITES_MAX));
    }

    proptest! {
        #[test]
        fn deferred_redo_matches_immediate_writes(
            writes in prop::collection::vec(
                (0..3_usize, 0..PAGE_BYTES - 40, prop::collection::vec(any::<u8>(), 1..40)),
                0..60,
            ),
            capacity in prop_oneof![0..2000_usize, Just(1 << 20)],
        ) {
            let mut redo = RedoBuffer::new(capacity);
            let mut chains = [RedoChain::default(); 3];
            let (mut pages, mut model) = ([[0; PAGE_BYTES]; 3], [[0; PAGE_BYTES]; 3]);
            for (page, offset, bytes) in writes {
                model[page][offset..offset + bytes.len()].copy_from_slice(&bytes);
                let writes = write(offset, &bytes);
                let section = writes.sections().next().expect("one page was written");
                if !redo.push(&mut chains[page], &section) {
                    redo.apply(chains[page], &mut pages[page]);
                    redo.release(&mut chains[page]);
                    pages[page][offset..offset + bytes.len()].copy_from_slice(&bytes);
                }
            }
            for (chain, page) in chains.iter_mut().zip(&mut pages) {
                redo.apply(*chain, page);
                redo.release(chain);
            }
            prop_assert!(pages == model);
            prop_assert!(redo.arena.is_empty());
        }
    }
}
