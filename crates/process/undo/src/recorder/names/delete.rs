//! Deletions of files and directories.
//!
//! The *victim* is the object that loses a name. It is *old* if it predates the epoch (the time
//! since the last checkpoint), so that a rollback must bring it back. The *occupant* of a
//! directory entry is the object that it refers to. To *reserve* an object excludes other requests
//! that change it.

use rustix::fs::{AtFlags, unlinkat};

use super::{OccupantAge, ReservedEntry};
use crate::backup::BackupName;
use crate::mutant::Mutant;
use crate::recorder::Recorder;
use crate::{Caller, Entry, Outcome, Result, Stat};

/// The result of a successful `unlink(2)` or `rmdir(2)`.
const SUCCESS: i64 = 0;

/// How a name is deleted if this process has the rights of the calling thread.
enum Method<'a> {
    /// This process renames the object to its backup.
    MoveToBackup(&'a BackupName<'a>),
    /// This process unlinks the object.
    Unlink,
    /// The thread makes its own call.
    LeaveToThread,
}

/// The facts about an object that is about to lose a name.
#[derive(Clone, Copy)]
struct Deletion<'a> {
    is_old: bool,
    is_directory: bool,
    /// The name of the backup, if a rollback needs one.
    backup: Option<&'a BackupName<'a>>,
}

impl<'a> Deletion<'a> {
    /// Returns whether the record must be durable first even under a lazy lease
    /// ([invariant 1](crate#invariants)). That holds for an old victim, unless the name of its
    /// backup has the same information.
    fn needs_sync(self) -> bool {
        self.is_old && !self.backup.is_some_and(BackupName::records_deletion)
    }

    fn method(self) -> Method<'a> {
        match self.backup {
            Some(backup) => Method::MoveToBackup(backup),
            None if self.is_directory => Method::LeaveToThread,
            None => Method::Unlink,
        }
    }
}

impl Recorder {
    /// Records and performs `unlink(2)`.
    pub(in crate::recorder) fn unlink(
        &self,
        caller: &mut dyn Caller,
        requested: &Entry,
    ) -> Result<Outcome> {
        self.delete_if(caller, requested, |victim| !victim.is_directory())
    }

    /// Records and performs `rmdir(2)`.
    pub(in crate::recorder) fn remove_directory(
        &self,
        caller: &mut dyn Caller,
        requested: &Entry,
    ) -> Result<Outcome> {
        self.delete_if(caller, requested, Stat::is_directory)
    }

    /// Records and performs `unlink(2)` or `rmdir(2)` of the entry `requested`. `has_right_kind`
    /// checks if that call accepts the type of the object.
    ///
    /// The call proceeds without a record if it is bound to fail, or if the path is never rolled
    /// back, as with `--shared`.
    fn delete_if(
        &self,
        caller: &mut dyn Caller,
        requested: &Entry,
        has_right_kind: fn(&Stat) -> bool,
    ) -> Result<Outcome> {
        let parent_id = requested.stat.id;
        let _parent_reservation = self.reservations.reserve(parent_id);

        // `examine` returns `None` if the entry is never rolled back, or cannot be examined.
        if let Some(entry) = self.entry_log().examine(caller, requested)?
            && let Some(victim) = entry.occupant.filter(has_right_kind)
            && !self.shared_paths.contains(&entry.location)
        {
            self.delete(caller, &entry, &victim)
        } else {
            Ok(Outcome::Proceed)
        }
    }

    /// Records and performs the deletion of the directory entry `entry`, which refers to `victim`.
    /// Keeps `victim` as a backup if a rollback would have to restore it.
    fn delete(
        &self,
        caller: &mut dyn Caller,
        entry: &ReservedEntry<'_>,
        victim: &Stat,
    ) -> Result<Outcome> {
        // A bind mount can make a directory its own entry. The directory is reserved already, so
        // reserving it again would deadlock.
        let _victim_reservation = if victim.id == entry.parent_stat.id {
            None
        } else {
            Some(self.reservations.reserve(victim.id))
        };

        let victim_age = self.entry_log().record_state_before_change(entry)?;
        let backup = self.victim_backups().prepare_deletion(entry, victim)?;
        let deletion = Deletion {
            is_old: victim_age == OccupantAge::PredatesEpoch,
            is_directory: victim.is_directory(),
            backup: backup.as_ref(),
        };

        // Record the intended change, and wait until the log permits it.
        self.entry_log().announce_entry_change(entry);
        if deletion.needs_sync() {
            self.journal.require_sync_before_next_change();
        }
        self.entry_log().wait_before_entry_changes(&[entry])?;

        let result = self.execute_deletion(caller, entry, victim, deletion)?;
        if entry.was_changed(result) {
            self.entry_log().record_occupant(entry, None);
            self.on_deleted(entry, victim);
            // The thread must skip its call if this process has made the deletion.
            Ok(Outcome::Return(SUCCESS))
        } else {
            // The call has failed, so the entry still refers to `victim`.
            self.entry_log().record_occupant(entry, Some(victim.id));
            self.disk_space().proceed_unless_disk_full(result)
        }
    }

