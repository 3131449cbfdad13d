//! Seeded random numbers. Each component of the simulation draws from its own stream, so that
//! omitting one component during shrinking does not change the numbers that the others draw.

use std::ops::Range;

use plurix_protocol::Span;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{RngCore, SeedableRng};

/// Identifies an independent random stream by its use.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RandomStream {
    Plan,
    Network,
    Faults,
    Disk,
    Audit,
    History,
    Clocks,
    RogueClients,
    BitRot,
    Checkpoints,
    Scenario,
    /// Cache sizes of the stations.
    Caches,
    /// Which stations share the leader's host.
    Hosts,
    /// The coherence mode: update or invalidate.
    Coherence,
    /// The times at which faults are injected.
    Schedule,
    /// The parameters of the fault with this index.
    Fault(u64),
    /// The program of one station.
    Program(usize),
    /// The machine of one station.
    Machine(usize),
    /// The links of one station.
    Links(usize),
    /// One component of the team simulation.
    Team(u64),
    /// One component of the simulation of replicated page servers.
    Servers(u64),
    /// One component of the simulation of distributed threads.
    Threads(u64),
}

/// One stream of random numbers.
#[derive(Debug)]
pub struct Random(ChaCha8Rng);

impl Random {
    pub(crate) fn new(seed: u64, kind: RandomStream) -> Self {
        let stream = match kind {
            RandomStream::Plan => 0,
            RandomStream::Network => 1,
            RandomStream::Faults => 2,
            RandomStream::Disk => 3,
            RandomStream::Audit => 5,
            RandomStream::History => 6,
            RandomStream::Clocks => 7,
            RandomStream::RogueClients => 8,
            RandomStream::BitRot => 9,
            RandomStream::Schedule => 10,
            RandomStream::Checkpoints => 11,
            RandomStream::Scenario => 12,
            RandomStream::Caches => 13,
            RandomStream::Hosts => 14,
            RandomStream::Coherence => 15,
            RandomStream::Program(station) => 16 + station as u64,
            RandomStream::Machine(station) => 1 << 32 | station as u64,
            RandomStream::Links(station) => 2 << 32 | station as u64,
            RandomStream::Fault(index) => 3 << 32 | index,
            RandomStream::Team(component) => 4 << 32 | component,
            RandomStream::Servers(component) => 5 << 32 | component,
            RandomStream::Threads(component) => 6 << 32 | component,
        };
        Self::from_stream(seed, stream)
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
    pub(crate) fn index(&mut self, length: usize) -> usize {
        self.below(length as u64) as usize
    }

    /// Returns a random element of `from`, which must not be empty.
    pub fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.index(from.len())].clone()
    }

    /// Returns a nonzero duration of at most twice `mean`.
    pub(crate) fn around(&mut self, mean: Span) -> Span {
        Span(1 + self.below(2 * mean.0))
    }

    pub(crate) fn micros(&mut self, range: Range<u64>) -> Span {
        Span::from_micros(self.within(range))
    }
}
