//! Deletions, and the backups of the old objects that they remove.

use std::os::fd::AsFd as _;
use std::{fs, io};

use rustix::fs::{Access, AtFlags, CWD, accessat, linkat, renameat};
use rustix::io::Errno;

use super::Name;
use crate::backup::{BackupName, duplicate};
use crate::error::Context as _;
use crate::mutant::Mutant;
use crate::recorder::{Recorder, is_full};
use crate::{Caller, Entry, Location, Outcome, Result, Stat};

impl Recorder {
    pub(in crate::recorder) fn unlink(
        &self,
        caller: &mut dyn Caller,
        entry: &Entry,
    ) -> Result<Outcome> {
        let _reservation = self.reserve_directories(entry, entry);
        match self.name(caller, entry)? {
            Some(name) if name.occupant.is_some_and(|it| !it.is_directory()) => {
                self.delete(caller, &name)
            }
            _ => Ok(Outcome::Proceed),
        }
    }

    pub(in crate::recorder) fn remove_directory(
        &self,
        caller: &mut dyn Caller,
        entry: &Entry,
    ) -> Result<Outcome> {
        let _reservation = self.reserve_directories(entry, entry);
        match self.name(caller, entry)? {
            Some(name) if name.occupant.is_some_and(|it| it.is_directory()) => {
                self.delete(caller, &name)
            }
            _ => Ok(Outcome::Proceed),
        }
    }

    fn delete(&self, caller: &mut dyn Caller, name: &Name<'_>) -> Result<Outcome> {
        if self.shared_paths.contains(&name.location) {
            return Ok(Outcome::Proceed);
        }
        let Some(victim) = name.occupant else {
            return Ok(Outcome::Proceed);
        };
        let _victim = (victim.id != name.directory.id).then(|| self.reserve([victim.id; 2]));
        let is_old = self.claim_directory(name)?;
        let needs_backup = self.before_deletion(name, &victim)?;
        let backup = self.backup_name(name, &victim);
        self.announce_binding(name);
        if is_old && (!needs_backup || backup.origin.is_none()) {
            self.journal.require();
        }
        self.admit(&[name])?;
        let has_rights = Mutant::OwnRights.is_active() || caller.has_same_rights();
        let is_deleted = has_rights
            && match needs_backup {
                true => self.move_to_backup(name, &victim, &backup)?,
                // This saves the thread a second stop.
                false => {
                    !victim.is_directory()
                        && rustix::fs::unlinkat(
                            &name.entry.directory,
                            &name.entry.name,
                            AtFlags::empty(),
                        )
                        .is_ok()
                }
            };
        let result = match is_deleted {
            true => Some(0),
            false => self
                .replace(caller, name, needs_backup.then_some(backup))
                .inspect_err(|_| self.confirm_binding(name, Some(victim.id)))?,
        };
        if !name.was_changed(result) {
            self.confirm_binding(name, Some(victim.id));
            return self.check_space(result);
        }
        self.confirm_binding(name, None);
        self.on_deleted(name, &victim);
        Ok(Outcome::Return(0))
    }

    /// Prepares for `victim` to lose `name`. Returns whether a rollback needs a backup of it.
    pub(super) fn before_deletion(&self, name: &Name<'_>, victim: &Stat) -> Result<bool> {
        let slot = self.revoke(victim.id)?;
        let state = self.state();
        let Some(node) = state
            .changes
            .get(victim.id)
            .filter(|it| !it.is_new() && !state.changes.is_forfeited)
        else {
            return Ok(false);
        };
        // Programs publish a file with `link` and `unlink`. A backup would raise its link count.
        let others = node
            .names
            .iter()
            .filter_map(|it| Some(state.changes.location(it.0)?.child(&it.1)));
        let others = Vec::from_iter(others.filter(|it| *it != name.location));
        drop(state);
        if let Some(current) = slot.as_ref().and_then(|_| name.look_up()) {
            self.verify(&current);
        }
        let remains = |it: &Location| {
            !self.scratch_space.is_scratch(it)
                && !self.shared_paths.contains(it)
                && self.root.refers_to(it, victim.id.inode)
        };
        Ok(victim.is_directory() || !others.iter().any(remains))
    }

