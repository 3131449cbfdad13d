//! Operations on the contents and the attributes of one object, apart from [writes](super::write).
//!
//! Each reserves and claims its [`Target`], saves the bytes that it destroys, and brackets the
//! thread's call with [`Recorder::begin_change`] and [`Recorder::end_change`].
//!
//! To *reserve* an object excludes other requests, and to *claim* it records its original state in
//! the undo log. An object that is subject to rollbacks has a *node* in the change set of the
//! *epoch*, the time since the last checkpoint. A *grant* lets the program write a file on the
//! *fast path*, without a request to the recorder.

use std::fs::File;
use std::ops::Range;

use libc::{
    EOPNOTSUPP, FALLOC_FL_COLLAPSE_RANGE, FALLOC_FL_INSERT_RANGE, FALLOC_FL_KEEP_SIZE, c_int,
};

use super::write::Pattern;
use super::{INSPECT, Recorder, Reservation, State};
use crate::error::Context as _;
use crate::log::change_set::NodeId;
use crate::log::grant_table::SlotGuard;
use crate::log::record::{Change, ChangeKind, Event};
use crate::nfs::FileSystem;
use crate::{Caller, FileId, Outcome, Result, Stat};

/// An object that a request has reserved. No thread of the job can change it meanwhile.
pub(super) struct Target<'a> {
    pub(super) file: &'a File,
    pub(super) stat: Stat,
    /// `None` if the object is not rolled back.
    pub(super) node: Option<NodeId>,
    pub(super) file_system: FileSystem,
    /// The slot of the object's revoked grant, on which other threads wait.
    pub(super) revoked_slot: Option<SlotGuard<'a>>,
    _reservation: Reservation<'a>,
}

impl Target<'_> {
    /// Returns whether a rollback would undo changes to the object, so that they need records.
    pub(super) fn is_rolled_back(&self) -> bool {
        self.node.is_some()
    }
}

impl State {
    /// Notes for the next checkpoint that `range` of a file has changed.
    pub(super) fn on_written(&mut self, id: FileId, range: Range<u64>) {
        self.valid_survey_results.remove(&id);
        if let Some(file) = self.unnamed.get_mut(&id) {
            file.written.insert(range.clone());
        }
        self.space.count_unchecked_bytes(range.end - range.start);
        self.inventory_changes.on_written(id, range);
    }

    /// Like [`on_written`](Self::on_written), for an append to a log.
    pub(super) fn on_appended(&mut self, id: FileId, range: Range<u64>) {
        self.on_written(id, range);
        self.inventory_changes.mark_as_log(id);
    }
}

