//! Uploads one process's pages from several threads.
//!
//! A store writes each shard with one thread, so a large checkpoint is divided into several shards.
//! Each has its own connections, in a *helper* of the [`CheckpointStore`].
//!
//! **Invariant**: the shard of a page depends only on its number, so no page is in two shards.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use plurix_wire::message::peer::{Pages, SERVED_PAGES_MAX};

use super::store::{CheckpointStore, Extent, to_pages};
use crate::error::Result;

/// Number of consecutive pages that go to the same shard.
const STRIPE_PAGES: u32 = 2 * SERVED_PAGES_MAX;

/// Adds pages to the checkpoint in progress. All methods may be called concurrently.
pub struct PageSender<'a> {
    /// The store itself, followed by its helpers.
    shards: Vec<Mutex<&'a mut CheckpointStore>>,
    /// Number of sent pages that the store's status does not show yet.
    unreported: AtomicU64,
}

impl CheckpointStore {
    /// Lets `upload` add pages to the checkpoint, from up to [`threads`](PageSender::threads)
    /// threads.
    pub fn with_sender<T>(&mut self, upload: impl FnOnce(&PageSender<'_>) -> T) -> T {
        let mut helpers = std::mem::take(&mut self.helpers);
        let stores = std::iter::once(&mut *self).chain(&mut helpers);
        let sender = PageSender {
            shards: stores.map(Mutex::new).collect(),
            unreported: AtomicU64::new(0),
        };
        let result = upload(&sender);
        let unreported = sender.unreported.into_inner();
        // A checkpoint that has ended meanwhile needs no helpers.
        if self.is_uploading() {
            self.helpers = helpers;
        }
        self.add_uploaded(unreported);
        result
    }

    /// Like [`PageSender::send`].
    pub fn send(&mut self, extents: Vec<Extent>) -> Result<bool> {
        self.with_sender(|sender| sender.send(extents))
    }
}

impl PageSender<'_> {
    /// Returns the number of threads that can send without waiting for each other.
    #[must_use]
    pub fn threads(&self) -> usize {
        self.shards.len()
    }

    /// Adds pages to the checkpoint, replacing any earlier version. Returns `false` if the
    /// checkpoint has been abandoned.
    pub fn send(&self, extents: Vec<Extent>) -> Result<bool> {
        let batches = divide(extents, self.shards.len());
        for (index, (shard, batch)) in self.shards.iter().zip(batches).enumerate() {
            let count = batch.iter().map(|it| u64::from(it.range.count)).sum();
            // The connections need their heartbeats while they get no pages.
            let store = match batch.is_empty() {
                true => shard.try_lock().ok(),
                false => Some(shard.lock().unwrap_or_else(PoisonError::into_inner)),
            };
            let Some(mut store) = store else { continue };
            if !store.send_to_own_shard(batch)? {
                return Ok(false);
            }
            self.unreported.fetch_add(count, Ordering::Relaxed);
            if index == 0 {
                store.add_uploaded(self.unreported.swap(0, Ordering::Relaxed));
            }
        }
        Ok(true)
    }
}

/// Returns the messages for each of this many `shards`.
fn divide(extents: Vec<Extent>, shards: usize) -> Vec<Vec<Pages>> {
    let mut batches = vec![Vec::new(); shards];
    for (numbers, bytes) in extents {
        let range = to_pages(&numbers);
        let pages = Pages { range, bytes };
        let mut first = numbers.start;
        while first < numbers.end {
            let stripe = first / STRIPE_PAGES;
            let end = numbers.end.min((stripe + 1).saturating_mul(STRIPE_PAGES));
            let messages = to_pages(&(first..end)).chunks(SERVED_PAGES_MAX);
            batches[stripe as usize % shards].extend(messages.map(|it| pages.slice(it)));
            first = end;
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_goes_to_the_same_shard_in_any_extent() {
        let shard_of = |extent: std::ops::Range<u32>, page| {
            let batches = divide(vec![(extent.clone(), Default::default())], 3);
            let pages = batches.iter().flatten().flat_map(|it| it.range.pages());
            let mut numbers = Vec::from_iter(pages.map(|it| it.0));
            numbers.sort_unstable();
            assert!(numbers.into_iter().eq(extent));
            let has_page = |it: &Pages| it.range.contains(plurix_wire::PageNumber(page));
            batches.iter().position(|it| it.iter().any(has_page))
        };
        for (page, expected) in [(511, 0), (512, 1), (1535, 2), (1536, 0)] {
            assert_eq!(shard_of(page..page + 1, page), Some(expected));
            assert_eq!(shard_of(7..2000, page), Some(expected));
        }
    }
}
