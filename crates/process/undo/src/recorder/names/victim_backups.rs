//! The backups of the objects that deletions and renames remove.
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

use rustix::fs::{Access, AtFlags, CWD, accessat, linkat, renameat};
use rustix::io::Errno;

use super::ReservedEntry;
use crate::backup::{BackupDirectory, BackupName, Backups, duplicate};
use crate::error::Context as _;
use crate::inventory::ScratchSpace;
use crate::log::change_set::{ChangeSet, Node};
use crate::recorder::change_log::ChangeLog;
use crate::recorder::disk_space::{DiskSpace, is_full};
use crate::recorder::grants::Grants;
use crate::shared_paths::SharedPaths;
use crate::{Caller, Location, Result, Root, Stat};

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

/// Decides whether a rollback needs an object that is about to lose a name, and backs it up if so.
pub(in crate::recorder) struct VictimBackups<'a> {
    pub(in crate::recorder) root: &'a Root,
    pub(in crate::recorder) log: &'a ChangeLog,
    pub(in crate::recorder) backups: &'a Backups,
    pub(in crate::recorder) scratch_space: &'a ScratchSpace,
    pub(in crate::recorder) shared_paths: &'a SharedPaths,
    pub(in crate::recorder) grants: Grants<'a>,
    pub(in crate::recorder) disk_space: DiskSpace<'a>,
}

impl VictimBackups<'_> {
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
        let revoked_slot = self.grants.revoke(victim.id)?;
        let state = self.log.state();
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
            self.log.check_for_other_writers(&current);
        }

        // A file needs no backup if another of its names keeps it alive for a rollback. This
        // matters to programs that publish a file with `link` and `unlink`, because a backup would
        // raise the link count that they see.
        if !victim.is_directory() && self.has_lasting_name(victim, &other_names) {
            return Ok(None);
        }
        Ok(Some(entry.backup_name(&self.log.state().changes, victim)))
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
        self.log.journal().require_sync_before_next_change();
        Some(BackupName::without_origin(victim.id))
    }

    /// Returns whether another process has written data to `victim`, a new object at `entry`.
    /// Records such a write if it has not been noticed before.
    fn detect_foreign_data(&self, entry: &ReservedEntry<'_>, victim: &Stat) -> bool {
        if !victim.is_file() || victim.is_empty() {
            return false;
        }
        let state = self.log.state();
        let node = state.changes.get(victim.id);
        let has_unexplained_version =
            node.is_some_and(|it| !it.is_explained_by_job(victim.version));
        drop(state);

        // `victim` may have been read before the last fast-path writes, so only fresh metadata can
        // prove another writer.
        if has_unexplained_version && let Some(current) = entry.look_up() {
            self.log.check_for_other_writers(&current);
        }
        self.log
            .state()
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
    pub(super) fn move_to_backup(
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
                // working directory. `CrossesDevices` makes `Backups::store` try another one.
                Err(Errno::INVAL) => Err(io::ErrorKind::CrossesDevices.into()),
                Err(errno) => Err(errno.into()),
            }
        };

        // Only a failure of the undo log is an error. The inner result is that of the move.
        let moved = self.backups.store(
            self.root,
            self.log.journal(),
            &entry.location,
            entry.parent_stat.id.device,
            move_into,
        )?;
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
        self.log.journal().wait_before_change()?;
        let result = caller.execute();
        let is_deleted = entry.was_changed(result);
        match (backup_directory, is_deleted) {
            // Count the disk space that the next checkpoint will free.
            (Some(directory), true) => directory.account_for(&victim),
            (Some(directory), false) => remove_unneeded_backup(&directory.path(&file_name)),
            // The object is gone without a backup, so no rollback is possible in this epoch.
            (None, true) => self.disk_space.forfeit_until_checkpoint()?,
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
        let back_up_into = |directory: &Arc<BackupDirectory>| {
            entry.link_or_copy(self.root, victim, directory, backup)?;
            Ok(directory.clone())
        };
        let journal = self.log.journal();
        // `?` passes on a failure of the undo log. `stored` is the result of the backup itself.
        let stored =
            self.backups
                .store(self.root, journal, &entry.location, device, back_up_into)?;
        match stored {
            Ok(directory) => Ok(Some(directory)),
            Err(error) if is_full(&error) && self.disk_space.can_free_space() => {
                Err(error).context("back up a file")
            }
            Err(_) => Ok(None),
        }
    }
}

/// Removes the backup of a file or directory whose deletion has failed. An error is ignored,
/// because the backup then only wastes space.
fn remove_unneeded_backup(path: &Path) {
    let _ = fs::remove_file(path).or_else(|_| fs::remove_dir(path));
}
