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
    /// Records and performs a call that creates an object at `entry`.
    pub(in crate::recorder) fn create(
        &self,
        caller: &mut dyn Caller,
        entry: &Entry,
        creation: Creation,
    ) -> Result<Outcome> {
        let _directory = self.reservations.reserve(entry.stat.id);
        // The path of an existing entry must be resolved again, since the call may truncate a file.
        let opens_existing = matches!(creation, Creation::Open(flags) if flags & O_EXCL == 0);
        let name = self.name(caller, entry)?;
        let Some(name) = name.filter(|it| !self.shared_paths.contains(&it.location)) else {
            return Ok(match Stat::at(&entry.directory, &entry.name) {
                Ok(Some(_)) if opens_existing => Outcome::Retry,
                _ => Outcome::Proceed,
            });
        };

        // Creating a directory that a rollback has left in place only makes it visible again.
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

        self.claim_directory(&name)?;
        self.announce_target(&name)?;
        self.admit(&[&name])?;
        let result = caller.execute();
        let Some(created) = name.look_up().filter(|_| name.was_changed(result)) else {
            self.confirm_binding(&name, None);
            return self.check_space(result);
        };
        self.on_created(&name, &created, creation)?;
        Ok(Outcome::Proceed)
    }

    /// Records the object that the job has `created` at `name`, and grants writes to a new file.
    fn on_created(&self, name: &Name<'_>, created: &Stat, creation: Creation) -> Result<()> {
        let _file = self.reservations.reserve(created.id);
        // The inode may be that of a deleted file with a grant.
        let revoked = self.revoke(created.id);
        let version = match creation {
            // Bytes in a file that the job has only opened are those of another process.
            Creation::Open(_) => created.version.with_size(0),
            Creation::Directory | Creation::Other => created.version,
        };

        let mut state = self.state();
        let record = Record::Created(created.id, created.kind(), version, creation);
        self.record(&mut state, record);
        state
            .inventory_changes
            .on_changed(&self.scratch_space, &name.location, Role::Created);
        state.shared_logs.forget(created.id);
        drop(state);
        self.confirm_binding(name, Some(created.id));

        // With a grant, the first write needs no request.
        let device = created.id.device;
        let file_system = self.file_system(&name.entry.directory, &name.directory);
        if let Creation::Open(open_flags) = creation
            && let Ok(previous) = revoked
            && created.is_empty()
            && self.can_grant(device, file_system)
            && !self.needs_confirmation(device, file_system)
        {
            let flags = slot::IS_NEW | (open_flags as u64 & slot::APPENDS);
            self.grant(previous, created, flags, &Coverage::New)?;
        }
        Ok(())
    }

    /// Records and performs a call that makes `entry` a hard link to `file`.
    pub(in crate::recorder) fn link(
        &self,
        caller: &mut dyn Caller,
        file: &File,
        entry: &Entry,
    ) -> Result<Outcome> {
        let stat = Stat::of(file).context(INSPECT)?;
        let Some(node) = self.introduce(caller, file, &stat)? else {
            return self.link_unnamed(caller, stat.id, entry);
        };
        let _directory = self.reservations.reserve(entry.stat.id);
        let Some(name) = self.name(caller, entry)?.filter(|it| it.occupant.is_none()) else {
            return Ok(Outcome::Proceed);
        };

        self.verify_status(&stat);
        self.claim_directory(&name)?;
        self.announce_target(&name)?;
        // A rollback could not tell an unrecorded link to an old file from that of another process.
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

    /// Notes for the next checkpoint that file `id` has the name `link` in addition to `source`.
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
            // A restore that knows both names can link them again.
            changes.on_changed(&self.scratch_space, source, Role::Changed);
            if let Some(&anchor) = permanent.first() {
                state.hard_links.anchors.insert(id.inode, anchor.clone());
            }
        }
    }
}
