//! Pages that the leader leaves to another page server: the stream waits until they are here.
//!
//! ```text
//!   leader ── batch: page 7 is elsewhere ──► held back ── copies ──► page 7 is put in ──► taken, as any batch
//!          ── batch ───────────────────────► behind it ─┐
//!                                            no copy, one that does not fit, or none in time:
//!                                            page 7 is left out, and asked of the leader again
//! ```
//!
//! **Invariant**: what is taken is the stream in its order, and no page of it is elsewhere.

use std::collections::VecDeque;

use plurix_wire::message::{
    Batch, FollowerPage, FollowerPages, PageContent, PageRange, Request, StreamItem, ToLeader,
};
use plurix_wire::{PageNumber, Term};
use rustc_hash::FxHashMap;

use super::session::StreamError;
use super::{State, Station};

/// Who has asked for fewer pages does not need another page server.
const FOLLOWER_READ_PAGES_MIN: u64 = 256;

/// See the module's text.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct FollowerReads {
    deferred: VecDeque<Batch>,
    /// Pages of them that nobody was asked for,
    unrequested: Vec<PageNumber>,
    /// and those of each question that is not answered.
    requested: VecDeque<Vec<PageRange>>,
    /// Another page server can be asked.
    pub(super) has_follower: bool,
    /// How many pages were fetched in all.
    pub(super) pages_fetched: u64,
}

impl Station {
    /// Whether it would be of use to have another page server to ask for pages.
    #[must_use]
    pub fn wants_follower(&self) -> bool {
        !self.follower_reads.has_follower
            && self.follower_reads.pages_fetched >= FOLLOWER_READ_PAGES_MIN
    }

    /// From now on there is another page server that can be asked.
    pub fn on_follower_connected(&mut self) {
        self.follower_reads.has_follower = true;
    }

    /// The next question for it.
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

    /// Whether a question is not answered.
    #[must_use]
    pub fn has_pending_follower_read(&self) -> bool {
        !self.follower_reads.requested.is_empty()
    }

    /// It has answered the oldest question.
    ///
    /// # Errors
    /// As [`handle`](Self::handle): what was held back is taken now.
    pub fn handle_follower_pages(&mut self, response: FollowerPages) -> Result<(), StreamError> {
        let Some(requested) = self.follower_reads.requested.pop_front() else {
            return Ok(());
        };
        self.fill_deferred(&requested, response)
    }

    /// There is no other page server to ask any more.
    ///
    /// # Errors
    /// As [`copied`](Self::copied).
    pub fn on_follower_disconnected(&mut self) -> Result<(), StreamError> {
        let held_back = &mut self.follower_reads;
        held_back.has_follower = false;
        let mut requested: Vec<PageRange> = held_back.requested.drain(..).flatten().collect();
        requested.extend(held_back.unrequested.drain(..).map(PageRange::from));
        let empty = FollowerPages {
            term: Term(0),
            generation: Default::default(),
            through: Default::default(),
            pages: Vec::new(),
        };
        self.fill_deferred(&requested, empty)
    }

    /// Puts the `requested` pages where they belong, as far as `response` has them.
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
                let PageContent::OnFollower(since) = page.content else {
                    return true;
                };
                if !requested.contains(&page.page) {
                    return true;
                }
                let candidate = found.remove(&page.page).filter(|candidate| {
                    let has_content = !matches!(candidate.content, PageContent::OnFollower(_));
                    has_content
                        && response.is_valid(candidate, term_and_generation, (since, page.base))
                });
                match candidate {
                    Some(candidate) => {
                        page.content = candidate.content;
                        true
                    }
                    None => {
                        refetch.push(page.page);
                        false
                    }
                }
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

    /// A batch has come: it is taken at once, unless it has to wait.
    pub(super) fn handle_batch(&mut self, batch: Batch) -> Result<(), StreamError> {
        let pages = batch.items.iter().filter_map(|item| match item {
            StreamItem::Page(page) => Some(page),
            _ => None,
        });
        let on_follower = pages.filter(|page| matches!(page.content, PageContent::OnFollower(_)));
        let before = self.follower_reads.unrequested.len();
        let held_back = &mut self.follower_reads;
        held_back
            .unrequested
            .extend(on_follower.map(|page| page.page));
        let must_defer = held_back.unrequested.len() > before || !held_back.deferred.is_empty();
        if !must_defer {
            return self.process_batch(batch);
        }
        if !held_back.has_follower && held_back.unrequested.len() > before {
            return Err(StreamError::Violation(
                "a page that is elsewhere, where nobody can be asked",
            ));
        }
        held_back.deferred.push_back(batch);
        Ok(())
    }

    fn process_deferred(&mut self) -> Result<(), StreamError> {
        let is_on_follower = |item: &StreamItem| matches!(item, StreamItem::Page(page) if matches!(page.content, PageContent::OnFollower(_)));
        while let Some(batch) = self.follower_reads.deferred.pop_front() {
            if batch.items.iter().any(is_on_follower) {
                self.follower_reads.deferred.push_front(batch);
                break;
            }
            if matches!(self.state, State::Active) {
                self.process_batch(batch)?;
            }
        }
        Ok(())
    }

    /// The connection to the leader is lost, and with it what was not taken.
    pub(super) fn discard_deferred(&mut self) {
        self.follower_reads.deferred.clear();
        self.follower_reads.unrequested.clear();
    }
}
