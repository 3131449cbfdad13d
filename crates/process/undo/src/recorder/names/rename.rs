//! Renames and exchanges.

use std::fs;

use libc::{RENAME_EXCHANGE, RENAME_NOREPLACE, c_uint};
use rustix::fs::OFlags;

use super::Name;
use crate::access::readable_entries;
use crate::backup::{BackupName, duplicate};
use crate::error::Context as _;
use crate::log::record::Record;
use crate::policy::JobDirectory;
use crate::recorder::{INSPECT, Recorder};
use crate::{BACKUP_PREFIX, Caller, Entry, Location, Outcome, Result, Stat};

impl Recorder {
    pub(in crate::recorder) fn rename(
        &self,
        caller: &mut dyn Caller,
        from: &Entry,
        to: &Entry,
        flags: c_uint,
    ) -> Result<Outcome> {
        let _reservation = self.reserve_directories(from, to);
        let (Some(from), Some(to)) = (self.name(caller, from)?, self.name(caller, to)?) else {
            return Ok(Outcome::Proceed);
        };
        // The page servers find their files by path.
        let moves_job_directory = |name: &&Name<'_>| {
            let is_below = |it: &JobDirectory| it.is_below(&self.root, &name.location);
            name.occupant.is_some_and(|it| it.is_directory())
                && self.job_directory.as_ref().is_some_and(is_below)
        };
        if let Some(name) = [&from, &to].into_iter().find(moves_job_directory)
            && (name.location == from.location || flags & RENAME_EXCHANGE != 0)
        {
            self.warn_of_protection(&name.location);
            return Ok(Outcome::Return(-i64::from(libc::EBUSY)));
        }
        if self.shared_paths.contains(&from.location) && self.shared_paths.contains(&to.location) {
            return Ok(Outcome::Proceed);
        }
        let is_exchange = flags & RENAME_EXCHANGE != 0;
        let victim = to.occupant.filter(|_| !is_exchange);
        let can_replace = |moved: &Stat| {
            victim.is_none_or(|it| {
                flags & RENAME_NOREPLACE == 0 && it.is_directory() == moved.is_directory()
            }) && Some(moved.id) != to.occupant_id()
                && from.directory.id.device == to.directory.id.device
        };
        let Some(moved) = from.occupant.filter(can_replace) else {
            return Ok(Outcome::Proceed);
        };
        let _victim = victim
            .filter(Stat::is_file)
            .map(|it| self.reserve([it.id; 2]));
        let (is_source_old, is_target_old) =
            (self.claim_directory(&from)?, self.claim_directory(&to)?);
        let backup = match victim {
            Some(victim) if self.before_deletion(&to, &victim)? => {
                Some(self.backup_name(&to, &victim))
            }
            _ => None,
        };
        if self.scratch_space.is_scratch(&to.location)
            && !self.scratch_space.is_scratch(&from.location)
        {
            self.copy_out_of_scratch(&from.location)?;
        }
        self.announce_target(&to)?;
        self.announce_binding(&from);
        let changes_paths = moved.is_directory() || is_exchange;
        if is_source_old
            || changes_paths
            || is_target_old && backup.as_ref().is_none_or(|it| it.origin.is_none())
        {
            self.journal.require();
        }
        self.admit(&[&from, &to])?;

        let _paths = changes_paths.then(|| self.paths.write());
        let result = self.replace(caller, &to, backup);
        if !result.as_ref().is_ok_and(|it| to.was_changed(*it)) {
            self.confirm_bindings(&[(&to, to.occupant_id()), (&from, Some(moved.id))]);
            return self.check_space(result?);
        }
        let exchanged = to.occupant_id().filter(|_| is_exchange);
        self.confirm_bindings(&[(&to, Some(moved.id)), (&from, exchanged)]);
        victim.inspect(|it| self.on_deleted(&to, it));
        match to.occupant.filter(|_| is_exchange) {
            Some(partner) => {
                let spare = to.location.sibling(BACKUP_PREFIX);
                self.on_renamed(&partner, &to.location, &spare);
                self.on_renamed(&moved, &from.location, &to.location);
                self.on_renamed(&partner, &spare, &from.location);
            }
            None => self.on_renamed(&moved, &from.location, &to.location),
        }
        if changes_paths
            && from.location.path().has_root()
            && let Some(path) = self.root.path()
        {
            // The job may have moved its working directory.
            self.host.set_directory(&path)?;
        }
        Ok(Outcome::Proceed)
    }

    /// Updates the locations that outlast the epoch.
    fn on_renamed(&self, moved: &Stat, from: &Location, to: &Location) {
        let state = &mut *self.state();
        state
            .inventory_changes
            .on_renamed(&self.scratch_space, from, to);
        state.lost.on_rename(from, to);
        let replays = state.replays.values_mut().map(|it| &mut it.0);
        if moved.is_directory() {
            let names = state.links.values_mut().chain(state.anchors.values_mut());
            replays.chain(names).for_each(|it| it.on_rename(from, to));
        } else {
            let names = [
                state.links.get_mut(&moved.id.inode),
                state.anchors.get_mut(&moved.id.inode),
            ];
            replays
                .chain(names.into_iter().flatten())
                .for_each(|it| it.on_rename(from, to));
        }
    }

    /// Backs up the old objects at and below `top`, which are about to move into scratch space and
    /// can be lost with it. A hard link would be visible: `gzip` rejects a file that has several.
    fn copy_out_of_scratch(&self, top: &Location) -> Result<()> {
        let mut pending = vec![top.clone()];
        while let Some(location) = pending.pop() {
            let path = self.root.resolve(&location);
            let Ok(file) = crate::access::open(&path, OFlags::PATH | OFlags::NOFOLLOW) else {
                continue;
            };
            let stat = Stat::of(&file).context(INSPECT)?;
            if stat.is_directory() {
                let entries = readable_entries(&path);
                pending.extend(entries.map(|it| location.child(&it.file_name())));
            }
            let mut state = self.state();
            if state.changes.is_forfeited
                || state.changes.get(stat.id).is_some_and(|it| it.is_new())
            {
                continue;
            }
            self.record(
                &mut state,
                Record::Found(stat.id, stat.kind(), Some(location)),
            );
            drop(state);
            let name = BackupName {
                id: stat.id,
                origin: None,
            }
            .encode();
            let stored = self.backups.store(
                (&self.root, &self.journal),
                (top, stat.id.device),
                |directory| {
                    directory.add(&stat);
                    match stat.links > 1 && !stat.is_directory() {
                        true => fs::hard_link(&path, directory.path(&name)),
                        false => duplicate(&file, &directory.path(&name)),
                    }
                },
            )?;
            // A rollback reports the file if it is then missing.
            drop(stored);
            self.journal.make_room()?;
        }
        Ok(())
    }
}
