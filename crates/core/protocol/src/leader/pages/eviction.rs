//! Page eviction with the clock algorithm (Corbató 1968). Only pages whose current version is in a
//! checkpoint on disk can be evicted.

use std::sync::Arc;

use plurix_wire::CommitNumber;

use super::discarded::is_discarded;
use super::{CHUNK_PAGES, PageTable, page_at};

/// Maximum number of entries scanned per call.
const SCAN_ENTRIES_MAX: usize = 4096;

/// The number of pages in memory, and the state of the clock algorithm.
#[derive(Debug, Clone, Default)]
pub(super) struct ResidentSet {
    pub(super) count: usize,
    /// Number of pages above which eviction starts.
    pub(super) limit: usize,
    /// Table index of the clock hand.
    pub(super) hand: usize,
}

impl PageTable {
    /// Returns the number of pages in memory.
    pub(crate) fn resident(&self) -> usize {
        self.resident_set.count
    }

    /// Returns whether the pages in memory exceed the limit.
    pub(crate) fn is_over_limit(&self) -> bool {
        self.resident_set.count > self.resident_set.limit
    }

    /// Returns whether the pages in memory, including those saved for a checkpoint, exceed 1.5
    /// times the limit.
    pub(crate) fn is_over_hard_limit(&self) -> bool {
        let ResidentSet { count, limit, .. } = self.resident_set;
        count + self.checkpoint.saved_count() > limit.saturating_add(limit / 2)
    }

    /// Evicts pages until memory use is within the limit or `SCAN_ENTRIES_MAX` entries were
    /// scanned. Pages modified after the checkpoint at commit `durable` are not evicted.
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
