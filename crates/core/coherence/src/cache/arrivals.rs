//! Identifies positions in the program by the call sites of the latest barriers.
//!
//! A *phase* is the interval between two barriers. A *join* is the barrier at the end of a parallel
//! region. Only the node of the primary thread arrives at joins.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use crate::Phase;

/// Number of call sites that identify a position. A program often passes the same few sites several
/// times in a row, as for the four edges of each of its arrays.
const CONTEXT: usize = 6;
/// Number of arrivals that are remembered.
const ARRIVALS: usize = 5;
/// The call site that marks a join.
pub(super) const JOIN_SITE: u64 = 0;

#[derive(Debug)]
struct Arrival {
    phase: Phase,
    is_join: bool,
    /// The hash of `is_join` and the sites so far.
    context: u64,
}

/// The barriers at which the node's threads have recently arrived.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    /// The latest arrivals, oldest first.
    recent: VecDeque<Arrival>,
    /// The latest call sites other than those of joins, newest first.
    sites: [u64; CONTEXT],
}

impl Arrivals {
    /// Records the arrival at `phase`, at the call `site`.
    pub(super) fn push(&mut self, phase: Phase, site: u64) {
        let is_join = site == JOIN_SITE;
        if !is_join {
            self.sites.rotate_right(1);
            self.sites[0] = site;
        }
        if self.recent.len() == ARRIVALS {
            self.recent.pop_front();
        }
        let context = BuildHasherDefault::<DefaultHasher>::new().hash_one((is_join, self.sites));
        self.recent.push_back(Arrival {
            phase,
            is_join,
            context,
        });
    }

    /// Returns whether `phase` has begun with a join, after which only the primary thread runs.
    pub(super) fn is_serial(&self, phase: Phase) -> bool {
        self.recent.iter().any(|it| it.phase == phase && it.is_join)
    }

    /// Identifies the position in the program at which `phase` begins, or returns `None` if the
    /// threads have not arrived there. A phase without a recorded arrival is identified by its
    /// distance to the next recorded one. Pages can leave for the phase after a join before its
    /// fork, so the join identifies that phase until then.
    pub(super) fn position(&self, phase: Phase) -> Option<u64> {
        let next = self.recent.iter().find(|it| it.phase >= phase);
        let is_join_before = |it: &&Arrival| it.phase + 1 == phase && it.is_join;
        let arrival = next.or(self.recent.back().filter(is_join_before))?;
        let distance = arrival.phase.wrapping_sub(phase);
        Some(arrival.context.wrapping_add(distance))
    }
}
