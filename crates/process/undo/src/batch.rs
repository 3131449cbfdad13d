//! Takes the log off the path of frequent creations.
//!
//! One durable record announces that entries may appear in a *scope* for a short time. The scope is
//! a directory tree that the program has created, or a name that it keeps creating and deleting.
//! The records of those entries are collected, and replace the announcement in one commit.
//!
//! **Invariant**: an announcement is the newest record of the log until its batch has been logged.
//!
//! A copy of the batch in the [`GrantTable`] survives a kill. After the loss of the host, a
//! rollback [quarantines](crate::quarantine) the entries in the scope whose creation times were
//! announced. Batches are limited to local file systems, whose other users have then failed as
//! well.
//!
//! If the job itself ends with its host, the copy is as good as the log. Its batches are then
//! *unscoped*: they last longer, and also collect the records of writes to older files.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

use crate::error::{Context as _, Result};
use crate::grants::{FENCE_CYCLES, PERIODS, Rate, directory};
use crate::record::{FORMAT, decode};
use crate::{Change, FileId, Files, GrantTable, Host, Location, Record, nfs, space, sys};

/// Maximum size of the records of a batch, which one commit must hold.
const BYTES_MAX: u64 = 512 << 10;
/// Maximum number of directory trees that are remembered as scopes.
const TREES_MAX: usize = 1024;
/// In the copy of a batch, this position has the granted directory instead of a record.
const DIRECTORY: u64 = u64::MAX;

#[derive(Debug)]
pub(crate) struct Batch {
    /// The position of the announcement, and that of the next record.
    pub(crate) start: u64,
    end: u64,
    pub(crate) scope: Option<Location>,
    expiry: Instant,
    /// The directory to [grant](directory), and the time-stamp counter at which that grant ends.
    pub(crate) directory: Option<(Location, FileId)>,
    pub(crate) expiry_cycles: u64,
    records: BTreeMap<u64, Vec<u8>>,
    /// The positions of the records of each entry that was created in this batch.
    files: BTreeMap<FileId, Vec<u64>>,
    /// The end of the batch's copy in the table's file, and the bytes that it still lacks.
    copy_end: u64,
    uncopied: Vec<u8>,
}

/// The open batch, and the history that decides about the next one.
#[derive(Debug, Default)]
pub(crate) struct Batches {
    pub(crate) open: Option<Batch>,
    creations: Rate,
    /// The topmost directories that the program has created.
    trees: BTreeSet<Location>,
    pub(crate) last_deleted: Option<Location>,
    barrier: Option<SystemTime>,
}

impl Batches {
    pub(crate) fn expiry(&self) -> Option<Instant> {
        self.open.as_ref().map(|it| it.expiry)
    }

    /// Returns the open batch if it is unscoped.
    pub(crate) fn unscoped(&mut self) -> Option<&mut Batch> {
        self.open.as_mut().filter(|it| it.scope.is_none())
    }

    /// Excludes the entries that exist by now from all later announcements.
    pub(crate) fn raise_barrier(&mut self) {
        self.barrier = self.barrier.max(Some(SystemTime::now()));
    }

    fn tree_of(&self, entry: &Location) -> Option<Location> {
        entry.ancestors().find(|it| self.trees.contains(it))
    }

    pub(crate) fn on_new_directory(&mut self, directory: &Location) {
        if self.tree_of(directory).is_none() {
            (self.trees.len() == TREES_MAX).then(|| self.trees.pop_first());
            self.trees.insert(directory.clone());
        }
    }

    pub(crate) fn on_moved_directory(&mut self, from: &Location) {
        self.trees.retain(|it| !it.path().starts_with(from.path()));
    }

    /// Notes that threads have created `count` files without requests, and may have deleted them.
    pub(crate) fn on_granted_creations(&mut self, count: u64) {
        if count > 0 {
            self.creations.add(count);
            self.last_deleted = self.open.as_ref().and_then(|it| it.scope.clone());
        }
    }

    /// Adds the entry `id` to the batch if that has its `Creating` record at `position`.
    pub(crate) fn adopt(&mut self, id: FileId, position: u64) -> bool {
        let batch = self.open.as_mut().filter(|it| position > it.start);
        batch.map(|it| it.files.insert(id, Vec::new())).is_some()
    }
}

impl Batch {
    fn admits(&self, entry: &Location) -> bool {
        self.scope.as_ref().is_none_or(|it| entry.is_within(it))
            && Instant::now() < self.expiry
            && self.end - self.start < BYTES_MAX
    }

    /// Adds a record, and returns its position.
    fn push(&mut self, record: Vec<u8>) -> u64 {
        let position = self.end;
        self.copy(position, &record);
        self.end += record.len() as u64;
        self.records.insert(position, record);
        position
    }

