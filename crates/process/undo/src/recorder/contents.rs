//! Operations on the contents and the attributes of one object, apart from [writes](super::write).
//!
//! Each reserves and claims its [`Target`], saves the bytes that it destroys, and brackets the
//! thread's call with [`Recorder::begin_change`] and [`Recorder::end_change`].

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
    pub(super) slot: Option<SlotGuard<'a>>,
    _reservation: Reservation<'a>,
}

impl State {
    /// Notes for the next checkpoint that `range` of a file has changed.
    pub(super) fn on_written(&mut self, id: FileId, range: Range<u64>) {
        self.surveyed.remove(&id);
        if let Some(file) = self.unnamed.get_mut(&id) {
            file.written.insert(range.clone());
        }
        self.space.on_written(range.end - range.start);
        self.inventory_changes.on_written(id, range);
    }

    /// Like [`on_written`](Self::on_written), for an append to a log.
    pub(super) fn on_appended(&mut self, id: FileId, range: Range<u64>) {
        self.on_written(id, range);
        self.inventory_changes.mark_as_log(id);
    }
}

impl Recorder {
    /// Reserves `file`, revokes its grant, and claims it unless it is exempt from rollbacks.
    pub(super) fn target<'a>(
        &'a self,
        caller: &mut dyn Caller,
        file: &'a File,
    ) -> Result<Target<'a>> {
        let id = Stat::identify(file).context(INSPECT)?.id;
        let reservation = self.reservations.reserve(id);
        let slot = self.revoke(id)?;
        self.check_output(id)?;
        let stat = Stat::of(file).context(INSPECT)?;
        let node = self
            .introduce(caller, file, &stat)?
            .filter(|it| !self.is_exempt(*it));
        if let Some(node) = node {
            self.claim(node, file, &stat)?;
        }
        let file_system = self.file_system(file, &stat);
        Ok(Target {
            file,
            stat,
            node,
            file_system,
            slot,
            _reservation: reservation,
        })
    }

    /// Announces a change that leaves `next_size` bytes in `target`, and waits until it may start.
    pub(super) fn begin_change(
        &self,
        target: &Target<'_>,
        kind: ChangeKind,
        next_size: u64,
    ) -> Result<()> {
        if target.node.is_some() {
            let change = Change {
                kind,
                size: target.stat.version.size,
                next_size,
            };
            self.announce(target.stat.id, Event::Changing(change));
        }
        self.journal.admit()
    }

    /// Records the version of `target` after the job's call.
    pub(super) fn end_change(&self, target: &mut Target<'_>) {
        let id = target.stat.id;
        let before = target.stat.version;
        // On NFS, another client can delete an open file.
        let Ok(Stat { version: after, .. }) = Stat::of(target.file) else {
            return;
        };
        target.stat.version = after;
        if let Some(output) = self.root.output(id) {
            output.on_changed(after.size);
        }
        let Some(node) = target.node else {
            return;
        };
        let is_own_change = self.state().changes[node].explains(after);
        if is_own_change {
            self.confirm(id, before, after);
        } else {
            self.record_event(id, Event::Foreign(after));
        }
    }

    /// Lets the thread make a call that destroys `range`, and leaves `next_size` bytes.
    fn replace_range(
        &self,
        caller: &mut dyn Caller,
        target: &mut Target<'_>,
        range: Range<u64>,
        next_size: u64,
    ) -> Result<Outcome> {
        self.save(target, range.clone())?;
        self.begin_change(target, ChangeKind::Write, next_size)?;
        self.state().on_written(target.stat.id, range);
        let result = caller.execute();
        self.end_change(target);
        self.check_space(result)
    }

    /// Records and performs a truncation or an extension to `size` bytes.
    pub(super) fn resize(
        &self,
        caller: &mut dyn Caller,
        file: &File,
        size: u64,
    ) -> Result<Outcome> {
        let mut target = self.target(caller, file)?;
        let old_size = target.stat.version.size;
        if size < old_size {
            // The bytes that an earlier execution has appended disappear.
            self.state().shared_logs.forget(target.stat.id);
        }
        let replaced = size.min(old_size)..size.max(old_size);
        let outcome = self.replace_range(caller, &mut target, replaced, size)?;
        self.grant_writes(target, Pattern::Extend, size)?;
        Ok(outcome)
    }

    /// Records and performs `fallocate(2)`. The modes that shift contents are refused.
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

        let mut target = self.target(caller, file)?;
        let size = target.stat.version.size;
        let next_size = if keeps_size {
            size
        } else {
            size.max(range.end)
        };
        let replaced = if only_allocates {
            size..next_size
        } else {
            range
        };
        self.replace_range(caller, &mut target, replaced, next_size)
    }

    /// Records and performs a change of the mode, owner, times or extended attributes.
    pub(super) fn set_attributes(&self, caller: &mut dyn Caller, file: &File) -> Result<Outcome> {
        let mut target = self.target(caller, file)?;
        self.begin_change(&target, ChangeKind::Attributes, target.stat.version.size)?;
        self.state()
            .inventory_changes
            .on_metadata_changed(target.stat.id);
        let result = caller.execute();
        self.end_change(&mut target);
        self.check_space(result)
    }

    /// Saves a whole file, because stores to its mapping are not observed.
    pub(super) fn map(&self, caller: &mut dyn Caller, file: &File) -> Result<Outcome> {
        let target = self.target(caller, file)?;
        self.before_stores(&target)?;
        self.journal.admit()?;
        Ok(Outcome::Proceed)
    }

    /// Prepares `target` for stores, which may start once the journal admits them.
    pub(super) fn before_stores(&self, target: &Target<'_>) -> Result<()> {
        let id = target.stat.id;
        let size = target.stat.version.size;
        self.state().on_written(id, 0..size);
        if target.node.is_some() {
            self.save_mapped(target)?;
            self.state().load.has_mappings = true;
            self.announce(id, Event::Changing(Change::mapping(size)));
            self.journal.require();
        }
        Ok(())
    }
}
