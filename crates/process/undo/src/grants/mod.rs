//! Takes the log off the path of frequent writes.
//!
//! A *grant* is a lease (Gray and Cheriton, SOSP 1989) on the parts of one file that need no old
//! contents: those that are new or already saved. Writes within it only update a [`table`] in
//! shared memory. When the grant ends, it is *settled*: exact records replace its [`Terms`].
//!
//! **Invariant**: every write is preceded by its own record, or by the terms of a grant that
//! covers it. No grant is open across a checkpoint, a rename, or another change to its file's
//! contents, so settling preserves the order of the records of each file.
//!
//! A rollback settles the open grants from the table. If that was lost with its host, the grant
//! counts as fully used. A change after its deadline is then preserved as that of another process,
//! and an earlier one is [quarantined](crate::quarantine).

mod ahead;
pub(crate) mod directory;
mod table;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use crate::access::{Inode, open_as_owner};
use crate::backups::{Extract, Purpose};
use crate::contents::{ACTION, SEARCH_BYTES, Target};
use crate::error::{Context as _, Error, Result};
use crate::record::{FORMAT, decode};
use crate::sys::cycles;
use crate::{Change, FileId, Files, Host, Location, RangeSet, Root, Write, batch, nfs, space};
pub(crate) use ahead::Ahead;
use table::Slot;
pub use table::{GrantTable, slot};

/// Duration of a grant, which limits the changes that a lost host leaves unrecorded. The longer one
/// applies on a file server, where settling flushes the file, and to a job that ends with its host.
pub(crate) const PERIODS: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(2)];
/// Threads use a grant only for this many cycles, about 100 ms, after the latest check of the
/// job's lease. This fences a host that has been replaced. The check is repeated periodically.
pub(crate) const FENCE_CYCLES: u64 = 250_000_000;
const FENCE_PERIOD: Duration = Duration::from_millis(25);
/// Time between the check of a grant and the timestamp of its write, on a local file system and on
/// a file server, which has its own clock.
pub(crate) const MARGINS: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(4)];
/// Maximum number of bytes that are appended under one grant. Settling reads them.
const APPEND_BYTES_MAX: u64 = 16 << 20;

/// Detects frequent operations with a leaky bucket.
#[derive(Debug, Default)]
pub(crate) struct Rate {
    count: u64,
    /// The time of the latest operation, and [`Files::waited`] at that time.
    latest: Option<(Instant, Duration)>,
}

impl Rate {
    /// Time in which the count decreases by one, unless requests take longer than that.
    const LEAK: Duration = Duration::from_millis(3);
    const FREQUENT: u64 = 16;

    /// Counts operations that a grant has permitted.
    pub(crate) fn add(&mut self, count: u64) {
        (self.count, self.latest) = (self.count.saturating_add(count), None);
    }

    /// Counts an operation, and returns whether operations are frequent. The `waited` time, which
    /// the program has spent in all requests so far, is ignored.
    pub(crate) fn begin(&mut self, waited: Duration) -> bool {
        let now = (Instant::now(), waited);
        let previous = self.latest.replace(now).unwrap_or(now);
        let cost = waited - previous.1;
        let gap = (now.0 - previous.0).saturating_sub(cost);
        let period = cost.clamp(Self::LEAK, PERIODS[0]);
        let leaked = gap.div_duration_f64(period).round() as u64;
        self.count = self.count.min(4 * Self::FREQUENT).saturating_sub(leaked) + 1;
        self.count >= Self::FREQUENT
    }
}

/// The record of an open grant.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Terms {
    /// The size of the file, which may grow.
    pub(crate) size: u64,
    /// The size to which undoing an extension cuts the file.
    pub(crate) floor: u64,
    /// A later modification time, in nanoseconds, is not the program's.
    pub(crate) deadline: u64,
    /// The old contents of a range that may be overwritten from its start on.
    pub(crate) ahead: Option<Extract>,
}

#[derive(Debug)]
struct Grant {
    id: FileId,
    terms: Terms,
    ranges: RangeSet,
    /// The position and the location of the record. A file without a name has none.
    record: Option<(u64, Location)>,
    expiry: Instant,
    unconfirmed: Option<File>,
}

