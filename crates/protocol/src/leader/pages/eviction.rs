//! Eviction: which pages leave memory when there are too many. Those that a checkpoint on disk holds can,
//! and go by the clock algorithm (Corbató 1968).

use std::sync::Arc;

use plurix_wire::CommitNumber;

use super::discarding::is_discarded;
use super::{CHUNK_PAGES, PageTable, page_at};

/// Entries looked at in one go.
const SCAN_ENTRIES_MAX: usize = 4096;

/// How many pages are in memory, and which is looked at next.
#[derive(Debug, Clone, Default)]
pub(super) struct ResidentSet {
    pub(super) count: usize,
    /// How many there should be at most.
    pub(super) limit: usize,
    /// Where the clock's hand stands.
    pub(super) hand: usize,
}

impl PageTable {
    /// Pages in memory.
    pub(crate) fn resident(&self) -> usize {
        self.resident_set.count
    }

    /// Whether more pages are in memory than there should be.
    pub(crate) fn is_over_limit(&self) -> bool {
        self.resident_set.count > self.resident_set.limit
    }

    /// Whether there are half as many again, those that were set aside for a checkpoint included.
    pub(crate) fn is_over_hard_limit(&self) -> bool {
        let ResidentSet { count, limit, .. } = self.resident_set;
        count + self.checkpoint.saved_count() > limit.saturating_add(limit / 2)
    }

    /// Drops pages from memory until no more are there than there should be, or a share of them was
    /// looked at. Those that changed since the checkpoint cut at `durable` stay.
    pub(crate) fn evict(&mut self, durable: CommitNumber) {
        let entries = self.chunks.len() * CHUNK_PAGES;
        for _ in 0..SCAN_ENTRIES_MAX.min(2 * entries) {
            if !self.is_over_limit() {
                return;
            }
            let hand = (self.resident_set.hand + 1) % entries;
            let Some(chunk) = &mut self.chunks[hand / CHUNK_PAGES] else {
                self.resident_set.hand = hand.next_multiple_of(CHUNK_PAGES) % entries;
                continue;
            };
            self.resident_set.hand = hand;
            let entry = &mut chunk[hand % CHUNK_PAGES];
            let is_used = std::mem::take(&mut *entry.frame.is_referenced);
            let bytes = entry.frame.bytes.as_ref();
            let is_unpinned =
                bytes.is_some_and(|bytes| Arc::strong_count(bytes) == 1 || is_discarded(bytes));
            let is_stored = entry.last_write.number <= durable;
            if is_unpinned && !is_used && is_stored && !self.loading.contains(page_at(hand)) {
                entry.frame.bytes = None;
                self.resident_set.count -= 1;
            }
        }
    }
}
