//! Follower reads. The leader may redirect a fetch to a follower, in which case the station defers
//! the update stream until the redirected pages arrive.
//!
//! ```text
//!   batch with page 7 `OnFollower` ──► deferred ──► follower sends page 7 ──► processed as usual
//!   later batches ───────────────────► deferred ─┐
//!                                                page missing, invalid or late: it is removed
//!                                                from the batch and refetched from the leader
//! ```
//!
//! **Invariant**: batches are processed in stream order, and a processed batch contains no
//! `OnFollower` placeholder.

use std::collections::VecDeque;

use plurix_wire::PageNumber;
use plurix_wire::message::{
    Batch, FollowerPage, FollowerPages, PageContent, PageRange, Request, StreamItem, ToLeader,
};
use rustc_hash::FxHashMap;

use super::session::StreamError;
use super::{State, Station};

/// Number of fetched pages from which a connection to a follower is worthwhile.
const FOLLOWER_READ_PAGES_MIN: u64 = 256;

/// Deferred batches and the follower reads that they wait for.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct FollowerReads {
    deferred: VecDeque<Batch>,
    /// Redirected pages that have not been requested from the follower yet.
    unrequested: Vec<PageNumber>,
    /// The pages of each outstanding follower read, oldest first.
    requested: VecDeque<Vec<PageRange>>,
    /// Whether a connection to a follower is available.
    pub(super) has_follower: bool,
    /// Total number of pages fetched.
    pub(super) pages_fetched: u64,
}

impl Station {
    /// Returns whether the driver should connect to a follower for follower reads.
    #[must_use]
    pub fn wants_follower(&self) -> bool {
        !self.follower_reads.has_follower
            && self.follower_reads.pages_fetched >= FOLLOWER_READ_PAGES_MIN
    }

    /// Enables follower reads after the driver has connected to a follower.
    pub fn on_follower_connected(&mut self) {
        self.follower_reads.has_follower = true;
    }

    /// Returns the next request to send to the follower.
    pub fn poll_follower_read(&mut self) -> Option<ToLeader> {
        let mut unrequested = std::mem::take(&mut self.follower_reads.unrequested);
        if unrequested.is_empty() {
            return None;
        }
        unrequested.sort_unstable();
        unrequested.dedup();
        let ranges = PageRange::coalesce(unrequested);
        self.follower_reads.requested.push_back(ranges.clone());
        Some(ToLeader::FollowerRead(ranges))
    }

    /// Returns whether a follower read is outstanding.
    #[must_use]
    pub fn has_pending_follower_read(&self) -> bool {
        !self.follower_reads.requested.is_empty()
    }

    /// Handles the follower's response to the oldest outstanding read, and processes the batches
    /// that were waiting for it.
    ///
    /// # Errors
    /// The same as for [`handle`](Self::handle).
    pub fn handle_follower_pages(&mut self, response: FollowerPages) -> Result<(), StreamError> {
        let Some(requested) = self.follower_reads.requested.pop_front() else {
            return Ok(());
        };
        self.fill_deferred(&requested, response)
    }

    /// Disables follower reads, and refetches the outstanding pages from the leader.
    ///
    /// # Errors
    /// The same as for [`handle_follower_pages`](Self::handle_follower_pages).
    pub fn on_follower_disconnected(&mut self) -> Result<(), StreamError> {
        let held_back = &mut self.follower_reads;
        held_back.has_follower = false;
        let mut requested: Vec<PageRange> = held_back.requested.drain(..).flatten().collect();
        requested.extend(held_back.unrequested.drain(..).map(PageRange::from));
        self.fill_deferred(&requested, FollowerPages::default())
    }

    /// Inserts the `requested` pages into the deferred batches. Pages that are missing or invalid
    /// in `response` are refetched from the leader.
    fn fill_deferred(
        &mut self,
        requested: &[PageRange],
        mut response: FollowerPages,
    ) -> Result<(), StreamError> {
        let Some(session) = &self.session else {
            return Ok(());
        };
        let term_and_generation = (session.term, session.generation);
        let pages = std::mem::take(&mut response.pages).into_iter();
        let mut found: FxHashMap<PageNumber, FollowerPage> =
            pages.map(|candidate| (candidate.page, candidate)).collect();
        let requested = requested.iter().copied().flat_map(PageRange::pages);
        let requested: rustc_hash::FxHashSet<PageNumber> = requested.collect();
        let mut refetch = Vec::new();
        for batch in &mut self.follower_reads.deferred {
            batch.items.retain_mut(|item| {
                let StreamItem::Page(page) = item else {
                    return true;
                };
                if let PageContent::OnFollower(since) = page.content
                    && requested.contains(&page.page)
                {
                    let is_usable = |copy: &FollowerPage| {
                        !matches!(copy.content, PageContent::OnFollower(_))
                            && response.is_valid(copy, term_and_generation, (since, page.base))
                    };
                    let Some(copy) = found.remove(&page.page).filter(is_usable) else {
                        refetch.push(page.page);
                        return false;
                    };
                    page.content = copy.content;
                }
                true
            });
        }
        refetch.sort_unstable();
        for range in PageRange::coalesce(refetch) {
            self.request(Request::Fetch {
                range,
                snapshot: self.cache.snapshot(),
                allow_follower_read: false,
            });
        }
        self.process_deferred()
    }

    /// Processes `batch`, or defers it if it or an earlier batch is waiting for a follower read.
    pub(super) fn handle_batch(&mut self, batch: Batch) -> Result<(), StreamError> {
        let reads = &mut self.follower_reads;
        let before = reads.unrequested.len();
        let redirected = batch.items.iter().filter_map(redirected_page);
        reads.unrequested.extend(redirected);
        let has_redirects = reads.unrequested.len() > before;
        if !has_redirects && reads.deferred.is_empty() {
            return self.process_batch(batch);
        }
        if has_redirects && !reads.has_follower {
            return Err(StreamError::Violation("unsolicited redirect to a follower"));
        }
        reads.deferred.push_back(batch);
        Ok(())
    }

    fn process_deferred(&mut self) -> Result<(), StreamError> {
        while let Some(batch) = self.follower_reads.deferred.pop_front() {
            if batch.items.iter().any(|it| redirected_page(it).is_some()) {
                self.follower_reads.deferred.push_front(batch);
                break;
            }
            if matches!(self.state, State::Active) {
                self.process_batch(batch)?;
            }
        }
        Ok(())
    }

    /// Discards the deferred batches after the connection to the leader is lost.
    pub(super) fn discard_deferred(&mut self) {
        self.follower_reads.deferred.clear();
        self.follower_reads.unrequested.clear();
    }
}

/// Returns the page that `item` redirects to a follower, if it is such a redirect.
fn redirected_page(item: &StreamItem) -> Option<PageNumber> {
    match item {
        StreamItem::Page(it) if matches!(it.content, PageContent::OnFollower(_)) => Some(it.page),
        _ => None,
    }
}