/// The circumstances of a new grant.
#[derive(Debug, Default)]
struct Usage {
    is_append: bool,
    /// Set if the writes still need requests, because they could fail for lack of space.
    is_watched: bool,
    is_remote: bool,
    /// The file, if its server may reject the writes later because of backups.
    unconfirmed: Option<File>,
    /// Set if the file has no name, and therefore needs no records.
    is_unnamed: bool,
    /// A copy of the bytes that the program will probably overwrite next.
    ahead: Option<Extract>,
}

/// The open grants, and the files that may get one.
#[derive(Debug, Default)]
pub(crate) struct Grants {
    table: Option<Arc<GrantTable>>,
    by_slot: BTreeMap<usize, Grant>,
    /// The [`directory`] in which threads may create files.
    directory: Option<Location>,
    /// The latest file that got a grant with its creation.
    pub(crate) newest: Option<FileId>,
    fenced_at: Option<Instant>,
    /// The recent writes to each file, and the end of the latest overwrite.
    writes: BTreeMap<FileId, (Rate, u64)>,
}

impl Grants {
    /// Counts a write, which saves the bytes in `overwritten`. Returns whether it earns a grant.
    pub(crate) fn on_write(
        &mut self,
        id: FileId,
        overwritten: Option<Range<u64>>,
        waited: Duration,
    ) -> bool {
        if self.writes.len() > 8 * slot::COUNT {
            self.writes.clear();
        }
        let (rate, end) = self.writes.entry(id).or_default();
        // Each scattered overwrite would end the grant.
        if overwritten.is_some_and(|it| std::mem::replace(end, it.end) != it.start) {
            rate.count = 0;
        }
        rate.begin(waited)
    }

    pub(crate) fn has_directory(&self) -> bool {
        self.directory.is_some()
    }

    fn slot_of(&self, id: FileId) -> Option<usize> {
        let index = id.inode as usize % slot::COUNT;
        (self.by_slot.get(&index)?.id.key() == id.key()).then_some(index)
    }
}

impl Files {
    /// Returns the table of grants. A thread that follows its rules may write without a request.
    pub fn grant_table(&mut self) -> Result<&Arc<GrantTable>> {
        let table = self.grants.table.take();
        let table = table.map_or_else(|| GrantTable::create(&self.root), Ok);
        Ok((self.grants.table).insert(table.context("create the table of write grants")?))
    }

    /// Returns the locked slot of a grant that covers `write`, or else ends the file's grant.
    /// The file has `size` bytes.
    pub(crate) fn admit(
        &mut self,
        host: &mut dyn Host,
        write: &Write<'_>,
        (range, size, is_append): (Range<u64>, u64, bool),
        slot: Option<Slot>,
    ) -> Result<Option<Slot>> {
        let mut head = vec![0; slot::HEAD_BYTES.min(write.length as usize)];
        let slot = slot.filter(|it| {
            let is_admitted = (!is_append || (write.read)(0, &mut head).is_ok())
                && it.admit(range, size, is_append.then_some(&head));
            // No thread may write between the refusal and the settlement.
            it.set(slot::EXPIRY, (!is_admitted).then_some(0));
            is_admitted
        });
        if slot.is_none() {
            self.revoke(host, FileId::of(&write.metadata))?;
        }
        Ok(slot)
    }

    /// Keeps the program's threads from using the grant for file `id`, if it has one.
    pub(crate) fn lock_grant(&mut self, id: FileId) -> Result<Option<Slot>> {
        let index = self.grants.slot_of(id);
        let lock = |it| self.grant_table()?.lock(it).ok_or(Error::Busy);
        index.map(lock).transpose()
    }

    /// Grants writes to a file of the open batch, instead of to the previous one.
    pub(crate) fn grant_new_file(
        &mut self,
        host: &mut dyn Host,
        id: FileId,
        size: u64,
    ) -> Result<()> {
        if let Some(previous) = self.grants.newest.replace(id) {
            self.try_revoke(host, previous)?;
        }
        let Some(batch) = &self.batches.open else {
            return Ok(());
        };
        let usage = Usage {
            is_watched: batch.directory.is_none(),
            ..Usage::default()
        };
        self.grant(host, id, size, usage)
    }

