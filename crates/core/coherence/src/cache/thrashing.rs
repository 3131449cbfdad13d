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
    duration: Micros,
    /// The remaining part of [`SWITCH_COST`].
    overhead: Micros,
    /// Whether the latest fault was on a page that the node has lost since the latest barrier.
    is_refault: bool,
    /// Two leaky buckets of the time wasted on refaults. The score leaks quickly and triggers a
    /// slice. The pressure leaks slowly and limits its length.
    score: Micros,
    pressure: Micros,
    /// The time that a recent slice has wasted, including the pause after it.
    transfer_cost: Micros,
    /// The clock at the latest barrier, and at the beginning of the latest slice.
    phase_start: Clock,
    slice_start: Clock,
    /// The length of the current slice.
    slice: Option<Micros>,
}

impl Thrashing {
    /// Advances the clock, and records the state from `now` on.
    pub(super) fn observe(&mut self, node_state: NodeState, now: Micros) {
        let elapsed = now - std::mem::replace(&mut self.observed_at, now);
        let previous = std::mem::replace(&mut self.node_state, node_state);
        let short = elapsed.min(WAIT_MAX.saturating_sub(self.duration));
        let (wasted, useful) = match previous {
            NodeState::Stalled if elapsed > WAIT_MAX => (0, 0),
            NodeState::Stalled => (elapsed, 0),
            NodeState::Idle => (0, elapsed - short),
            NodeState::Running => {
                let overhead = elapsed.min(self.overhead);
                self.overhead -= overhead;
                (overhead, elapsed - overhead)
            }
        };
        self.duration = if previous == node_state {
            self.duration + elapsed
        } else {
            0
        };
        self.clock.wasted += wasted;
        self.clock.useful += useful;
        let avoidable = if self.is_refault || self.slice.is_some() {
            wasted
        } else {
            0
        };
        let relief = match (previous, self.slice) {
            (NodeState::Idle, _) => 0,
            (_, Some(_)) => useful / AMORTIZATION,
            (_, None) => useful / 2,
        };
        self.pressure = (self.pressure + avoidable)
            .saturating_sub(relief)
            .min(SLICE_MAX);
        self.score = (self.score + avoidable)
            .saturating_sub(useful * 3 / 2)
            .min(SCORE_MAX);
    }

    /// Returns the useful time so far.
    pub(super) fn useful(&self) -> Micros {
        self.clock.useful
    }

    /// Counts the time until the next observation as wasted.
    pub(super) fn on_message(&mut self, now: Micros) {
        self.observe(NodeState::Stalled, now);
        (self.overhead, self.duration) = (SWITCH_COST, 0);
    }

    /// Records a fault, and returns whether it begins a slice.
    pub(super) fn on_fault(&mut self, is_refault: bool) -> bool {
        self.is_refault = is_refault;
        if self.slice.is_some() || !is_refault || self.score < THRESHOLD {
            return false;
        }
        let previous = std::mem::replace(&mut self.slice_start, self.clock);
        self.transfer_cost = (self.clock.wasted - previous.wasted).max(self.transfer_cost / 2);
        let phase = self.clock.total() - self.phase_start.total();
        let length = self
            .pressure
            .min(phase)
            .min(AMORTIZATION * self.transfer_cost);
        self.slice = Some(length.max(SLICE_MIN));
        true
    }

    /// Records a barrier, which ends a slice.
    pub(super) fn on_barrier(&mut self) {
        (self.score, self.is_refault, self.phase_start) = (0, false, self.clock);
        self.slice = None;
    }

    /// Returns the length of the current slice.
    pub(super) fn slice(&self) -> Option<Micros> {
        self.slice
    }

    /// Ends the slice if it is over.
    pub(super) fn try_to_end_slice(&mut self) {
        let is_over = self
            .remaining()
            .is_some_and(|it| it == 0 || self.node_state == NodeState::Idle);
        if is_over {
            // If the thrashing continues, the next slice should begin soon.
            (self.slice, self.score) = (None, self.score.max(THRESHOLD / 2));
        }
    }

    fn remaining(&self) -> Option<Micros> {
        Some((self.slice_start.total() + self.slice?).saturating_sub(self.clock.total()))
    }

    /// Returns when the slice ends. A node that waits for a page observes its arrival anyway.
    pub(super) fn deadline(&self) -> Option<Micros> {
        let remaining = self
            .remaining()
            .filter(|_| self.node_state == NodeState::Running)?;
        Some(self.observed_at + remaining)
    }
}
