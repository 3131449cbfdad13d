//! Detects thrashing, and ends it with time slices.
//!
//! Nodes that share pages falsely, or share a busy lock, spend nearly all their time waiting for
//! pages that they have just lost. They are faster if they alternate. A node that detects this
//! begins a *time slice*, during which it defers the requests for its pages. This
//! extends the per-page window of Mirage (Fleisch and Popek, SOSP 1989) to a working set.
//!
//! A slice should be long enough to amortize the transfer of the working set, but no longer,
//! because the node may only be polling for the result of a node that is deferred. It ends early
//! when the threads block, spin or complete a barrier.
//!
//! A node is `Idle` if all its threads are blocked or spin, `Stalled` if at least half of the other
//! threads wait for pages, and otherwise `Running`.

use super::NodeState;
use crate::Micros;

/// A longer wait for a page is due to another node's slice, and a shorter sleep is due to a
/// contended lock. Neither counts as useful or as wasted time.
const WAIT_MAX: Micros = 500;
/// Time that a node's threads lose when it handles a message, in addition to the handling.
const SWITCH_COST: Micros = 10;
/// The [score](Thrashing::score) at which a slice begins, and its maximum.
const THRESHOLD: Micros = 200;
const SCORE_MAX: Micros = 2000;
const SLICE_MIN: Micros = 100;
const SLICE_MAX: Micros = 100_000;
/// In a slice of this length, a fault takes back all pages of the block that have faulted.
const LONG_SLICE: Micros = 2000;
/// A slice grows until it is this many times as long as the transfers that it needs.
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
    /// The state since `observed_at`, and for how long it had been the same by then.
    node_state: NodeState,
    observed_at: Micros,
    time_in_state: Micros,
    /// The remaining part of [`SWITCH_COST`].
    remaining_switch_cost: Micros,
    /// Whether the latest fault was on a page that the node has lost since the latest barrier.
    is_refault: bool,
    /// Two leaky buckets of the time wasted on refaults. The score leaks quickly and triggers a
    /// slice. The pressure leaks slowly and limits its length.
    score: Micros,
    pressure: Micros,
    /// The time that a recent slice has wasted, including the pause after it.
    transfer_cost: Micros,
    /// The clock at the latest barrier, and at the beginning of the latest slice.
    clock_at_barrier: Clock,
    clock_at_slice_start: Clock,
    /// The length of the current slice.
    slice: Option<Micros>,
}

impl Thrashing {
    /// Accounts for the time since the last call as *wasted* (on page transfers) or *useful*,
    /// according to what the threads were doing, and records that they are in `node_state` from
    /// `now` on. The ratio of the two times reveals thrashing.
    pub(super) fn observe(&mut self, node_state: NodeState, now: Micros) {
        let elapsed = now - self.observed_at;
        let spent = self.account_for(elapsed);
        self.clock.wasted += spent.wasted;
        self.clock.useful += spent.useful;
        self.update_buckets(spent);

        // `account_for` needs this to recognize the beginning of an idle period.
        self.time_in_state = if node_state == self.node_state {
            self.time_in_state + elapsed
        } else {
            0
        };
        self.node_state = node_state;
        self.observed_at = now;
    }

    /// Splits the time that has `elapsed` since the last observation into time *wasted* on page
    /// transfers and *useful* time, which is free of transfers. Some time counts as neither. Time
    /// spent running also uses up the `remaining_switch_cost`.
    fn account_for(&mut self, elapsed: Micros) -> Clock {
        let mut spent = Clock::default();
        match self.node_state {
            // Such a long wait is due to another node that defers requests, and not to transfers.
            NodeState::Stalled if elapsed > WAIT_MAX => {}
            NodeState::Stalled => spent.wasted = elapsed,
            NodeState::Idle => {
                // The first `WAIT_MAX` of an idle period may be a wait for a contended lock, and
                // does not count. `time_in_state` is the part of that period before `elapsed`.
                let uncounted = WAIT_MAX.saturating_sub(self.time_in_state);
                spent.useful = elapsed.saturating_sub(uncounted);
            }
            NodeState::Running => {
                // After a message or a fault has interrupted the threads, their first `SWITCH_COST`
                // of running counts as wasted.
                spent.wasted = elapsed.min(self.remaining_switch_cost);
                spent.useful = elapsed - spent.wasted;
                self.remaining_switch_cost -= spent.wasted;
            }
        }
        spent
    }