    /// Grants further writes to a file with `size` bytes that no thread is writing.
    fn grant(&mut self, host: &mut dyn Host, id: FileId, size: u64, usage: Usage) -> Result<()> {
        let index = id.inode as usize % slot::COUNT;
        let is_free = self.settle_slot(host, index)?;
        let Some(slot) = self.grant_table()?.lock(index).filter(|_| is_free) else {
            return Ok(());
        };
        let changed = self.changed.get(&id).filter(|_| !usage.is_unnamed);
        let (floor, is_new) = changed.map_or((0, false), |it| (it.floor, it.is_new));
        let ranges = match changed {
            None if !usage.is_unnamed => return Ok(()),
            Some(it) if size > it.claimed => return Ok(()),
            _ if usage.is_append => (size..size + APPEND_BYTES_MAX).into(),
            Some(it) => it.saved.union(&(floor..u64::MAX).into()),
            None => RangeSet::from(0..u64::MAX),
        };
        let period = PERIODS[usize::from(usage.is_remote || !host.survives_host_loss())];
        let margin = MARGINS[usize::from(usage.is_remote)];
        let (location, ahead) = (changed.map(|it| it.location.clone()), usage.ahead);
        let expiry = Instant::now() + period;
        let deadline =
            (UNIX_EPOCH.elapsed().unwrap_or_default() + period + margin).as_nanos() as u64;
        let first = ahead.as_ref().map_or(0..0, |it| it.range.clone());
        let terms = Terms {
            size,
            floor,
            deadline,
            ahead,
        };
        let mut record = None;
        if let Some(location) = location {
            let position = self.log(host, &location, Some(id), Change::Granted(terms.clone()))?;
            record = Some((position, location));
        }
        self.flush(host)?;
        slot.set(slot::KEY, std::iter::repeat(0));
        let mut largest = Vec::from_iter(ranges.iter());
        largest.sort_by_key(|it| std::cmp::Reverse(it.end - it.start));
        slot.set(slot::RANGES, [first.start, first.start, first.end]);
        let triples = largest.iter().flat_map(|it| [it.start, it.end, it.end]);
        slot.set(slot::RANGES + 3, triples);
        let key = id.key().into_iter().filter(|_| !usage.is_watched);
        slot.set(slot::KEY, key);
        let append_flag = usage.is_append.then_some(libc::O_APPEND as u64);
        slot.set(slot::APPEND, append_flag);
        slot.set(slot::IS_NEW, [is_new.into()]);
        slot.set(slot::SIZE, [size]);
        slot.set(slot::PREVIOUS_SIZE, [size]);
        slot.set(slot::WRITTEN, [u64::MAX, 0]);
        slot.set(slot::RECORD, record.iter().flat_map(|it| [it.0, deadline]));
        let fence = (Instant::now() < expiry).then(|| cycles() + FENCE_CYCLES);
        slot.set(slot::EXPIRY, fence);
        let grant = Grant {
            id,
            terms,
            ranges,
            record,
            expiry,
            unconfirmed: usage.unconfirmed,
        };
        self.grants.by_slot.insert(index, grant);
        Ok(())
    }

    /// Grants further writes after `write`, which has overwritten old bytes up to `frontier`.
    pub(crate) fn grant_after(
        &mut self,
        host: &mut dyn Host,
        write: &Write<'_>,
        [is_append, is_watched]: [bool; 2],
        frontier: Option<u64>,
    ) -> Result<()> {
        let metadata = write.file.metadata().context(ACTION)?;
        let link = crate::procfs::path_of(&write.file);
        let is_remote = !nfs::is_local(&link);
        let reports_late = nfs::is_remote(&write.file);
        let is_cautious = reports_late && self.space.is_cautious;
        let ahead = match frontier.zip(Target::new(&write.file, &metadata)) {
            // A backup would make all further writes synchronous.
            Some((offset, target)) if !is_cautious => {
                let start = Instant::now();
                let ahead = self.save_ahead(host, &target, offset, write.length)?;
                host.on_saved(start.elapsed());
                ahead
            }
            _ => None,
        };
        let has_backups = is_watched || ahead.is_some();
        let is_watched = has_backups && (is_cautious || !space::has_room(&link));
        // Each open file description reports an error once, so the program's own may miss it.
        let unconfirmed = (reports_late && has_backups && !is_watched)
            .then(|| open_as_owner(&link, OFlags::WRONLY));
        let Ok(unconfirmed) = unconfirmed.transpose() else {
            return Ok(());
        };
        let usage = Usage {
            is_unnamed: metadata.nlink() == 0,
            is_append,
            is_watched,
            is_remote,
            unconfirmed,
            ahead,
        };
        self.grant(host, FileId::of(&metadata), metadata.len(), usage)
    }

