//! New objects and hard links.
//!
//! The *occupant* of a directory entry is the object that it refers to. A *grant* lets the program
//! write a file on the *fast path*, without a request to the recorder. To *reserve* an object
//! excludes other requests that change it. The *epoch* is the time since the last checkpoint.

use std::fs::File;

use libc::O_EXCL;

use super::ReservedEntry;
use crate::error::Context as _;
use crate::inventory::Role;
use crate::log::change_set::NodeId;
use crate::log::record::Record;
use crate::recorder::{INSPECT, Recorder};
use crate::{Caller, Creation, Entry, FileId, Location, Outcome, Result, Stat};

impl Recorder {
    /// Handles a call that creates a file, directory or other object at the entry `requested`. If
    /// the name is free, records and performs the call, so that a rollback can delete the object.
    pub(in crate::recorder) fn create(
        &self,
        caller: &mut dyn Caller,
        requested: &Entry,
        creation: Creation,
    ) -> Result<Outcome> {
        let parent_id = requested.stat.id;
        let _parent_reservation = self.reservations.reserve(parent_id);

        // Without `O_EXCL`, `open` accepts a file that has appeared meanwhile, and may truncate it.
        // If the name is taken, `Outcome::Retry` has it handled as the `open` of an existing file.
        let accepts_existing = matches!(creation, Creation::Open(flags) if flags & O_EXCL == 0);

        let entry = self.entry_log().examine(caller, requested)?;
        let Some(entry) = entry.filter(|it| !self.shared_paths.contains(&it.location)) else {
            // The entry cannot be examined, or is never rolled back (as with `--shared`), so the
            // creation needs no record.
            return Ok(match Stat::at(&requested.directory, &requested.name) {
                Ok(Some(_)) if accepts_existing => Outcome::Retry,
                _ => Outcome::Proceed,
            });
        };

        // A rollback may have left a directory of this name in place, but hidden from the program.
        let is_mkdir = creation == Creation::Directory;
        let was_hidden = is_mkdir && self.hidden_files.reveal_retained_directory(&entry.location);
        match entry.occupant {
            Some(_) if accepts_existing => Ok(Outcome::Retry),
            // To the program, this `mkdir` has created the directory, so report success.
            Some(occupant) if was_hidden && occupant.is_directory() => Ok(Outcome::Return(0)),
            // Let the kernel fail the call with `EEXIST`.
            Some(_) => Ok(Outcome::Proceed),
            None => self.execute_creation(caller, &entry, creation),
        }
    }

    /// Lets the thread `caller` create an object at the unused directory entry `entry`. Records how
    /// to undo that before the call, and the outcome after it.
    fn execute_creation(
        &self,
        caller: &mut dyn Caller,
        entry: &ReservedEntry<'_>,
        creation: Creation,
    ) -> Result<Outcome> {
        self.entry_log().record_state_before_change(entry)?;
        self.entry_log().announce_new_occupant(entry)?;
        // Wait until those records are durable enough for the change to start.
        self.entry_log().wait_before_entry_changes(&[entry])?;

        // `result` is `None` if the thread has died. `was_changed` then inspects the entry.
        let result = caller.execute();
        if let Some(created) = entry.look_up()
            && entry.was_changed(result)
        {
            self.on_created(entry, &created, creation)?;
            // After `execute`, `Proceed` delivers the call's result without repeating the call.
            Ok(Outcome::Proceed)
        } else {
            // Nothing was created, so record that the entry is still unused.
            self.entry_log().record_occupant(entry, None);
            // The call is retried if it has failed for lack of space that backups occupy.
            self.disk_space().proceed_unless_disk_full(result)
        }
    }

    /// Records that the job has `created` an object at `entry`, in the log and for the next
    /// checkpoint. If `open` has created it, also tries to grant fast-path writes to the new file.
    fn on_created(
        &self,
        entry: &ReservedEntry<'_>,
        created: &Stat,
        creation: Creation,
    ) -> Result<()> {
        let _reservation = self.reservations.reserve(created.id);
        // The inode may be reused from a deleted file, whose grant must not apply to this one. A
        // failure is not passed on, because the creation has happened and must be recorded.
        let revocation = self.grants().revoke(created.id);

        self.record_new_object(&entry.location, created, creation);
        self.entry_log().record_occupant(entry, Some(created.id));

        let file_system = self.log.file_system(entry.parent, &entry.parent_stat);
        // If the revocation has failed, the file gets no grant, and its first write is a request.
        if let Creation::Open(open_flags) = creation
            && let Ok(revoked_slot) = revocation
        {
            self.grants()
                .try_grant_new_file(revoked_slot, created, open_flags, file_system)?;
        }
        Ok(())
    }

