//! The hook through which a station reports how long its team took to recover.

use std::sync::Arc;
use std::time::Duration;

use super::Station;

/// The duration of a station's recovery, from the moment at which it was again part of a complete
/// team until the team had completed the phase that the failure interrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovery {
    /// Time until the workers started, plus the mean time that they then waited for pages of the
    /// checkpoint, or for the heap in a transactional team.
    pub restore: Duration,
    /// The remaining time, in which the workers repeated lost work.
    pub recomputation: Duration,
}

/// A callback that receives each [`Recovery`].
pub(crate) type Observer = Arc<dyn Fn(Recovery) + Send + Sync>;

impl Station {
    /// Calls `observe` on a worker's thread whenever this station has restarted its workers after a
    /// failure in its team, and they have caught up. A team that has lost all of its stations does
    /// not know how far it was, and reports nothing unless it is transactional.
    ///
    /// A transactional team reports only its first phase, although a failure in invalidate mode can
    /// lose more.
    pub fn on_recovery(&mut self, observe: impl Fn(Recovery) + Send + Sync + 'static) {
        self.recovery_observer = Some(Arc::new(observe));
    }
}
