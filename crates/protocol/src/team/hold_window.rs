//! Turns: a station that works with many locks keeps for a while what others want.
//!
//! Where stations take many locks one after the other, and store to the same pages under them, as programs do that build
//! a tree together, each needs at every step what another one has just had, and all wait most of the time. One that keeps
//! everything for some milliseconds works as if it were alone; then it gives everything away, and the next one does the same.
//!
//! It is the same where several store to the same pages all the time, in no order, as those do who sort numbers by their digits.
//!
//! ```text
//!   Gives ── somebody wants something, and many locks are taken here, or many pages wanted back ──► Keeps
//!     ▲  └── locks come together, as another one's turn is over ────────────────────────────────────► │
//!     └──────── its time is over, or no locks are taken any more ─────────────────────────────────────┘
//! ```
//!
//! A turn begins with waits for all that others have used last. The more there are, the longer the next one is, so that
//! most of the time is work.
//!
//! After the window of time for which Mirage keeps a page (Fleisch and Popek, "Mirage: a coherent distributed shared
//! memory design", SOSP 1989); here it is one for all that a station has.

use std::collections::VecDeque;

use plurix_wire::{PageNumber, SyncId};

use crate::{Span, Time};

/// The shortest turn is such a part of the longest one.
const MAX_TO_MIN_RATIO: u64 = 32;
/// In each such part of the shortest turn it is looked at whether locks are taken.
const SAMPLES_PER_WINDOW: u64 = 20;
/// Many locks are taken if it is one after each such time, or more often: to wait for each of them would take longer.
const BUSY_LOCK_INTERVAL: Span = Span::from_micros(12);
/// A worker that waits for a lock, or for a page which others took in this phase, and has worked for less than that since it
/// waited last, fights for it;
const CONTENTION_INTERVAL: Span = Span::from_micros(200);
/// for so many different ones, and it gets a turn. Who hands a word to and fro with others does not need one: he
/// would only wait in it.
const CONTENTION_THRESHOLD: usize = 8;
/// What a wait takes, about.
const TYPICAL_WAIT: Span = Span::from_micros(25);
/// A turn shall be so many times as long as the waits in it, and no more than the square of that.
const WORK_TO_WAIT_RATIO: u64 = 5;
/// A worker that waits longer than this waits for one who needs what is kept here.
const DEADLOCK_TIMEOUT: Span = Span::from_micros(200);

/// See the module's text.
#[derive(Debug, Clone)]
pub(super) struct HoldWindow {
    /// How long it is at most. Without any time, nothing is kept.
    max_duration: Span,
    /// How long the next one is.
    duration: Span,
    state: State,
    /// When it is to be looked at again.
    next_check: Time,
    /// The lock that was taken last,
    last_lock: Option<SyncId>,
    /// and how often it was another one than before.
    lock_switches: u64,
    /// As it was when it was looked at last, and when.
    last_sample: (Time, u64),
    is_lock_intensive: bool,
    /// What a worker fought for last.
    contended: VecDeque<Resource>,
    /// This turn began because of pages alone.
    is_for_pages: bool,
    /// When a worker last got a lock that it had waited for.
    last_acquired: Time,
    /// It is over, and what was used has not been given away.
    has_ended: bool,
    /// When a worker began to wait for a lock or a page,
    wait_started: Time,
    /// and how often that was since the turn began.
    wait_count: u64,
    /// Locks that workers wait for.
    pub(super) awaited_locks: u32,
}

/// What stations take from each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Resource {
    Page(PageNumber),
    Lock(SyncId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Others get what they want, until then at least.
    Yielding(Time),
    /// They do not, until then at most.
    Holding(Time),
}

impl HoldWindow {
    pub(super) fn new(max_duration: Span) -> Self {
        Self {
            max_duration,
            duration: Span(max_duration.0 / MAX_TO_MIN_RATIO),
            state: State::Yielding(Time(0)),
            next_check: Time(u64::MAX),
            last_lock: None,
            lock_switches: 0,
            last_sample: (Time(0), 0),
            is_lock_intensive: false,
            contended: VecDeque::new(),
            is_for_pages: false,
            last_acquired: Time(0),
            has_ended: false,
            wait_started: Time(0),
            wait_count: 0,
            awaited_locks: 0,
        }
    }

    /// Whether there are any.
    pub(super) fn is_enabled(&self) -> bool {
        self.max_duration > Span(0)
    }

    /// A worker has taken a lock.
    pub(super) fn on_lock_acquired(&mut self, lock: SyncId) {
        if self.is_enabled() {
            self.lock_switches += u64::from(self.last_lock.replace(lock) != Some(lock));
        }
    }

    /// A worker begins to wait for a lock or a page.
    pub(super) fn on_wait(&mut self, now: Time) {
        if self.is_enabled() {
            self.wait_started = now;
            self.wait_count += 1;
        }
    }

    /// A worker has a lock that it waited for.
    pub(super) fn on_lock_granted(&mut self, now: Time) {
        self.last_acquired = now;
    }

