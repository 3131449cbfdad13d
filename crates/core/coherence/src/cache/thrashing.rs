//! Detects thrashing, and ends it with time slices.
//!
//! Nodes that share pages falsely, or share a busy lock, spend nearly all their time waiting for
//! pages that they have just lost. They are faster if they take turns. A node that detects this
//! starts a *time slice*, during which the directory defers the requests for its pages. This
//! extends the per-page window of Mirage (Fleisch and Popek, SOSP 1989) to a working set.
//!
//! Slices grow while the thrashing continues, and shrink afterwards. A node ends its slice early
//! once its threads block or spin, because they probably wait for a node that is deferred.

use std::collections::BTreeMap;

use super::Activity;
use crate::Micros;

pub(crate) fn x(n: &str, d: u64) -> u64 {
    static M: std::sync::Mutex<BTreeMap<String, u64>> = std::sync::Mutex::new(BTreeMap::new());
    let mut m = M.lock().unwrap();
    if let Some(v) = m.get(n) {
        return *v;
    }
    let v = std::env::var(n)
        .ok()
        .and_then(|it| it.parse().ok())
        .unwrap_or(d);
    m.insert(n.into(), v);
    v
} //XT
/// A longer wait for a page is due to another node's slice, and a shorter sleep is due to a
/// contended lock. Neither counts as useful or as wasted time.
const WAIT_MAX: Micros = 500;
/// Time that a node's threads lose when it handles a message, in addition to the handling.
const SWITCH_COST: Micros = 10;
/// A slice starts once the time wasted on refaults exceeds the useful time by this much.
const THRESHOLD: Micros = 200;
const SLICE_MIN: Micros = 100;
const SLICE_MAX: Micros = 100_000;
/// A slice grows until it is this many times as long as the transfers that it has needed.
const AMORTIZATION: Micros = 10;

/// A node's own time, which stands still while the node is deferred.
#[derive(Debug, Clone, Copy, Default)]
struct Clock {
    /// Time spent on page transfers.
    wasted: Micros,
    /// Any other time.
    useful: Micros,
}

impl Clock {
    fn total(self) -> Micros {
        self.wasted + self.useful
    }
}

#[derive(Debug, Default)]
pub(super) struct Thrashing {
    clock: Clock,
    /// The activity since `observed_at`, and for how long it had been the same by then.
    activity: Activity,
    observed_at: Micros,
    duration: Micros,
    /// The remaining part of [`SWITCH_COST`].
    overhead: Micros,
    /// Whether the latest fault was on a page that the node has lost since the latest barrier.
    is_refault: bool,
    /// Grows with the time wasted on refaults, and leaks with useful time.
    score: Micros,
    /// The length of the current or latest slice, its beginning, and its end once it has ended.
    slice: Micros,
    began: Clock,
    ended: Clock,
    is_in_slice: bool,
}

impl Thrashing {
    /// Advances the clock, and records the activity from `now` on.
    pub(super) fn observe(&mut self, activity: Activity, now: Micros) {
        let elapsed = now - std::mem::replace(&mut self.observed_at, now);
        let previous = std::mem::replace(&mut self.activity, activity);
        let short = elapsed.min(WAIT_MAX.saturating_sub(self.duration));
        let overhead = elapsed.min(self.overhead);
        let (wasted, useful) = match previous {
            Activity::Stalled => (short, 0),
            Activity::Idle => (0, elapsed - short),
            Activity::Running => (overhead, elapsed - overhead),
        };
        self.duration = (self.duration + elapsed) * Micros::from(previous == activity);
        self.overhead -= overhead * Micros::from(previous == Activity::Running);
        self.clock.wasted += wasted;
        self.clock.useful += useful;
        let score = self.score + wasted * Micros::from(self.is_refault);
        self.score = score
            .saturating_sub(useful * x("XK", 15) / 10)
            .min(2 * x("XTRIG", THRESHOLD));
    }

    /// Returns the useful time so far.
    pub(super) fn useful(&self) -> Micros {
        self.clock.useful
    }

    /// Counts the time until the next observation as wasted.
    pub(super) fn on_message(&mut self, now: Micros) {
        self.observe(Activity::Stalled, now);
        (self.overhead, self.duration) = (x("XOVER", SWITCH_COST), 0);
    }

    /// Records a fault, and returns whether it starts a slice.
    pub(super) fn on_fault(&mut self, is_refault: bool) -> bool {
        self.is_refault = is_refault;
        if self.is_in_slice || !is_refault || self.score < x("XTRIG", THRESHOLD) {
            return false;
        }
        let pause = self.clock.useful - self.ended.useful;
        let used = self.ended.total() - self.began.total();
        let limit = match pause / (self.slice / x("XDIV", 2) + THRESHOLD) {
            0 => self.slice.max(2 * used),
            halvings => self.slice.unbounded_shr(halvings.min(64) as u32),
        };
        let amortized = x("XAM", AMORTIZATION) * (self.clock.wasted - self.began.wasted);
        self.slice = amortized.min(limit).clamp(SLICE_MIN, x("XMAX", SLICE_MAX));
        (self.began, self.is_in_slice) = (self.clock, true);
        true
    }

    /// Returns the length of the current slice.
    pub(super) fn slice(&self) -> Option<Micros> {
        self.is_in_slice.then_some(self.slice)
    }

    /// Ends the slice if it is due or `is_forced`, and returns whether it has.
    pub(super) fn try_to_end_slice(&mut self, is_forced: bool) -> bool {
        let is_due = self.activity == Activity::Idle || self.remaining() == 0;
        if !self.is_in_slice || !(is_due || is_forced) {
            return false;
        }
        (self.ended, self.is_in_slice) = (self.clock, false);
        self.score = x("XKEEP", THRESHOLD / 2);
        true
    }

    pub(super) fn on_barrier(&mut self) {
        (self.score, self.is_refault) = (0, false);
    }

    fn remaining(&self) -> Micros {
        (self.began.total() + self.slice).saturating_sub(self.clock.total())
    }

    /// Returns when the slice ends. A node that waits for a page observes its arrival anyway.
    pub(super) fn deadline(&self) -> Option<Micros> {
        (self.is_in_slice && self.activity == Activity::Running)
            .then(|| self.observed_at + self.remaining())
    }
}
