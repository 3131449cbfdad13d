//! Logs the changes to the contents of regular files.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::time::Instant;

use libc::*;
use rustix::fs::{OFlags, fcntl_getfl};

use super::{
    Change, Changed, FileId, Files, Location, Outcome, Purpose, Request, is_unlinked, nfs, space,
};
use crate::backups::CHUNK_BYTES;
use crate::error::{Context as _, Result};
use crate::{Host, RangeSet, procfs};

/// A write is emulated in parts of this size.
const PART_BYTES: u64 = 16 << 20;
/// A larger write is not worth copying in order to save one stop of the program.
const EMULATED_BYTES_MAX: u64 = 64 << 10;
/// A block of this size gets a [reserve](super::durability) copy after this many overwrites, whose
/// syncs have cost about as much as the copy.
const RESERVE_BYTES: u64 = 4 << 20;
const RESERVE_AFTER: u32 = 16;
/// Logging this many bytes counts as one more overwrite.
const BYTES_PER_SYNC: u64 = 16 << 10;
/// Maximum number of bytes that other processes may have appended between a record and its write.
pub(super) const SEARCH_BYTES: u64 = 1 << 20;
/// A shared log gets grants again after this many appends without one of another process.
const SOLE_APPENDS_MIN: u64 = 128;

pub(super) const ACTION: &str = "inspect a file of the program";

type ReadBytes<'a> = dyn Fn(u64, &mut [u8]) -> io::Result<()> + 'a;

/// A write whose bytes are fetched only if they are needed.
pub struct Write<'a> {
    /// Shares the offset and the status flags of the program's descriptor.
    pub file: File,
    /// The metadata of `file`.
    pub metadata: Metadata,
    /// Number of bytes.
    pub length: u64,
    /// Fills a buffer with the bytes from the given index on.
    pub read: Box<ReadBytes<'a>>,
    /// The explicit file offset, if there is one.
    pub offset: Option<u64>,
    /// The flags of `pwritev2`.
    pub flags: c_int,
    /// The program's `RLIMIT_FSIZE`, in bytes.
    pub size_limit: u64,
    /// Set if the bytes come from another descriptor, so that only the call itself can write them.
    pub is_transfer: bool,
}

impl Write<'_> {
    /// Passes the bytes to `write`, which returns how many it has accepted or the error for the
    /// program.
    pub fn emulate(
        &self,
        mut write: impl FnMut(&[u8]) -> Result<io::Result<usize>>,
    ) -> Result<Outcome> {
        let mut done = 0;
        while done < self.length {
            let mut part = vec![0; PART_BYTES.min(self.length - done) as usize];
            let read = (self.read)(done, &mut part);
            match read.map_or_else(|error| Ok(Err(error)), |()| write(&part))? {
                Ok(count) if count == part.len() => done += count as u64,
                Ok(count) => return Ok(Outcome::Return(done as i64 + count as i64)),
                Err(_) if done > 0 => break,
                Err(error) => return Ok(failure(&error)),
            }
        }
        Ok(Outcome::Return(done as i64))
    }
}

/// Returns the outcome that reports `error` to the program.
fn failure(error: &io::Error) -> Outcome {
    Outcome::Return(-i64::from(error.raw_os_error().unwrap_or(EIO)))
}

/// A regular file that the program is about to change.
#[derive(Debug)]
pub(super) struct Target<'a> {
    /// A link in `/proc` to an open descriptor of the file.
    pub(super) link: PathBuf,
    pub(super) metadata: &'a Metadata,
    pub(super) id: FileId,
}

impl<'a> Target<'a> {
    pub(super) fn new(file: &File, metadata: &'a Metadata) -> Option<Self> {
        metadata.is_file().then(|| Self {
            link: procfs::path_of(file),
            metadata,
            id: FileId::of(metadata),
        })
    }
}

