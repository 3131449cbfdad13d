//! Operations on the contents and the attributes of one object.
//!
//! Each reserves and claims its [`Target`], saves the bytes that it destroys, and brackets the
//! thread's call with [`Target::begin_change`] and [`Target::end_change`].
//!
//! To *reserve* an object excludes other requests, and to *claim* it records its original state in
//! the undo log. An object that is subject to rollbacks has a *node* in the change set of the
//! *epoch*, the time since the last checkpoint. A *grant* lets the program write a file on the
//! *fast path*, without a request to the recorder.

use std::fs::{self, File};
use std::ops::Range;
use std::path::PathBuf;

use libc::{
    EOPNOTSUPP, FALLOC_FL_COLLAPSE_RANGE, FALLOC_FL_INSERT_RANGE, FALLOC_FL_KEEP_SIZE, c_int,
};
use rustix::fs::{OFlags, fcntl_getfl};

use super::lease::Request;
use super::target::Target;
use super::write::Pattern;
use super::{INSPECT, Recorder, is_full};
use crate::backup::BeforeImage;
use crate::error::Context as _;
use crate::log::change_set::NodeId;
use crate::log::record::{Change, ChangeKind, Event};
use crate::{Caller, Lock, Outcome, RangeSet, Result, Stat, Write, procfs};

/// Stands in for a thread whose mapping outlasts an epoch.
struct MappingOwner;

impl Caller for MappingOwner {
    fn execute(&mut self) -> Option<i64> {
        None
    }

    fn locate(&mut self, file: &File) -> Vec<PathBuf> {
        Vec::from_iter(fs::read_link(procfs::path_of(file)))
    }

    fn has_same_rights(&mut self) -> bool {
        false
    }

    fn lock(&mut self) -> Option<Lock> {
        None
    }

    fn is_alone(&self) -> bool {
        false
    }
}

impl Recorder {
    /// Prepares the open `file` for a change to its contents or attributes. No other thread of the
    /// job can change the file until the result is dropped.
    ///
    /// If the file is subject to rollbacks, this also claims it, that is, records its original
    /// state.
    fn prepare_target<'a>(&'a self, caller: &mut dyn Caller, file: &'a File) -> Result<Target<'a>> {
        let id = Stat::identify(file).context(INSPECT)?.id;

        // Exclude other threads' operations, and then fast-path writes, by revoking the grant that
        // permits them.
        let reservation = self.reservations.reserve(id);
        let revoked_slot = self.grants().revoke(id)?;

        if let Some(output) = self.root.output(id) {
            output.check_not_truncated(&self.root, &*self.host, &self.journal)?;
        }

        // Read the size and times only now that the job can no longer change them.
        let stat = Stat::of(file).context(INSPECT)?;

        // The paths that the user has declared with `--shared` are never rolled back.
        let node = self
            .nodes()
            .find_or_add(caller, file, &stat)?
            .filter(|node| !self.has_shared_path(*node));
        if let Some(node) = node {
            self.claims().ensure_claimed(node, file, &stat)?;
        }
        let file_system = self.log.file_system(file, &stat);
        Ok(Target {
            file,
            stat,
            node,
            file_system,
            output: self.root.output(stat.id),
            revoked_slot,
            _reservation: reservation,
        })
    }

    /// Returns whether `node` has a path that `--shared` exempts from rollbacks.
    fn has_shared_path(&self, node: NodeId) -> bool {
        !self.shared_paths.is_empty()
            && self
                .state()
                .changes
                .location(node)
                .is_some_and(|it| self.shared_paths.contains(&it))
    }

    /// Records and performs a call of the `write` family, after saving the bytes that it
    /// overwrites. Then tries to issue a grant, which lets the program make similar writes without
    /// a request.
    pub(super) fn write(&self, caller: &mut dyn Caller, write: &Write) -> Result<Outcome> {
        let flags = fcntl_getfl(&write.file).context(INSPECT)?;
        // These calls fail or write nothing.
        if flags & OFlags::RWMODE == OFlags::RDONLY || write.length == 0 {
            return Ok(Outcome::Proceed);
        }
        let target = self.prepare_target(caller, &write.file)?;
        self.writer().write(caller, target, write, flags)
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
        self.old_contents().save(target, range.clone())?;
        target.begin_change(&self.log, ChangeKind::Write, next_size)?;
        // Note the changed bytes for the next checkpoint.
        self.state().on_written(target.stat.id, range);
        let result = caller.execute();
        target.end_change(&self.log);
        self.disk_space().proceed_unless_disk_full(result)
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
        self.grants()
            .try_grant_writes(target, Pattern::Extend, size)?;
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
        target.begin_change(&self.log, ChangeKind::Attributes, target.stat.version.size)?;
        // The next checkpoint must read the file's metadata again.
        self.state()
            .inventory_changes
            .on_metadata_changed(target.stat.id);
        let result = caller.execute();
        target.end_change(&self.log);
        self.disk_space().proceed_unless_disk_full(result)
    }

    /// Saves a whole file, because stores to its mapping are not observed.
    pub(super) fn map(&self, caller: &mut dyn Caller, file: &File) -> Result<Outcome> {
        let target = self.prepare_target(caller, file)?;
        self.prepare_mapped_stores(&target)?;
        self.journal.wait_before_change()?;
        Ok(Outcome::Proceed)
    }

    /// Saves the whole contents of a `file` that is still mapped for writing when a new epoch
    /// starts, because stores to the mapping are not observed.
    ///
    /// `previous` has the contents that were saved in the previous epoch, and the ranges known to
    /// be unchanged since. With it, only the modified pages need to be copied.
    pub(crate) fn save_still_mapped(
        &self,
        file: &File,
        previous: Option<(&BeforeImage, &RangeSet)>,
    ) -> Result<()> {
        // Proceed as for a request that maps the file, and first record its original state.
        // No thread is making a call, so `MappingOwner` stands in for one.
        let _request = Request::begin(&self.log, &self.flusher);
        let target = self.prepare_target(&mut MappingOwner, file)?;

        if let Some((previous_image, known_equal)) = previous
            && self.old_contents().has_unsaved_bytes(&target)
        {
            self.old_contents()
                .reuse_backup(&target, previous_image, known_equal)?;
        }

        // This saves whatever the previous backup has not covered.
        match self.prepare_mapped_stores(&target) {
            // Stores cannot be made to wait for space, so give up rolling back this epoch.
            Err(crate::Error::System { source, .. }) if is_full(&source) => {
                self.disk_space().forfeit_rollback()
            }
            result => result,
        }
    }

    /// Prepares `target` for stores through a shared mapping. Stores are not observed, so the whole
    /// file is saved, and counts as being changed until the epoch ends.
    ///
    /// This only marks the records as requiring a sync. The caller must wait for that sync with
    /// `wait_before_change` before it lets a new mapping be created.
    fn prepare_mapped_stores(&self, target: &Target<'_>) -> Result<()> {
        let id = target.stat.id;
        let size = target.stat.version.size;
        // The next checkpoint must assume that any byte has changed.
        self.state().on_written(id, 0..size);

        if target.is_rolled_back() {
            self.old_contents().save_mapped(target)?;
            // Stores can happen at any time, so the job must not count as idle in this epoch.
            self.state().load.on_mapped();
            self.log
                .announce_change(id, Event::Changing(Change::mapping(size)));
            self.journal.require_sync_before_next_change();
        }
        Ok(())
    }
}
