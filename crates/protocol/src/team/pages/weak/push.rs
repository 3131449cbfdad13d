//! Pages that a barrier puts out of date are sent anew, unasked, to who fetched them again and again.
//!
//! ```text
//!   reader                                         home
//!   Fetch ─────────────────────────────────────►
//!   ... barrier: the copy is dropped ...
//!   Fetch, subscribes for once ────────────────►   notes it
//!   ... barrier: the reader awaits the page ...  ◄── Pages, as if it had asked
//!   ... barrier: the copy is dropped ...           nothing more is due
//!   Fetch, subscribes for four times ──────────►
//! ```
//!
//! In most programs the same stations read the same pages in each step. A fetch takes two ways and disturbs who computes; a
//! page that comes by itself takes one, while both are at the barrier. After Amza et al., "Adaptive protocols for software
//! distributed shared memory", Proceedings of the IEEE 87(3), 1999.
//!
//! A page comes as many barriers after its copy went as it was fetched after that: a program may write to it in several
//! phases before others read it. Both sides count, and hear the same of who wrote what; so nothing is said for it, and a page
//! is awaited if and only if it is sent. Whoever does not need it any more takes at most four times as many in vain as it had
//! used before.
//!
//! **Invariant**: when a barrier has opened, what a reader knows to be due of a page is what its home knows.

use std::collections::BTreeMap;

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Subscription, WriteNotice};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Interval, PageNumber, Rank};
use rustc_hash::FxHashMap;

use super::state::{Entry, State};
use super::{Error, View, Weak};

/// A station sends each other one no more pages behind one barrier: they are copied at once.
const MAX_PUSHED_PAGES: usize = 1024;
/// A page that is fetched so many barriers after its copy went, or sooner, is one that the program needs in each step.
const MAX_REUSE_DISTANCE: u64 = 3;

/// Who has needed a page each time that it came subscribes for so many times as many.
const GROWTH_FACTOR: u8 = 4;

/// See the module's text.
#[derive(Debug, Clone, Default)]
pub(super) struct Pushes {
    /// What this station reads of others' pages.
    patterns: FxHashMap<PageNumber, ReadPattern>,
    /// What is due to others of pages that are kept here.
    subscribers: FxHashMap<PageNumber, Vec<(Rank, PushSchedule)>>,
    /// Pages that may come to this station, or leave it, when an interval begins.
    scheduled: BTreeMap<Interval, Vec<PageNumber>>,
}

/// How a station reads a page of another one.
#[derive(Debug, Clone, Copy, Default)]
struct ReadPattern {
    schedule: PushSchedule,
    /// For how many times it has subscribed last.
    times: u8,
    /// Since when the copy has been gone.
    invalidated_at: Interval,
}

/// How far a subscription is.
#[derive(Debug, Clone, Copy, Default)]
struct PushSchedule {
    /// What is left of it.
    subscription: Subscription,
    /// The page is out of date, and comes when this interval begins.
    next_push: Option<Interval>,
}

impl PushSchedule {
    fn new(subscription: Subscription) -> Self {
        let next_push = None;
        Self {
            subscription,
            next_push,
        }
    }

    /// The copy is out of date since this interval has begun; returns when the page comes, if that is news.
    fn on_stale(&mut self, now: Interval) -> Option<Interval> {
        if self.subscription.pushes == 0 || self.next_push.is_some() {
            return None;
        }
        self.next_push = Some(Interval(now.0 + u64::from(self.subscription.delay)));
        self.next_push
    }

    /// Whether the page comes now that this interval begins.
    fn take_if_due(&mut self, now: Interval) -> bool {
        let is_due = self.next_push.take_if(|at| *at == now).is_some();
        self.subscription.pushes -= u8::from(is_due);
        is_due
    }
}

impl ReadPattern {
    /// The page is fetched. Who has to although it would come needs it at other times than before.
    fn subscribe(&mut self, now: Interval, max_pushes: u8) -> Subscription {
        let distance = now.0.wrapping_sub(self.invalidated_at.0);
        let times = match distance {
            ..=MAX_REUSE_DISTANCE if self.schedule.subscription.pushes > 0 => 1,
            ..=MAX_REUSE_DISTANCE => self.times.saturating_mul(GROWTH_FACTOR).max(1),
            _ => 0,
        };
        self.times = times.min(max_pushes);
        let subscription = match self.times {
            0 => Subscription::default(),
            times => Subscription {
                pushes: times,
                delay: distance as u8,
            },
        };
        self.schedule = PushSchedule::new(subscription);
        subscription
    }
}

impl Pushes {
    /// A copy has been gone since this interval began.
    pub(super) fn on_invalidated(&mut self, page: PageNumber, now: Interval) {
        self.patterns.entry(page).or_default().invalidated_at = now;
    }

    /// A page is fetched; returns how it shall come by itself from now on, `max_pushes` times.
    pub(super) fn on_local_fetch(
        &mut self,
        page: PageNumber,
        interval: Interval,
        max_pushes: u8,
    ) -> Subscription {
        let pattern = self.patterns.get_mut(&page);
        pattern.map_or_else(Subscription::default, |it| {
            it.subscribe(interval, max_pushes)
        })
    }

    /// Somebody fetches pages that are kept here.
    pub(super) fn on_remote_fetch(
        &mut self,
        to: Rank,
        range: PageRange,
        subscription: Subscription,
    ) {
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

    /// A page moves: nothing of it is due any more.
    pub(super) fn forget(&mut self, page: PageNumber) {
        self.subscribers.remove(&page);
        self.patterns.remove(&page);
    }

    /// A page is out of date, of which `sole` has the newest copy, if somebody has.
    fn on_stale(&mut self, page: PageNumber, sole: Option<Rank>, own_rank: Rank, now: Interval) {
        let own = self
            .patterns
            .get_mut(&page)
            .filter(|_| sole != Some(own_rank));
        let others = self.subscribers.get_mut(&page).into_iter().flatten();
        let others = others.filter(|(rank, _)| Some(*rank) != sole);
        let all = others
            .map(|(_, due)| due)
            .chain(own.map(|it| &mut it.schedule));
        for at in all.filter_map(|due| due.on_stale(now)) {
            self.scheduled.entry(at).or_default().push(page);
        }
    }

    /// What may come or go when this interval begins, ascending.
    fn take_scheduled(&mut self, now: Interval) -> Vec<PageNumber> {
        let mut pages = self.scheduled.remove(&now).unwrap_or_default();
        pages.sort_unstable();
        pages.dedup();
        pages
    }

    /// Whether a page comes to this station when this interval begins.
    fn expects_push(&mut self, page: PageNumber, now: Interval) -> bool {
        let pattern = self.patterns.get_mut(&page);
        pattern.is_some_and(|pattern| pattern.schedule.take_if_due(now))
    }

    /// To whom a page goes that is kept here.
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
    /// An interval has begun behind a barrier, which has put these pages out of date: sends what is due, and awaits it.
    pub(in crate::team) fn push(&mut self, written: &[WriteNotice]) -> Result<(), Error> {
        let (own_rank, now) = (self.context.rank, self.context.interval);
        let pushes = &mut self.pages.pushes;
        for WriteNotice {
            range,
            sole_writer: sole,
        } in written
        {
            for page in range.pages() {
                pushes.on_stale(page, *sole, own_rank, now);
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