impl Files {
    /// Logs a write, and performs it if its position could change before the program does.
    pub(super) fn on_write(
        &mut self,
        request: &mut Request<'_>,
        write: &Write<'_>,
        is_releasing: bool,
    ) -> Result<Outcome> {
        let (mut file, length, id) = (&write.file, write.length, FileId::of(&write.metadata));
        // The size and the offset are stable only from here on.
        let slot = self.lock_grant(id)?;
        let metadata = file.metadata().context(ACTION)?;
        let Some(target) = Target::new(file, &metadata) else {
            return Ok(Outcome::Proceed);
        };
        let mut flags = fcntl_getfl(file).context(ACTION)?;
        if write.flags & RWF_NOAPPEND != 0 {
            flags.remove(OFlags::APPEND);
        }
        if flags & OFlags::RWMODE == OFlags::RDONLY || length == 0 {
            return Ok(Outcome::Proceed);
        }
        let is_append = write.flags & RWF_APPEND != 0 || flags.contains(OFlags::APPEND);
        let position = file.stream_position().unwrap_or(0);
        let offset = if is_append {
            metadata.len()
        } else {
            write.offset.unwrap_or(position)
        };
        let end = offset.saturating_add(length);
        // This process has neither the alignment for direct I/O nor the program's size limit.
        let can_emulate = !flags.contains(OFlags::DIRECT) && end <= write.size_limit;
        let is_logged_append = flags.contains(OFlags::APPEND) && can_emulate;
        let extent = (offset..end, metadata.len(), is_append);
        let slot = self.admit(request.host, write, extent, slot)?;
        let mut backups = self.backups.iter().rev().filter_map(|it| it.id);
        let is_watched = (is_releasing
            || (self.can_reclaim() && backups.any(|it| it.device == id.device)))
            && end <= write.size_limit
            && !self.replays.contains_key(&id);
        let changed = self.changed.get(&id).filter(|_| !is_append);
        let overwritten =
            changed.and_then(|it| it.unsaved(offset..end, metadata.len()).iter().last());
        let extends_new_file = overwritten.is_none() && changed.is_some_and(|it| it.is_new);
        let mut earns_grant = false;
        if slot.is_none() {
            self.begin_write_batch(request.host, &target.link)?;
            // In an unscoped batch, a grant costs no more than the record of one write.
            let is_free = self.batches.unscoped().is_some();
            earns_grant = self.grants.on_write(id, overwritten.clone(), self.waited)
                || (is_free && extends_new_file);
        }
        if slot.is_none() && !is_logged_append {
            self.before_write(request.host, &target, offset..end)?;
            self.changes.on_written(id, offset..end);
        }
        // Another thread could move the file offset before this one continues.
        let is_racy = !request.is_alone && write.offset.is_none();
        let outcome = if slot.is_none() && is_logged_append {
            write.emulate(|bytes| self.append(request, write, bytes))?
        } else if !(is_racy || is_watched || is_append || earns_grant || write.is_transfer) {
            Outcome::Proceed
        } else if length <= EMULATED_BYTES_MAX
            && can_emulate
            && write.flags == 0
            && !write.is_transfer
        {
            write.emulate(|bytes| {
                Ok(match write.offset {
                    Some(offset) => file.write_at(bytes, offset),
                    None => file.write(bytes),
                })
            })?
        } else {
            request.complete().map(|_| Outcome::Proceed)?
        };
        let before = (position, is_append.then_some(offset));
        let outcome = match is_watched {
            true => self.withdraw_if_cut(request, write, outcome, before)?,
            false => outcome,
        };
        if earns_grant && !self.needs_records(id, is_append) && !matches!(outcome, Outcome::Retry) {
            let is_shared = self.shared.contains_key(&id);
            let frontier = (overwritten.is_some() && !is_shared).then_some(end);
            self.grant_after(request.host, write, [is_append, is_watched], frontier)?;
        }
        Ok(outcome)
    }

