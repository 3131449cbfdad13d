//! Tracks whether the job's threads still have the tracer's rights to files. Only then may the
//! tracer change a file in a thread's place.

use std::sync::{Arc, OnceLock};

use super::Events;
use super::task::Task;
use crate::files::SameRights;

/// What the job's threads have done to their rights to files.
#[derive(Debug, Default)]
pub(crate) struct FileRights {
    /// Whether any thread has asked for Landlock rules or a seccomp filter, which `/proc` hides.
    has_sandboxes: bool,
    have_changed: bool,
}

impl FileRights {
    /// Returns whether any thread has tried to change its credentials, namespaces or mounts in any
    /// way, or to enter a sandbox.
    pub(crate) fn have_changed(&self) -> bool {
        self.have_changed
    }

    /// Returns the cell that caches whether `task` has the tracer's rights to files. Only then does
    /// the undo log act in the thread's place.
    pub(super) fn cache_for(&self, task: &Task) -> SameRights {
        // `/proc` does not show which threads are in a sandbox, so assume that any may be.
        if self.has_sandboxes {
            return Arc::new(OnceLock::from(false));
        }
        Arc::clone(&task.same_rights)
    }

    /// Notes that a restore has re-created a container of the job.
    pub(crate) fn note_restored_container(&mut self) {
        self.have_changed = true;
    }

    /// Notes that `task` is entering a sandbox. The tracer then no longer changes files in a
    /// thread's place, because that would bypass the sandbox's rules.
    pub(super) fn note_sandbox(&mut self, events: &Events, task: &mut Task) {
        self.has_sandboxes = true;
        self.note_change(events, task);
    }

    /// Notes that `task` may no longer have the companion's rights to files. Disables the fast
    /// path's mailbox, which assumes equal rights, and discards the cached comparison of them.
    pub(super) fn note_change(&mut self, events: &Events, task: &mut Task) {
        self.have_changed = true;
        if let Some(fast_path) = &events.fast_path {
            fast_path.mailbox.disable();
        }
        task.same_rights = Default::default();
    }
}
