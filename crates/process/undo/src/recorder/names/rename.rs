//! Renames and exchanges.

use std::fs;

use libc::{EBUSY, RENAME_EXCHANGE, RENAME_NOREPLACE, c_uint};
use rustix::fs::OFlags;

use super::Name;
use crate::access::{open, readable_entries};
use crate::backup::{BackupName, duplicate};
use crate::error::Context as _;
use crate::log::record::Record;
use crate::recorder::{INSPECT, Recorder};
use crate::{BACKUP_PREFIX, Caller, Entry, Location, Outcome, Result, Stat};

/// What a rename does with the object that has the new name.
#[derive(Debug, Clone, Copy)]
enum Effect {
    /// There is no such object.
    Move,
    /// The object loses its name.
    Replace(Stat),
    /// The object, if there is one, gets the old name.
    Exchange(Option<Stat>),
}

impl Effect {
    /// Predicts what renaming `moved` with the `renameat2(2)` `flags` does to `occupant`, the
    /// object that has the new name at present. Returns `None` if the call fails or changes
    /// nothing.
    fn of(moved: &Stat, occupant: Option<Stat>, flags: c_uint) -> Option<Self> {
        match occupant {
            // The kernel ignores a rename between two hard links to one file.
            Some(occupant) if occupant.id == moved.id => None,
            _ if flags & RENAME_EXCHANGE != 0 => Some(Self::Exchange(occupant)),
            None => Some(Self::Move),
            Some(_) if flags & RENAME_NOREPLACE != 0 => None,
            Some(victim) if victim.is_directory() != moved.is_directory() => None,
            Some(victim) => Some(Self::Replace(victim)),
        }
    }
}

impl Recorder {
    /// Records and performs `renameat2(2)` with `flags`. A call that is bound to fail, changes
    /// nothing, or concerns only paths that are never rolled back proceeds without records.
    pub(in crate::recorder) fn rename(
        &self,
        caller: &mut dyn Caller,
        from: &Entry,
        to: &Entry,
        flags: c_uint,
    ) -> Result<Outcome> {
        let _directories = self.reservations.reserve_both([from.stat.id, to.stat.id]);
        let (Some(from), Some(to)) = (
            self.examine_entry(caller, from)?,
            self.examine_entry(caller, to)?,
        ) else {
            return Ok(Outcome::Proceed);
        };

        // Refuse to move the job's `--dir`, because the page servers access its files by path.
        let protected = if self.contains_job_directory(&from) {
            Some(&from)
        } else if flags & RENAME_EXCHANGE != 0 && self.contains_job_directory(&to) {
            Some(&to)
        } else {
            None
        };
        if let Some(name) = protected {
            self.warn_of_protection(&name.location);
            return Ok(Outcome::failure(EBUSY));
        }
        if self.shared_paths.contains(&from.location) && self.shared_paths.contains(&to.location) {
            return Ok(Outcome::Proceed);
        }

        // The call has an effect only if the source exists and both names are on one file system.
        if let Some(moved) = from.occupant
            && let Some(effect) = Effect::of(&moved, to.occupant, flags)
            && from.directory.id.device == to.directory.id.device
        {
            self.execute_rename(caller, &from, &to, &moved, effect)
        } else {
            Ok(Outcome::Proceed)
        }
    }

    /// Returns whether `name` is the job's `--dir`, or a directory above it.
    fn contains_job_directory(&self, name: &Name<'_>) -> bool {
        let job_directory = self.job_directory.as_ref();
        name.occupant.is_some_and(|it| it.is_directory())
            && job_directory.is_some_and(|it| it.is_below(&self.root, &name.location))
    }

    /// Lets the thread rename `moved` from the entry `from` to the entry `to`. Records how to undo
    /// that before the call, and the outcome after it. Both directories must be reserved.
    fn execute_rename(
        &self,
        caller: &mut dyn Caller,
        from: &Name<'_>,
        to: &Name<'_>,
        moved: &Stat,
        effect: Effect,
    ) -> Result<Outcome> {
        // Keep other requests from changing a file that is about to be replaced.
        let _victim = match effect {
            Effect::Replace(victim) if victim.is_file() => {
                Some(self.reservations.reserve(victim.id))
            }
            _ => None,
        };

        // An object is old if it predates this epoch, so that a rollback must put it back.
        let is_source_old = self.claim_directory(from)?;
        let is_target_old = self.claim_directory(to)?;
        let backup = match effect {
            Effect::Replace(victim) => self.prepare_deletion(to, &victim)?,
            Effect::Move | Effect::Exchange(_) => None,
        };

        // Scratch space can be lost with the host, so back up what moves there.
        if self.scratch_space.is_scratch(&to.location)
            && !self.scratch_space.is_scratch(&from.location)
        {
            self.back_up_tree(&from.location)?;
        }

        self.announce_new_occupant(to)?;
        self.announce_binding(from);

        // The records must be durable first if an old object moves or is replaced, or if other
        // recorded paths may change. A backup whose name has its origin is a record in itself.
        let changes_paths = moved.is_directory() || matches!(effect, Effect::Exchange(_));
        let is_recorded_by_backup = backup.as_ref().is_some_and(BackupName::records_deletion);
        if is_source_old || changes_paths || (is_target_old && !is_recorded_by_backup) {
            self.journal.require();
        }
        self.admit(&[from, to])?;

        // Keep other requests from recording paths that this call is about to change.
        let _paths = changes_paths.then(|| self.paths.write());
        let result = self.execute_with_backup(caller, to, backup);
        if !result.as_ref().is_ok_and(|it| to.was_changed(*it)) {
            // The rename has not happened, so record that both entries are unchanged.
            self.confirm_bindings(&[(to, to.occupant_id()), (from, Some(moved.id))]);
            return self.check_space(result?);
        }
        self.confirm_rename(from, to, moved, effect);

        // Paths inside the job's working directory are relative, so only an absolute one can have
        // moved that directory itself. The host must know its new path.
        if changes_paths
            && from.location.path().has_root()
            && let Some(path) = self.root.path()
        {
            self.host.set_directory(&path)?;
        }
        Ok(Outcome::Proceed)
    }

