//! The stages of a rollback that return directory entries to their state at the checkpoint.
//!
//! The *job* is the checkpointed program. An *object* (`NodeId`) is a file or directory in its undo
//! log, and an *entry* (`Place`) is a name in a directory. An object's *visible names* are those
//! that the job can see. Its *backups* are its names in hidden *backup directories*, which hold
//! what the job has deleted.
//!
//! The *scan* has what the log records about each object (`changes`), and where the object is now
//! (`found`). The *plan* lists the exceptions to undoing everything. [`Error::Busy`] means that
//! another process has interfered, and restarts the rollback with a new scan.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{CWD, OFlags, RenameFlags, renameat_with};

use super::Rollback;
use crate::access::{open, with_owner_access};
use crate::backup::{BackupDirectory, BackupName, duplicate};
use crate::log::change_set::{NodeId, Place};
use crate::rollback::Context;
use crate::rollback::other_users::Users;
use crate::rollback::scan::Occupant;
use crate::{Error, Location, Result, Stat, procfs};

impl Rollback<'_> {
    /// Calls `change` with the path of the directory entry. If the program has made the parent
    /// directory read-only, repeats the call with write permission added temporarily.
    ///
    /// Fails with `ResourceBusy`, which the callers convert to [`Error::Busy`], if another process
    /// has moved the parent directory since the scan.
    fn change_entry(
        &self,
        entry: &Place,
        change: impl Fn(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        let Ok((directory, _)) = self.open_object(entry.directory) else {
            return Err(ErrorKind::ResourceBusy.into());
        };
        // The descriptor's path in `/proc` stays valid even if the directory is moved now.
        let parent = procfs::path_of(&directory);
        let path = parent.join(&entry.name);
        match change(&path) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                with_owner_access(&parent, || change(&path))
            }
            result => result,
        }
    }

    /// Removes each directory entry that refers to another object than at the checkpoint, so that
    /// the old objects can get their names back. Skips the entries that the plan keeps, and renames
    /// those that it sets aside.
    pub(super) fn remove_wrong_entries(&mut self) -> Result<()> {
        // The scan lists a directory before its entries, so the reverse order empties it first.
        for (entry, occupant) in std::mem::take(&mut self.scan.entries).into_iter().rev() {
            let location = self.scan.entry_location(&entry).ok_or(Error::Busy)?;
            if self.plan.entries_to_set_aside.contains(&entry) {
                // Another process needs the object, so it is only renamed to `NAME.conflict-ID`.
                let path = self.context.root.resolve(&location);
                self.copies
                    .set_aside(&location, |new_path| rename(&path, new_path))?;
                continue;
            }
            // Any other occupant than a logged object (`Node`) is another process's, and stays.
            let Occupant::Node(id) = occupant else {
                continue;
            };
            let is_as_at_checkpoint = self.scan.changes.entry_state_at(&entry).old == Some(id);
            if !is_as_at_checkpoint && !self.plan.kept_entries.contains(&entry) {
                self.remove_wrong_entry(id, &entry, &location)?;
            }
        }
        Ok(())
    }

    /// Removes the directory entry at `location`, which refers to the object `id` but did not at
    /// the checkpoint. If the object existed then and has no other link, it is moved to a backup
    /// directory instead of being deleted, and later gets its old name back from there.
    fn remove_wrong_entry(&mut self, id: NodeId, entry: &Place, location: &Location) -> Result<()> {
        // Wait until the undo log permits this host to change the job's files.
        self.context.journal.wait_before_change()?;

        let found = &self.scan.found[&id];
        let link_count = found.visible_names.len() + found.backups.len();
        // A directory has no hard links, from which its old name could be re-created.
        let has_other_link = !found.stat.is_directory() && link_count > 1;
        let existed_at_checkpoint = !self.scan.changes[id].is_new();
        let new_backup = if existed_at_checkpoint && !has_other_link {
            Some(self.move_to_backup_directory(id, entry, location)?)
        } else {
            self.delete_entry(id, entry, location)?;
            None
        };

        // Update the object's known links, through which the later stages find it.
        if let Some(found) = self.scan.found.get_mut(&id) {
            found.visible_names.retain(|name| name != entry);
            found.backups.extend(new_backup);
        }
        Ok(())
    }

    /// Deletes the directory entry at `location`, which refers to the object `id`. A directory
    /// that is not empty stays, and is added to the plan's `kept_directories`, so that the restored
    /// program's repeated `mkdir` will succeed.
    fn delete_entry(&mut self, id: NodeId, entry: &Place, location: &Location) -> Result<()> {
        let stat = self.scan.found[&id].stat;
        if self.scan.changes[id].is_new() {
            self.prepare_deletion_of_new_object(id, location)?;
        } else if stat.is_file() {
            self.salvage_if_last_link(id, location)?;
        }

        let delete = |path: &Path| {
            if stat.is_directory() {
                fs::remove_dir(path)
            } else {
                fs::remove_file(path)
            }
        };
        if let Err(error) = self.change_entry(entry, delete) {
            match error.kind() {
                ErrorKind::DirectoryNotEmpty => self.plan.kept_directories.push(entry.clone()),
                ErrorKind::NotFound => {}
                _ => return Err(self.failure(location, error)),
            }
        }
        Ok(())
    }

    /// Prepares to delete the object `id` at `location`, which the job has created after the
    /// checkpoint. It has no backup, so this makes sure that no other process's data is lost.
    fn prepare_deletion_of_new_object(&mut self, id: NodeId, location: &Location) -> Result<()> {
        // Close the rollback's own descriptor of the file, if it holds one for a lock. NFS does not
        // delete an open file, but renames it to `.nfsXXXX`.
        self.plan.database_locks.remove(&id);
        let accepts_other_writers = self.plan.keeping_contents.contains(&id);
        if self.scan.found[&id].stat.is_file() && !accepts_other_writers {
            self.check_safe_to_delete(id, location)?;
        }
        Ok(())
    }

    /// Preserves the file of `node` for the user if `location`, which is about to be deleted, is
    /// the last link to its inode from the checkpoint.
    ///
    /// A rollback deletes a name of an old file without a backup only if its scan has found another
    /// name for that file. But another process may have put a different file under that name.
    fn salvage_if_last_link(&mut self, node: NodeId, location: &Location) -> Result<()> {
        let Some(original) = self.scan.changes[node].id else {
            return Ok(());
        };
        let is_last_link = |stat: Stat| stat.links == 1 && stat.id.inode == original.inode;
        let path = self.context.root.resolve(location);
        if let Ok(file) = open(&path, OFlags::PATH | OFlags::NOFOLLOW)
            && Stat::of(&file).is_ok_and(is_last_link)
        {
            let result = self.copies.salvage_before_deletion(&file, location);
            result.map_err(|error| self.failure(location, error))?;
        }
        Ok(())
    }

    /// Checks that the rollback can delete the file `id` at `location` without losing another
    /// process's data. Fails with [`Error::Busy`], which restarts the rollback, if such a process
    /// has just changed the file or has it open for writing.
    fn check_safe_to_delete(&self, id: NodeId, location: &Location) -> Result<()> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let Ok(file) = open(&self.context.root.resolve(location), flags) else {
            // Neither check is possible without a descriptor, so the deletion proceeds.
            return Ok(());
        };
        // This comes first, so that the kernel lease keeps new writers out during the comparison.
        let other_users = Users::probe_and_lease(&file);
        self.check_unchanged_since_scan(id, &file)?;
        // With `--on-conflict roll-back`, the user has accepted other writers.
        if other_users == Users::Writers && !self.plan.forced_rollbacks.contains(&id) {
            return Err(Error::Busy);
        }
        Ok(())
    }

    /// Moves the object `id` from the directory entry at `location` to a hidden backup directory
    /// on the same device, where it waits until its name from the checkpoint is free. Returns its
    /// new location.
    fn move_to_backup_directory(
        &self,
        id: NodeId,
        entry: &Place,
        location: &Location,
    ) -> Result<Location> {
        let Context { root, journal, .. } = *self.context;
        let file_id = self.scan.changes[id].id.unwrap_or_default();
        // The name encodes only the object's identity, by which a later scan recognizes it.
        let name = BackupName::without_origin(file_id).encode();
        let device = self.scan.found[&entry.directory].stat.id.device;

        let move_into = |directory: &Arc<BackupDirectory>| -> io::Result<Location> {
            match self.change_entry(entry, |path| rename(path, &directory.path(&name))) {
                Ok(()) => Ok(directory.location.child(&name)),
                // The object is a directory that contains this backup directory (`EINVAL`). Report
                // `EXDEV` instead, which makes `store` try another one.
                Err(error) if error.kind() == ErrorKind::InvalidInput => {
                    Err(ErrorKind::CrossesDevices.into())
                }
                Err(error) => Err(error),
            }
        };

        // `store` calls `move_into` with the rollback's own backup directories (`staging`), which
        // it creates as needed. Its outer error is the undo log's, and its inner one the move's.
        let move_result = self
            .staging
            .store(root, journal, location, device, move_into)?;
        move_result.map_err(|error| self.failure(location, error))
    }

    /// Gives the objects that existed at the checkpoint their names from that time. Walks the tree
    /// from the top down, so that each directory is back in place before its entries are restored.
    pub(super) fn restore_entries(&mut self) -> Result<()> {
        // The walk starts at the job's working directory and at `/`. It follows the old names, and
        // so would miss the directories that keep their present names. Start at those too.
        let mut pending = self.objects_keeping_visible_name();
        pending.extend([NodeId::WORKING, NodeId::ROOT]);

        let mut visited = BTreeSet::new();
        while let Some(directory) = pending.pop() {
            if !visited.insert(directory) {
                continue;
            }
            for (entry, id) in self.scan.entries_at_checkpoint(directory) {
                let is_directory = self.scan.found[&id].stat.is_directory();
                if self.must_recreate_entry(id, &entry) {
                    self.recreate_entry(id, entry)?;
                }
                if is_directory {
                    pending.push(id);
                }
            }
        }
        Ok(())
    }

    /// Returns the objects that the plan leaves where they are, and that the job can see there.
    fn objects_keeping_visible_name(&self) -> Vec<NodeId> {
        let has_visible_name = |id: &NodeId| {
            let found = self.scan.found.get(id);
            found.is_some_and(|found| !found.visible_names.is_empty())
        };
        let staying = self.plan.keeping_name.iter().copied();
        staying.filter(has_visible_name).collect()
    }

    /// Returns whether the rollback must re-create the directory entry, which referred to the
    /// object `id` at the checkpoint.
    fn must_recreate_entry(&self, id: NodeId, entry: &Place) -> bool {
        let found = &self.scan.found[&id];
        let already_exists = found.visible_names.contains(entry);
        if already_exists || self.plan.kept_entries.contains(entry) {
            return false;
        }
        // A removal by another process is not undone, unless the object has no other name.
        let has_other_name = !found.visible_names.is_empty();
        let is_changed_by_job = self.scan.changes.entry_state_at(entry).is_changed;
        if !is_changed_by_job && has_other_name {
            return false;
        }
        // The entry needs a source: a backup to move, or another name to make a hard link to.
        let can_link = has_other_name && !found.stat.is_directory();
        !found.backups.is_empty() || can_link
    }

    /// Re-creates the directory entry for the object `id`. Moves the object out of its
    /// backup directory if it is in one, and otherwise makes a hard link to one of its visible
    /// names.
    fn recreate_entry(&mut self, id: NodeId, entry: Place) -> Result<()> {
        let root = self.context.root;
        // Wait until the undo log permits this host to change the job's files.
        self.context.journal.wait_before_change()?;

        let result = if let Some(backup) = self.scan.found[&id].backups.last() {
            self.change_entry(&entry, |path| rename_or_copy(&root.resolve(backup), path))
        } else {
            // `open_object` verifies that the object still has this name.
            let (_, other_name) = self.open_object(id)?;
            self.change_entry(&entry, |path| {
                fs::hard_link(root.resolve(&other_name), path)
            })
        };
        let location = self.scan.entry_location(&entry);
        if let Err(error) = result {
            return Err(self.failure(&location.unwrap_or_default(), error));
        }

        // Update the object's known links for the later stages. Its inode may have changed too,
        // because a backup on another mount is copied.
        let new_stat = location.and_then(|location| root.stat(&location).ok().flatten());
        if let Some(found) = self.scan.found.get_mut(&id) {
            found.stat = new_stat.unwrap_or(found.stat);
            // This removes the backup that was moved. After a hard link, the list is empty anyway.
            found.backups.pop();
            found.visible_names.push(entry);
        }
        Ok(())
    }
}

/// Renames a file or directory. Fails if `to` exists, provided that the file system can check that.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    let try_rename = || match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // NFS does not support `RENAME_NOREPLACE`, so fall back to a plain rename.
        Err(rustix::io::Errno::INVAL) => fs::rename(from, to),
        result => Ok(result?),
    };
    match try_rename() {
        // Moving a directory rewrites its `..` entry, which needs write permission for that
        // directory. Add the permission temporarily.
        Err(error)
            if error.kind() == ErrorKind::PermissionDenied && from.symlink_metadata()?.is_dir() =>
        {
            with_owner_access(from, try_rename)
        }
        result => result,
    }
}

/// Like [`rename`], even if `to` is on another mount by now.
fn rename_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    match rename(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            duplicate(&open(from, OFlags::PATH | OFlags::NOFOLLOW)?, to)
        }
        result => result,
    }
}
