//! Deletions, and the backups of the old objects that they remove.
//!
//! The *victim* is the object that loses a name. It is *old* if it predates the epoch (the time
//! since the last checkpoint), so that a rollback must bring it back. The *occupant* of a
//! directory entry is the object that it refers to. To *reserve* an object excludes other requests
//! that change it. On the *fast path*, a *grant* lets the program write a file without a request.

use std::ffi::OsStr;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use rustix::fs::{Access, AtFlags, CWD, accessat, linkat, renameat, unlinkat};
use rustix::io::Errno;

use super::{OccupantAge, ReservedEntry};
use crate::backup::{BackupDirectory, BackupName, duplicate};
use crate::error::Context as _;
use crate::log::change_set::{ChangeSet, Node};
use crate::mutant::Mutant;
use crate::recorder::{Recorder, is_full};
use crate::{Caller, Entry, Location, Outcome, Result, Root, Stat};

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

impl<'a> ReservedEntry<'a> {
    /// Names the backup of `victim`, the object at this entry. The name includes the entry itself,
    /// unless that is too long, or `changes` shows that the job has changed the entry before.
    fn backup_name(&self, changes: &ChangeSet, victim: &Stat) -> BackupName<'a> {
        let is_changed = changes.entry_state(self.parent_node, self.name).is_changed;
        let fits = self.name.len() <= BackupName::NAME_BYTES_MAX;
        BackupName {
            id: victim.id,
            origin: (!is_changed && fits).then_some((self.parent_stat.id, self.name)),
        }
    }

    /// Creates `backup` in `directory` as a hard link to `victim`, the object at this entry. Makes
    /// a copy instead if linking is impossible, as it is for directories.
    ///
    /// Fails with `EXDEV` if `directory` is on another mount, so that the caller tries another one.
    fn link_or_copy(
        &self,
        root: &Root,
        victim: &Stat,
        directory: &BackupDirectory,
        backup: &OsStr,
    ) -> io::Result<()> {
        match self.link_into(root, victim, directory, backup) {
            Ok(()) => Ok(()),
            Err(Errno::XDEV) => Err(Errno::XDEV.into()),
            Err(_) => {
                // Without write access to the directory, the deletion will fail, so skip the copy.
                accessat(self.parent, ".", Access::WRITE_OK, AtFlags::empty())?;
                duplicate(&self.open()?, &directory.path(backup))
            }
        }
    }

    /// Creates `backup` in `directory` as a hard link to `victim`, the object at this entry.
    fn link_into(
        &self,
        root: &Root,
        victim: &Stat,
        directory: &BackupDirectory,
        backup: &OsStr,
    ) -> Result<(), Errno> {
        let link_from =
            |from, path: &Path| linkat(from, path, &directory.handle, backup, AtFlags::empty());
        match link_from(self.parent.as_fd(), self.name.as_ref()) {
            // The entry's descriptor may belong to a mount in the thread's container. The path
            // under which this process sees the same file may be on the backup's mount.
            Err(Errno::XDEV) if root.refers_to(&self.location, victim.id.inode) => {
                link_from(CWD, &root.resolve(&self.location))
            }
            result => result,
        }
    }

    /// Returns the known hard links, other than this entry, of the object with `node`.
    fn other_names_of(&self, node: &Node, changes: &ChangeSet) -> Vec<Location> {
        let names = node.names.iter().filter_map(|it| changes.location_of(it));
        names.filter(|it| *it != self.location).collect()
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

        // `examine_entry` returns `None` if the entry is never rolled back, or cannot be examined.
        if let Some(entry) = self.examine_entry(caller, requested)?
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

        let victim_age = self.record_state_before_change(entry)?;
        let backup = self.prepare_deletion(entry, victim)?;
        let deletion = Deletion {
            is_old: victim_age == OccupantAge::PredatesEpoch,
            is_directory: victim.is_directory(),
            backup: backup.as_ref(),
        };

        // Record the intended change, and wait until the log permits it.
        self.announce_entry_change(entry);
        if deletion.needs_sync() {
            self.journal.require_sync();
        }
        self.wait_before_entry_changes(&[entry])?;

        let result = self.execute_deletion(caller, entry, victim, deletion)?;
        if entry.was_changed(result) {
            self.record_occupant(entry, None);
            self.on_deleted(entry, victim);
            // The thread must skip its call if this process has made the deletion.
            Ok(Outcome::Return(SUCCESS))
        } else {
            // The call has failed, so the entry still refers to `victim`.
            self.record_occupant(entry, Some(victim.id));
            self.proceed_unless_disk_full(result)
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
        let withdraw_announcement = || self.record_occupant(entry, Some(victim.id));
        self.execute_with_backup(caller, entry, deletion.backup)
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
            Method::MoveToBackup(backup) => self.move_to_backup(entry, victim, backup),
            Method::LeaveToThread => Ok(false),
            Method::Unlink => Ok(unlinkat(entry.parent, entry.name, AtFlags::empty()).is_ok()),
        }
    }

    /// Prepares for `victim` to lose the directory entry `entry`: ends its fast-path writes, and
    /// decides whether a rollback needs a backup of it. Returns the name for that backup, if so.
    ///
    /// Call this before the change to `entry` is announced, because the backup's name depends on
    /// whether the job has changed the entry before.
    pub(super) fn prepare_deletion<'a>(
        &self,
        entry: &ReservedEntry<'a>,
        victim: &Stat,
    ) -> Result<Option<BackupName<'a>>> {
        let revoked_slot = self.revoke_grant(victim.id)?;
        let state = self.state();
        let changes = &state.changes;
        // A rollback restores only the objects that have a node, that is, records in the undo log.
        let Some(node) = changes.get(victim.id) else {
            return Ok(None);
        };

        // An epoch that is forfeited, for lack of disk space, has no rollback.
        if changes.is_forfeited {
            return Ok(None);
        }
        if node.is_new() {
            drop(state);
            return Ok(self.prepare_deletion_of_new(entry, victim));
        }

        let other_names = entry.other_names_of(node, changes);
        drop(state);

        // Fast-path writes may have changed the file since `victim` was read, so record its final
        // version while it still has a name.
        let had_write_grant = revoked_slot.is_some();
        if had_write_grant && let Some(current) = entry.look_up() {
            self.check_for_other_writers(&current);
        }

        // A file needs no backup if another of its names keeps it alive for a rollback. This
        // matters to programs that publish a file with `link` and `unlink`, because a backup would
        // raise the link count that they see.
        if !victim.is_directory() && self.has_lasting_name(victim, &other_names) {
            return Ok(None);
        }
        Ok(Some(entry.backup_name(&self.state().changes, victim)))
    }

    /// Decides whether `victim`, an object at `entry` that the job has created in this epoch, needs
    /// a backup, and returns the backup's name if so.
    ///
    /// Only data of another process needs one, because the job writes its own data again. The job
    /// may have copied the data, as `gzip` does, but a rollback would delete that copy.
    fn prepare_deletion_of_new<'a>(
        &self,
        entry: &ReservedEntry<'a>,
        victim: &Stat,
    ) -> Option<BackupName<'a>> {
        if !self.detect_foreign_data(entry, victim) {
            return None;
        }
        // A rollback recognizes the backup only by the records of the file and its other writer.
        self.journal.require_sync();
        Some(BackupName::without_origin(victim.id))
    }

    /// Returns whether another process has written data to `victim`, a new object at `entry`.
    /// Records such a write if it has not been noticed before.
    fn detect_foreign_data(&self, entry: &ReservedEntry<'_>, victim: &Stat) -> bool {
        if !victim.is_file() || victim.is_empty() {
            return false;
        }
        let state = self.state();
        let node = state.changes.get(victim.id);
        let has_unexplained_version =
            node.is_some_and(|it| !it.is_explained_by_job(victim.version));
        drop(state);

        // `victim` may have been read before the last fast-path writes, so only fresh metadata can
        // prove another writer.
        if has_unexplained_version && let Some(current) = entry.look_up() {
            self.check_for_other_writers(&current);
        }
        self.state()
            .changes
            .get(victim.id)
            .is_some_and(Node::is_new_with_foreign_data)
    }

    /// Returns whether one of `names` still refers to `file`, and a rollback can rely on that name.
    /// Names in scratch space (temporary or host-local directories) can be lost with the host, and
    /// `--shared` paths are never rolled back, so neither counts.
    fn has_lasting_name(&self, file: &Stat, names: &[Location]) -> bool {
        names.iter().any(|name| {
            !self.scratch_space.is_scratch(name)
                && !self.shared_paths.contains(name)
                && self.root.refers_to(name, file.id.inode)
        })
    }

    /// Deletes `entry` by renaming its object `victim` to `backup` in a hidden backup
    /// directory. Returns `false` if the entry is unchanged, so that the thread must make its own
    /// call.
    fn move_to_backup(
        &self,
        entry: &ReservedEntry<'_>,
        victim: &Stat,
        backup: &BackupName<'_>,
    ) -> Result<bool> {
        // `rmdir` must fail for a directory with entries, whereas a rename would succeed.
        if victim.is_directory() && !entry.is_empty_directory() {
            return Ok(false);
        }
        let move_into = |directory: &Arc<BackupDirectory>| -> io::Result<()> {
            match renameat(entry.parent, entry.name, &directory.handle, backup.encode()) {
                Ok(()) => {
                    directory.account_for(victim);
                    Ok(())
                }
                // The backup directory is inside the victim, as when the job deletes its own
                // working directory. `CrossesDevices` makes `store_backup` try another one.
                Err(Errno::INVAL) => Err(io::ErrorKind::CrossesDevices.into()),
                Err(errno) => Err(errno.into()),
            }
        };

        // Only a failure of the undo log is an error. The inner result is that of the move.
        let moved = self.store_backup(&entry.location, entry.parent_stat.id.device, move_into)?;
        Ok(moved.is_ok())
    }

    /// Lets the thread make a call that removes or replaces `entry`. If a `backup` is
    /// wanted, first links or copies the entry's object to that name in a backup directory. If
    /// that fails and the call succeeds, gives up the ability to roll back this epoch.
    ///
    /// Returns the result of the call, or `None` if the thread has died.
    pub(super) fn execute_with_backup(
        &self,
        caller: &mut dyn Caller,
        entry: &ReservedEntry<'_>,
        backup: Option<&BackupName<'_>>,
    ) -> Result<Option<i64>> {
        let (Some(backup), Some(victim)) = (backup, entry.occupant) else {
            return Ok(caller.execute());
        };
        let file_name = backup.encode();
        let backup_directory = self.try_back_up(entry, &victim, &file_name)?;

        // A copy can take long, so check again that the job may change files.
        self.journal.wait_before_change()?;
        let result = caller.execute();
        let is_deleted = entry.was_changed(result);
        match (backup_directory, is_deleted) {
            // Count the disk space that the next checkpoint will free.
            (Some(directory), true) => directory.account_for(&victim),
            (Some(directory), false) => remove_unneeded_backup(&directory.path(&file_name)),
            // The object is gone without a backup, so no rollback is possible in this epoch.
            (None, true) => self.forfeit_until_checkpoint()?,
            (None, false) => {}
        }
        Ok(result)
    }

    /// Links or copies `victim`, the object at `entry`, to the name `backup` in a backup directory.
    /// Returns that directory, or `None` if no backup can be made. Fails if the undo log fails, or
    /// if the disk is full and a checkpoint can free space, after which the thread retries.
    fn try_back_up(
        &self,
        entry: &ReservedEntry<'_>,
        victim: &Stat,
        backup: &OsStr,
    ) -> Result<Option<Arc<BackupDirectory>>> {
        let device = entry.parent_stat.id.device;
        // `?` passes on a failure of the undo log. `stored` is the result of the backup itself.
        let stored = self.store_backup(&entry.location, device, |directory| {
            entry.link_or_copy(&self.root, victim, directory, backup)?;
            Ok(directory.clone())
        })?;
        match stored {
            Ok(directory) => Ok(Some(directory)),
            Err(error) if is_full(&error) && self.can_free_space() => {
                Err(error).context("back up a file")
            }
            Err(_) => Ok(None),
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

/// Removes the backup of a file or directory whose deletion has failed. An error is ignored,
/// because the backup then only wastes space.
fn remove_unneeded_backup(path: &Path) {
    let _ = fs::remove_file(path).or_else(|_| fs::remove_dir(path));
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