    /// Returns whether each write to a file must be told apart from data of another process or of
    /// an earlier execution.
    fn needs_records(&self, id: FileId, is_append: bool) -> bool {
        let is_shared = (self.shared.get(&id)).is_some_and(|it| *it < SOLE_APPENDS_MIN);
        match is_append {
            true => is_shared || self.replays.contains_key(&id),
            false => self.foreign.contains_key(&id),
        }
    }

    /// Withdraws a write that backups may have cut short. `position` is the file offset before the
    /// write, and `old_size` the size before an append.
    fn withdraw_if_cut(
        &mut self,
        request: &Request<'_>,
        write: &Write<'_>,
        outcome: Outcome,
        (position, old_size): (u64, Option<u64>),
    ) -> Result<Outcome> {
        let mut file = &write.file;
        let result = match outcome {
            Outcome::Return(result) => result,
            _ => request.result.unwrap_or(0),
        };
        match self.check_write(write, result) {
            Ok(()) => return Ok(outcome),
            // A transfer has consumed its source.
            Err(error) if space::is_full(&error) && !(write.is_transfer && result > 0) => {}
            Err(error) => return Ok(failure(&error)),
        }
        if let Some(offset) = old_size.filter(|_| result > 0) {
            if file.metadata().context(ACTION)?.len() > offset + result as u64 {
                // Another process has appended as well.
                return Ok(outcome);
            }
            file.set_len(offset).context(ACTION)?;
        }
        file.seek(SeekFrom::Start(position)).context(ACTION)?;
        Ok(Outcome::Retry)
    }

