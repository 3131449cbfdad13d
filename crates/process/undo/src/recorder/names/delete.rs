//! Deletions, and the backups of the old objects that they remove.

use std::ffi::OsStr;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::{fs, io};

use rustix::fs::{Access, AtFlags, CWD, accessat, linkat, renameat, unlinkat};
use rustix::io::Errno;

use super::Name;
use crate::backup::{BackupDirectory, BackupName, duplicate};
use crate::error::Context as _;
use crate::mutant::Mutant;
use crate::recorder::{Recorder, is_full};
use crate::{Caller, Entry, Location, Outcome, Result, Stat};

/// How a name is deleted if this process has the rights of the calling thread.
enum Method<'a> {
    /// This process renames the object to its backup.
    MoveToBackup(&'a BackupName<'a>),
    /// This process unlinks the object.
    Unlink,
    /// The thread makes its own call.
    Execute,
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
    /// Returns whether the record must be durable first even under a lazy lease (invariant 1).
    fn needs_sync(self) -> bool {
        self.is_old && !self.backup.is_some_and(BackupName::records_deletion)
    }

    fn method(self) -> Method<'a> {
        match self.backup {
            Some(backup) => Method::MoveToBackup(backup),
            None if self.is_directory => Method::Execute,
            None => Method::Unlink,
        }
    }
}

impl Recorder {
    /// Records and performs `unlink(2)`.
    pub(in crate::recorder) fn unlink(
        &self,
        caller: &mut dyn Caller,
        entry: &Entry,
    ) -> Result<Outcome> {
        self.delete_if(caller, entry, |victim| !victim.is_directory())
    }

    /// Records and performs `rmdir(2)`.
    pub(in crate::recorder) fn remove_directory(
        &self,
        caller: &mut dyn Caller,
        entry: &Entry,
    ) -> Result<Outcome> {
        self.delete_if(caller, entry, Stat::is_directory)
    }

    /// Records and performs `unlink(2)` or `rmdir(2)` of `entry`. `has_right_kind` checks if
    /// that call accepts the type of the object.
    ///
    /// The call proceeds without a record if it is bound to fail, or if the path is never rolled
    /// back, as with `--shared`.
    fn delete_if(
        &self,
        caller: &mut dyn Caller,
        entry: &Entry,
        has_right_kind: fn(&Stat) -> bool,
    ) -> Result<Outcome> {
        let _directory = self.reservations.reserve(entry.stat.id);
        if let Some(name) = self.examine_entry(caller, entry)?
            && let Some(victim) = name.occupant.filter(has_right_kind)
            && !self.shared_paths.contains(&name.location)
        {
            self.delete(caller, &name, &victim)
        } else {
            Ok(Outcome::Proceed)
        }
    }

    /// Records and performs the deletion of the directory entry `name`, which refers to `victim`.
    /// Keeps `victim` as a backup if a rollback would have to restore it.
    fn delete(&self, caller: &mut dyn Caller, name: &Name<'_>, victim: &Stat) -> Result<Outcome> {
        // A bind mount can make a directory its own entry. The directory is reserved already, so
        // reserving it again would deadlock.
        let _victim =
            (victim.id != name.directory.id).then(|| self.reservations.reserve(victim.id));
        let is_old = self.claim_directory(name)?;
        let backup = self.prepare_deletion(name, victim)?;
        let deletion = Deletion {
            is_old,
            is_directory: victim.is_directory(),
            backup: backup.as_ref(),
        };

        // Record the intended change, and wait until the log permits it.
        self.announce_binding(name);
        if deletion.needs_sync() {
            self.journal.require();
        }
        self.admit(&[name])?;

        // Delete the entry from this process if possible, or else let the thread make its call.
        // After any failure, record that the entry still refers to `victim`.
        let result = if self.try_delete_directly(caller, name, victim, deletion)? {
            Some(0)
        } else {
            self.execute_with_backup(caller, name, backup)
                .inspect_err(|_| self.confirm_binding(name, Some(victim.id)))?
        };
        if !name.was_changed(result) {
            self.confirm_binding(name, Some(victim.id));
            return self.check_space(result);
        }
        self.confirm_binding(name, None);
        self.on_deleted(name, victim);

        // The thread must skip its call if this process has made the deletion.
        Ok(Outcome::Return(0))
    }

