//! Reads the undo log for a rollback.
//!
//! The undo log records the changes to files of the *job*, the checkpointed program. A *backup
//! directory* is a hidden directory with the old contents and deleted files for a rollback. The
//! *scan* is the next stage of a rollback, which looks up the logged files on disk.

use crate::log::change_set::ChangeSet;
use crate::log::journal;
use crate::log::record::{Leftovers, Note, Record};
use crate::{Host, Location, Result, Root};

/// The log, as a rollback to one checkpoint sees it.
#[derive(Debug, Default)]
pub(crate) struct Log {
    /// The changes since the checkpoint that no earlier rollback has undone.
    pub(crate) changes: ChangeSet,
    pub(crate) notes: Vec<Note>,
    /// What each rollback to the checkpoint has left in place.
    pub(super) leftovers: Vec<Leftovers>,
    /// The backup directories that were created after the checkpoint.
    pub(super) backups: Vec<Location>,
}

impl Log {
    /// Reads the undo log that `host` stores, and collects the changes that a rollback to the
    /// checkpoint at log position `start` must undo. Also collects the backup directories and the
    /// notes from `start` on, and what earlier rollbacks have left in place.
    pub(super) fn read(host: &dyn Host, start: u64) -> Result<Self> {
        let mut log = Self::default();
        let mut to_undo = Vec::<(u64, Record)>::new();
        let entry_before = &mut |end| host.entry_before(end);
        journal::read(entry_before, start, |position, record| {
            if let Record::BackupDirectory(location) = &record {
                log.backups.push(location.clone());
            }
            match record {
                // Notes are facts that remain true after a rollback.
                Record::Note(note) => log.notes.push(note),
                Record::RolledBack(first_undone, leftovers) => {
                    // An earlier rollback has already undone the records from `first_undone` on.
                    let count = to_undo.partition_point(|(position, _)| *position < first_undone);
                    to_undo.truncate(count);
                    log.leftovers.push(leftovers);
                }
                record => to_undo.push((position, record)),
            }
        })?;

        // Only now is it known which records remain to be undone.
        for (_, record) in to_undo {
            log.changes.apply(record);
        }
        Ok(log)
    }

    /// Adds the present names of the files on the job's standard output and standard error to the
    /// changes to undo. The user may have renamed such a file, and the scan, which searches by
    /// name, would then miss it.
    pub(super) fn add_present_output_names(&mut self, root: &Root) {
        for output in root.outputs.iter().flatten() {
            // Find the identity under which the log knows this file. `claimed` has the files from
            // the checkpoint that the job has changed.
            let logged_id = self
                .changes
                .claimed()
                .filter(|(_, node)| node.sharing.is_output)
                .filter_map(|(_, node)| node.id)
                .find(|id| id.is_same_inode(output.id));
            let Some(id) = logged_id else { continue };
            let Some(location) = output.location(root) else {
                continue;
            };
            // If the job has failed while changing this very name, its own records take precedence.
            let has_unfinished_change = self.changes.is_pending(&location);
            if !has_unfinished_change {
                // Act as if the log had a record that the file was found under this name.
                self.changes
                    .apply(Record::Found(id, libc::S_IFREG, Some(location)));
            }
        }
    }
}
