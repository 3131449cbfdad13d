//! Operations on the contents and the attributes of one object.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use libc::*;
use rustix::fs::{OFlags, fcntl_getfl};

use super::grants::RANGES_MAX;
use super::{INSPECT, Recorder, Reservation, State, is_full};
use crate::access::open_as_owner;
use crate::error::Context as _;
use crate::log::change_set::NodeId;
use crate::log::grant_table::SlotGuard;
use crate::log::record::{Change, ChangeKind, Event, Head};
use crate::nfs::FileSystem;
use crate::operation::error_result;
use crate::stat::Version;
use crate::{Caller, FileId, Location, Lock, Outcome, Result, Stat, Write, procfs, slot};

/// A larger write is not worth copying in order to save one stop of the program.
const EMULATED_BYTES_MAX: u64 = 64 << 10;
/// Number of bytes by which an append is searched for.
const HEAD_BYTES: usize = 128;

/// An object that a request has reserved. No thread of the job can change it meanwhile.
pub(super) struct Target<'a> {
    pub(super) file: &'a File,
    pub(super) stat: Stat,
    /// `None` if the object is not rolled back.
    pub(super) node: Option<NodeId>,
    pub(super) file_system: FileSystem,
    slot: Option<SlotGuard<'a>>,
    _reservation: Reservation<'a>,
}

impl State {
    /// Notes for the next checkpoint that `range` of a file has changed.
    pub(super) fn on_written(&mut self, id: FileId, range: Range<u64>, is_append: bool) {
        self.surveyed.remove(&id);
        if let Some((_, written)) = self.unnamed.get_mut(&id) {
            written.insert(range.clone());
        }
        self.space.on_written(range.end - range.start);
        self.inventory_changes.on_written(id, range, is_append);
    }
}

