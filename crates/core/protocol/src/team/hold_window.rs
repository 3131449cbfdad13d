//! Hold window for contended locks and pages. A station that acquires locks at a high rate defers
//! remote requests for a few milliseconds, so that it makes progress between transfers.
//!
//! When stations acquire many locks in quick succession and write the same pages under them, for
//! example to build a shared tree, almost every operation needs something that another station has
//! just used, and all stations mostly wait. With a hold window, one station runs at local speed for
//! a while and then passes everything to the next. The same applies to unordered writes to the same
//! pages, as in a radix sort.
//!
//! ```text
//!   Yielding ── remote request, and high lock rate or many contended pages ──► Holding
//!      ▲  └──── a batch of locks arrives from another station's window ────────► │
//!      └─────── the window expires, or no more locks are acquired ───────────────┘
//! ```
//!
//! A window starts with waits for everything that other stations used last. The more waits it has,
//! the longer the next window is, so that most of the time is useful work.
//!
//! This is the time window of Mirage (Fleisch and Popek, "Mirage: a coherent distributed shared
//! memory design", SOSP 1989), but per station instead of per page.

use std::collections::VecDeque;

use plurix_wire::{PageNumber, SyncId};

use super::{NoDebug, Settings};
use crate::{Span, Time};

/// Decides when this station defers remote requests for its locks and pages.
#[derive(Debug, Clone, Default)]
pub(super) struct HoldWindow {
    settings: NoDebug<Settings>,
    min_duration: Span,
    /// The time between two samples of the lock rate.
    sample_interval: Span,
    /// Duration of the next hold window.
    duration: Span,
    /// Set from the start of a hold window until this station notices that the window is over.
    pub(super) is_active: bool,
    /// When the active window expires. Between windows, the earliest start of the next window.
    until: Time,
    /// When deferred requests must be reconsidered.
    pub(super) next_check: Time,
    /// The most recently acquired lock.
    last_lock: Option<SyncId>,
    /// Number of acquisitions of a lock other than the previous one.
    lock_switches: u64,
    /// Time of the latest sample, and the value of `lock_switches` then.
    last_sample: (Time, u64),
    is_lock_intensive: bool,
    /// The most recently contended resources.
    contended: VecDeque<Resource>,
    /// Whether page contention alone started the current hold window.
    is_for_pages: bool,
    /// When a worker last received a lock that it had waited for.
    pub(super) last_acquired: Time,
    /// Set from the end of a hold window until the tokens of the locks used in it are sent back to
    /// their managers.
    has_ended: bool,
    /// When a worker last started to wait for a lock or a page.
    wait_started: Time,
    /// Number of waits for a lock or a page since the hold window started.
    wait_count: u64,
    /// Number of locks that local workers are waiting for.
    pub(super) awaited_locks: u32,
    /// Number of sequential pages that local workers are waiting for.
    pub(super) awaited_pages: u64,
    /// When an awaited page last arrived.
    pub(super) last_page_arrival: Time,
}

/// A resource that stations contend for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Resource {
    Page(PageNumber),
    Lock(SyncId),
}

impl HoldWindow {
    pub(super) fn new(settings: &Settings) -> Self {
        let min_duration = Span(settings.max_hold_window.0 / settings.hold_window_ratio);
        Self {
            settings: NoDebug(settings.clone()),
            min_duration,
            sample_interval: Span(min_duration.0 / settings.lock_rate_samples),
            duration: min_duration,
            next_check: Time(u64::MAX),
            ..Self::default()
        }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.settings.max_hold_window > Span(0)
    }

    /// Records that a worker acquired `lock`.
    pub(super) fn on_lock_acquired(&mut self, lock: SyncId) {
        if self.is_enabled() {
            self.lock_switches += u64::from(self.last_lock.replace(lock) != Some(lock));
        }
    }

    /// Records that a worker started to wait for a lock or a page.
    pub(super) fn on_wait(&mut self, now: Time) {
        if self.is_enabled() {
            self.wait_started = now;
            self.wait_count += 1;
        }
    }

    /// Records that the [wait](Self::on_wait) that has just started is for a resource that another
    /// station has taken.
    pub(super) fn on_contention(&mut self, resource: Resource) {
        if !self.is_enabled() {
            return;
        }
        let resumed = self.last_acquired.max(self.last_page_arrival);
        if self.wait_started.since(resumed) >= self.settings.contention_interval {
            self.contended.pop_front();
        } else if !self.contended.contains(&resource) {
            if self.contended.len() == self.settings.contention_threshold {
                self.contended.pop_front();
            }
            self.contended.push_back(resource);
        }
    }

