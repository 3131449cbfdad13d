//! A statistics counter that does not affect the protocol.

use std::fmt;

/// A counter with empty `Debug` output. The model checker compares stations by that output, and
/// states that differ only in statistics must compare equal.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct StatCounter(pub(super) u64);

impl StatCounter {
    pub(super) fn add(&mut self, count: impl Into<u64>) {
        self.0 += count.into();
    }
}

impl fmt::Debug for StatCounter {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}
