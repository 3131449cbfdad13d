//! Decides which recorded object a directory entry refers to. It performs no I/O.
//!
//! The inode number is the best evidence. A copy is recognized by its name, size and modification
//! time, and an object whose creation has no record by its timestamps.
//!
//! The *job* is the checkpointed program, and an *object* is a file or directory. `changes` has the
//! *node* of each object, which is what the job's undo log records about it. An object is *new* if
//! the job has created it after the checkpoint. For an entry, the log has the object at the
//! checkpoint (`old`), and that after the job's last logged call (`current`).
//!
//! A creation can lack its record for two reasons. In an *interrupted call*, the job was killed
//! before it logged the result. A *lost record* was not durable yet when the job's host failed.

use crate::Stat;
use crate::log::change_set::{ChangeSet, EntryState, NodeId, Place};
use crate::stat::Time;

/// An existing directory entry that a scan examines.
pub(super) struct ExaminedEntry<'a> {
    pub(super) changes: &'a ChangeSet,
    pub(super) entry: &'a Place,
    /// What the log records about the entry.
    pub(super) logged: EntryState,
    /// The object that the entry refers to now.
    pub(super) stat: &'a Stat,
}

/// Whether the job has made an entry with a call whose record is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Likelihood {
    No,
    Possibly,
    Certainly,
}

impl ExaminedEntry<'_> {
    /// Returns whether this directory entry refers to the object that the undo log knows as `id`.
    /// The caller has matched their inode numbers. That is not enough, because inode numbers are
    /// reused, and are unique only within a file system.
    pub(super) fn is_object(&self, id: NodeId) -> bool {
        let node = &self.changes[id];
        if node.kind != self.stat.kind() || self.has_reused_inode_of(id) {
            return false;
        }
        let logged_id = node.id.unwrap_or_default();
        let has_same_inode_and_birth = logged_id.is_same_inode(self.stat.id);

        let is_logged_under_this_name =
            self.logged.old == Some(id) || self.logged.current == Some(id);
        if is_logged_under_this_name {
            // Overlayfs changes the birth time of an old file that it copies to the upper layer.
            let existed_at_checkpoint = !node.is_new();
            return has_same_inode_and_birth || existed_at_checkpoint;
        }

        // Under any other name, the object must also be on the same file system. Device numbers
        // differ between hosts, so compare the logged ones of the object and the entry's directory.
        let parent_id = self.changes[self.entry.directory].id;
        has_same_inode_and_birth && parent_id.is_some_and(|it| it.device == logged_id.device)
    }

    /// Returns whether this entry's object has only reused the inode of `id`, which the job has
    /// created and deleted again. Without birth times, the only sign of that is a later ctime.
    fn has_reused_inode_of(&self, id: NodeId) -> bool {
        let node = &self.changes[id];
        let was_created_and_deleted = node.is_new() && node.names.is_empty();
        let has_later_ctime = self.stat.version.changed > node.version.changed;
        was_created_and_deleted && has_later_ctime && self.stat.id.created.is_none()
    }

    /// Returns the object that the log expects here, if it has the right file type.
    pub(super) fn expected_object(&self) -> Option<NodeId> {
        self.logged
            .current
            .filter(|id| self.changes[*id].kind == self.stat.kind())
    }

    /// Returns whether this directory entry refers to a copy of the object `id`, which the undo log
    /// expects under this name but with another inode number.
    pub(super) fn is_copy_of(&self, id: NodeId) -> bool {
        let node = &self.changes[id];
        let present = self.stat.version;
        let is_written_by_job = node.is_claimed_or_new();

        // If the job has changed neither the name nor a file's contents, the rollback discards
        // nothing here, so any object under this name is accepted.
        if !self.logged.is_changed && (node.is_directory() || !is_written_by_job) {
            return true;
        }
        // A copy such as that of `cp -a` has the logged size and modification time.
        if is_written_by_job && node.version.has_same_contents(present) {
            return true;
        }
        // If the job was killed during a write, the log has only the period of that write. A copy
        // has the size from before the write and an mtime in that period, but a ctime outside it.
        let is_during_last_write = |time| self.changes.is_during_change(node, time);
        present.size == node.size()
            && is_during_last_write(present.modified)
            && !is_during_last_write(present.changed)
    }

    /// Estimates whether the job has created this directory entry although the undo log does not
    /// say so. The entry's object was `created` and last `changed` at the given times.
    pub(super) fn likelihood_of_job_creation(&self, created: Time, changed: Time) -> Likelihood {
        // The last change of a directory proves nothing, because others may add entries to it.
        let times = if self.stat.is_directory() {
            [created, created]
        } else {
            [created, changed]
        };

        if self.fits_interrupted_call(times) {
            // A call that creates an object leaves it empty.
            if self.stat.version.size == 0 {
                return Likelihood::Certainly;
            }
            // The exception is a link to an `O_TMPFILE` file. But another process is the better
            // explanation if one is known to change the directory (`is_contended`).
            if !self.changes[self.entry.directory].sharing.is_contended {
                return Likelihood::Possibly;
            }
        }
        if self.fits_lost_record(times) {
            Likelihood::Possibly
        } else {
            Likelihood::No
        }
    }

    /// Returns whether the job was killed during a call for this entry's name, which was free, and
    /// all `times` fall within that call.
    fn fits_interrupted_call(&self, times: [Time; 2]) -> bool {
        let directory = &self.changes[self.entry.directory];
        let is_during_call = |time| self.changes.is_during_change(directory, time);
        let was_free = self.logged.current.is_none();
        self.logged.is_pending && was_free && times.into_iter().all(is_during_call)
    }

    /// Returns whether the job may have created this entry at `times`, with a record that was not
    /// durable yet when the job's host failed.
    fn fits_lost_record(&self, times: [Time; 2]) -> bool {
        let directory = &self.changes[self.entry.directory];
        // The job creates an entry before its record is durable only if the log already tells what
        // the name referred to: from an earlier change, or from a list of all old names.
        let is_known_to_be_new = directory.is_listed() && self.logged.old.is_none();
        let is_old_state_logged = self.logged.is_changed || is_known_to_be_new;
        let is_in_unlogged_period = |time| self.changes.may_be_unrecorded(directory, time);
        is_old_state_logged && times.into_iter().all(is_in_unlogged_period)
    }
}
