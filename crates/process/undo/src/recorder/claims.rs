//! Claims objects durably before their first change ([invariant 1](crate#invariants)).
//!
//! The *change set* has a *node* for each file or directory that the job has touched in this
//! *epoch*, the time since the last checkpoint. A *claim* records an object's original state. While
//! an object is *reserved*, no other request changes it.

use std::fs::File;

use super::change_log::ChangeLog;
use crate::inventory::{Marker, Role, ScratchSpace};
use crate::log::change_set::NodeId;
use crate::log::record::{Event, Record};
use crate::nfs::FileSystem;
use crate::stat::Attributes;
use crate::{Result, Root, Stat};

/// Records the original state of each object that the job changes.
pub(super) struct Claims<'a> {
    pub(super) root: &'a Root,
    pub(super) log: &'a ChangeLog,
    pub(super) scratch_space: &'a ScratchSpace,
    pub(super) marker: &'a Marker,
}

impl Claims<'_> {
    /// Prepares a change to an object. Claims the object if this is its first change in the epoch,
    /// and otherwise checks whether another process has changed it since the job's last change.
    ///
    /// The caller must have reserved the object, and `stat` must be current.
    pub(super) fn ensure_claimed(&self, node: NodeId, file: &File, stat: &Stat) -> Result<()> {
        if self.log.state().changes[node].is_claimed_or_new() {
            self.log.check_for_other_writers(stat);
            return Ok(());
        }
        self.claim_original_state(node, file, stat)
    }

    /// Records the *claim* of an object: the size, times and attributes that a rollback restores.
    /// Then notes the change for the next checkpoint, and in the log's marker file.
    fn claim_original_state(&self, node: NodeId, file: &File, stat: &Stat) -> Result<()> {
        let attributes = Attributes::read(file, stat);
        let is_on_file_server = self.log.file_system(file, stat) != FileSystem::Local;

        let mut state = self.log.state();
        // A rollback compares the server's timestamps with the job's clock.
        if is_on_file_server {
            self.log
                .record_initial_clock_skew(&mut state, stat.id.device);
        }
        let claimed = Event::Claimed(stat.version, attributes);
        self.log
            .record(&mut state, Record::Object(stat.id, claimed));
        // It must also know whether other processes are likely to use the object.
        self.log.record_initial_sharing(&mut state, stat);

        // The change must wait until the claim is durable (invariant 1).
        self.log.journal().require_sync_before_next_change();

        // The next checkpoint's list of files and the marker concern only objects with a name.
        let Some(location) = state.changes.location(node) else {
            return Ok(());
        };

        // The next checkpoint must list the file as changed.
        if !stat.is_directory() {
            state
                .inventory_changes
                .on_changed(self.scratch_space, &location, Role::Changed);
        }
        drop(state);

        // Store the log's position in a marker file, so that a resume from an older copy of the log
        // is detected. Temporary files are restored from the checkpoint, so they do not need that.
        if !self.scratch_space.is_temporary(&location) {
            self.marker.update_if_due(self.root, self.log.journal())?;
        }
        Ok(())
    }
}
