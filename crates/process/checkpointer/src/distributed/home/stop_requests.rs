//! The pending reasons to stop the distributed threads. Event handlers only record a reason, and
//! the event loop stops the threads afterwards.

use super::shared_mappings::SharedMappings;
use super::snapshot::Snapshot;
use crate::sys::Pid;

/// Why the threads return to their deputies. A later variant includes the earlier ones.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StopReason {
    /// A thread enters or leaves a signal handler, or has a
    /// [`HomeAction`](super::thread::HomeAction).
    Pause,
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
    /// Set whenever a reason is added, so that the event loop runs again before it waits.
    pub(super) has_new_reason: bool,
}

impl StopRequests {
    /// Records `reason`, unless a reason that includes it is already pending.
    pub(super) fn add(&mut self, reason: StopReason) {
        self.reason = self.reason.take().max(Some(reason));
        self.has_new_reason = true;
    }

    /// Schedules the return of all threads and pages to the home.
    pub(super) fn request_gather(&mut self) {
        self.add(StopReason::Gather);
    }

    /// Schedules a gather because the program has done something that works only on one host. The
    /// user is warned about that `action`, which is phrased to follow "the program".
    pub(super) fn request_gather_for_action(&mut self, action: String) {
        self.add(StopReason::GatherForAction(action));
    }

    /// Schedules a gather if the nodes' copies of a file among the `shared` mappings are outdated.
    pub(super) fn request_gather_if_changed(&mut self, shared: &SharedMappings) {
        if let Some(path) = shared.changed_file() {
            let path = path.display();
            self.request_gather_for_action(format!("maps a file that changes, such as {path}"));
        }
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