    /// Has the announced deletion of `entry` made, by this process or else by the thread `caller`.
    /// Returns its result as that of a system call, or `None` if the thread has died.
    fn execute_deletion(
        &self,
        caller: &mut dyn Caller,
        entry: &ReservedEntry<'_>,
        victim: &Stat,
        deletion: Deletion<'_>,
    ) -> Result<Option<i64>> {
        if self.try_delete_directly(caller, entry, victim, deletion)? {
            return Ok(Some(SUCCESS));
        }
        let withdraw_announcement = || self.entry_log().record_occupant(entry, Some(victim.id));
        self.victim_backups()
            .execute_with_backup(caller, entry, deletion.backup)
            .inspect_err(|_| withdraw_announcement())
    }

    /// Has this process try to delete `entry`, which saves the thread `caller` a second ptrace
    /// stop. Returns `false` if the entry still exists. The thread must then make its own call,
    /// which also gives it the kernel's error, if any.
    fn try_delete_directly(
        &self,
        caller: &mut dyn Caller,
        entry: &ReservedEntry<'_>,
        victim: &Stat,
        deletion: Deletion<'_>,
    ) -> Result<bool> {
        // The thread must not gain the right to delete a file (invariant 8). A `Mutant` is a
        // deliberate bug that only tests enable.
        if !Mutant::OwnRights.is_active() && !caller.has_same_rights() {
            return Ok(false);
        }
        match deletion.method() {
            Method::MoveToBackup(backup) => {
                self.victim_backups().move_to_backup(entry, victim, backup)
            }
            Method::LeaveToThread => Ok(false),
            Method::Unlink => Ok(unlinkat(entry.parent, entry.name, AtFlags::empty()).is_ok()),
        }
    }

    /// Notes that `victim` has lost the name `entry`, for the next checkpoint's list of files. Also
    /// forgets what an earlier rollback or restore has noted about that object and that name.
    pub(super) fn on_deleted(&self, entry: &ReservedEntry<'_>, victim: &Stat) {
        let state = &mut *self.state();
        self.shared_logs.on_deleted(victim.id, &entry.location);
        state
            .inventory_changes
            .on_deleted(&self.scratch_space, &entry.location, victim);
        // The program now expects this name to be absent, even if a restore had lost its file.
        state.lost_staged_files.remove(&entry.location);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FileId;

    #[test]
    fn deletions_are_classified() {
        let id = FileId::default();
        let anonymous = BackupName::without_origin(id);
        let descriptive = BackupName {
            id,
            origin: Some((id, "name".as_ref())),
        };
        let new_file = Deletion {
            is_old: false,
            is_directory: false,
            backup: None,
        };
        let old_file = Deletion {
            is_old: true,
            ..new_file
        };
        #[rustfmt::skip]
        let cases = [
            (new_file, "unlink"),
            (Deletion { is_directory: true, ..new_file }, "execute"),
            (old_file, "sync, unlink"),
            (Deletion { backup: Some(&anonymous), ..old_file }, "sync, move"),
            (Deletion { backup: Some(&descriptive), ..old_file }, "move"),
            (Deletion { backup: Some(&descriptive), is_directory: true, ..old_file }, "move"),
        ];
        for (deletion, expected) in cases {
            let sync = if deletion.needs_sync() { "sync, " } else { "" };
            let method = match deletion.method() {
                Method::MoveToBackup(_) => "move",
                Method::Unlink => "unlink",
                Method::LeaveToThread => "execute",
            };
            assert_eq!(format!("{sync}{method}"), expected);
        }
    }
}
