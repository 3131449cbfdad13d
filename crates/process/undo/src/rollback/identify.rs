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
    /// Returns whether this is the object `id`, which has the same inode number.
    pub(super) fn is_object(&self, id: NodeId) -> bool {
        let Self {
            changes,
            place,
            binding,
            stat,
        } = *self;
        let node = &changes[id];
        let recorded = node.id.unwrap_or_default();
        let is_expected_here = binding.old == Some(id) || binding.current == Some(id);
        // An overlay changes the time of creation when it copies a file up.
        let is_same_inode = recorded.is_same_inode(stat.id) || (is_expected_here && !node.is_new());
        // Device numbers differ between hosts, so only recorded ones are compared.
        let directory = changes[place.directory].id;
        let is_on_same_device =
            is_expected_here || directory.is_some_and(|it| it.device == recorded.device);
        // Only a power failure brings back a deleted file. Otherwise its inode has been reused.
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

    /// Returns whether this is a copy that has taken the place of the expected object `id`.
    pub(super) fn is_copy_of(&self, id: NodeId) -> bool {
        let node = &self.changes[id];
        let version = self.stat.version;
        let is_untouched = !self.binding.is_changed && (node.is_directory() || !node.is_tracked());
        let has_version = node.is_tracked() && node.version.has_same_contents(version);
        // The time of a write that a kill has interrupted is known only approximately.
        let is_later_copy = version.size == node.size()
            && self.changes.is_during_change(node, version.modified)
            && !self.changes.is_during_change(node, version.changed);
        is_untouched || has_version || is_later_copy
    }

    /// Decides whether an unrecorded call of the job has made this entry. The object was created at
    /// `birth` if that is known, and last changed at `changed`.
    pub(super) fn is_made_by_job(&self, birth: Option<Time>, changed: Time) -> Likelihood {
        let Self {
            changes,
            place,
            binding,
            stat,
        } = *self;
        let directory = &changes[place.directory];
        let created = birth.unwrap_or(changed);
        // Others can add entries to the job's directory, but not data to its file.
        let times = if stat.is_directory() {
            [created, created]
        } else {
            [created, changed]
        };

        let fits_unfinished_call = binding.is_pending
            && binding.current.is_none()
            && times
                .iter()
                .all(|time| changes.is_during_change(directory, *time));
        let name_needs_no_sync =
            binding.is_changed || (directory.is_listed() && binding.old.is_none());
        let fits_lost_lease = name_needs_no_sync
            && times
                .iter()
                .all(|time| changes.may_be_unrecorded(directory, *time));

        // Only a link to an unnamed file has data from the start.
        if fits_unfinished_call && stat.version.size == 0 {
            Likelihood::Certainly
        } else if fits_lost_lease || (fits_unfinished_call && !directory.sharing.is_contended) {
            Likelihood::Possibly
        } else {
            Likelihood::No
        }
    }
}