impl Recorder {
    /// Prepares the open `file` for a change to its contents or attributes. No other thread of the
    /// job can change the file until the result is dropped.
    ///
    /// If the file is subject to rollbacks, this also claims it, that is, records its original
    /// state.
    pub(super) fn prepare_target<'a>(
        &'a self,
        caller: &mut dyn Caller,
        file: &'a File,
    ) -> Result<Target<'a>> {
        let id = Stat::identify(file).context(INSPECT)?.id;

        // Exclude other threads' operations, and then fast-path writes, by revoking the grant that
        // permits them.
        let reservation = self.reservations.reserve(id);
        let revoked_slot = self.revoke_grant(id)?;

        if let Some(output) = self.root.output(id) {
            output.check_not_truncated(&self.root, &*self.host, &self.journal)?;
        }

        // Read the size and times only now that the job can no longer change them.
        let stat = Stat::of(file).context(INSPECT)?;

        // The paths that the user has declared with `--shared` are never rolled back.
        let node = self
            .find_or_add_node(caller, file, &stat)?
            .filter(|node| !self.has_shared_path(*node));
        if let Some(node) = node {
            self.ensure_claimed(node, file, &stat)?;
        }
        let file_system = self.file_system(file, &stat);
        Ok(Target {
            file,
            stat,
            node,
            file_system,
            revoked_slot,
            _reservation: reservation,
        })
    }

    /// Records that the job is about to change `target`, which will then have `next_size` bytes.
    /// Waits until the log is durable enough for the change to start. Call `end_change` afterward.
    pub(super) fn begin_change(
        &self,
        target: &Target<'_>,
        kind: ChangeKind,
        next_size: u64,
    ) -> Result<()> {
        if target.is_rolled_back() {
            let change = Change {
                kind,
                size: target.stat.version.size,
                next_size,
            };
            self.announce_change(target.stat.id, Event::Changing(change));
        }
        // Even a change without a record must wait, because this also checks that the job may still
        // change files at all.
        self.journal.wait_before_change()
    }

    /// Finishes the change that `begin_change` has announced: reads the new version (size and
    /// times) of `target`, stores it there, and records it. A version that the announced change
    /// cannot explain is recorded as the work of another process.
    pub(super) fn end_change(&self, target: &mut Target<'_>) {
        let id = target.stat.id;
        let before = target.stat.version;
        // This can fail on NFS, where another client can delete an open file. The change then
        // remains recorded as unfinished.
        let Ok(Stat { version: after, .. }) = Stat::of(target.file) else {
            return;
        };
        target.stat.version = after;

        // Track the size of redirected output, so that a truncation by others is noticed.
        if let Some(output) = self.root.output(id) {
            output.on_changed(after.size);
        }

        // A file without a node is never rolled back, so it needs no record.
        let Some(node) = target.node else {
            return;
        };
        let is_own_change = self.state().changes[node].is_explained_by_job(after);
        if is_own_change {
            self.record_own_version(id, before, after);
        } else {
            self.record_event(id, Event::Foreign(after));
        }
    }

    /// Saves the old bytes in `range` of `target`, and then records and performs the call of the
    /// thread `caller` that replaces or removes them. `next_size` is the file's size afterward.
    fn replace_range(
        &self,
        caller: &mut dyn Caller,
        target: &mut Target<'_>,
        range: Range<u64>,
        next_size: u64,
    ) -> Result<Outcome> {
        self.save_old_contents(target, range.clone())?;
        self.begin_change(target, ChangeKind::Write, next_size)?;
        // Note the changed bytes for the next checkpoint.
        self.state().on_written(target.stat.id, range);
        let result = caller.execute();
        self.end_change(target);
        self.proceed_unless_disk_full(result)
    }

    /// Records and performs a truncation or an extension of `file` to `size` bytes. Afterward, lets
    /// the fast path write from the new end of the file on, if possible.
    pub(super) fn resize(
        &self,
        caller: &mut dyn Caller,
        file: &File,
        size: u64,
    ) -> Result<Outcome> {
        let mut target = self.prepare_target(caller, file)?;
        let old_size = target.stat.version.size;

        // These bytes are cut off, or added as zeros.
        let replaced = size.min(old_size)..size.max(old_size);
        let outcome = self.replace_range(caller, &mut target, replaced, size)?;
        if target.stat.version.size < old_size {
            // After a rollback, `shared_logs` drops the appends that this file already has. The
            // truncation may have removed those bytes, so all further appends must be written.
            self.shared_logs.forget(target.stat.id);
        }

        // Grant writes that extend the file from its new end, as after `open` with `O_TRUNC`.
        self.try_grant_writes(target, Pattern::Extend, size)?;
        Ok(outcome)
    }

    /// Records and performs `fallocate(2)`, after saving the bytes that the call destroys. The
    /// modes that shift contents are refused, because the log cannot describe bytes that move.
    pub(super) fn allocate(
        &self,
        caller: &mut dyn Caller,
        file: &File,
        range: Range<u64>,
        mode: c_int,
    ) -> Result<Outcome> {
        if mode & (FALLOC_FL_COLLAPSE_RANGE | FALLOC_FL_INSERT_RANGE) != 0 {
            return Ok(Outcome::failure(EOPNOTSUPP));
        }
        let keeps_size = mode & FALLOC_FL_KEEP_SIZE != 0;
        let only_allocates = mode & !FALLOC_FL_KEEP_SIZE == 0;

        let mut target = self.prepare_target(caller, file)?;
        let size = target.stat.version.size;
        let next_size = if keeps_size {
            size
        } else {
            size.max(range.end)
        };

        // A plain allocation only adds zeros at the end. Other modes can zero all of `range`.
        let replaced = if only_allocates {
            size..next_size
        } else {
            range
        };
        self.replace_range(caller, &mut target, replaced, next_size)
    }

    /// Records and performs a change of the mode, owner, times or extended attributes of `file`.
    /// The old values need no separate copy, because preparing the target has recorded them.
    pub(super) fn set_attributes(&self, caller: &mut dyn Caller, file: &File) -> Result<Outcome> {
        let mut target = self.prepare_target(caller, file)?;
        self.begin_change(&target, ChangeKind::Attributes, target.stat.version.size)?;
        // The next checkpoint must read the file's metadata again.
        self.state()
            .inventory_changes
            .on_metadata_changed(target.stat.id);
        let result = caller.execute();
        self.end_change(&mut target);
        self.proceed_unless_disk_full(result)
    }

    /// Saves a whole file, because stores to its mapping are not observed.
    pub(super) fn map(&self, caller: &mut dyn Caller, file: &File) -> Result<Outcome> {
        let target = self.prepare_target(caller, file)?;
        self.prepare_mapped_stores(&target)?;
        self.journal.wait_before_change()?;
        Ok(Outcome::Proceed)
    }

    /// Prepares `target` for stores through a shared mapping. Stores are not observed, so the whole
    /// file is saved, and counts as being changed until the epoch ends.
    ///
    /// This only marks the records as requiring a sync. The caller must wait for that sync with
    /// `wait_before_change` before it lets a new mapping be created.
    pub(super) fn prepare_mapped_stores(&self, target: &Target<'_>) -> Result<()> {
        let id = target.stat.id;
        let size = target.stat.version.size;
        // The next checkpoint must assume that any byte has changed.
        self.state().on_written(id, 0..size);

        if target.is_rolled_back() {
            self.save_mapped(target)?;
            // Stores can happen at any time, so the job must not count as idle in this epoch.
            self.state().load.has_mappings = true;
            self.announce_change(id, Event::Changing(Change::mapping(size)));
            self.journal.require_sync();
        }
        Ok(())
    }
}
