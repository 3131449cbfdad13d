//! Update push for weak pages. After a barrier, a home sends updated pages to the stations that
//! have fetched them repeatedly.
//!
//! ```text
//!   reader                                         home
//!   fetch ─────────────────────────────────────►
//!   ... barrier: the copy is invalidated ...
//!   fetch, subscribes for one push ────────────►   records the subscription
//!   ... barrier: the reader awaits the page ...  ◄── pages, as if requested
//!   ... barrier: the copy is invalidated ...       the subscription has expired
//!   fetch, subscribes for four pushes ─────────►
//! ```
//!
//! In most programs the same stations read the same pages in every iteration. A fetch takes a round
//! trip and interrupts the home's computation. A push takes one message, while both sides are at
//! the barrier. See Amza et al., "Adaptive protocols for software distributed shared memory",
//! Proceedings of the IEEE 87(3), 1999.
//!
//! A page is pushed as many barriers after its invalidation as it was previously fetched, because a
//! program may write it in several phases before it is read. Both sides compute the schedule from
//! the same write notices, so no extra messages are needed, and a page is awaited if and only if it
//! is sent. A reader that stops using a page receives at most four times as many useless pushes as
//! it had useful ones.
//!
//! **Invariant**: after a barrier has opened, a reader and the home agree on the push schedule of
//! each page.

use std::collections::BTreeMap;

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Subscription, WriteNotice};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Interval, PageNumber, Rank};
use rustc_hash::FxHashMap;

use super::state::{Entry, State};
use super::{Error, View, Weak};
use crate::team::Settings;

/// Maximum number of pages pushed to one station per barrier. All of them are copied in one go.
/// This is not a setting, because a reader and a home must agree on it.
const MAX_PUSHED_PAGES: usize = 1024;

/// A station's push subscriptions, both as a reader and as a home.
#[derive(Debug, Clone, Default)]
pub(super) struct Pushes {
    /// This station's read patterns for remote-homed pages.
    patterns: FxHashMap<PageNumber, ReadPattern>,
    /// Remote subscriptions to the pages homed here.
    subscribers: FxHashMap<PageNumber, Vec<(Rank, PushSchedule)>>,
    /// Pages that may be pushed to or from this station at the start of each interval.
    scheduled: BTreeMap<Interval, Vec<PageNumber>>,
}

/// How this station reads one remote-homed page.
#[derive(Debug, Clone, Copy, Default)]
struct ReadPattern {
    schedule: PushSchedule,
    /// Number of pushes in the latest subscription.
    pushes: u8,
    /// The first interval after the copy was invalidated.
    invalidated_at: Interval,
}

/// The progress of a subscription.
#[derive(Debug, Clone, Copy, Default)]
struct PushSchedule {
    /// The subscription, with the number of pushes that are left.
    subscription: Subscription,
    /// If the copy is stale, the interval at whose start the page is pushed.
    next_push: Option<Interval>,
}

impl PushSchedule {
    fn new(subscription: Subscription) -> Self {
        Self {
            subscription,
            next_push: None,
        }
    }

    /// Records that the copy is stale as of `now`. Returns the interval of the push if this call
    /// scheduled one.
    fn on_stale(&mut self, now: Interval) -> Option<Interval> {
        if self.subscription.pushes == 0 || self.next_push.is_some() {
            return None;
        }
        self.next_push = Some(Interval(now.0 + u64::from(self.subscription.delay)));
        self.next_push
    }

    /// Returns whether a push is due at the start of `now`, and if so deducts it from the
    /// subscription.
    fn take_if_due(&mut self, now: Interval) -> bool {
        let is_due = self.next_push.take_if(|at| *at == now).is_some();
        self.subscription.pushes -= u8::from(is_due);
        is_due
    }
}

impl ReadPattern {
    /// Returns the subscription to send with a fetch. A fetch during an active subscription means
    /// that the access pattern has changed, so the count restarts at one.
    fn subscribe(&mut self, now: Interval, settings: &Settings) -> Subscription {
        let distance = now.0.wrapping_sub(self.invalidated_at.0);
        let grown = self.pushes.saturating_mul(settings.push_growth_factor);
        let pushes = match self.schedule.subscription.pushes {
            _ if distance > u64::from(settings.weak_reuse_distance) => 0,
            0 => grown.max(1),
            _ => 1,
        };
        let pushes = pushes.min(settings.max_pushes);
        let delay = if pushes > 0 { distance as u8 } else { 0 };
        let subscription = Subscription { pushes, delay };
        self.pushes = pushes;
        self.schedule = PushSchedule::new(subscription);
        subscription
    }
}

