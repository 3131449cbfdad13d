//! Renames and exchanges.
//!
//! The *occupant* of a directory entry is the object that it refers to. A *victim* is an occupant
//! that a rename replaces. The *epoch* is the time since the last checkpoint. To *reserve* an
//! object excludes other requests that change it.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use libc::{EBUSY, RENAME_EXCHANGE, RENAME_NOREPLACE, c_uint};
use rustix::fs::OFlags;

use super::{OccupantAge, ReservedEntry};
use crate::access::{open, readable_entries};
use crate::backup::{BackupDirectory, BackupName, duplicate};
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
    /// nothing, except that an exchange without an occupant yields `Exchange(None)`.
    fn of(moved: &Stat, occupant: Option<Stat>, flags: c_uint) -> Option<Self> {
        match occupant {
            // The kernel ignores a rename between two hard links to one file.
            Some(occupant) if occupant.id == moved.id => None,
            _ if flags & RENAME_EXCHANGE != 0 => Some(Self::Exchange(occupant)),
            None => Some(Self::Move),
            // These two fail with `EEXIST`, and with `EISDIR` or `ENOTDIR`.
            Some(_) if flags & RENAME_NOREPLACE != 0 => None,
            Some(victim) if victim.is_directory() != moved.is_directory() => None,
            Some(victim) => Some(Self::Replace(victim)),
        }
    }

    /// Returns whether renaming `moved` can change the paths of other objects too.
    fn changes_other_paths(self, moved: &Stat) -> bool {
        moved.is_directory() || matches!(self, Self::Exchange(_))
    }
}

impl Recorder {
    /// Records and performs `renameat2(2)` with `flags`. A call that is bound to fail, changes
    /// nothing, or concerns only paths that are never rolled back proceeds without records. A call
    /// that would move the job's `--dir` fails with `EBUSY`.
    pub(in crate::recorder) fn rename(
        &self,
        caller: &mut dyn Caller,
        requested_from: &Entry,
        requested_to: &Entry,
        flags: c_uint,
    ) -> Result<Outcome> {
        let parent_ids = [requested_from.stat.id, requested_to.stat.id];
        let _parent_reservations = self.reservations.reserve_both(parent_ids);

        // `examine` returns `None` if the entry is never rolled back, or cannot be examined.
        let (Some(from), Some(to)) = (
            self.entry_log().examine(caller, requested_from)?,
            self.entry_log().examine(caller, requested_to)?,
        ) else {
            return Ok(Outcome::Proceed);
        };

        // Refuse to move the job's `--dir`, because the page servers access its files by path.
        // An exchange moves the objects at both names.
        let is_exchange = flags & RENAME_EXCHANGE != 0;
        let moved_entries: &[_] = if is_exchange { &[&from, &to] } else { &[&from] };
        for entry in moved_entries {
            if self.leads_to_job_directory(entry) {
                self.hidden_files.warn_of_protection(&entry.location);
                return Ok(Outcome::failure(EBUSY));
            }
        }

        // The paths that the user has declared with `--shared` are never rolled back.
        if self.shared_paths.contains(&from.location) && self.shared_paths.contains(&to.location) {
            return Ok(Outcome::Proceed);
        }

        // The remaining calls that fail or change nothing need no records either.
        let Some(moved) = from.occupant else {
            return Ok(Outcome::Proceed);
        };
        let Some(effect) = Effect::of(&moved, to.occupant, flags) else {
            return Ok(Outcome::Proceed);
        };
        let crosses_devices = from.parent_stat.id.device != to.parent_stat.id.device;
        if crosses_devices {
            return Ok(Outcome::Proceed);
        }
        self.execute_rename(caller, &from, &to, &moved, effect)
    }

    /// Returns whether `entry` refers to the job's `--dir`, or to a directory above it.
    fn leads_to_job_directory(&self, entry: &ReservedEntry<'_>) -> bool {
        entry.occupant.is_some_and(|it| it.is_directory())
            && self.hidden_files.contains_job_directory(&entry.location)
    }