    /// Fails if a write with `result` has run out of space, or if a file server rejects it.
    fn check_write(&mut self, write: &Write<'_>, result: i64) -> io::Result<()> {
        // A write is also short if a part of its buffer is inaccessible.
        let length = write.length as i64;
        let read = || write.emulate(|it| Ok(Ok(it.len())));
        let is_cut = !write.is_transfer
            && (0..length).contains(&result)
            && matches!(read(), Ok(Outcome::Return(it)) if it == length);
        if space::is_full_result(result) || is_cut {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let remote = self.remote_devices.entry(write.metadata.dev());
        match remote.or_insert_with(|| nfs::is_remote(&write.file)) {
            // Closing the duplicated descriptor would flush the write too, but drop the error.
            true => write.file.sync_data(),
            false => Ok(()),
        }
    }

    /// Appends `bytes`, except for those that the file still has from before a rollback.
    fn append(
        &mut self,
        request: &mut Request<'_>,
        write: &Write<'_>,
        bytes: &[u8],
    ) -> Result<io::Result<usize>> {
        let mut file = &write.file;
        let metadata = file.metadata().context(ACTION)?;
        let (id, offset, mut filtered) = (FileId::of(&metadata), metadata.len(), Vec::new());
        let mut new = bytes;
        if let Some((location, mut replay)) = self.replays.remove(&id) {
            let outcome = replay.filter(bytes, request.is_alone, &mut filtered);
            let is_usable = outcome.is_ok();
            if !is_usable || replay.take_difference() {
                self.warn_different_appends(request.host, &location);
            }
            new = if is_usable { &filtered } else { bytes };
            if is_usable && !replay.is_idle() {
                self.replays.insert(id, (location, replay));
            }
        }
        let length = new.len() as u64;
        if let Some(target) = Target::new(file, &metadata).filter(|_| length > 0)
            && let Some(changed) = self.touch(request.host, &target, offset..offset + length)?
        {
            let (location, change) = (changed.location.clone(), Change::appended(offset, new));
            self.log(request.host, &location, Some(id), change)?;
            self.on_appended(id, offset..offset + length);
            self.flush(request.host)?;
        }
        // `pwrite` also appends, but leaves the file offset unchanged.
        Ok(match (write.offset, new.len() == bytes.len()) {
            (None, true) => file.write(new),
            (None, false) => file.write_all(new).map(|()| bytes.len()),
            (Some(at), true) => file.write_at(new, at),
            (Some(at), false) => file.write_all_at(new, at).map(|()| bytes.len()),
        })
    }

    /// Notes that the log has an `Appended` record for `range`.
    pub(super) fn on_appended(&mut self, id: FileId, range: Range<u64>) {
        if let Some(changed) = self.changed.get_mut(&id) {
            self.shared.entry(id).and_modify(|it| *it += 1);
            if range.start > changed.claimed {
                self.shared.insert(id, 0);
            }
            // The record identifies these bytes, so they must be restored if they are overwritten.
            (changed.floor, changed.claimed) = (range.end, range.end);
            changed.saved.remove(range.start..u64::MAX);
        }
        self.changes.on_appended(id, range.end);
    }

    /// Records that the bytes in `range` are about to change. Returns the state of the file, unless
    /// it has no name.
    pub(super) fn touch(
        &mut self,
        host: &mut dyn Host,
        target: &Target<'_>,
        range: Range<u64>,
    ) -> Result<Option<&mut Changed>> {
        let (id, size) = (target.id, target.metadata.len());
        self.surveys.valid.remove(&id);
        if let Some((_, written)) = self.unnamed.get_mut(&id) {
            // A write beyond the end also changes the bytes in between.
            written.insert(range.start.min(size)..range.end);
        }
        if target.metadata.nlink() == 0 {
            return Ok(None);
        }
        self.changes.on_dirty(id, range.start.min(size)..range.end);
        self.sync_name(host, Some(id))?;
        self.renew_window(host, target.metadata)?;
        if self.changed.get(&id).is_some_and(|it| size > it.claimed) {
            self.shared.insert(id, 0);
        }
        if !self.changed.contains_key(&id) {
            let path = fs::read_link(&target.link).context("find a file of the program")?;
            let location = match is_unlinked(&path) {
                _ if path.starts_with("/proc") || path.starts_with("/sys") => None,
                true => self.other_name(id.inode).or(self.backup_of(id)).cloned(),
                false => Some(self.root.locate(&path)),
            };
            let Some(location) = self.anchor(id).cloned().or(location) else {
                return Ok(None);
            };
            let time = target.metadata.modified().context(ACTION)?;
            self.log(host, &location, Some(id), Change::Modified { size, time })?;
            self.changed.insert(id, Changed::new(location, size, false));
        }
        Ok(self.changed.get_mut(&id))
    }

    /// Ends the grant for `file`, and returns its metadata, which the program can no longer change.
    pub(super) fn quiesce(&mut self, host: &mut dyn Host, file: &File) -> Result<Metadata> {
        self.revoke_directory(host)?;
        self.revoke(host, FileId::of(&file.metadata().context(ACTION)?))?;
        file.metadata().context(ACTION)
    }

    /// Logs that the bytes in `range` are about to be overwritten or added.
    pub(super) fn before_write(
        &mut self,
        host: &mut dyn Host,
        target: &Target<'_>,
        range: Range<u64>,
    ) -> Result<()> {
        self.protect_foreign_range(host, target, range.clone())?;
        self.log_write(host, target, range, Purpose::Write)?;
        self.flush(host)
    }

    /// Like [`before_write`](Self::before_write), without flushing the log.
    pub(super) fn log_write(
        &mut self,
        host: &mut dyn Host,
        target: &Target<'_>,
        range: Range<u64>,
        purpose: Purpose,
    ) -> Result<()> {
        let size = target.metadata.len();
        let Some(changed) = self.touch(host, target, range.clone())? else {
            return Ok(());
        };
        if size > changed.claimed {
            // Another process has extended the file.
            (changed.floor, changed.claimed) = (size, size);
        }
        let unsaved = changed.unsaved(range.clone(), size);
        let is_synced = !unsaved.is_empty() && host.log_generation().is_some();
        let reserve = is_synced.then(|| changed.count_overwrite(&range, size));
        let (location, from, to) = (changed.location.clone(), changed.floor, range.end);
        if to > changed.claimed {
            changed.claimed = to;
            let change = Change::Extended { from, to };
            self.log(host, &location, Some(target.id), change)?;
        }
        let reserve = reserve.flatten().map(|it| (it, Purpose::Reserve));
        let unsaved = unsaved.iter().map(|it| (it, purpose));
        for (range, purpose) in reserve.into_iter().chain(unsaved) {
            let start = Instant::now();
            self.save(host, (target, &location), range.clone(), purpose)?;
            if purpose != Purpose::Mapping {
                host.on_saved(start.elapsed());
            }
            match (self.changed.get_mut(&target.id), purpose) {
                (Some(it), Purpose::Reserve) => it.reserved.insert(range),
                (Some(it), _) => it.saved.insert(range),
                (None, _) => {}
            }
        }
        Ok(())
    }

    /// Logs that the file is about to get `new_size`.
    pub(super) fn before_truncate(
        &mut self,
        host: &mut dyn Host,
        target: &Target<'_>,
        new_size: u64,
    ) -> Result<()> {
        let (id, size) = (target.id, target.metadata.len());
        if new_size < size
            && let Ok(path) = fs::read_link(&target.link)
        {
            let file = self.root.locate(&path);
            self.quarantine.review(&self.root, &file, new_size == 0);
            self.protect_foreign_data(host, &file, id)?;
            // The bytes that an earlier execution has appended disappear.
            self.replays.remove(&id);
        }
        let range = new_size.min(size)..new_size.max(size);
        self.log_write(host, target, range, Purpose::Write)?;
        if let Some(changed) = self.changed.get(&id)
            && new_size < size.min(changed.floor)
        {
            let (from, to) = (size, new_size);
            let change = Change::Truncated { from, to };
            self.log(host, &changed.location.clone(), Some(id), change)?;
            // The program's next writes extend the file again, and are undone before this record.
            if let Some(changed) = self.changed.get_mut(&id) {
                (changed.floor, changed.claimed) = (new_size, new_size);
                changed.ahead = Default::default();
            }
        }
        self.flush(host)
    }
}

impl Changed {
    pub(super) fn new(location: Location, size: u64, is_new: bool) -> Self {
        Self {
            location,
            is_new,
            floor: size,
            claimed: size,
            ahead: Default::default(),
            shadow: None,
            saved: RangeSet::default(),
            reserved: RangeSet::default(),
            reserves: BTreeMap::new(),
            overwrites: BTreeMap::new(),
        }
    }