    /// Updates two leaky buckets that measure thrashing with the time just `spent`. Both fill with
    /// the time wasted on *refaults*, which fetch a page again that another node has taken, and
    /// drain with useful time.
    ///
    /// `score` drains quickly, and triggers a *time slice*, in which the node keeps its pages.
    /// `pressure` drains slowly, and limits the length of that slice.
    fn update_buckets(&mut self, spent: Clock) {
        // Within a slice, all transfers count as refaults, because they fetch the working set back.
        let refault_time = if self.is_refault || self.slice.is_some() {
            spent.wasted
        } else {
            0
        };

        // The pressure drains more slowly within a slice, whose useful time is due to the slice
        // itself and so does not show that the contention has ended.
        let pressure_drain = match (self.node_state, self.slice) {
            // Idle threads show nothing about contention.
            (NodeState::Idle, _) => 0,
            (_, Some(_)) => spent.useful / AMORTIZATION,
            (_, None) => spent.useful / 2,
        };
        self.pressure = (self.pressure + refault_time)
            .saturating_sub(pressure_drain)
            .min(SLICE_MAX);

        // The score grows only while refaults take more than 1.5 times the useful time.
        let score_drain = spent.useful * 3 / 2;
        self.score = (self.score + refault_time)
            .saturating_sub(score_drain)
            .min(SCORE_MAX);
    }

    /// Returns the useful time so far.
    pub(super) fn useful(&self) -> Micros {
        self.clock.useful
    }

    /// Notes that a message or a fault interrupts the threads. Counts the time until the next
    /// observation as wasted.
    pub(super) fn on_interruption(&mut self, now: Micros) {
        self.observe(NodeState::Stalled, now);
        self.remaining_switch_cost = SWITCH_COST;
        self.time_in_state = 0;
    }

    /// Records a fault that is not a refault, so that its wait is no sign of thrashing.
    pub(super) fn on_first_fault(&mut self) {
        self.is_refault = false;
    }

    /// Records a *refault*: a fault on a page that the node has fetched and lost since the latest
    /// barrier. If refaults have recently wasted enough time (`score`), begins a *time slice*, in
    /// which the node defers other nodes' requests. Returns whether a slice has begun.
    pub(super) fn on_refault(&mut self) -> bool {
        self.is_refault = true;
        let should_begin_slice = self.slice.is_none() && self.score >= THRESHOLD;
        if should_begin_slice {
            self.begin_slice();
        }
        should_begin_slice
    }

    /// Begins a time slice, and chooses its length.
    fn begin_slice(&mut self) {
        // Estimate what the transfers of one slice cost, from the time wasted since the previous
        // slice began. A higher earlier estimate decays by half per slice.
        let wasted_since_previous_start = self.clock.wasted - self.clock_at_slice_start.wasted;
        self.transfer_cost = wasted_since_previous_start.max(self.transfer_cost / 2);
        self.clock_at_slice_start = self.clock;

        // The slice should amortize those transfers, but it delays other nodes. It is therefore no
        // longer than the time wasted recently (`pressure`), or the time since the latest barrier.
        let ideal_length = AMORTIZATION * self.transfer_cost;
        let time_since_barrier = self.clock.total() - self.clock_at_barrier.total();
        let length = ideal_length.min(self.pressure).min(time_since_barrier);
        self.slice = Some(length.max(SLICE_MIN));
    }

    /// Records a barrier, which ends a slice.
    pub(super) fn on_barrier(&mut self) {
        self.score = 0;
        self.is_refault = false;
        self.clock_at_barrier = self.clock;
        self.slice = None;
    }

    /// Returns the length of the current slice.
    pub(super) fn slice(&self) -> Option<Micros> {
        self.slice
    }

    /// Returns whether the node is in a slice that is long enough for aggressive prefetching.
    pub(super) fn is_long_slice(&self) -> bool {
        self.slice.is_some_and(|length| length >= LONG_SLICE)
    }

    /// Ends the current slice if its time is used up, or if the threads are idle and gain nothing.
    pub(super) fn try_to_end_slice(&mut self) {
        let Some(remaining) = self.remaining() else {
            return;
        };
        if remaining == 0 || self.node_state == NodeState::Idle {
            // A slice begins when the recently wasted time (`score`) reaches `THRESHOLD`. Stay at
            // least halfway there, so that the next slice begins soon if the thrashing continues.
            self.score = self.score.max(THRESHOLD / 2);
            self.slice = None;
        }
    }

    /// Returns how much of the current slice is left, on the node's own clock.
    fn remaining(&self) -> Option<Micros> {
        Some((self.clock_at_slice_start.total() + self.slice?).saturating_sub(self.clock.total()))
    }

    /// Returns when the slice ends. A node that waits for a page observes its arrival anyway.
    pub(super) fn deadline(&self) -> Option<Micros> {
        if self.node_state != NodeState::Running {
            return None;
        }
        Some(self.observed_at + self.remaining()?)
    }
}