    /// Records what the entries `from` and `to` refer to after a successful rename of `moved`, and
    /// updates the paths that the recorder remembers beyond this epoch.
    fn confirm_rename(&self, from: &Name<'_>, to: &Name<'_>, moved: &Stat, effect: Effect) {
        if let Effect::Exchange(Some(partner)) = effect {
            self.confirm_bindings(&[(to, Some(moved.id)), (from, Some(partner.id))]);
            // `on_renamed` handles one move at a time, so describe the exchange as three moves
            // through a temporary name. The job cannot use a name with this prefix.
            let spare = to.location.sibling(BACKUP_PREFIX);
            self.on_renamed(&partner, &to.location, &spare);
            self.on_renamed(moved, &from.location, &to.location);
            self.on_renamed(&partner, &spare, &from.location);
        } else {
            self.confirm_bindings(&[(to, Some(moved.id)), (from, None)]);
            if let Effect::Replace(victim) = effect {
                self.on_deleted(to, &victim);
            }
            self.on_renamed(moved, &from.location, &to.location);
        }
    }

    /// Updates the locations that outlast the epoch.
    fn on_renamed(&self, moved: &Stat, from: &Location, to: &Location) {
        let state = &mut *self.state();
        state
            .inventory_changes
            .on_renamed(&self.scratch_space, from, to);
        state.lost_staged_files.on_rename(from, to);
        state.shared_logs.on_renamed(from, to);
        state.hard_links.on_renamed(moved, from, to);
    }

    /// Backs up the tree at `top` before the job moves it into scratch space (a temporary or
    /// host-local directory), where it can be lost with the host. Only objects that predate this
    /// epoch need a backup, because a rollback deletes the others.
    ///
    /// Backups are copies where possible. The program would notice a hard link: `gzip`, for
    /// example, rejects a file that has several.
    fn back_up_tree(&self, top: &Location) -> Result<()> {
        let mut pending = vec![top.clone()];
        while let Some(location) = pending.pop() {
            let path = self.root.resolve(&location);
            let Ok(file) = open(&path, OFlags::PATH | OFlags::NOFOLLOW) else {
                continue;
            };
            let stat = Stat::of(&file).context(INSPECT)?;
            if stat.is_directory() {
                pending.extend(readable_entries(&path).map(|it| location.child(&it.file_name())));
            }

            let mut state = self.state();
            let is_new = state.changes.get(stat.id).is_some_and(|it| it.is_new());
            if is_new || state.changes.is_forfeited {
                continue;
            }
            self.record(
                &mut state,
                Record::Found(stat.id, stat.kind(), Some(location)),
            );
            drop(state);

            let name = BackupName::without_origin(stat.id).encode();
            // A failed backup is ignored. It matters only if the object is really lost, and the
            // rollback then reports it as missing.
            let _ = self.store_backup(top, stat.id.device, |directory| {
                directory.add(&stat);
                // A file that already has several names is linked, since a copy would not share
                // their inode.
                if stat.links > 1 && !stat.is_directory() {
                    fs::hard_link(&path, directory.path(&name))
                } else {
                    duplicate(&file, &directory.path(&name))
                }
            })?;
            self.journal.make_room()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renames_are_classified() {
        let new_file = || Stat::of(tempfile::tempfile().unwrap()).unwrap();
        let file = new_file();
        let mut other = new_file();
        other.id.inode = file.id.inode + 1;
        let directory = Stat::of(fs::File::open("/").unwrap()).unwrap();
        let effect = |occupant, flags| Effect::of(&file, occupant, flags);

        assert!(matches!(effect(None, 0), Some(Effect::Move)));
        assert!(matches!(effect(None, RENAME_NOREPLACE), Some(Effect::Move)));
        assert!(matches!(effect(Some(other), 0), Some(Effect::Replace(_))));
        let exchange = effect(Some(directory), RENAME_EXCHANGE);
        assert!(matches!(exchange, Some(Effect::Exchange(Some(_)))));
        for (occupant, flags) in [
            (other, RENAME_NOREPLACE),
            (directory, 0),
            (file, 0),
            (file, RENAME_EXCHANGE),
        ] {
            assert!(effect(Some(occupant), flags).is_none(), "{flags}");
        }
    }
}
