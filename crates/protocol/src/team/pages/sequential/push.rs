//! Copies that come anew, unasked, to who reads the same pages behind a barrier in each step.
//!
//! ```text
//!   owner                                          reader
//!   stores: copies go ── Drop ───────────────────►
//!   ... barrier ...
//!                     ◄──────────────────── Want ─ loads, and waits
//!   stores: copies go ── Drop ───────────────────►
//!   comes to the barrier ── Renewed ─────────────► has the page before it loads
//! ```
//!
//! An owner that stored to a page, and was asked for a copy some barriers later, takes it that the same will happen in the
//! next step. So copies come anew when all its workers wait at the barrier before that: first once, then for 4 times, for 16
//! and so on, as long as readers then need no question. [Weak pages](crate::team::pages::weak) come anew when a barrier opens, and
//! there both sides know it. Here the owner alone does; a question that meets the copy on its way is answered as always.

use plurix_wire::message::peer::{PageRequest, SequentialMessage};
use plurix_wire::{Interval, PageNumber, RankSet};
use rustc_hash::FxHashMap;

use super::state::State;
use super::{Sequential, View};
use crate::team::pages::copyset::group_by_copyset;

/// A page that is asked for so many barriers after its copies went, or sooner, is one that others need in each step.
const MAX_REUSE_DISTANCE: u64 = 4;
/// Copies come so many times as often as before, once they are asked for at the same time as before.
const GROWTH_FACTOR: u8 = 4;
/// At one barrier no more pages come anew: they are copied at once.
const MAX_PUSHED_PAGES: usize = 1024;

/// See the module's text.
#[derive(Debug, Clone, Default)]
pub(super) struct PushPredictor {
    /// How others read pages that are stored to here.
    patterns: FxHashMap<PageNumber, ReadPattern>,
    /// Pages that others will need, by the interval in which they will.
    due: FxHashMap<Interval, Vec<PageNumber>>,
}

/// How others read a page.
#[derive(Debug, Clone, Default)]
struct ReadPattern {
    /// Since when copies have been gone,
    invalidated_at: Interval,
    /// and who had them.
    readers: RankSet,
    /// So many barriers later they are needed again.
    distance: u8,
    /// So many times they come unasked,
    remaining: u8,
    /// of so many.
    budget: u8,
}

impl PushPredictor {
    /// Copies of a page go, as the program stores to it.
    pub(super) fn on_invalidated(&mut self, page: PageNumber, readers: RankSet, now: Interval) {
        let pattern = self.patterns.entry(page).or_default();
        (pattern.invalidated_at, pattern.readers) = (now, readers);
        if pattern.remaining > 0 {
            let at = Interval(now.0 + u64::from(pattern.distance));
            self.due.entry(at).or_default().push(page);
        }
    }

    /// Somebody had to ask for a copy, which may come by itself at most so many times.
    pub(super) fn on_fetch(&mut self, page: PageNumber, now: Interval, max_pushes: u8) {
        let Some(pattern) = self.patterns.get_mut(&page) else {
            return;
        };
        let distance = now.0.wrapping_sub(pattern.invalidated_at.0);
        let is_same_distance = distance == u64::from(pattern.distance);
        pattern.budget = match pattern.remaining {
            _ if !(1..=MAX_REUSE_DISTANCE).contains(&distance) => 0,
            0 if is_same_distance => pattern.budget.saturating_mul(GROWTH_FACTOR).max(1),
            // Another one asks as well.
            _ if is_same_distance => return,
            _ => 1,
        };
        pattern.budget = pattern.budget.min(max_pushes);
        (pattern.distance, pattern.remaining) = (distance as u8, pattern.budget);
    }

    /// A page is another one's from now on.
    pub(super) fn forget(&mut self, page: PageNumber) {
        self.patterns.remove(&page);
    }

    /// The pages that others will need once this interval has ended, and who.
    fn take_due(&mut self, now: Interval) -> Vec<(PageNumber, RankSet)> {
        let due = self.due.remove(&now.next());
        let mut due = due.unwrap_or_default();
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
    /// Somebody gets copies that he has asked for.
    pub(super) fn record_fetch(&mut self, request: PageRequest) {
        let (now, max_pushes) = (self.context.interval, self.pages.settings.max_pushes);
        for page in request.range.pages() {
            self.pages.pushes.on_fetch(page, now, max_pushes);
        }
    }

    /// All workers here wait at a barrier: whoever will need copies behind it gets them.
    pub(super) fn push_copies(&mut self) {
        let interval = self.context.interval;
        let mut due = self.pages.pushes.take_due(interval);
        // Of others somebody has a copy, or nobody has stored to them since.
        due.retain(|(page, _)| {
            let entry = self.pages.regions.get(*page);
            entry.is_some_and(|entry| entry.state == State::Exclusive)
        });
        for (range, readers) in group_by_copyset(&due) {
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