impl Recorder {
    /// Reserves and claims `file`.
    pub(super) fn target<'a>(
        &'a self,
        caller: &mut dyn Caller,
        file: &'a File,
    ) -> Result<Target<'a>> {
        let id = Stat::identify(file).context(INSPECT)?.id;
        let reservation = self.reserve([id; 2]);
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

    /// Waits until `target` may change to `next_size` bytes.
    fn begin_change(&self, target: &Target<'_>, kind: ChangeKind, next_size: u64) -> Result<()> {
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
    fn end_change(&self, target: &mut Target<'_>) -> Result<()> {
        let (id, before) = (target.stat.id, target.stat.version);
        // On NFS, another client can delete an open file.
        let Ok(Stat { version, .. }) = Stat::of(target.file) else {
            return Ok(());
        };
        target.stat.version = version;
        if let Some(output) = self.root.output(id) {
            output.on_changed(version.size);
        }
        match target
            .node
            .map(|it| self.state().changes[it].explains(version))
        {
            Some(true) => self.confirm(id, before, version),
            Some(false) => self.record_event(id, Event::Foreign(version)),
            None => {}
        }
        Ok(())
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
        self.state().on_written(target.stat.id, range, false);
        let result = caller.execute();
        self.end_change(target)?;
        self.check_space(result)
    }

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
            self.state().replays.remove(&target.stat.id);
        }
        let outcome = self.replace_range(
            caller,
            &mut target,
            size.min(old_size)..size.max(old_size),
            size,
        )?;
        self.grant_writes(target, 0, size)?;
        Ok(outcome)
    }

    pub(super) fn allocate(
        &self,
        caller: &mut dyn Caller,
        file: &File,
        range: Range<u64>,
        mode: c_int,
    ) -> Result<Outcome> {
        if mode & (FALLOC_FL_COLLAPSE_RANGE | FALLOC_FL_INSERT_RANGE) != 0 {
            return Ok(Outcome::Return(-i64::from(EOPNOTSUPP)));
        }
        let mut target = self.target(caller, file)?;
        let size = target.stat.version.size;
        let next_size = if mode & FALLOC_FL_KEEP_SIZE == 0 {
            size.max(range.end)
        } else {
            size
        };
        let replaced = if mode & !FALLOC_FL_KEEP_SIZE == 0 {
            size..next_size
        } else {
            range
        };
        self.replace_range(caller, &mut target, replaced, next_size)
    }

    pub(super) fn set_attributes(&self, caller: &mut dyn Caller, file: &File) -> Result<Outcome> {
        let mut target = self.target(caller, file)?;
        self.begin_change(&target, ChangeKind::Attributes, target.stat.version.size)?;
        self.state()
            .inventory_changes
            .on_written(target.stat.id, 0..0, false);
        let result = caller.execute();
        self.end_change(&mut target)?;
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
        let (id, size) = (target.stat.id, target.stat.version.size);
        self.state().on_written(id, 0..size, false);
        if target.node.is_some() {
            self.save_mapped(target)?;
            self.state().load.has_mappings = true;
            self.announce(
                id,
                Event::Changing(Change {
                    kind: ChangeKind::Map,
                    size,
                    next_size: size,
                }),
            );
            self.journal.require();
        }
        Ok(())
    }

    pub(super) fn write(&self, caller: &mut dyn Caller, write: &Write) -> Result<Outcome> {
        let mut file = &write.file;
        let flags = fcntl_getfl(file).context(INSPECT)?;
        if flags & OFlags::RWMODE == OFlags::RDONLY || write.length == 0 {
            return Ok(Outcome::Proceed);
        }
        let mut target = self.target(caller, file)?;
        if target.file_system == FileSystem::Virtual {
            return Ok(Outcome::Proceed);
        }
        let (size, position) = (
            target.stat.version.size,
            file.stream_position().unwrap_or(0),
        );
        let is_output = self.root.output(target.stat.id).is_some();
        if write.is_transfer && is_output && self.state().replays.contains_key(&target.stat.id) {
            // As with `O_APPEND`, the program must pass the bytes, which may be repeated ones.
            return Ok(Outcome::Return(-i64::from(EINVAL)));
        }
        let is_append = write.flags & RWF_APPEND != 0
            || flags.contains(OFlags::APPEND) && write.flags & RWF_NOAPPEND == 0
            || is_output && write.offset.is_none() && is_at_end(file, position, size);
        let start = if is_append {
            size
        } else {
            write.offset.unwrap_or(position)
        };
        let range = start..start.saturating_add(write.length);
        // This process has neither the alignment for direct I/O nor the program's size limit, and
        // may have the right to keep the set-user-ID bit.
        let can_emulate = !write.is_transfer
            && write.flags == 0
            && !flags.contains(OFlags::DIRECT)
            && range.end <= write.size_limit
            && target.stat.mode & (S_ISUID | S_ISGID) == 0;
        let lock = if start < size {
            self.note_lock(caller, &target)
        } else {
            None
        };

        let result = if is_append && can_emulate && target.node.is_some() {
            let is_alone = caller.is_alone();
            write.emulate(|bytes| self.append(&mut target, write, bytes, is_alone))?
        } else {
            self.save(&target, range.clone())?;
            self.begin_change(&target, ChangeKind::Write, size.max(range.end))?;
            self.state()
                .on_written(target.stat.id, start.min(size)..range.end, is_append);
            let result = match can_emulate && write.length <= EMULATED_BYTES_MAX {
                true => write.emulate(|bytes| Ok(write_once(write, bytes)))?,
                false => caller.execute().unwrap_or(0),
            };
            self.end_change(&mut target)?;
            result
        };

        if range.end <= write.size_limit
            && let Err(error) = self.check_write(&target, write, result)
        {
            if !is_full(&error) {
                return Ok(Outcome::Return(error_result(&error)));
            }
            if self.withdraw(&mut target, write, result, is_append.then_some(size))? {
                file.seek(SeekFrom::Start(position)).context(INSPECT)?;
                return Err(error).context("write a file");
            }
        }
        let access = match target.file_system {
            _ if is_append => slot::APPENDS,
            _ if start == size => 0,
            FileSystem::Local => slot::MAY_SEEK | slot::IS_TIMED,
            // Only a request learns the server's timestamp, and others wait for the lock.
            _ if lock == Some(Lock::Range) => return Ok(Outcome::Return(result)),
            _ => slot::MAY_SEEK,
        };
        self.grant_writes(target, access, start)?;
        Ok(Outcome::Return(result))
    }

    /// Makes a write with `result` repeatable. `old_size` is set for an append.
    fn withdraw(
        &self,
        target: &mut Target<'_>,
        write: &Write,
        result: i64,
        old_size: Option<u64>,
    ) -> Result<bool> {
        let (Ok(count @ 1..), Some(old_size)) = (u64::try_from(result), old_size) else {
            // A transfer has consumed its source.
            return Ok(result <= 0 || !write.is_transfer);
        };
        // Another process may be appending as well.
        let is_private = target
            .node
            .is_some_and(|it| !self.state().changes[it].sharing.is_contended);
        if !is_private || target.stat.version.size > old_size + count {
            return Ok(false);
        }
        self.begin_change(target, ChangeKind::Undo, old_size)?;
        write.file.set_len(old_size).context(INSPECT)?;
        self.end_change(target).map(|()| true)
    }

    /// Appends `bytes`, except for those that the file still has from before a rollback.
    fn append(
        &self,
        target: &mut Target<'_>,
        write: &Write,
        bytes: &[u8],
        is_alone: bool,
    ) -> Result<io::Result<usize>> {
        let (id, size) = (target.stat.id, target.stat.version.size);
        let filtered = self.drop_repeated(id, bytes, is_alone);
        let new = filtered.as_deref().unwrap_or(bytes);
        if new.is_empty() {
            return Ok(Ok(bytes.len()));
        }
        let head = Head {
            offset: size,
            bytes: new[..new.len().min(HEAD_BYTES)].to_vec(),
        };
        self.begin_change(target, ChangeKind::Append(head), size + new.len() as u64)?;
        let result = write_once(write, new);
        if let Ok(count) = result {
            // `pwrite` also appends, but leaves the file offset unchanged.
            let position = write
                .offset
                .is_none()
                .then(|| (&write.file).stream_position().ok());
            let end = position.flatten().unwrap_or(size + count as u64);
            let start = end.saturating_sub(count as u64);
            if start != size {
                self.record_event(
                    id,
                    Event::Foreign(Version {
                        size: start,
                        ..target.stat.version
                    }),
                );
            }
            self.confirm_append(id, start..end);
        }
        self.end_change(target)?;
        Ok(result.map(|count| bytes.len().saturating_sub(new.len() - count)))
    }

    /// Records that the job has appended `range` to file `id`.
    pub(super) fn confirm_append(&self, id: FileId, range: Range<u64>) {
        let change = Change {
            kind: ChangeKind::Append(Head::default()),
            size: range.end,
            next_size: range.end,
        };
        self.record_event(id, Event::Changing(change));
        self.state().on_written(id, range, true);
    }

    /// Returns the part of `bytes` that an earlier execution has not appended to file `id`, or
    /// `None` if that is all of them.
    fn drop_repeated(&self, id: FileId, bytes: &[u8], is_alone: bool) -> Option<Vec<u8>> {
        let (location, mut replay) = self.state().replays.remove(&id)?;
        let mut new = Vec::new();
        let is_usable = replay.filter(bytes, is_alone, &mut new).is_ok();
        if !is_usable || replay.take_difference() {
            self.warn_of_different_appends(&location);
        }
        if is_usable && !replay.is_idle() {
            self.state().replays.insert(id, (location, replay));
        }
        is_usable.then_some(new)
    }

    pub(crate) fn warn_of_different_appends(&self, file: &Location) {
        self.host.warn(format!(
            "after the rollback, the program appended different data to {} than before; the \
             earlier data remains, because Plurix or other processes also write to the file",
            self.root.describe(file)
        ));
    }

    /// Grants further writes with the [`slot::FLAGS`] in `flags`, at least around `offset`.
    fn grant_writes(&self, mut target: Target<'_>, mut flags: u64, offset: u64) -> Result<()> {
        let id = target.stat.id;
        if !self.is_lazy()
            || target.file_system == FileSystem::Virtual
            || self.must_watch_writes(id.device, target.file_system)
        {
            return Ok(());
        }
        let state = self.state();
        let mut writable = Vec::from_iter(Some(0..u64::MAX));
        match target.node.map(|it| &state.changes[it]) {
            None => flags = flags & !slot::IS_TIMED | slot::IS_UNTRACKED,
            Some(node) if node.sharing.is_contended || state.replays.contains_key(&id) => {
                return Ok(());
            }
            Some(node) if node.sharing.is_locked && flags == 0 => return Ok(()),
            Some(node) => match &node.claim {
                None => flags |= slot::IS_NEW,
                Some(_) if state.changes.is_forfeited => {}
                Some(claim) => {
                    writable = claim.contents.writable.iter().collect();
                    writable
                        .sort_unstable_by_key(|it| (!it.contains(&offset), !(it.end - it.start)));
                    writable.truncate(RANGES_MAX);
                }
            },
        }
        drop(state);
        if target.file_system == FileSystem::Caching && self.has_backups_on(id.device) {
            // Each open file description reports an error once, so the program's own may miss it.
            let Ok(file) = open_as_owner(&procfs::path_of(target.file), OFlags::RDONLY) else {
                return Ok(());
            };
            self.state().unconfirmed.insert(id, file.into());
        }
        self.grant(target.slot.take(), &target.stat, flags, &writable)
    }
}

/// Returns whether `position` is the end of a file that has just had `size` bytes. Another process
/// may have written through the same open file description since.
fn is_at_end(file: &File, position: u64, size: u64) -> bool {
    position == size
        || position > size && Stat::of(file).is_ok_and(|it| it.version.size >= position)
}

/// Writes `bytes` as the program's call would.
fn write_once(write: &Write, bytes: &[u8]) -> io::Result<usize> {
    match write.offset {
        Some(offset) => write.file.write_at(bytes, offset),
        None => (&write.file).write(bytes),
    }
}
