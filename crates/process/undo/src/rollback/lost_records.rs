//! Reconstructs the undo records that were lost with a host from what is on disk.
//!
//! The *job*, the checkpointed program, may make some changes before their records are durable, so
//! a failure of its host can lose the last records. An *object* is a file or directory, and an
//! *entry* (`Place`) is a name in a directory. `changes` has what the undo log records. It is
//! indexed by `NodeId`, whereas records name an object by its `FileId` (device, inode, birth time).

use std::ffi::OsStr;

use super::identify::Likelihood;
use super::scan::Scan;
use crate::log::change_set::{NodeId, Place};
use crate::log::record::{Event, Record};
use crate::stat::Time;
use crate::{Creation, FileId, Stat};

impl Scan {
    /// Applies a `record` that the log lacks, and retains it for the log.
    pub(super) fn infer(&mut self, record: Record) {
        self.inferred_records.push(record.clone());
        self.changes.apply(record);
    }

    /// Concludes that the job has deleted the entry `name` of `directory`, unless that is recorded.
    /// The entry referred to the object `deleted` of the file type `kind`.
    pub(super) fn infer_deletion(
        &mut self,
        directory: FileId,
        name: &OsStr,
        deleted: FileId,
        kind: u32,
    ) {
        if let Some(directory_node) = self.changes.find(directory)
            && !self.changes.entry_state(directory_node, name).is_changed
            && let Some(parent) = self.changes.location(directory_node)
        {
            // `Found` gives the object its old name, and `Restoring` marks that entry as changed by
            // the job, so that the rollback restores it.
            self.infer(Record::Found(deleted, kind, Some(parent.child(name))));
            self.infer(Record::Object(directory, Event::Restoring(name.to_owned())));
        }
    }

    /// Decides whether the job has made the directory entry although the undo log has no record
    /// of that. If so, reconstructs the lost records, and returns the entry's object, whose
    /// metadata is `stat`. `known_object` is set if the log has that object under another name.
    /// Returns `None` if the entry counts as another process's.
    pub(super) fn infer_unlogged_entry(
        &mut self,
        entry: &Place,
        stat: &Stat,
        known_object: Option<NodeId>,
    ) -> Option<NodeId> {
        let likelihood = self.likelihood_of_job_entry(entry, stat, known_object);
        if likelihood == Likelihood::No {
            return None;
        }

        // A directory in which the job has changed nothing may have no `FileId` in the log.
        let directory_id = self.changes[entry.directory].id?;
        let file_id = match known_object {
            Some(node) => self.changes[node].id?,
            None => self.infer_creation(stat, directory_id.device),
        };

        // `Restoring` marks the entry as changed by the job, so that the rollback restores it.
        let name_is_changed = Event::Restoring(entry.name.clone());
        self.infer(Record::Object(directory_id, name_is_changed));
        let name_refers_to_file = Event::EntryChanged(entry.name.clone(), Some(file_id));
        self.infer(Record::Object(directory_id, name_refers_to_file));
        // If the object is only possibly the job's, the rollback must copy it before deleting it.
        if known_object.is_none() && likelihood == Likelihood::Possibly {
            self.infer(Record::Object(file_id, Event::Unattributed));
        }
        self.changes.find(file_id)
    }

    /// Estimates from the owner and the timestamps in `stat` whether the job has made the directory
    /// entry. `known_object` is set if the undo log has the entry's object under another name.
    fn likelihood_of_job_entry(
        &self,
        entry: &Place,
        stat: &Stat,
        known_object: Option<NodeId>,
    ) -> Likelihood {
        let user = rustix::process::geteuid();
        // The job runs as this user, and only root can create files for other users.
        let has_other_owner = stat.owner != user.as_raw() && !user.is_root();
        // The job never moves or links an object from the checkpoint without a durable record.
        let existed_at_checkpoint = known_object.is_some_and(|id| !self.changes[id].is_new());
        if has_other_owner || existed_at_checkpoint {
            return Likelihood::No;
        }

        // Estimate when the entry was created, and when its object was last changed.
        let (ctime, mtime) = (stat.version.changed, stat.version.modified);
        let (created, changed) = if self.is_working_directory_copy {
            // The user has copied the job's directory, which preserves only the modification time.
            (mtime, mtime)
        } else if stat.id.created.is_some() && known_object.is_none() {
            // The object was created under this name, so its birth time also dates the entry.
            let birth_time = stat.id.birth_word() as Time;
            (birth_time, ctime)
        } else {
            // Creating, linking and renaming all set the ctime.
            (ctime, ctime)
        };
        // Compare these times with the periods for which the job's records may be missing.
        self.examine(entry, stat)
            .likelihood_of_job_creation(created, changed)
    }

    /// Reconstructs the lost record that the job has created the object with `stat`, and returns
    /// the `FileId` in that record. To match the other records, this id uses `device`, the file
    /// system's device number on the job's former host.
    fn infer_creation(&mut self, stat: &Stat, device: u64) -> FileId {
        let id = FileId { device, ..stat.id };
        // A rename of a directory always has a durable record, so this directory comes from
        // `mkdir`.
        let creation = if stat.is_directory() {
            Creation::Directory
        } else {
            Creation::Other
        };
        self.infer(Record::Created(id, stat.kind(), stat.version, creation));
        id
    }
}