impl Pushes {
    /// Records that the local copy of `page` is invalid as of `now`.
    pub(super) fn on_invalidated(&mut self, page: PageNumber, now: Interval) {
        self.patterns.entry(page).or_default().invalidated_at = now;
    }

    /// Records a fetch by this station, and returns the subscription to send with it.
    pub(super) fn on_local_fetch(
        &mut self,
        page: PageNumber,
        now: Interval,
        settings: &Settings,
    ) -> Subscription {
        let pattern = self.patterns.get_mut(&page);
        pattern.map_or_else(Subscription::default, |it| it.subscribe(now, settings))
    }

    /// Replaces the subscription of the station `to` for the home pages in `range`.
    pub(super) fn subscribe(&mut self, to: Rank, range: PageRange, subscription: Subscription) {
        for page in range.pages() {
            if let Some(due) = self.subscribers.get_mut(&page) {
                due.retain(|(rank, _)| *rank != to);
            }
            if subscription.pushes > 0 {
                let due = self.subscribers.entry(page).or_default();
                due.push((to, PushSchedule::new(subscription)));
            }
        }
    }

    /// Cancels all subscriptions for a page whose home has migrated.
    pub(super) fn forget(&mut self, page: PageNumber) {
        self.subscribers.remove(&page);
        self.patterns.remove(&page);
    }

    /// Schedules pushes of a written page for all subscribers except its `sole` writer, whose copy
    /// is current.
    fn on_stale(&mut self, page: PageNumber, sole: Option<Rank>, own_rank: Rank, now: Interval) {
        let own = self.patterns.get_mut(&page).map(|it| &mut it.schedule);
        let own = own.filter(|_| sole != Some(own_rank));
        let others = self.subscribers.get_mut(&page).into_iter().flatten();
        let others = others.filter(|(rank, _)| Some(*rank) != sole);
        let all = others.map(|(_, due)| due).chain(own);
        for at in all.filter_map(|due| due.on_stale(now)) {
            self.scheduled.entry(at).or_default().push(page);
        }
    }

    /// Returns the pages that may be pushed at the start of `now`, in ascending order.
    fn take_scheduled(&mut self, now: Interval) -> Vec<PageNumber> {
        let mut pages = self.scheduled.remove(&now).unwrap_or_default();
        pages.sort_unstable();
        pages.dedup();
        pages
    }

    /// Returns whether `page` is pushed to this station at the start of `now`, and if so counts the
    /// push.
    fn expects_push(&mut self, page: PageNumber, now: Interval) -> bool {
        let pattern = self.patterns.get_mut(&page);
        pattern.is_some_and(|pattern| pattern.schedule.take_if_due(now))
    }

    /// Returns the stations to which a home page must be pushed at the start of `now`.
    fn take_recipients(&mut self, page: PageNumber, now: Interval) -> Vec<Rank> {
        let Some(due) = self.subscribers.get_mut(&page) else {
            return Vec::new();
        };
        let rank_if_due =
            |(rank, due): &mut (Rank, PushSchedule)| due.take_if_due(now).then_some(*rank);
        let to = due.iter_mut().filter_map(rank_if_due).collect();
        due.retain(|(_, due)| due.subscription.pushes > 0);
        to
    }
}

impl<V: View> Weak<'_, V> {
    /// Sends the pushes that are due at the start of an interval, and marks the incoming ones as
    /// requested. `written` holds the write notices of the barrier.
    pub(super) fn push(&mut self, written: &[WriteNotice]) -> Result<(), Error> {
        let (own_rank, now) = (self.context.rank, self.context.interval);
        let pushes = &mut self.pages.pushes;
        for notice in written {
            for page in notice.range.pages() {
                pushes.on_stale(page, notice.sole_writer, own_rank, now);
            }
        }
        let size = usize::from(self.context.size);
        let (mut sent, mut awaited) = (vec![Vec::new(); size], vec![0; size]);
        for page in pushes.take_scheduled(now) {
            let home = self.pages.regions.get(page).and_then(Entry::home);
            if pushes.expects_push(page, now)
                && let Some(home) = home
                && awaited[usize::from(home.0)] < MAX_PUSHED_PAGES
            {
                awaited[usize::from(home.0)] += 1;
                self.pages.regions.set(page, State::Requested);
                self.pages.in_flight += 1;
            }
            for rank in pushes.take_recipients(page, now) {
                let to: &mut Vec<PageNumber> = &mut sent[usize::from(rank.0)];
                if to.len() < MAX_PUSHED_PAGES && !mutant::triggers(Mutant::SkipPush) {
                    to.push(page);
                }
            }
        }
        for (rank, pages) in (0..).map(Rank).zip(sent) {
            for range in PageRange::coalesce(pages) {
                self.serve(rank, range)?;
            }
        }
        Ok(())
    }
}