    /// Settles the grant for file `id`. Returns `false` if a thread is still writing.
    pub(crate) fn try_revoke(&mut self, host: &mut dyn Host, id: FileId) -> Result<bool> {
        let index = self.grants.slot_of(id);
        index.map_or(Ok(true), |it| self.settle_slot(host, it))
    }

    pub(crate) fn revoke(&mut self, host: &mut dyn Host, id: FileId) -> Result<()> {
        self.try_revoke(host, id)?.then_some(()).ok_or(Error::Busy)
    }

    /// Returns the time until [`settle_expired`](Self::settle_expired) is due.
    pub fn settle_delay(&self) -> Option<Duration> {
        (!self.grants.by_slot.is_empty() || self.batches.expiry().is_some()).then_some(FENCE_PERIOD)
    }

    /// Logs the changes whose records have been postponed for the maximum time, and lets the
    /// threads continue to use the other grants.
    pub fn settle_expired(&mut self, host: &mut dyn Host) -> Result<()> {
        self.space.check_rejection()?;
        let is_recent = |it: Instant| it.elapsed() < FENCE_PERIOD / 2;
        if self.settle_delay().is_none() || self.grants.fenced_at.is_some_and(is_recent) {
            return Ok(());
        }
        self.settle_until(host, Instant::now())?;
        let (table, end) = (Arc::clone(self.grant_table()?), cycles() + FENCE_CYCLES);
        let now = *self.grants.fenced_at.insert(Instant::now());
        host.check_lease()?;
        let current = self.grants.by_slot.iter().filter(|it| now < it.1.expiry);
        current.for_each(|it| table.extend(*it.0, end));
        if let Some(batch) = self.batches.unscoped() {
            batch.expiry_cycles = end;
        }
        self.grant_directory();
        Ok(())
    }

    /// Logs all changes whose records have been postponed. Call this when the program has paused.
    ///
    /// # Errors
    /// [`Error::Busy`] if a thread is writing.
    pub fn settle(&mut self, host: &mut dyn Host) -> Result<()> {
        self.space.check_rejection()?;
        let is_complete = self.settle_until(host, Instant::now() + PERIODS[1])?;
        is_complete.then_some(()).ok_or(Error::Busy)
    }

    fn settle_until(&mut self, host: &mut dyn Host, time: Instant) -> Result<bool> {
        match self.revoke_directory(host) {
            Err(Error::Busy) => return Ok(false),
            revoked => revoked?,
        }
        let due = self.grants.by_slot.iter().filter(|it| it.1.expiry <= time);
        let mut is_complete = true;
        for index in Vec::from_iter(due.map(|it| *it.0)) {
            is_complete &= self.settle_slot(host, index)?;
        }
        if self.batches.expiry().is_some_and(|it| it <= time) {
            self.end_batch(host)?;
        }
        Ok(is_complete)
    }

    fn settle_slot(&mut self, host: &mut dyn Host, index: usize) -> Result<bool> {
        let Some(slot) = self.grant_table()?.lock(index) else {
            return Ok(false);
        };
        let Some(grant) = self.grants.by_slot.remove(&index) else {
            return Ok(true);
        };
        let (id, terms) = (grant.id, grant.terms);
        slot.set(slot::EXPIRY, [0]);
        if let Some(file) = grant.unconfirmed {
            self.confirm_writes(host, &file)?;
        }
        let ([low, high], [calls]) = (slot.get(slot::WRITTEN), slot.get(slot::CALLS));
        let [start, frontier] = slot.get(slot::RANGES);
        let (rate, end) = self.grants.writes.entry(id).or_default();
        (rate.count, rate.latest) = (calls, None);
        if frontier > start {
            (rate.count, *end) = (u64::MAX, frontier);
        }
        let ranges = grant.ranges.union(&(start..frontier).into());
        // A write beyond the end also changes the bytes in between.
        for range in ranges.within(low.min(terms.size).min(high)..high) {
            (self.unnamed.entry(id)).and_modify(|it| it.1.insert(range.clone()));
            self.space.on_written(range.end - range.start);
            self.changes.on_dirty(id, range.clone());
            self.changes.on_written(id, range);
        }
        if let Some((position, file)) = grant.record {
            for change in exact_changes(&self.root, (&file, id.inode), terms, &slot)? {
                self.on_settled(id, &change);
                self.log(host, &file, Some(id), change)?;
            }
            self.remove_record(host, position)?;
        }
        Ok(true)
    }