    /// Lets the thread rename `moved` from the entry `from` to the entry `to`. Records how to undo
    /// that before the call, and the outcome after it. Both directories must be reserved.
    fn execute_rename(
        &self,
        caller: &mut dyn Caller,
        from: &ReservedEntry<'_>,
        to: &ReservedEntry<'_>,
        moved: &Stat,
        effect: Effect,
    ) -> Result<Outcome> {
        // Keep other requests from changing a file that is about to be replaced.
        let _victim_reservation = match effect {
            Effect::Replace(victim) if victim.is_file() => {
                Some(self.reservations.reserve(victim.id))
            }
            _ => None,
        };
        let victim_backup = self.announce_rename(from, to, moved, effect)?;
        // Wait until those records are durable enough for the rename to start.
        self.entry_log().wait_before_entry_changes(&[from, to])?;

        // Keep other requests from recording paths that this call is about to change.
        let changes_other_paths = effect.changes_other_paths(moved);
        let _rename_lock = if changes_other_paths {
            Some(self.locator.lock_for_rename())
        } else {
            None
        };

        let withdraw_announcement = || {
            self.entry_log()
                .record_occupants(&[(to, to.occupant_id()), (from, Some(moved.id))])
        };
        let result = self
            .victim_backups()
            .execute_with_backup(caller, to, victim_backup.as_ref())
            .inspect_err(|_| withdraw_announcement())?;
        if !to.was_changed(result) {
            withdraw_announcement();
            return self.disk_space().proceed_unless_disk_full(result);
        }
        self.confirm_rename(from, to, moved, effect);
        if changes_other_paths {
            self.update_working_directory(&from.location)?;
        }
        // The call has already run, so `Proceed` only delivers its result.
        Ok(Outcome::Proceed)
    }

    /// Stores the current path of the job's working directory with the job, if the rename of the
    /// object at `old_location` may have moved that directory.
    fn update_working_directory(&self, old_location: &Location) -> Result<()> {
        // Locations inside the working directory are relative, and all others are absolute.
        let was_outside = old_location.path().has_root();
        if was_outside && let Some(working_directory) = self.root.path() {
            self.host.set_directory(&working_directory)?;
        }
        Ok(())
    }