    /// Clears the contention history at the end of a phase, because the next phase may share pages
    /// differently.
    pub(super) fn reset_contention(&mut self) {
        self.contended.clear();
        if std::mem::take(&mut self.is_for_pages) {
            self.duration = self.min_duration;
        }
    }

    /// Returns whether a hold window is active and was started by lock contention.
    pub(super) fn is_for_locks(&self) -> bool {
        self.is_active && !self.is_for_pages
    }

    /// Returns whether to defer a remote request for a local lock or page. No window starts while a
    /// local worker is waiting, because two stations that wait for each other would each hold
    /// what the other needs.
    ///
    /// Several stations may have windows for pages concurrently. A station that has to wait then
    /// keeps deferring only if it `has_priority` over the requester.
    pub(super) fn should_defer(&mut self, now: Time, has_priority: bool) -> bool {
        self.sample_lock_rate(now);
        let is_waiting = self.awaited_pages > 0 || self.awaited_locks > 0;
        let is_contended = self.contended.len() == self.settings.contention_threshold;
        if self.is_active {
            if now >= self.until || !self.is_lock_intensive && !self.is_for_pages {
                if !self.is_for_pages {
                    self.adapt_duration();
                }
                self.end(now + self.duration);
            }
        } else if now >= self.until && !is_waiting {
            if self.is_lock_intensive {
                self.begin(now);
            } else if is_contended {
                if self.is_for_pages {
                    // Lengthen the hold window. The previous one was too short to end the
                    // contention, perhaps because the worker was descheduled.
                    self.duration = Span(2 * self.duration.0).min(self.settings.max_hold_window);
                }
                self.begin(now);
                let is_page = |resource: &Resource| matches!(resource, Resource::Page(_));
                self.is_for_pages = self.contended.iter().all(is_page);
            }
        }
        if !self.is_active {
            return false;
        }
        self.next_check = self.until.min(now + self.sample_interval);
        if self.is_for_pages && is_waiting && self.awaited_locks == 0 {
            return has_priority;
        }
        let deadline = self.wait_started + self.settings.max_holding_wait;
        if is_waiting && now < deadline {
            self.next_check = self.next_check.min(deadline);
        }
        !is_waiting || now < deadline
    }

    /// Starts a hold window, because this station detected contention or another station's window
    /// has ended.
    pub(super) fn begin(&mut self, now: Time) {
        if self.is_enabled() {
            (self.is_active, self.until) = (true, now + self.duration);
            self.wait_count = 0;
            // Start sampling the lock rate one interval later, because a hold window begins with
            // waits for locks and pages.
            self.last_sample = (now + self.sample_interval, self.lock_switches);
            self.is_lock_intensive = true;
            self.is_for_pages = false;
            self.next_check = now + self.sample_interval;
        }
    }

    /// Ends the hold window. Remote requests are served at least until `until`.
    pub(super) fn end(&mut self, until: Time) {
        self.has_ended |= self.is_active;
        (self.is_active, self.until) = (false, until);
    }

    /// Returns whether a hold window has ended since the previous call.
    pub(super) fn take_ended(&mut self) -> bool {
        std::mem::take(&mut self.has_ended)
    }

    /// Schedules the next check after deferred requests were served. A check is needed only if
    /// workers still hold deferred locks.
    pub(super) fn schedule_check(&mut self, now: Time, has_deferred_locks: bool) {
        self.next_check = match has_deferred_locks {
            true => now + self.sample_interval,
            false => Time(u64::MAX),
        };
    }

    /// Adjusts the duration of the next hold window to the time spent waiting in this one.
    fn adapt_duration(&mut self) {
        let ratio = self.settings.work_to_wait_ratio;
        let waited = self.wait_count.saturating_mul(self.settings.typical_wait.0);
        if waited.saturating_mul(ratio) > self.duration.0 {
            self.duration = Span(2 * self.duration.0).min(self.settings.max_hold_window);
        } else if waited * ratio * ratio < self.duration.0 {
            self.duration = Span(self.duration.0 / 2).max(self.min_duration);
        }
    }

    fn sample_lock_rate(&mut self, now: Time) {
        let (at, before) = self.last_sample;
        let span = now.since(at);
        if self.is_enabled() && span >= self.sample_interval {
            let lock_switches = self.lock_switches - before;
            // During a hold window, a single lock acquisition per sample keeps the window open,
            // because the worker may spend the start of the window fetching pages.
            self.is_lock_intensive = match self.is_active {
                true => lock_switches > 0,
                false => lock_switches.saturating_mul(self.settings.busy_lock_interval.0) >= span.0,
            };
            self.last_sample = (now, self.lock_switches);
        }
    }
}
