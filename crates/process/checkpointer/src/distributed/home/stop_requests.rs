//! The pending reasons to stop the distributed threads. Event handlers only record a reason, and
//! the event loop stops the threads afterwards.

use super::snapshot::Snapshot;
use crate::sys::Pid;

/// Why the threads return to their deputies. A later variant includes the earlier ones.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StopReason {
    /// A thread enters or leaves a signal handler.
    Signal,
    /// The threads are gathered.
    Gather,
    /// The threads are gathered because of an action of the program, which is shown to the user.
    GatherForAction(String),
}

#[derive(Debug, Default)]
pub(super) struct StopRequests {
    /// Set if the threads must return to their deputies.
    pub(super) reason: Option<StopReason>,
    /// Whether the members of the OpenMP team, or their nodes, must change.
    pub(super) needs_new_placement: bool,
    /// The thread that has called `exit_group`.
    pub(super) exiting: Option<Pid>,
}

impl StopRequests {
    /// Records `reason`, unless a reason that includes it is already pending.
    pub(super) fn add(&mut self, reason: StopReason) {
        self.reason = self.reason.take().max(Some(reason));
    }

    /// Returns whether the threads must return to their deputies now. The `snapshot` must end
    /// first, because it delays the pages that it contains.
    pub(super) fn is_reason_due(&self, snapshot: &Snapshot) -> bool {
        self.reason.is_some() && !snapshot.is_active()
    }

    /// Returns whether the threads must stop: to be placed again, to exit, or to return to their
    /// deputies.
    pub(super) fn is_any_due(&self, snapshot: &Snapshot) -> bool {
        self.needs_new_placement || self.exiting.is_some() || self.is_reason_due(snapshot)
    }
}