    /// Returns the bytes in `range` of a file with `size` bytes that must be saved before a write.
    pub(super) fn unsaved(&self, range: Range<u64>, size: u64) -> RangeSet {
        let old = RangeSet::from(range.start..range.end.min(self.floor).min(size));
        old.difference(&self.saved.within(range).collect())
    }

    pub(super) fn is_reserved(&self, range: Range<u64>) -> bool {
        self.reserved.within(range.clone()).eq([range])
    }

    /// Counts an overwrite of `range` in a file with `size` bytes. Returns the block to reserve.
    fn count_overwrite(&mut self, range: &Range<u64>, size: u64) -> Option<Range<u64>> {
        let start = range.start - range.start % RESERVE_BYTES;
        let count = self.overwrites.entry(start).or_default();
        let length = range.end - range.start;
        let logged = if length < CHUNK_BYTES { length } else { 0 };
        let before = std::mem::replace(count, *count + 1 + (logged / BYTES_PER_SYNC) as u32);
        let block = start..(start + RESERVE_BYTES).min(self.floor).min(size);
        if !(before + 1..=*count).contains(&RESERVE_AFTER) || self.is_new {
            return None;
        }
        let saved = self.saved.within(block.clone());
        let saved: u64 = saved.map(|it| it.end - it.start).sum();
        // A few more large writes would complete the block.
        (saved < RESERVE_BYTES / 2).then_some(block)
    }
}
