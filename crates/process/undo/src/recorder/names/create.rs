//! New objects and hard links.

use std::fs::File;

use libc::O_EXCL;

use super::Name;
use crate::error::Context as _;
use crate::inventory::Role;
use crate::log::record::Record;
use crate::recorder::grants::Coverage;
use crate::recorder::{INSPECT, Recorder};
use crate::{Caller, Creation, Entry, FileId, Location, Outcome, Result, Stat, slot};

impl Recorder {
    /// Records and performs a call that creates a file, directory or other object at `entry`, so
    /// that a rollback can delete it again.
    pub(in crate::recorder) fn create(
        &self,
        caller: &mut dyn Caller,
        entry: &Entry,
        creation: Creation,
    ) -> Result<Outcome> {
        let _directory = self.reservations.reserve(entry.stat.id);
        // Without `O_EXCL`, `open` accepts an existing file, and may truncate it. If one has
        // appeared, the call is retried, so that its path is resolved and classified again.
        let opens_existing = matches!(creation, Creation::Open(flags) if flags & O_EXCL == 0);
        let name = self.examine_entry(caller, entry)?;
        let Some(name) = name.filter(|it| !self.shared_paths.contains(&it.location)) else {
            // The path is never rolled back, so the creation needs no record.
            return Ok(match Stat::at(&entry.directory, &entry.name) {
                Ok(Some(_)) if opens_existing => Outcome::Retry,
                _ => Outcome::Proceed,
            });
        };

        // A rollback may have left this directory in place, but hidden from the program. Creating
        // it then only makes it visible again, and succeeds without a system call.
        let was_retained = creation == Creation::Directory
            && self.state().retained_directories.remove(&name.location);
        match name.occupant {
            Some(_) if opens_existing => return Ok(Outcome::Retry),
            Some(occupant) if was_retained && occupant.is_directory() => {
                return Ok(Outcome::Return(0));
            }
            // The call fails with `EEXIST`.
            Some(_) => return Ok(Outcome::Proceed),
            None => {}
        }

        // Record the directory's state and the intended change, and wait for the log.
        self.claim_directory(&name)?;
        self.announce_new_occupant(&name)?;
        self.admit(&[&name])?;
        let result = caller.execute();
        let Some(created) = name.look_up().filter(|_| name.was_changed(result)) else {
            // Nothing was created, so record that the name is still unused.
            self.confirm_binding(&name, None);
            return self.check_space(result);
        };
        self.on_created(&name, &created, creation)?;
        Ok(Outcome::Proceed)
    }

    /// Records that the job has `created` an object at `name`, in the log and for the next
    /// checkpoint. If `open` has created it, also tries to grant fast-path writes to the new file.
    fn on_created(&self, name: &Name<'_>, created: &Stat, creation: Creation) -> Result<()> {
        let _file = self.reservations.reserve(created.id);
        // The inode may be reused from a deleted file, whose grant must not apply to this one.
        let revoked = self.revoke(created.id);
        let version = match creation {
            // `open` creates an empty file, so any bytes in it are those of another process.
            Creation::Open(_) => created.version.with_size(0),
            Creation::Directory | Creation::Other => created.version,
        };

        let mut state = self.state();
        let record = Record::Created(created.id, created.kind(), version, creation);
        self.record(&mut state, record);
        state
            .inventory_changes
            .on_changed(&self.scratch_space, &name.location, Role::Created);

        // If the identity is reused, the new file has no appends from before a rollback.
        state.shared_logs.forget(created.id);
        drop(state);
        self.confirm_binding(name, Some(created.id));

        // With a grant, even the first write needs no request. A file whose writes a server could
        // reject later gets none here, because `grant_writes` must set up that check.
        let device = created.id.device;
        let file_system = self.file_system(&name.entry.directory, &name.directory);
        if let Creation::Open(open_flags) = creation
            && let Ok(previous) = revoked
            && created.is_empty()
            && self.can_grant(device, file_system)
            && !self.needs_confirmation(device, file_system)
        {
            // `slot::APPENDS` has the value of `O_APPEND`.
            let flags = slot::IS_NEW | (open_flags as u64 & slot::APPENDS);
            self.grant(previous, created, flags, &Coverage::New)?;
        }
        Ok(())
    }

    /// Records and performs a call that makes `entry` a hard link to `file`, so that a rollback can
    /// remove the link again.
    pub(in crate::recorder) fn link(
        &self,
        caller: &mut dyn Caller,
        file: &File,
        entry: &Entry,
    ) -> Result<Outcome> {
        let stat = Stat::of(file).context(INSPECT)?;
        let Some(node) = self.introduce(caller, file, &stat)? else {
            // The file is not known under any name, as with `O_TMPFILE`.
            return self.link_unnamed(caller, stat.id, entry);
        };
        let _directory = self.reservations.reserve(entry.stat.id);
        let name = self.examine_entry(caller, entry)?;
        let Some(name) = name.filter(|it| it.occupant.is_none()) else {
            // The directory is never rolled back, or the call fails, as it does if the name exists.
            return Ok(Outcome::Proceed);
        };

        // `link` advances the file's status change time, so first check it for other writers.
        self.verify_status(&stat);
        self.claim_directory(&name)?;
        self.announce_new_occupant(&name)?;

        // For a file that predates the epoch, the record must be durable first. A rollback could
        // not tell an unrecorded link to it from a link that another process has made.
        if !self.state().changes[node].is_new() {
            self.journal.require();
        }
        self.admit(&[&name])?;

        let source = self.state().changes.location(node);
        let result = caller.execute();
        if name.was_changed(result) {
            self.confirm_binding(&name, Some(stat.id));
            self.on_linked(stat.id, source.as_ref(), &name.location);
        } else {
            self.confirm_binding(&name, None);
        }
        self.check_space(result)
    }

    /// Gives the unnamed file `id` its first name, which counts as its creation.
    fn link_unnamed(&self, caller: &mut dyn Caller, id: FileId, entry: &Entry) -> Result<Outcome> {
        let outcome = self.create(caller, entry, Creation::Other)?;
        let state = &mut *self.state();
        if let Some(location) = state.changes.location_of_file(id) {
            state.hard_links.latest.insert(id.inode, location);
        }
        Ok(outcome)
    }

    /// Notes for the next checkpoint that file `id`, whose name is `source`, now also has the hard
    /// link `link`.
    ///
    /// Names in scratch space (temporary or host-local directories) need extra care, because a
    /// restore may have to re-create them.
    fn on_linked(&self, id: FileId, source: Option<&Location>, link: &Location) {
        let names = source.into_iter().chain([link]);
        let (scratch, permanent): (Vec<_>, Vec<_>) =
            names.partition(|it| self.scratch_space.is_scratch(it));

        let state = &mut *self.state();
        let changes = &mut state.inventory_changes;
        changes.on_changed(&self.scratch_space, link, Role::Created);
        // The inventory must read the link count of the other names again.
        changes.on_metadata_changed(id);
        state.hard_links.latest.insert(id.inode, link.clone());
        if let Some(source) = source
            && !scratch.is_empty()
        {
            // List the source in the checkpoint too, so that a restore can link both names again.
            changes.on_changed(&self.scratch_space, source, Role::Changed);
            // Remember the name that survives the loss of the scratch space.
            if let Some(&anchor) = permanent.first() {
                state.hard_links.anchors.insert(id.inode, anchor.clone());
            }
        }
    }
}
