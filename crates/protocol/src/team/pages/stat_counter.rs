//! What is counted for whoever watches, and makes no difference to the protocol.

use std::fmt;

/// A count that prints nothing: models compare stations by what they print, and two are the same if they do the same
/// from now on, whatever they did before.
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