    /// Queues a record for the copy, or else the removal of one.
    fn copy(&mut self, position: u64, record: &[u8]) {
        let header = [position, record.len() as u64].map(u64::to_ne_bytes);
        self.uncopied.extend(header.as_flattened());
        self.uncopied.extend(record);
    }
}

impl Files {
    /// Opens a batch for the creation of `entry` if that is possible and worthwhile.
    pub(crate) fn begin_batch(&mut self, host: &mut dyn Host, entry: &Location) -> Result<()> {
        let directory = self.root.resolve(&entry.sibling(""));
        let is_suitable = || {
            nfs::is_local(&directory) && directory.metadata().and_then(|it| it.created()).is_ok()
        };
        let open = self.batches.open.as_ref();
        let is_admitted = open.is_some_and(|it| it.admits(entry));
        if self.can_omit_scope(host)? {
            return match is_suitable() {
                true if is_admitted => Ok(()),
                true => self.announce(host, None),
                false => self.end_batch(host),
            };
        }
        let batches = &mut self.batches;
        if !batches.creations.begin(self.waited) || is_admitted {
            return Ok(());
        }
        let name = batches.last_deleted.take().filter(|it| it == entry);
        match batches.tree_of(entry).or(name) {
            Some(scope) if Some(file_time()) > batches.barrier && is_suitable() => {
                self.announce(host, Some(scope))
            }
            _ => Ok(()),
        }
    }

    /// Opens an unscoped batch for a write to the file at `path`, if that is possible.
    pub(crate) fn begin_write_batch(&mut self, host: &mut dyn Host, path: &Path) -> Result<()> {
        match self.batches.open.is_none() && self.can_omit_scope(host)? && nfs::is_local(path) {
            true => self.announce(host, None),
            false => Ok(()),
        }
    }

    /// Returns whether every rollback will find the copy of a batch.
    fn can_omit_scope(&mut self, host: &mut dyn Host) -> Result<bool> {
        let has_name = |table: &GrantTable| table.file.metadata().is_ok_and(|it| it.nlink() > 0);
        Ok(!host.survives_host_loss() && has_name(self.grant_table()?))
    }

    /// Replaces the open batch with an empty one.
    fn announce(&mut self, host: &mut dyn Host, scope: Option<Location>) -> Result<()> {
        let (period, times) = match scope {
            Some(_) => (PERIODS[0], file_time()..SystemTime::now() + 2 * PERIODS[0]),
            None => (PERIODS[1], UNIX_EPOCH..UNIX_EPOCH),
        };
        let (expiry, expiry_cycles) = (Instant::now() + period, sys::cycles() + FENCE_CYCLES);
        // Settling this grant later would end the new batch, and so on for each further file.
        if let Some(id) = self.grants.newest.take() {
            self.try_revoke(host, id)?;
        }
        self.end_batch(host)?;
        let change = Change::Announced(times);
        let bytes = FORMAT.encode(&Record::new(scope.clone().unwrap_or_default(), change))?;
        let start = host.log(&bytes)?;
        (self.log_position, self.needs_flush) = (start + 1, true);
        self.flush(host)?;
        let mut batch = Batch {
            start,
            end: start + bytes.len() as u64,
            scope,
            expiry,
            directory: None,
            expiry_cycles,
            records: BTreeMap::new(),
            files: BTreeMap::new(),
            copy_end: GrantTable::BYTES,
            uncopied: Vec::new(),
        };
        let truncated = self.grant_table()?.file.set_len(batch.copy_end);
        truncated.context("truncate the table of write grants")?;
        batch.copy(start, &bytes);
        self.batches.open = Some(batch);
        Ok(())
    }

    /// Makes the open batch survive a kill. Ends it if `/dev/shm` is full.
    pub(crate) fn copy_batch(&mut self, host: &mut dyn Host) -> Result<()> {
        let Some(batch) = &mut self.batches.open else {
            return Ok(());
        };
        let (bytes, offset) = (std::mem::take(&mut batch.uncopied), batch.copy_end);
        batch.copy_end += bytes.len() as u64;
        let written = self.grant_table()?.file.write_all_at(&bytes, offset);
        if written.is_err() {
            self.needs_flush = true;
            self.end_batch(host)?;
        }
        Ok(())
    }