    /// A worker begins to wait for something that another station has taken, and has worked for so long since it had a page.
    pub(super) fn on_contention(&mut self, resource: Resource, worked: Span) {
        if !self.is_enabled() {
            return;
        }
        if worked.min(self.wait_started.since(self.last_acquired)) >= CONTENTION_INTERVAL {
            self.contended.pop_front();
        } else if !self.contended.contains(&resource) {
            if self.contended.len() == CONTENTION_THRESHOLD {
                self.contended.pop_front();
            }
            self.contended.push_back(resource);
        }
    }

    /// A phase ends: in the next one, others may use other pages.
    pub(super) fn reset_contention(&mut self) {
        self.contended.clear();
        if std::mem::take(&mut self.is_for_pages) {
            self.duration = Span(self.max_duration.0 / MAX_TO_MIN_RATIO);
        }
    }

    /// Whether it has begun, and nobody has found that it is over.
    pub(super) fn is_active(&self) -> bool {
        matches!(self.state, State::Holding(_))
    }

    /// Whether it has begun because of locks.
    pub(super) fn is_for_locks(&self) -> bool {
        self.is_active() && !self.is_for_pages
    }

    /// When to ask again whether something stays.
    pub(super) fn next_check(&self) -> Time {
        self.next_check
    }

    /// Somebody wants something that is here; returns whether it stays. A turn does not begin while a worker here `waits`:
    /// two that wait for each other would keep what the other one needs.
    ///
    /// Several may have turns for pages at once. Then that of whoever `has_priority` counts: others give him what he needs as
    /// soon as they have to wait themselves.
    pub(super) fn should_defer(&mut self, now: Time, is_waiting: bool, has_priority: bool) -> bool {
        self.sample_lock_rate(now);
        match self.state {
            State::Holding(until)
                if now >= until || !self.is_lock_intensive && !self.is_for_pages =>
            {
                if !self.is_for_pages {
                    self.adapt_duration();
                }
                self.end(now + self.duration);
            }
            State::Yielding(until) if now >= until && self.is_lock_intensive && !is_waiting => {
                self.begin(now)
            }
            State::Yielding(until)
                if now >= until && self.contended.len() == CONTENTION_THRESHOLD && !is_waiting =>
            {
                if std::mem::take(&mut self.is_for_pages) {
                    // The last one was too short. Who has no processor for a while gets nothing done in it.
                    self.duration = Span((2 * self.duration.0).min(self.max_duration.0));
                }
                self.begin(now);
                self.is_for_pages = self
                    .contended
                    .iter()
                    .all(|resource| matches!(resource, Resource::Page(_)));
            }
            State::Holding(_) | State::Yielding(_) => {}
        }
        let State::Holding(until) = self.state else {
            return false;
        };
        self.next_check = until.min(now + self.sample_interval());
        if self.is_for_pages && is_waiting && self.awaited_locks == 0 {
            return has_priority;
        }
        let deadline = self.wait_started + DEADLOCK_TIMEOUT;
        if is_waiting && now < deadline {
            self.next_check = self.next_check.min(deadline);
        }
        !is_waiting || now < deadline
    }

    /// Others have to wait, for this station has seen that it takes many locks, or because the turn of another one is over.
    pub(super) fn begin(&mut self, now: Time) {
        if self.is_enabled() {
            self.state = State::Holding(now + self.duration);
            self.wait_count = 0;
            // What it takes to begin does not count.
            (self.last_sample, self.is_lock_intensive) =
                ((now + self.sample_interval(), self.lock_switches), true);
            self.is_for_pages = false;
            self.next_check = now + self.sample_interval();
        }
    }

    /// Others get what they want, until then at least.
    pub(super) fn end(&mut self, until: Time) {
        self.has_ended |= self.is_active();
        self.state = State::Yielding(until);
    }

    /// Whether a turn has ended since this was last asked.
    pub(super) fn take_ended(&mut self) -> bool {
        std::mem::take(&mut self.has_ended)
    }

    /// What was kept is given away, but for `has_deferred_locks` locks that workers have.
    pub(super) fn schedule_check(&mut self, now: Time, has_deferred_locks: bool) {
        self.next_check = match has_deferred_locks {
            true => now + self.sample_interval(),
            false => Time(u64::MAX),
        };
    }

    /// Finds how long the next turn shall be.
    fn adapt_duration(&mut self) {
        let waited = self.wait_count * TYPICAL_WAIT.0;
        if waited * WORK_TO_WAIT_RATIO > self.duration.0 {
            self.duration = Span((2 * self.duration.0).min(self.max_duration.0));
        } else if waited * WORK_TO_WAIT_RATIO * WORK_TO_WAIT_RATIO < self.duration.0 {
            self.duration = Span((self.duration.0 / 2).max(self.max_duration.0 / MAX_TO_MIN_RATIO));
        }
    }

    fn sample_interval(&self) -> Span {
        Span(self.max_duration.0 / MAX_TO_MIN_RATIO / SAMPLES_PER_WINDOW)
    }

    fn sample_lock_rate(&mut self, now: Time) {
        let (at, before) = self.last_sample;
        let span = now.since(at);
        if self.is_enabled() && span >= self.sample_interval() {
            let lock_switches = self.lock_switches - before;
            // In its turn it may have to fetch much at first.
            self.is_lock_intensive = match self.is_active() {
                true => lock_switches > 0,
                false => lock_switches * BUSY_LOCK_INTERVAL.0 >= span.0,
            };
            self.last_sample = (now, self.lock_switches);
        }
    }
}
