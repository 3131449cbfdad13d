//! Update push for sequential pages. The owner sends copies, without a request, to stations that
//! read the same pages after a barrier in every iteration.
//!
//! ```text
//!   owner                                          reader
//!   writes ─────────────── invalidate ───────────►
//!   ... barrier ...
//!                       ◄─ request ─────────────── reads, and waits
//!   writes ─────────────── invalidate ───────────►
//!   reaches the barrier ── pushed copy ──────────► has the page before it reads
//! ```
//!
//! If a page is requested a few barriers after its owner wrote it, the owner predicts the same for
//! the next iteration. It pushes the page when all its workers have reached the barrier that
//! precedes the predicted read: first once, then 4 times, then 16 times and so on, as long as the
//! readers send no request in between.
//!
//! For [weak pages](crate::team::pages::weak), both sides know of a push, which happens when the
//! barrier opens. Here only the owner knows, and a request that crosses a pushed copy is answered
//! as usual.

use plurix_wire::message::peer::{PageRequest, SequentialMessage};
use plurix_wire::{Interval, PageNumber, RankSet};
use rustc_hash::FxHashMap;

use super::state::State;
use super::{Sequential, View};
use crate::team::Settings;
use crate::team::pages::group_by_value;

/// Maximum number of pages pushed per barrier. All of them are copied in one go.
const MAX_PUSHED_PAGES: usize = 1024;

/// Predicts which owned pages other stations will read, and when.
#[derive(Debug, Clone, Default)]
pub(super) struct PushPredictor {
    /// Remote read patterns of the pages that this station writes.
    patterns: FxHashMap<PageNumber, ReadPattern>,
    /// Pages to push, by the interval in which they will be read.
    due: FxHashMap<Interval, Vec<PageNumber>>,
}

/// How other stations read one page.
#[derive(Debug, Clone, Default)]
struct ReadPattern {
    /// The interval in which the copies were last invalidated.
    invalidated_at: Interval,
    /// The copyset at the last invalidation.
    readers: RankSet,
    /// Number of barriers between an invalidation and the next read.
    distance: u8,
    /// Number of scheduled pushes that have not been sent yet.
    remaining: u8,
    /// Number of pushes that the latest remote request for the page scheduled.
    budget: u8,
}

impl PushPredictor {
    /// Records that a local write invalidates the copies of `page`, and schedules a push if one is
    /// predicted.
    pub(super) fn on_invalidated(&mut self, page: PageNumber, readers: RankSet, now: Interval) {
        let pattern = self.patterns.entry(page).or_default();
        (pattern.invalidated_at, pattern.readers) = (now, readers);
        if pattern.remaining > 0 {
            let at = Interval(now.0 + u64::from(pattern.distance));
            self.due.entry(at).or_default().push(page);
        }
    }

    /// Records a remote request for a copy of `page`, which may start pushes.
    pub(super) fn on_fetch(&mut self, page: PageNumber, now: Interval, settings: &Settings) {
        let Some(pattern) = self.patterns.get_mut(&page) else {
            return;
        };
        let distance = now.0.wrapping_sub(pattern.invalidated_at.0);
        let is_same_distance = distance == u64::from(pattern.distance);
        let grown = pattern.budget.saturating_mul(settings.push_growth_factor);
        pattern.budget = match pattern.remaining {
            _ if distance == 0 || distance > u64::from(settings.sequential_reuse_distance) => 0,
            0 if is_same_distance => grown.max(1),
            // A second reader of the same page must not restart the pushes that are under way.
            _ if is_same_distance => return,
            _ => 1,
        };
        pattern.budget = pattern.budget.min(settings.max_pushes);
        (pattern.distance, pattern.remaining) = (distance as u8, pattern.budget);
    }

    /// Discards the pattern of a page whose ownership has moved.
    pub(super) fn forget(&mut self, page: PageNumber) {
        self.patterns.remove(&page);
    }

    /// Returns the pages predicted to be read in the next interval, with their readers.
    fn take_due(&mut self, now: Interval) -> Vec<(PageNumber, RankSet)> {
        let mut due = self.due.remove(&now.next()).unwrap_or_default();
        due.sort_unstable();
        due.dedup();
        due.truncate(MAX_PUSHED_PAGES);
        let readers = due.into_iter().filter_map(|page| {
            let pattern = self.patterns.get_mut(&page)?;
            pattern.remaining = pattern.remaining.saturating_sub(1);
            Some((page, pattern.readers.clone()))
        });
        readers.collect()
    }
}

impl<V: View> Sequential<'_, V> {
    /// Records that a request for copies is being served.
    pub(super) fn record_fetch(&mut self, request: PageRequest) {
        let (now, settings) = (self.context.interval, &self.context.settings);
        for page in request.range.pages() {
            self.pages.pushes.on_fetch(page, now, settings);
        }
    }

    /// Pushes the copies that other stations will need after the barrier. Called when all local
    /// workers have reached it.
    pub(super) fn push_copies(&mut self) {
        let interval = self.context.interval;
        let mut due = self.pages.pushes.take_due(interval);
        // Skip pages that are no longer exclusive, because they were copied after the last write.
        due.retain(|(page, _)| {
            let entry = self.pages.regions.get(*page);
            entry.is_some_and(|entry| entry.state == State::Exclusive)
        });
        for (range, readers) in group_by_value(&due) {
            for reader in readers.iter() {
                let request = PageRequest {
                    interval,
                    requester: reader,
                    range,
                    is_write: false,
                };
                self.send_copies(request, SequentialMessage::Push);
            }
        }
    }
}
