//! The logical time of a cache. It orders the requests of all nodes by their *age*.

use crate::{NodeId, Request};

#[derive(Debug, Default)]
pub(super) struct LamportClock(u64);

impl LamportClock {
    /// Advances the clock, and returns its time.
    pub(super) fn tick(&mut self) -> u64 {
        self.0 += 1;
        self.0
    }

    /// Returns a unique [age](Request::age): the time, with the id of this `node` to break ties.
    pub(super) fn new_age(&mut self, node: NodeId) -> u64 {
        self.tick() << NodeId::BITS | u64::from(node)
    }

    /// Advances the clock to the time of another node's `request`.
    pub(super) fn observe(&mut self, request: Request) {
        self.0 = self.0.max(request.age >> NodeId::BITS);
    }
}