    /// Adds `record` to the open batch and returns its position, or else ends the batch.
    pub(crate) fn postpone(
        &mut self,
        host: &mut dyn Host,
        id: Option<FileId>,
        (record, bytes): (&Record, &[u8]),
    ) -> Result<Option<u64>> {
        use Change::*;
        let Some(batch) = &mut self.batches.open else {
            return Ok(None);
        };
        let position = batch.end;
        let is_growth = matches!(
            record.change,
            Granted(_) | Extended { .. } | Appended { .. }
        );
        let is_covered = match (&record.change, id.and_then(|it| batch.files.get_mut(&it))) {
            (change, Some(it)) if is_growth || matches!(change, Created { .. } | Mode(_)) => {
                it.push(position);
                true
            }
            (_, None) if is_growth => batch.scope.is_none(),
            (Modified { .. } | Overwritten { .. } | Copied { .. } | Deleted, None) => {
                batch.scope.is_none()
            }
            (Creating { kind: Some(_) }, _) => batch.admits(&record.file),
            _ => false,
        };
        let size = position - batch.start + bytes.len() as u64;
        if !is_covered || record.is_shared || size > 2 * BYTES_MAX {
            return self.end_batch(host).map(|()| None);
        }
        Ok(Some(batch.push(bytes.to_vec())))
    }

    /// Adds the `record` of a granted creation to the batch, without ending it.
    pub(crate) fn log_in_batch(&mut self, id: FileId, record: Vec<u8>) {
        let batch = self.batches.open.as_mut();
        let batch = batch.expect("a batch outlasts its directory grant");
        let position = batch.push(record);
        batch.files.insert(id, vec![position]);
        self.log_position = position + 1;
    }

    /// Notes the `directory` in which the program will probably create its next files.
    pub(crate) fn expect_creations_in(&mut self, directory: Location) {
        let path = self.root.resolve(&directory);
        let is_watched = self.can_reclaim() && !space::has_room(&path);
        if let Some(batch) = &mut self.batches.open {
            batch.copy(DIRECTORY, directory.path().join("*").as_os_str().as_bytes());
            let id = path.metadata().ok().map(|it| FileId::of(&it));
            let id = id.filter(|it| it.created.is_some() && !is_watched);
            batch.directory = id.map(|it| (directory, it));
        }
    }

    /// Removes a record from the open batch or from the log.
    pub(crate) fn remove_record(&mut self, host: &mut dyn Host, position: u64) -> Result<()> {
        let Some(batch) = self.batches.open.as_mut().filter(|it| position > it.start) else {
            // The batch may have the records that replace this one.
            self.copy_batch(host)?;
            return host.remove_record(position);
        };
        if batch.records.remove(&position).is_some() {
            batch.copy(position, &[]);
        }
        Ok(())
    }

    /// Removes all records of a deleted file. Returns `false` unless they are in the open batch.
    pub(crate) fn retract(&mut self, host: &mut dyn Host, id: FileId) -> Result<bool> {
        let positions = (self.batches.open.as_mut()).and_then(|it| it.files.remove(&id));
        for position in positions.iter().flatten().rev() {
            self.remove_record(host, *position)?;
        }
        Ok(positions.is_some())
    }

    /// Replaces the announcement of the open batch with its records.
    pub(crate) fn end_batch(&mut self, host: &mut dyn Host) -> Result<()> {
        debug_assert!(!self.grants.has_directory());
        let batch = self.batches.open.take();
        batch.map_or(Ok(()), |it| {
            host.replace_last(it.start..it.end, &it.records)
        })
    }
}

/// Returns the clock of file systems, which lags by some milliseconds.
fn file_time() -> SystemTime {
    UNIX_EPOCH + Duration::try_from(clock_gettime(ClockId::RealtimeCoarse)).unwrap_or_default()
}

/// Logs the batch in the `table` of a failed execution, if its announcement is still in the log.
pub(crate) fn recover(table: &Arc<GrantTable>, host: &mut dyn Host) -> Result<()> {
    let (mut file, mut copy) = (&table.file, Vec::new());
    let read = file.seek(SeekFrom::Start(GrantTable::BYTES));
    (read.and_then(|_| file.read_to_end(&mut copy))).context("read the table of write grants")?;
    let (mut rest, mut records, mut end) = (&copy[..], BTreeMap::new(), 0);
    while let [position, length, ..] = rest.as_chunks().0
        && let [position, length] = [*position, *length].map(u64::from_ne_bytes)
        && let Some((record, next)) = rest[16..].split_at_checked(length as usize)
    {
        match record {
            [] => records.remove(&position),
            _ => records.insert(position, record.to_vec()),
        };
        (rest, end) = (next, end.max(position.checked_add(length).unwrap_or(0)));
    }
    if let Some(pattern) = records.remove(&DIRECTORY) {
        let pattern = Location::default().child(OsStr::from_bytes(&pattern));
        for record in directory::recover(table, &pattern.sibling(""))? {
            let position = end;
            end += record.len() as u64;
            records.insert(position, record);
        }
    }
    match (records.pop_first(), host.last_record(0..u64::MAX)?) {
        (Some(first), Some(last)) if first == last => host.replace_last(first.0..end, &records),
        // The execution has failed before it could copy the announcement.
        (_, Some((position, last))) if matches!(decode(&last)?.change, Change::Announced(it) if it.is_empty()) => {
            host.remove_record(position)
        }
        _ => Ok(()),
    }
}