    /// Records how to undo the upcoming rename of `moved` from the entry `from` to the entry `to`.
    /// If it replaces an object that a rollback needs, returns the name for that object's backup.
    fn announce_rename<'a>(
        &self,
        from: &ReservedEntry<'_>,
        to: &ReservedEntry<'a>,
        moved: &Stat,
        effect: Effect,
    ) -> Result<Option<BackupName<'a>>> {
        // Record the original state of both directories, and the occupants of both entries.
        let from_age = self.entry_log().record_state_before_change(from)?;
        let to_age = self.entry_log().record_state_before_change(to)?;
        let victim_backup = match effect {
            Effect::Replace(victim) => self.victim_backups().prepare_deletion(to, &victim)?,
            Effect::Move | Effect::Exchange(_) => None,
        };

        // Scratch space, such as `/tmp`, can be lost with the host, so back up what moves there.
        if self.scratch_space.is_scratch(&to.location)
            && !self.scratch_space.is_scratch(&from.location)
        {
            self.back_up_tree(&from.location)?;
        }

        // Record that `to` is about to get a new occupant, and `from` is about to lose its own.
        self.entry_log().announce_new_occupant(to)?;
        self.entry_log().announce_entry_change(from);

        // A rollback must put back each object that predates the epoch, so the record of where it
        // was must be durable first.
        let from_needs_sync = from_age == OccupantAge::PredatesEpoch;
        // The same holds at `to`, unless the name of the victim's backup encodes its former entry.
        let is_recorded_by_backup = victim_backup
            .as_ref()
            .is_some_and(BackupName::records_deletion);
        let to_needs_sync = to_age == OccupantAge::PredatesEpoch && !is_recorded_by_backup;
        // A directory move or an exchange can change other objects' paths, so it is always synced.
        if from_needs_sync || to_needs_sync || effect.changes_other_paths(moved) {
            self.journal.require_sync_before_next_change();
        }
        Ok(victim_backup)
    }

    /// Records what the entries `from` and `to` refer to after a successful rename of `moved`, and
    /// updates the paths that the recorder remembers beyond this epoch.
    fn confirm_rename(
        &self,
        from: &ReservedEntry<'_>,
        to: &ReservedEntry<'_>,
        moved: &Stat,
        effect: Effect,
    ) {
        if let Effect::Exchange(Some(partner)) = effect {
            self.entry_log()
                .record_occupants(&[(to, Some(moved.id)), (from, Some(partner.id))]);
            // `on_renamed` handles one move at a time, so describe the exchange as three moves
            // through a temporary name. The job cannot use a name with this prefix.
            let spare = to.location.sibling(BACKUP_PREFIX);
            self.on_renamed(&partner, &to.location, &spare);
            self.on_renamed(moved, &from.location, &to.location);
            self.on_renamed(&partner, &spare, &from.location);
        } else {
            self.entry_log()
                .record_occupants(&[(to, Some(moved.id)), (from, None)]);
            if let Effect::Replace(victim) = effect {
                self.on_deleted(to, &victim);
            }
            self.on_renamed(moved, &from.location, &to.location);
        }
    }

    /// Updates the paths that the recorder remembers beyond the epoch, after `moved` has been
    /// renamed from `from` to `to`.
    fn on_renamed(&self, moved: &Stat, from: &Location, to: &Location) {
        let state = &mut *self.state();
        state
            .inventory_changes
            .on_renamed(&self.scratch_space, from, to);
        state.lost_staged_files.on_rename(from, to);
        self.shared_logs.on_renamed(from, to);
        state.hard_links.on_renamed(moved, from, to);
    }

    /// Backs up the tree at `top` before the job moves it into scratch space (a temporary or
    /// host-local directory), where it can be lost with the host. Only objects that predate this
    /// epoch need a backup, because a rollback deletes the others.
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
            let needs_backup = self.record_location_if_old(&stat, location);
            if !needs_backup {
                continue;
            }

            let copy_into =
                |directory: &Arc<BackupDirectory>| copy_or_link(&file, &path, &stat, directory);
            // `?` passes on a failure of the undo log. The result of the copy itself is ignored: it
            // matters only if the object is really lost, which the rollback then reports.
            let _copy_result = self.store_backup(top, stat.id.device, copy_into)?;

            // A large tree has many records, so sync them before they overflow the log's buffer.
            self.journal.make_room_in_ring()?;
        }
        Ok(())
    }

    /// Records that the object with `stat` is at `location`, if a rollback would have to restore it
    /// there. Returns whether it would. The rollback finds the object's backup by its identity.
    fn record_location_if_old(&self, stat: &Stat, location: Location) -> bool {
        let state = &mut *self.state();
        let is_new = state.changes.get(stat.id).is_some_and(|it| it.is_new());
        // An epoch that is forfeited, for lack of disk space, is never rolled back.
        if is_new || state.changes.is_forfeited {
            return false;
        }
        self.log
            .record(state, Record::Found(stat.id, stat.kind(), Some(location)));
        true
    }
}

/// Backs up one object, which is open as `file` and has `path` and `stat`, in `directory`. Also
/// counts the disk space that a checkpoint will free there.
fn copy_or_link(
    file: &File,
    path: &Path,
    stat: &Stat,
    directory: &BackupDirectory,
) -> io::Result<()> {
    let backup_name = BackupName::without_origin(stat.id).encode();
    // Prefer a copy, because programs such as `gzip` reject a file with several hard links. A file
    // that has several already must keep sharing its inode with them.
    if stat.links > 1 && !stat.is_directory() {
        fs::hard_link(path, directory.path(&backup_name))?;
        directory.account_for(stat);
    } else {
        duplicate(file, &directory.path(&backup_name))?;
        directory.account_for_space(stat);
    }
    Ok(())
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
        let directory = Stat::of(File::open("/").unwrap()).unwrap();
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