    /// Records the object that the job has `created` at `location`, in the log and for the next
    /// checkpoint.
    fn record_new_object(&self, location: &Location, created: &Stat, creation: Creation) {
        let version = match creation {
            // `open` creates an empty file, so any bytes in it are those of another process.
            Creation::Open(_) => created.version.with_size(0),
            Creation::Directory | Creation::Other => created.version,
        };

        let state = &mut *self.state();
        let record = Record::Created(created.id, created.kind(), version, creation);
        self.log.record(state, record);
        state
            .inventory_changes
            .on_changed(&self.scratch_space, location, Role::Created);

        // After a rollback, appends that a file already has are dropped. If that applied to a
        // deleted file with this inode, it must not apply to the new one.
        self.shared_logs.forget(created.id);
    }

    /// Records and performs a call that makes the entry `requested` a hard link to `file`, so that
    /// a rollback can remove the link again.
    pub(in crate::recorder) fn link(
        &self,
        caller: &mut dyn Caller,
        file: &File,
        requested: &Entry,
    ) -> Result<Outcome> {
        let stat = Stat::of(file).context(INSPECT)?;
        let Some(node) = self.nodes().find_or_add(caller, file, &stat)? else {
            // The file is not known under any name, as with `O_TMPFILE`, so treat it as created.
            return self.link_unnamed(caller, stat.id, requested);
        };
        let parent_id = requested.stat.id;
        let _parent_reservation = self.reservations.reserve(parent_id);
        let entry = self.entry_log().examine(caller, requested)?;
        let Some(entry) = entry.filter(|it| it.occupant.is_none()) else {
            // No record is needed: the entry is never rolled back, cannot be examined, or exists
            // already, so that the call fails with `EEXIST`.
            return Ok(Outcome::Proceed);
        };
        self.announce_link(&entry, node, &stat)?;
        self.entry_log().wait_before_entry_changes(&[&entry])?;

        // Read the file's existing name now, because the new link will become its current one.
        let source = self.state().changes.location(node);
        let result = caller.execute();
        if entry.was_changed(result) {
            self.entry_log().record_occupant(&entry, Some(stat.id));
            self.on_linked(stat.id, source.as_ref(), &entry.location);
        } else {
            self.entry_log().record_occupant(&entry, None);
        }
        self.disk_space().proceed_unless_disk_full(result)
    }

    /// Records how to undo the upcoming creation of `entry` as a hard link to the file with `node`
    /// and `stat`.
    fn announce_link(&self, entry: &ReservedEntry<'_>, node: NodeId, stat: &Stat) -> Result<()> {
        // `link` will advance the file's status change time, so first check that time for traces of
        // another writer.
        self.log.check_status_time(stat);
        self.entry_log().record_state_before_change(entry)?;
        self.entry_log().announce_new_occupant(entry)?;

        // For a file that predates the epoch, the record must be durable first. A rollback could
        // not tell an unrecorded link to it from a link that another process has made.
        if !self.state().changes[node].is_new() {
            self.journal.require_sync_before_next_change();
        }
        Ok(())
    }

    /// Gives the unnamed file `id` its first name, which counts as its creation. Remembers that
    /// name, because `/proc` keeps showing the open file as deleted.
    fn link_unnamed(
        &self,
        caller: &mut dyn Caller,
        id: FileId,
        requested: &Entry,
    ) -> Result<Outcome> {
        let outcome = self.create(caller, requested, Creation::Other)?;
        let state = &mut *self.state();
        if let Some(location) = state.changes.location_of_file(id) {
            state.hard_links.set_latest(id.inode, location);
        }
        Ok(outcome)
    }

    /// Notes for the next checkpoint that file `id`, whose name is `source`, now also has the hard
    /// link `link`.
    ///
    /// If either name is in scratch space (temporary or host-local directories), a restore may have
    /// to re-create it. This then also notes `source`, and which name is outside scratch space.
    fn on_linked(&self, id: FileId, source: Option<&Location>, link: &Location) {
        let names = source.into_iter().chain([link]);
        let (scratch_names, permanent_names): (Vec<_>, Vec<_>) =
            names.partition(|name| self.scratch_space.is_scratch(name));

        let state = &mut *self.state();
        let inventory = &mut state.inventory_changes;
        inventory.on_changed(&self.scratch_space, link, Role::Created);
        // The link count has changed, so the checkpoint must read the file's metadata again.
        inventory.on_metadata_changed(id);
        // By this name, the file can still be found after the program has deleted `source`.
        state.hard_links.set_latest(id.inode, link.clone());

        if let Some(source) = source
            && !scratch_names.is_empty()
        {
            // List the source in the checkpoint too, so that a restore can link both names again.
            inventory.on_changed(&self.scratch_space, source, Role::Changed);
            // Remember the name that survives the loss of the scratch space, the file's anchor.
            if let Some(&anchor) = permanent_names.first() {
                state.hard_links.anchors.insert(id.inode, anchor.clone());
            }
        }
    }
}