    /// Tries to delete `name` from this process, which saves the thread `caller` a second ptrace
    /// stop. Returns `false` if the entry still exists. The thread must then make its own call,
    /// which also gives it the kernel's error, if any.
    fn try_delete_directly(
        &self,
        caller: &mut dyn Caller,
        name: &Name<'_>,
        victim: &Stat,
        deletion: Deletion<'_>,
    ) -> Result<bool> {
        // The thread must not gain the right to delete a file (invariant 8). A `Mutant` is a
        // deliberate bug that only tests enable.
        if !Mutant::OwnRights.is_active() && !caller.has_same_rights() {
            return Ok(false);
        }
        match deletion.method() {
            Method::MoveToBackup(backup) => self.move_to_backup(name, victim, backup),
            Method::Execute => Ok(false),
            Method::Unlink => {
                Ok(unlinkat(&name.entry.directory, &name.entry.name, AtFlags::empty()).is_ok())
            }
        }
    }

    /// Prepares for `victim` to lose the directory entry `name`: ends its fast-path writes, and
    /// decides whether a rollback needs a backup of it. Returns the name for that backup, if so.
    ///
    /// Call this before the change to `name` is announced, because the backup's name depends on
    /// whether the job has changed the entry before.
    pub(super) fn prepare_deletion<'a>(
        &self,
        name: &Name<'a>,
        victim: &Stat,
    ) -> Result<Option<BackupName<'a>>> {
        let revoked = self.revoke(victim.id)?;
        let state = self.state();
        let changes = &state.changes;
        let Some(node) = changes.get(victim.id) else {
            return Ok(None);
        };

        // A rollback deletes a newly created file anyway, and a forfeited epoch has no rollback.
        if node.is_new() || changes.is_forfeited {
            return Ok(None);
        }
        let names = node
            .names
            .iter()
            .filter_map(|place| changes.location_of(place));
        let other_names = Vec::from_iter(names.filter(|it| *it != name.location));
        drop(state);

        // Fast-path writes may have changed the file since `victim` was read, so record its final
        // version while it still has a name.
        if revoked.is_some()
            && let Some(current) = name.look_up()
        {
            self.verify(&current);
        }

        // A file needs no backup if another of its names keeps it alive for a rollback. This
        // matters to programs that publish a file with `link` and `unlink`, because a backup would
        // raise the link count that they see.
        let preserves_file = |other: &Location| {
            !self.scratch_space.is_scratch(other)
                && !self.shared_paths.contains(other)
                && self.root.refers_to(other, victim.id.inode)
        };
        if !victim.is_directory() && other_names.iter().any(preserves_file) {
            return Ok(None);
        }
        Ok(Some(self.backup_name(name, victim)))
    }

    /// Names the backup of `victim`. That includes its origin if `name` has not changed before.
    fn backup_name<'a>(&self, name: &Name<'a>, victim: &Stat) -> BackupName<'a> {
        let binding = self.state().changes.binding(name.node, &name.entry.name);
        let fits = name.entry.name.len() <= BackupName::NAME_BYTES_MAX;
        BackupName {
            id: victim.id,
            origin: (!binding.is_changed && fits).then_some((name.directory.id, &name.entry.name)),
        }
    }

    /// Deletes the entry `name` by renaming its object `victim` to `backup` in a hidden backup
    /// directory. Returns `false` if the entry is unchanged, so that the thread must make its own
    /// call.
    fn move_to_backup(
        &self,
        name: &Name<'_>,
        victim: &Stat,
        backup: &BackupName<'_>,
    ) -> Result<bool> {
        // `rmdir` must fail for a directory with entries, whereas a rename would succeed.
        if victim.is_directory() && !name.is_empty_directory() {
            return Ok(false);
        }
        let entry = name.entry;
        let moved = self.store_backup(&name.location, name.directory.id.device, |directory| {
            match renameat(
                &entry.directory,
                &entry.name,
                &directory.handle,
                backup.encode(),
            ) {
                // The backup directory is inside the victim, as when the job deletes its own
                // working directory. `CrossesDevices` makes `store_backup` try another one.
                Err(Errno::INVAL) => return Err(io::ErrorKind::CrossesDevices.into()),
                result => result?,
            }
            directory.add(victim);
            Ok(())
        })?;
        Ok(moved.is_ok())
    }

    /// Lets the thread make a call that removes or replaces the entry `name`. If a `backup` is
    /// wanted, first links or copies the entry's object to that name in a backup directory.
    ///
    /// Returns the result of the call, or `None` if the thread has died.
    pub(super) fn execute_with_backup(
        &self,
        caller: &mut dyn Caller,
        name: &Name<'_>,
        backup: Option<BackupName<'_>>,
    ) -> Result<Option<i64>> {
        let (Some(backup), Some(victim)) = (backup, name.occupant) else {
            return Ok(caller.execute());
        };
        let backup = backup.encode();
        let stored = self.store_backup(&name.location, name.directory.id.device, |directory| {
            self.link_or_copy(name, &victim, directory, &backup)?;
            Ok(directory.clone())
        })?;
        let directory = match stored {
            Ok(directory) => Some(directory),
            // This error makes the thread retry after a checkpoint has freed space.
            Err(error) if is_full(&error) && self.can_free_space() => {
                return Err(error).context("back up a file");
            }
            // Continue without a backup. That is harmless if the call fails too.
            Err(_) => None,
        };

        // A copy can take long, so check again that the job may change files.
        self.journal.admit()?;
        let result = caller.execute();
        let is_deleted = name.was_changed(result);
        match directory {
            Some(directory) if is_deleted => directory.add(&victim),
            Some(directory) => {
                // The call has failed. If removing the backup fails too, it only wastes space.
                let path = directory.path(&backup);
                let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir(&path));
            }
            // The object is gone without a backup, so no rollback is possible in this epoch.
            None if is_deleted => self.forfeit_until_checkpoint()?,
            None => {}
        }
        Ok(result)
    }

    /// Creates `backup` in `directory` as a hard link to `victim`, the object at `name`. Makes a
    /// copy instead if linking is impossible, as it is for directories.
    ///
    /// Fails with `EXDEV` if `directory` is on another mount, so that the caller tries another one.
    fn link_or_copy(
        &self,
        name: &Name<'_>,
        victim: &Stat,
        directory: &BackupDirectory,
        backup: &OsStr,
    ) -> io::Result<()> {
        let link =
            |from, path: &Path| linkat(from, path, &directory.handle, backup, AtFlags::empty());
        let linked = match link(name.entry.directory.as_fd(), name.entry.name.as_ref()) {
            // The entry's descriptor may belong to a mount in the thread's container. The path
            // under which this process sees the same file may be on the backup's mount.
            Err(Errno::XDEV) if self.root.refers_to(&name.location, victim.id.inode) => {
                link(CWD, &self.root.resolve(&name.location))
            }
            result => result,
        };
        match linked {
            Ok(()) | Err(Errno::XDEV) => Ok(linked?),
            Err(_) => {
                // Without write access to the directory, the deletion will fail, so skip the copy.
                accessat(
                    &name.entry.directory,
                    ".",
                    Access::WRITE_OK,
                    AtFlags::empty(),
                )?;
                duplicate(&name.open()?, &directory.path(backup))
            }
        }
    }

    /// Updates what outlasts the epoch after `victim` has lost `name`.
    pub(super) fn on_deleted(&self, name: &Name<'_>, victim: &Stat) {
        let state = &mut *self.state();
        state.shared_logs.forget(victim.id);
        state
            .inventory_changes
            .on_deleted(&self.scratch_space, &name.location, victim);
        state.lost_staged_files.remove(&name.location);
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
                Method::Execute => "execute",
            };
            assert_eq!(format!("{sync}{method}"), expected);
        }
    }
}
