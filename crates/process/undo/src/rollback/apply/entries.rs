//! The stages of a rollback that return directory entries to their state at the checkpoint.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use rustix::fs::{CWD, OFlags, RenameFlags, renameat_with};

use super::Rollback;
use crate::access::{open, with_owner_access};
use crate::backup::{BackupName, duplicate};
use crate::log::change_set::{NodeId, Place};
use crate::rollback::Context;
use crate::rollback::other_users::Users;
use crate::rollback::scan::Occupant;
use crate::{Error, Location, Result, procfs};

impl Rollback<'_> {
    /// Calls `change` with the path of the directory entry `place`. If the program has made the
    /// directory read-only, repeats the call with write permission added temporarily.
    ///
    /// The outer error means that the directory has moved since the scan. The inner result is that
    /// of `change`.
    fn change_entry(
        &self,
        place: &Place,
        change: impl Fn(&Path) -> io::Result<()>,
    ) -> Result<io::Result<()>> {
        let (directory, _) = self.open(place.directory)?;
        let parent = procfs::path_of(&directory);
        let path = parent.join(&place.name);
        Ok(match change(&path) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                with_owner_access(&parent, || change(&path))
            }
            result => result,
        })
    }

    /// Frees every name that refers to another object than at the checkpoint, unless the plan keeps
    /// it, so that the old objects can return to their names.
    pub(super) fn vacate_entries(&mut self) -> Result<()> {
        // In reverse order, a directory is emptied before it is removed.
        for (place, occupant) in std::mem::take(&mut self.scan.entries).into_iter().rev() {
            let location = self.scan.location_of(&place).ok_or(Error::Busy)?;
            if self.plan.displaced.contains(&place) {
                // Another process needs the object, so it is only renamed to `NAME.conflict-ID`.
                let path = self.context.root.resolve(&location);
                self.copies
                    .set_aside(&location, |copy| rename(&path, copy))?;
            } else if let Occupant::Node(id) = occupant
                && !self.plan.kept_entries.contains(&place)
                && self.scan.changes.binding_at(&place).old != Some(id)
            {
                self.vacate(id, &place, &location)?;
            }
        }
        Ok(())
    }

    /// Removes the directory entry `place`, whose path is `location`, from the object `id`. If the
    /// object existed at the checkpoint and this is its only link, it is moved to a backup
    /// directory instead, from where `put_back` later returns it to its old name.
    fn vacate(&mut self, id: NodeId, place: &Place, location: &Location) -> Result<()> {
        self.context.journal.admit()?;
        let found = &self.scan.found[&id];
        let has_other_link =
            !found.stat.is_directory() && found.names.len() + found.backups.len() > 1;
        let backup = if self.scan.changes[id].is_new() || has_other_link {
            self.remove(id, place, location)?;
            None
        } else {
            Some(self.stage(id, place, location)?)
        };
        // Keep the scan up to date, because the later stages find the object through it.
        if let Some(found) = self.scan.found.get_mut(&id) {
            found.names.retain(|name| name != place);
            found.backups.extend(backup);
        }
        Ok(())
    }

    /// Deletes the directory entry `place`, whose path is `location` and which refers to the object
    /// `id`. A directory that is not empty stays, and is added to the plan's `kept_directories`.
    fn remove(&mut self, id: NodeId, place: &Place, location: &Location) -> Result<()> {
        let stat = self.scan.found[&id].stat;
        // An object that the job has created after the checkpoint is deleted for good.
        if self.scan.changes[id].is_new() {
            // Close the descriptor that holds the rollback's lock first. NFS does not delete an
            // open file, but renames it to `.nfsXXXX`.
            self.plan.locks.remove(&id);
            if stat.is_file() && !self.plan.unrestored.contains(&id) {
                self.check_unused(id, location)?;
            }
        }
        let remove = |path: &Path| {
            if stat.is_directory() {
                fs::remove_dir(path)
            } else {
                fs::remove_file(path)
            }
        };
        if let Err(error) = self.change_entry(place, remove)? {
            match error.kind() {
                ErrorKind::DirectoryNotEmpty => self.plan.kept_directories.push(place.clone()),
                ErrorKind::NotFound => {}
                _ => return Err(self.failure(location, error)),
            }
        }
        Ok(())
    }

    /// Checks that the file `id` at `location`, which the job has created after the checkpoint, is
    /// still safe to delete. Fails with [`Error::Busy`] if another process has changed it since the
    /// scan, or has it open for writing. A file passes if it cannot be opened, or if the user has
    /// `overridden` its conflict with `--on-conflict roll-back`.
    fn check_unused(&self, id: NodeId, location: &Location) -> Result<()> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        if let Ok(file) = open(&self.context.root.resolve(location), flags)
            && self.check_unchanged(id, &file)? == Users::Writers
            && !self.plan.overridden.contains(&id)
        {
            return Err(Error::Busy);
        }
        Ok(())
    }

    /// Frees the directory entry `place`, whose path is `location`, by moving its object `id` to a
    /// hidden backup directory on the same device. Returns the new location, where the object waits
    /// until its name from the checkpoint is free.
    fn stage(&self, id: NodeId, place: &Place, location: &Location) -> Result<Location> {
        let Context { root, journal, .. } = *self.context;
        let name =
            BackupName::without_origin(self.scan.changes[id].id.unwrap_or_default()).encode();
        let device = self.scan.found[&place.directory].stat.id.device;
        let staged = self
            .staging
            .store(root, journal, location, device, |directory| {
                match self.change_entry(place, |path| rename(path, &directory.path(&name))) {
                    Ok(Ok(())) => Ok(directory.location.child(&name)),
                    // `EINVAL`: the object is a directory that contains this backup directory.
                    // `EXDEV` makes `store` try another one.
                    Ok(Err(error)) if error.kind() == ErrorKind::InvalidInput => {
                        Err(ErrorKind::CrossesDevices.into())
                    }
                    Ok(Err(error)) => Err(error),
                    // Another process has moved the object's parent directory. `failure` turns this
                    // into `Error::Busy`, which restarts the rollback.
                    Err(_) => Err(ErrorKind::ResourceBusy.into()),
                }
            })?;
        staged.map_err(|error| self.failure(location, error))
    }

    /// Gives the objects that existed at the checkpoint their names from that time. Walks the tree
    /// from the top down, so that each directory is back in place before its entries are restored.
    pub(super) fn restore_entries(&mut self) -> Result<()> {
        // The walk starts at the job's directory and at `/`. It would not reach the `unmoved`
        // directories, which keep their present names, so these are starting points too.
        let has_name = |id: &NodeId| {
            self.scan
                .found
                .get(id)
                .is_some_and(|found| !found.names.is_empty())
        };
        let mut pending = Vec::from_iter(self.plan.unmoved.iter().copied().filter(has_name));
        pending.extend([NodeId::WORKING, NodeId::ROOT]);

        let mut visited = BTreeSet::new();
        while let Some(directory) = pending.pop() {
            if !visited.insert(directory) {
                continue;
            }
            for (place, id) in self.old_entries(directory) {
                let is_directory = self.scan.found[&id].stat.is_directory();
                if self.must_put_back(id, &place) {
                    self.put_back(id, place)?;
                }
                if is_directory {
                    pending.push(id);
                }
            }
        }
        Ok(())
    }

    /// Returns the entries that `directory` had at the checkpoint, as far as the undo log mentions
    /// them, each with the object that it referred to. Omits objects that the scan has not found.
    fn old_entries(&self, directory: NodeId) -> Vec<(Place, NodeId)> {
        let mut entries = Vec::new();
        for (name, binding) in &self.scan.changes[directory].entries {
            if let Some(id) = binding.old
                && self.scan.found.contains_key(&id)
            {
                entries.push((Place::new(directory, name.clone()), id));
            }
        }
        entries
    }

    /// Returns whether the rollback must re-create the directory entry `place`, which referred to
    /// the object `id` at the checkpoint.
    fn must_put_back(&self, id: NodeId, place: &Place) -> bool {
        let found = &self.scan.found[&id];
        // If the job has not changed the entry, another process may have removed it. That is not
        // undone, unless the object has no visible name left.
        let is_wanted = self.scan.changes.binding_at(place).is_changed || found.names.is_empty();
        // The entry is made by moving a backup, or else by a hard link to another name.
        let can_link = !found.stat.is_directory() && !found.names.is_empty();
        is_wanted
            && (!found.backups.is_empty() || can_link)
            && !found.names.contains(place)
            && !self.plan.kept_entries.contains(place)
    }

    /// Re-creates the directory entry `place` for the object `id`. Moves the object out of its
    /// backup directory if it is in one, and otherwise makes a hard link to one of its visible
    /// names.
    fn put_back(&mut self, id: NodeId, place: Place) -> Result<()> {
        let root = self.context.root;
        self.context.journal.admit()?;
        let moved = match self.scan.found[&id].backups.last() {
            Some(backup) => {
                self.change_entry(&place, |path| rename_or_copy(&root.resolve(backup), path))?
            }
            None => {
                let (_, other_name) = self.open(id)?;
                self.change_entry(&place, |path| {
                    fs::hard_link(root.resolve(&other_name), path)
                })?
            }
        };
        let location = self.scan.location_of(&place);
        if let Err(error) = moved {
            return Err(self.failure(&location.unwrap_or_default(), error));
        }

        // Update the scan for the later stages. A backup on another mount has been copied, so the
        // object may have a new inode.
        let restored = location.and_then(|location| root.stat(&location).ok()?);
        if let Some(found) = self.scan.found.get_mut(&id) {
            found.stat = restored.unwrap_or(found.stat);
            found.backups.pop();
            found.names.push(place);
        }
        Ok(())
    }
}

/// Renames a file or directory. Fails if `to` exists, provided that the file system can check that.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    let rename = || match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // NFS does not support `RENAME_NOREPLACE`, so fall back to a plain rename.
        Err(rustix::io::Errno::INVAL) => fs::rename(from, to),
        result => Ok(result?),
    };
    match rename() {
        // Moving a directory rewrites its `..` entry, which needs write permission for that
        // directory. Add the permission temporarily.
        Err(error)
            if error.kind() == ErrorKind::PermissionDenied && from.symlink_metadata()?.is_dir() =>
        {
            with_owner_access(from, rename)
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
