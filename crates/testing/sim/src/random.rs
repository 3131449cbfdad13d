//! Seeded random numbers. Each component of the simulation draws from its own stream, so that
//! omitting one component during shrinking does not change the numbers that the others draw.

use std::ops::Range;

use plurix_protocol::Span;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng};

/// Identifies an independent random stream, or the first of a family of streams, by its use.
#[derive(Debug, Clone, Copy)]
#[repr(u64)]
pub(crate) enum RandomStream {
    Plan,
    Network,
    Faults,
    Disk,
    Audit = 5,
    History,
    Clocks,
    RogueClients,
    BitRot,
    /// The times at which faults are injected.
    Schedule,
    Checkpoints,
    Scenario,
    /// Cache sizes of the stations.
    Caches,
    /// Which stations share the leader's host.
    Hosts,
    /// The coherence mode: update or invalidate.
    Coherence,
    /// The program of each station.
    Program,
    /// The machine of each station.
    Machine = 1 << 32,
    /// The links of each station.
    Links = 2 << 32,
    /// The parameters of each fault.
    Fault = 3 << 32,
    /// The components of the team simulation.
    Team = 4 << 32,
    /// The components of the simulation of replicated page servers.
    Servers = 5 << 32,
    /// The components of the simulation of distributed threads.
    Threads = 6 << 32,
}

/// One stream of random numbers.
#[derive(Debug)]
pub struct Random(ChaCha8Rng);

impl Random {
    pub(crate) fn new(seed: u64, kind: RandomStream) -> Self {
        Self::nth(seed, kind, 0)
    }

    /// Creates the stream with `index` in a family of streams.
    pub(crate) fn nth(seed: u64, family: RandomStream, index: u64) -> Self {
        Self::from_stream(seed, family as u64 + index)
    }

    /// Creates the stream with the number `stream` for `seed`.
    #[must_use]
    pub fn from_stream(seed: u64, stream: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(stream);
        Self(rng)
    }

    /// Returns a uniform number below `limit`, which must not be zero.
    pub fn below(&mut self, limit: u64) -> u64 {
        ((u128::from(self.0.next_u64()) * u128::from(limit)) >> 64) as u64
    }

    /// Returns a uniform number in `range`, which must not be empty.
    pub fn within(&mut self, range: Range<u64>) -> u64 {
        range.start + self.below(range.end - range.start)
    }

    /// Returns a number in `range` such that each order of magnitude is about equally likely.
    pub(crate) fn log_uniform(&mut self, range: Range<u64>) -> u64 {
        let (low, high) = ((range.start + 1).ilog2(), range.end.ilog2());
        let top = 1u64 << self.within(u64::from(low)..u64::from(high) + 1);
        self.within(top..2 * top)
            .saturating_sub(1)
            .clamp(range.start, range.end - 1)
    }

    /// Returns an index into `weights` with a probability proportional to its weight, or 0 if all
    /// weights are zero.
    pub fn weighted(&mut self, weights: &[u64]) -> usize {
        let mut ticket = self.below(weights.iter().sum::<u64>().max(1));
        let chosen = weights.iter().position(|weight| {
            let is_chosen = ticket < *weight;
            ticket = ticket.wrapping_sub(*weight);
            is_chosen
        });
        chosen.unwrap_or_default()
    }

    /// Returns `true` with a probability of `percent` percent.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Returns a uniform index into a collection of `length` elements, which must not be zero.
    pub fn index(&mut self, length: usize) -> usize {
        self.below(length as u64) as usize
    }

    /// Returns a random element of `from`, which must not be empty.
    pub fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.index(from.len())].clone()
    }

    /// Returns a random element of `from`, or `None` if it is empty.
    pub fn pick_any<T: Clone>(&mut self, from: &[T]) -> Option<T> {
        (!from.is_empty()).then(|| self.pick(from))
    }

    /// Returns a nonzero duration of at most twice `mean`.
    pub(crate) fn around(&mut self, mean: Span) -> Span {
        Span(1 + self.below(2 * mean.0))
    }

    pub(crate) fn micros(&mut self, range: Range<u64>) -> Span {
        Span::from_micros(self.within(range))
    }
}