    fn on_settled(&mut self, id: FileId, change: &Change) {
        match (change, self.changed.get_mut(&id)) {
            (Change::Appended { offset, length, .. }, _) => {
                self.on_appended(id, *offset..offset + length);
            }
            (Change::Extended { to, .. }, Some(it)) => it.claimed = it.claimed.max(*to),
            (Change::Copied { extract, .. }, Some(it)) => {
                it.saved.insert(extract.range.clone());
                it.ahead
                    .on_overwritten(extract.range.end - extract.range.start);
            }
            _ => {}
        }
    }
}

/// Completes the log from the table that a failed execution has left on this host, if there is one.
pub(crate) fn recover(root: &Root, host: &mut dyn Host) -> Result<()> {
    if let Some(table) = GrantTable::find(root) {
        batch::recover(&table, host)?;
        for slot in (0..slot::COUNT).map(|it| table.seize(it)) {
            let [position, deadline] = slot.get(slot::RECORD);
            if deadline != 0
                && let Some((_, bytes)) = host.last_record(position..position + 1)?
                && let mut record = decode(&bytes)?
                && let (Change::Granted(terms), Some(inode)) = (&record.change, record.inode)
                && terms.deadline == deadline
                // The user may have replaced the file with a copy.
                && root.resolve(&record.file).metadata().is_ok_and(|it| it.ino() == inode)
            {
                for change in exact_changes(root, (&record.file, inode), terms.clone(), &slot)? {
                    record.change = change;
                    host.log(&FORMAT.encode(&record)?)?;
                }
                host.remove_record(position)?;
            }
        }
        host.sync_log()?;
    }
    GrantTable::remove(root);
    Ok(())
}

/// Returns the records of the writes that `slot` has admitted.
fn exact_changes(
    root: &Root,
    (file, inode): (&Location, u64),
    terms: Terms,
    slot: &Slot,
) -> Result<Vec<Change>> {
    let ([to], [start, frontier]) = (slot.get(slot::SIZE), slot.get(slot::RANGES));
    if to > terms.size && slot.get(slot::APPEND) != [0] {
        let read = || match Inode::at(&root.resolve(file))? {
            Some(it) if it.id().inode == inode => read_appends(&it, terms.size..to, slot),
            // Another process has moved the file.
            _ => Ok(Vec::new()),
        };
        return read().context(format_args!("read {}", root.describe(file)));
    }
    let copied = terms.ahead.filter(|_| frontier > start).map(|mut extract| {
        let purpose = Purpose::Write;
        extract.range.end = frontier;
        Change::Copied { extract, purpose }
    });
    let from = terms.floor;
    let extended = (to > terms.size).then_some(Change::Extended { from, to });
    Ok(copied.into_iter().chain(extended).collect())
}

/// Describes the appends that have claimed `range`. Each has confirmed the size after its
/// predecessor, so only the last can be missing, incomplete, or after another process's data.
fn read_appends(inode: &Inode, range: Range<u64>, slot: &Slot) -> io::Result<Vec<Change>> {
    let (mut file, mut bytes) = (inode.open(OFlags::RDONLY)?, Vec::new());
    file.seek(SeekFrom::Start(range.start))?;
    bytes.reserve((range.end - range.start) as usize + 1);
    file.take(range.end - range.start + SEARCH_BYTES)
        .read_to_end(&mut bytes)?;
    let ([previous], head) = (slot.get(slot::PREVIOUS_SIZE), slot.head());
    let Some(rest) = bytes.get((previous - range.start) as usize..) else {
        // Another process has truncated the file.
        return Ok(Vec::new());
    };
    let found = memchr::memmem::find(rest, &head).or(head.starts_with(rest).then_some(0));
    let last = found.map(|it| previous + it as u64..range.end + it as u64);
    let all = RangeSet::from_iter(std::iter::once(range.start..previous).chain(last));
    let present = all.within(0..range.start + bytes.len() as u64).map(|it| {
        let [start, end] = [it.start, it.end].map(|it| (it - range.start) as usize);
        Change::appended(it.start, &bytes[start..end])
    });
    Ok(present.collect())
}
