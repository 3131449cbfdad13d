//! Eviction: which pages leave memory when there are too many. Those that a checkpoint on disk holds can,
//! and go by the clock algorithm (Corbató 1968).

use std::sync::Arc;

use plurix_wire::CommitNumber;

use super::discarding::is_discarded;
use super::{CHUNK_PAGES, PageTable, page_at};

/// Entries looked at in one go.
const LOOKS: usize = 4096;

/// How many pages are in memory, and which is looked at next.
#[derive(Debug, Clone, Default)]
pub(super) struct Residents {
    pub(super) count: usize,
    /// How many there should be at most.
    pub(super) most: usize,
    /// Where the clock's hand stands.
    pub(super) hand: usize,
}

impl PageTable {
    /// Pages in memory.
    pub(crate) fn resident(&self) -> usize {
        self.residents.count
    }

    /// Whether more pages are in memory than there should be.
    pub(crate) fn is_crowded(&self) -> bool {
        self.residents.count > self.residents.most
    }

    /// Whether there are half as many again, those that were set aside for a checkpoint included.
    pub(crate) fn is_overcrowded(&self) -> bool {
        let Residents { count, most, .. } = self.residents;
        count + self.freezing.saved() > most.saturating_add(most / 2)
    }

    /// Drops pages from memory until no more are there than there should be, or a share of them was
    /// looked at. Those that changed since the checkpoint cut at `durable` stay.
    pub(crate) fn evict(&mut self, durable: CommitNumber) {
        let places = self.chunks.len() * CHUNK_PAGES;
        for _ in 0..LOOKS.min(2 * places) {
            if !self.is_crowded() {
                return;
            }
            let hand = (self.residents.hand + 1) % places;
            let Some(chunk) = &mut self.chunks[hand / CHUNK_PAGES] else {
                self.residents.hand = hand.next_multiple_of(CHUNK_PAGES) % places;
                continue;
            };
            self.residents.hand = hand;
            let entry = &mut chunk[hand % CHUNK_PAGES];
            let is_used = std::mem::take(&mut *entry.image.is_used);
            let bytes = entry.image.bytes.as_ref();
            let is_alone =
                bytes.is_some_and(|bytes| Arc::strong_count(bytes) == 1 || is_discarded(bytes));
            let is_stored = entry.last_write.number <= durable;
            if is_alone && !is_used && is_stored && !self.loading.contains(page_at(hand)) {
                entry.image.bytes = None;
                self.residents.count -= 1;
            }
        }
    }
}
