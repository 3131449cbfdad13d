//! Decides which recorded object a directory entry refers to. It performs no I/O.
//!
//! The inode number is the best evidence. A copy is recognized by its name and version, and an
//! object whose creation has no record by its timestamps.

use crate::Stat;
use crate::log::change_set::{Binding, ChangeSet, NodeId, Place};
use crate::stat::Time;

/// An existing directory entry that a scan examines.
pub(super) struct Sighting<'a> {
    pub(super) changes: &'a ChangeSet,
    pub(super) place: &'a Place,
    /// What the log records about the entry.
    pub(super) binding: Binding,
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

impl Sighting<'_> {
    /// Returns whether the directory entry under examination refers to the object that the undo log
    /// knows as `id`. The caller has matched their inode numbers. That is not enough, because inode
    /// numbers are reused, and are unique only within a file system.
    pub(super) fn is_object(&self, id: NodeId) -> bool {
        let Self {
            changes,
            place,
            binding,
            stat,
        } = *self;
        let node = &changes[id];
        let recorded = node.id.unwrap_or_default();
        // According to the log, the entry referred to `id` at the checkpoint, or does so now.
        let is_expected_here = binding.old == Some(id) || binding.current == Some(id);
        // The creation times must match too, except for an old file under its expected name:
        // overlayfs changes that time when it copies a file to the upper layer.
        let is_same_inode = recorded.is_same_inode(stat.id) || (is_expected_here && !node.is_new());
        // Device numbers differ between hosts, so the present one is useless. Instead, compare the
        // recorded devices of the object and of the entry's directory.
        let directory = changes[place.directory].id;
        let is_on_same_device =
            is_expected_here || directory.is_some_and(|parent| parent.device == recorded.device);
        // If the job has created and deleted the object, a power failure can bring it back, but not
        // with a later ctime. Without a creation time, that is the only sign of a reused inode.
        let is_reused = node.is_new()
            && node.names.is_empty()
            && stat.version.changed > node.version.changed
            && stat.id.created.is_none();
        node.kind == stat.kind() && is_same_inode && is_on_same_device && !is_reused
    }

    /// Returns the object that the log expects here, if it has the right file type.
    pub(super) fn expected_object(&self) -> Option<NodeId> {
        self.binding
            .current
            .filter(|id| self.changes[*id].kind == self.stat.kind())
    }

    /// Returns whether the directory entry under examination refers to a copy of the object `id`,
    /// which the undo log expects under this name but with another inode number.
    pub(super) fn is_copy_of(&self, id: NodeId) -> bool {
        let node = &self.changes[id];
        let version = self.stat.version;
        // The job has changed neither the name nor a file's contents, so there is nothing to
        // compare.
        let is_untouched = !self.binding.is_changed && (node.is_directory() || !node.is_tracked());
        // A copy such as that of `cp -a` has the recorded size and modification time.
        let has_version = node.is_tracked() && node.version.has_same_contents(version);
        // If the job was killed during a write, the log has only a period for the modification
        // time. The ctime of a copy lies outside that period.
        let is_later_copy = version.size == node.size()
            && self.changes.is_during_change(node, version.modified)
            && !self.changes.is_during_change(node, version.changed);
        is_untouched || has_version || is_later_copy
    }

    /// Estimates from timestamps whether the job has created the directory entry under examination,
    /// although the undo log does not say so. The job may have been killed during the call, or the
    /// record may have been lost with its host.
    ///
    /// `birth` is the object's creation time, if known, and `changed` the time of its last change.
    pub(super) fn is_made_by_job(&self, birth: Option<Time>, changed: Time) -> Likelihood {
        let Self {
            changes,
            place,
            binding,
            stat,
        } = *self;
        let directory = &changes[place.directory];
        let created = birth.unwrap_or(changed);
        // These times must all fit the job's call. The last change of a directory is exempt,
        // because other processes may add entries to a directory of the job.
        let times = if stat.is_directory() {
            [created, created]
        } else {
            [created, changed]
        };

        // The log has the start of a call for this free name, but not its result.
        let fits_unfinished_call = binding.is_pending
            && binding.current.is_none()
            && times
                .iter()
                .all(|time| changes.is_during_change(directory, *time));
        // For such a name, the job creates an entry without waiting until the record is durable. A
        // host that fails within a logged period, its lease, can therefore lose the record.
        let name_needs_no_sync =
            binding.is_changed || (directory.is_listed() && binding.old.is_none());
        let fits_lost_lease = name_needs_no_sync
            && times
                .iter()
                .all(|time| changes.may_be_unrecorded(directory, *time));

        // An interrupted call leaves an empty object. One with data can only come from linking an
        // `O_TMPFILE` file, so it is less certain, and is ruled out if other processes are known to
        // change the directory.
        if fits_unfinished_call && stat.version.size == 0 {
            Likelihood::Certainly
        } else if fits_lost_lease || (fits_unfinished_call && !directory.sharing.is_contended) {
            Likelihood::Possibly
        } else {
            Likelihood::No
        }
    }
}