    /// Names the backup of `victim`. Call this before the change to `name` is announced.
    pub(super) fn backup_name<'a>(&self, name: &Name<'a>, victim: &Stat) -> BackupName<'a> {
        let is_first = !self
            .state()
            .changes
            .binding(name.node, &name.entry.name)
            .is_changed;
        let fits = name.entry.name.len() <= BackupName::NAME_BYTES_MAX;
        BackupName {
            id: victim.id,
            origin: (is_first && fits).then_some((name.directory.id, &name.entry.name)),
        }
    }

    /// Deletes `name` by moving `victim` to a backup. Returns `false` if that fails.
    fn move_to_backup(
        &self,
        name: &Name<'_>,
        victim: &Stat,
        backup: &BackupName<'_>,
    ) -> Result<bool> {
        if victim.is_directory() && !name.is_empty_directory() {
            return Ok(false);
        }
        let place = (&name.location, name.directory.id.device);
        let moved = self
            .backups
            .store((&self.root, &self.journal), place, |directory| {
                match renameat(
                    &name.entry.directory,
                    &name.entry.name,
                    &directory.handle,
                    backup.encode(),
                ) {
                    // The job deletes its own working directory, which contains this one.
                    Err(Errno::INVAL) => {
                        return Err(io::ErrorKind::CrossesDevices.into());
                    }
                    result => result?,
                }
                directory.add(victim);
                Ok(())
            })?;
        Ok(moved.is_ok())
    }

    /// Lets the thread make a call that deletes the occupant of `name`, after making its `backup`.
    pub(super) fn replace(
        &self,
        caller: &mut dyn Caller,
        name: &Name<'_>,
        backup: Option<BackupName<'_>>,
    ) -> Result<Option<i64>> {
        let Some((backup, victim)) = backup.map(|it| it.encode()).zip(name.occupant) else {
            return Ok(caller.execute());
        };
        let place = (&name.location, name.directory.id.device);
        let stored = self
            .backups
            .store((&self.root, &self.journal), place, |directory| {
                let link = |from, path: &std::path::Path| {
                    linkat(from, path, &directory.handle, &backup, AtFlags::empty())
                };
                let linked = match link(name.entry.directory.as_fd(), name.entry.name.as_ref()) {
                    // The entry's descriptor may belong to a mount of the thread's container.
                    Err(Errno::XDEV) if self.root.refers_to(&name.location, victim.id.inode) => {
                        link(CWD, &self.root.resolve(&name.location))
                    }
                    result => result,
                };
                let target = directory.path(&backup);
                match linked {
                    Ok(()) | Err(Errno::XDEV) => linked?,
                    Err(_) => {
                        // Do not copy a file for a call that is bound to fail.
                        accessat(
                            &name.entry.directory,
                            ".",
                            Access::WRITE_OK,
                            AtFlags::empty(),
                        )?;
                        duplicate(&name.open()?, &target)?;
                    }
                }
                Ok((directory.clone(), target))
            })?;
        let stored = match stored {
            Err(error) if is_full(&error) && self.can_free_space() => {
                return Err(error).context("back up a file");
            }
            stored => stored,
        };
        self.journal.admit()?;
        let result = caller.execute();
        match (stored, name.was_changed(result)) {
            (Ok((directory, _)), true) => directory.add(&victim),
            (Ok((_, path)), false) => _ = fs::remove_file(&path).or_else(|_| fs::remove_dir(&path)),
            (Err(_), true) => self.forfeit_until_checkpoint()?,
            (Err(_), false) => {}
        }
        Ok(result)
    }

    pub(super) fn on_deleted(&self, name: &Name<'_>, victim: &Stat) {
        let state = &mut *self.state();
        state.replays.remove(&victim.id);
        state
            .inventory_changes
            .on_deleted(&self.scratch_space, &name.location, victim);
        state.lost.remove(&name.location);
    }
}
