//! The *fast path*, on which the program's threads write without a request to the recorder. It
//! needs a *lazy lease*, a logged period in which changes may precede the sync of their records.
//!
//! A *grant* covers the bytes of one file that are new or already saved. It is a cache of the
//! change set, so it can be evicted at any time, and issuing it needs no sync. A thread notes its
//! writes in the grant's [slot], from which they are recorded periodically, or after a kill.
//!
//! The *change set* has a *node* for each file that a rollback would restore or delete. While a
//! file is *reserved*, no other request changes it. A file's *version* is its size and its times.

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::time::Duration;

use rustix::fs::OFlags;

use super::Recorder;
use super::contents::Target;
use super::write::Pattern;
use crate::access::open_as_owner;
use crate::log::change_set::Node;
use crate::log::grant_table::{RANGES_MAX, Slot, SlotGuard};
use crate::log::record::Event;
use crate::nfs::FileSystem;
use crate::{Error, FileId, GrantTable, RangeSet, Result, Stat, lock, procfs, slot};

/// Maximum time to wait for a thread's write. The thread may itself be waiting for the caller.
const LOCK_TIMEOUT: Duration = Duration::from_micros(500);

/// The bytes of a file that a grant covers, and why they need no request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Coverage {
    /// All bytes, because the file is not rolled back.
    Untracked,
    /// All bytes and the attributes, because a rollback deletes the file.
    New,
    /// All bytes, because the epoch is forfeited.
    Forfeited,
    /// These ranges of an old file, which are saved or follow its old end.
    Saved(Vec<Range<u64>>),
}

impl Coverage {
    /// Returns the byte ranges that the fast path may write.
    fn ranges(&self) -> &[Range<u64>] {
        static WHOLE_FILE: Range<u64> = 0..u64::MAX;
        match self {
            Self::Saved(ranges) => ranges,
            Self::Untracked | Self::New | Self::Forfeited => std::slice::from_ref(&WHOLE_FILE),
        }
    }
}

/// The latest two files that have got a grant at their creation.
#[derive(Debug, Default)]
pub(super) struct NewFiles {
    latest: Option<FileId>,
    previous: Option<FileId>,
}

impl NewFiles {
    pub(super) fn push(&mut self, id: FileId) {
        self.previous = self.latest.replace(id);
    }

    /// Takes the file before the latest. Most programs have finished one when they create the next.
    fn take_finished(&mut self) -> Option<FileId> {
        self.previous.take()
    }
}

/// The facts that decide about the grant for a file.
#[derive(Debug, Clone, Copy)]
struct Candidate<'a> {
    /// `None` if the file is not rolled back.
    node: Option<&'a Node>,
    /// The pattern and the start of the latest write.
    pattern: Pattern,
    offset: u64,
    /// Whether repeated appends must be dropped.
    drops_repeated_appends: bool,
    is_forfeited: bool,
}

impl Candidate<'_> {
    /// Decides which bytes of the file the program's threads may write on the fast path, without a
    /// request to the recorder. Returns `None` if the recorder must see each write.
    fn coverage(self) -> Option<Coverage> {
        // A file without a node is never rolled back.
        let Some(node) = self.node else {
            return Some(Coverage::Untracked);
        };

        // Other processes write this file too, so each write must wait for a durable record.
        if node.sharing.is_contended {
            return None;
        }

        // After a rollback, only the recorder can drop the appends that the file already has.
        if self.drops_repeated_appends {
            return None;
        }

        // A file that the job writes under a lock probably has other writers. Timestamps tell them
        // apart, but the fast path notes none when it extends a file.
        if node.sharing.is_locked && self.pattern == Pattern::Extend {
            return None;
        }

        Some(match &node.claim {
            // Only a file that predates the epoch has a claim, that is, old contents to protect.
            None => Coverage::New,
            // A forfeited epoch is never rolled back, so nothing needs protection.
            Some(_) if self.is_forfeited => Coverage::Forfeited,
            // `writable` has the bytes that are already saved, or lie beyond the old end.
            Some(claim) => Coverage::Saved(best_ranges(&claim.contents.writable, self.offset)),
        })
    }
}

/// Returns the `writable` ranges that fit into a slot: the one with `offset`, and the largest.
fn best_ranges(writable: &RangeSet, offset: u64) -> Vec<Range<u64>> {
    let mut ranges = Vec::from_iter(writable.iter());
    ranges.sort_unstable_by_key(|it| Reverse((it.contains(&offset), it.end - it.start)));
    ranges.truncate(RANGES_MAX);
    ranges
}

/// Returns the [`slot::FLAGS`] of a grant, which tell the fast path what kinds of writes it may
/// make without a request. `pattern` is that of the write that has led to the grant.
fn grant_flags(coverage: &Coverage, pattern: Pattern, file_system: FileSystem) -> u64 {
    // An overwrite leaves the size unchanged, so only the modification time reveals other writers.
    // The fast path tracks that time for local files that can be rolled back.
    let is_timed = file_system == FileSystem::Local && *coverage != Coverage::Untracked;
    let pattern_flags = match pattern {
        // Writes go to the end of the file wherever that is, as with `O_APPEND`.
        Pattern::Append => slot::APPENDS,
        // Every grant permits writes whose offset is the end of the file.
        Pattern::Extend => 0,
        // Writes start at other offsets, so they may overwrite.
        Pattern::Seek if is_timed => slot::MAY_SEEK | slot::IS_TIMED,
        Pattern::Seek => slot::MAY_SEEK,
    };
    let coverage_flags = match coverage {
        Coverage::Untracked => slot::IS_UNTRACKED,
        Coverage::New => slot::IS_NEW,
        Coverage::Forfeited | Coverage::Saved(_) => 0,
    };
    pattern_flags | coverage_flags
}

impl Recorder {
    /// Returns the table of grants. A thread that follows its rules may write without a request.
    pub fn grant_table(&self) -> &std::sync::Arc<GrantTable> {
        &self.journal.table
    }

    /// Returns whether files on `device` can get grants at present.
    pub(super) fn can_grant(&self, device: u64, file_system: FileSystem) -> bool {
        self.journal.is_lazy()
            && file_system != FileSystem::Virtual
            && !self.must_watch_writes(device, file_system)
    }

    /// Returns whether a file server could reject granted writes to `device` later, for lack of the
    /// space that backups occupy.
    pub(super) fn may_reject_writes_later(&self, device: u64, file_system: FileSystem) -> bool {
        file_system == FileSystem::Caching && self.backups.exist_on(device)
    }

    /// Tries to issue a *grant* for `target`: an entry in shared memory that lets the program's
    /// threads make further writes like the latest one without a request. That write had `pattern`,
    /// and started at `offset`.
    ///
    /// Grants are only an optimization. Without one, the next write makes a request again.
    pub(super) fn try_grant_writes(
        &self,
        mut target: Target<'_>,
        pattern: Pattern,
        offset: u64,
    ) -> Result<()> {
        let id = target.stat.id;
        if !self.can_grant(id.device, target.file_system) {
            return Ok(());
        }
        let state = self.state();
        let candidate = Candidate {
            node: target.node.map(|node| &state.changes[node]),
            pattern,
            offset,
            drops_repeated_appends: self.shared_logs.contains(id),
            is_forfeited: state.changes.is_forfeited,
        };
        let Some(coverage) = candidate.coverage() else {
            // The recorder must see each write to this file.
            return Ok(());
        };
        drop(state);

        if self.may_reject_writes_later(id.device, target.file_system) {
            // Keep a descriptor on which the recorder can later check for rejected writes. Each
            // open file description reports such an error only once, so do not share the program's.
            let Ok(file) = open_as_owner(&procfs::path_of(target.file), OFlags::RDONLY) else {
                return Ok(());
            };
            self.state().error_descriptors.insert(id, file.into());
        }
        let flags = grant_flags(&coverage, pattern, target.file_system);
        self.issue_grant(target.revoked_slot.take(), &target.stat, flags, &coverage)
    }

    /// Writes a grant for the file with `stat` into the shared table, so that the fast path may
    /// write the bytes in `coverage`, as the [`slot::FLAGS`] in `flags` permit. The file must be
    /// reserved.
    ///
    /// `revoked_slot` is the locked slot of the file's revoked grant, which is reused. If there
    /// is none and no other slot is available, nothing is granted, and writes keep making requests.
    pub(super) fn issue_grant(
        &self,
        revoked_slot: Option<SlotGuard<'_>>,
        stat: &Stat,
        flags: u64,
        coverage: &Coverage,
    ) -> Result<()> {
        let guard = match revoked_slot {
            Some(guard) => Some(guard),
            None => self.allocate_slot(stat.id)?,
        };
        if let Some(guard) = guard {
            guard.issue(stat, flags, coverage.ranges());
        }
        Ok(())
    }

    /// Ends the grant that lets the fast path write the reserved file `id`, and records the writes
    /// made under it. Returns the grant's table slot, or `None` if the file has no grant.
    ///
    /// The slot is still locked, so that other threads wait for a new grant in it instead of making
    /// requests of their own.
    ///
    /// # Errors
    /// [`Error::Busy`] if a thread is writing.
    pub(super) fn revoke_grant(&self, id: FileId) -> Result<Option<SlotGuard<'_>>> {
        let Some(grant) = self.journal.table.slots_of(id).next() else {
            return Ok(None);
        };

        // Prevent new writes, and then wait for the one in progress, which holds the lock.
        grant.disable();
        let guard = grant.lock(LOCK_TIMEOUT).ok_or(Error::Busy)?;

        // The slot may have been given to another file before it was locked. An eviction leaves no
        // unrecorded writes, so nothing remains to be done.
        if !grant.belongs_to(id) {
            return Ok(None);
        }
        self.record_fast_writes(&guard)?;
        Ok(Some(guard))
    }

    /// Returns a locked slot of the table of fast-path write grants for file `id`, evicting another
    /// file's grant if necessary. Returns `None` instead of waiting if that grant or its file is in
    /// use.
    fn allocate_slot(&self, id: FileId) -> Result<Option<SlotGuard<'_>>> {
        let table = &self.journal.table;
        let index = table.cheapest_slot_for(id);
        let Some(guard) = table.slot(index).lock(Duration::ZERO) else {
            return Ok(None);
        };

        // A used grant has unrecorded writes. Recording them requires the reservation of its file.
        if guard.slot.is_used() {
            let Some(_reservation) = self.reservations.try_reserve(guard.slot.file()) else {
                return Ok(None);
            };
            self.record_writes_and_version(&guard)?;
        }
        table.mark_occupied(index);
        Ok(Some(guard))
    }

    /// Moves the fast-path writes that a locked grant has accumulated to the log, notes their byte
    /// ranges for the next checkpoint, and resets the grant to unused.
    ///
    /// If a file server may still reject the writes, also flushes them, and disables the grant.
    /// Fails if they are rejected.
    fn record_fast_writes(&self, guard: &SlotGuard<'_>) -> Result<()> {
        let grant = guard.slot;
        let id = grant.file();
        for event in grant.events() {
            self.record_event(id, event);
        }

        let mut state = self.state();
        for range in grant.written_ranges() {
            if grant.has_flag(slot::APPENDS) {
                state.on_appended(id, range);
            } else {
                state.on_written(id, range);
            }
        }
        let error_descriptor = state.error_descriptors.remove(&id);
        drop(state);

        // This descriptor reports writes that a file server has rejected.
        if let Some(file) = error_descriptor {
            // The descriptor is closed here, so further writes could not be checked.
            grant.disable();
            self.check_writes_accepted(&file)?;
        }
        grant.mark_unused();
        grant.clear_written();
        Ok(())
    }

    /// Records the writes that the fast path has made under the locked grant `guard`, and then the
    /// file's resulting version (size and times). The grant gets that modification time, so that
    /// the next write notices if another process has changed the file in between.
    ///
    /// Ends the grant if the file is not found at a recorded path, or turns out to have other
    /// writers.
    fn record_writes_and_version(&self, guard: &SlotGuard<'_>) -> Result<()> {
        let grant = guard.slot;
        let id = grant.file();
        self.record_fast_writes(guard)?;

        // A modification time that the fast path has noted is recorded with the writes.
        let is_version_recorded = grant.modification_time().is_some();
        if is_version_recorded {
            return Ok(());
        }

        let Some(stat) = self.stat_at_recorded_path(id) else {
            // The file may be deleted. Another file could reuse its inode, and thus its grant.
            grant.invalidate();
            return Ok(());
        };
        // This records the version, as the job's or as that of another process.
        self.check_for_other_writers(&stat);

        // If other processes write the file too, the recorder must see each write.
        if self.state().other_writers.is_contended(id) {
            grant.invalidate();
        }
        grant.set(slot::MODIFIED, stat.version.modified as u64);
        Ok(())
    }

    /// Returns the metadata of file `id`, if the file is still at its path in the change set.
    fn stat_at_recorded_path(&self, id: FileId) -> Option<Stat> {
        let location = self.state().changes.location_of_file(id)?;
        let stat = self.root.stat(&location).ok().flatten()?;
        (stat.id == id).then_some(stat)
    }

    /// Records what the fast path has written under each grant, as part of a periodic flush.
    /// Returns whether any grant is in use, in which case the job is not idle.
    pub(super) fn collect_grants(&self) -> Result<bool> {
        let mut is_any_used = false;
        for grant in self.journal.table.occupied() {
            // A locked grant may have a write in progress that has not marked it as used yet.
            if grant.is_locked() || grant.is_used() {
                is_any_used = true;
                self.collect_grant(grant)?;
            }
        }
        Ok(is_any_used)
    }

    /// Records what the fast path has written under `grant`, as part of a periodic flush. If the
    /// file or the grant is busy, leaves that to the next flush.
    ///
    /// While the writes continue, only their progress is recorded. Once a whole flush period has
    /// passed without a write, the file's resulting version is recorded too.
    fn collect_grant(&self, grant: Slot<'_>) -> Result<()> {
        let id = grant.file();
        let Some(_reservation) = self.reservations.try_reserve(id) else {
            return Ok(());
        };

        // The slot may have been given to another file before the reservation.
        let is_evicted = grant.file() != id;
        if is_evicted {
            return Ok(());
        }

        // Each write sets this word to `USED`, and each flush lowers that to `SEEN`. A word that is
        // still `SEEN` has therefore had no write since the previous flush.
        let usage = grant.word(slot::USE);
        match usage.compare_exchange(slot::USED, slot::SEEN, AcqRel, Relaxed) {
            // There has been a write since the previous flush.
            Ok(_) => self.record_progress(id, grant),
            // The writes have stopped. Recording them also resets the word, so that flushes skip
            // the grant until its next write.
            Err(slot::SEEN) => match grant.lock(Duration::ZERO) {
                Some(guard) => self.record_writes_and_version(&guard),
                None => Ok(()),
            },
            // The grant has no unrecorded writes.
            Err(_) => Ok(()),
        }
    }

    /// Records the writes and the version of a new file that the job has probably finished.
    ///
    /// A periodic flush would do the same later, but takes a processor from the job for it. A
    /// thread that polls for requests calls this after its reply, when it would otherwise be idle.
    ///
    /// # Errors
    /// After any error, the program must not continue.
    pub fn collect_finished_file(&self) -> Result<()> {
        let Ok(_housekeeping) = self.housekeeping.try_lock() else {
            return Ok(());
        };
        let Some(id) = self.state().new_files.take_finished() else {
            return Ok(());
        };

        // If the file or its grant is busy, leave it to the flush.
        let Some(_reservation) = self.reservations.try_reserve(id) else {
            return Ok(());
        };
        let Some(guard) = self.try_lock_grant(id) else {
            return Ok(());
        };
        if guard.slot.is_used() {
            self.record_writes_and_version(&guard)?;
        }
        Ok(())
    }

    /// Locks the grant of file `id`. Returns `None` if the file has none, or it is locked already.
    fn try_lock_grant(&self, id: FileId) -> Option<SlotGuard<'_>> {
        let grant = self.journal.table.slots_of(id).next()?;
        let guard = grant.lock(Duration::ZERO)?;
        // The slot may have been given to another file before it was locked.
        (grant.file() == id).then_some(guard)
    }

    /// Records how far the fast path has written the file `id` under `grant`, without blocking the
    /// threads that may still be writing. Fails if a file server has rejected the writes so far.
    fn record_progress(&self, id: FileId, grant: Slot<'_>) -> Result<()> {
        // An untracked file is never rolled back, so its progress needs no record.
        if grant.has_flag(slot::IS_UNTRACKED) {
            return Ok(());
        }
        self.record_event(id, Event::Changing(grant.change()));

        // Bytes that extend a file are rarely written again, so their writeback can start early.
        let only_extends_file = !grant.has_flag(slot::MAY_SEEK);
        if only_extends_file {
            let size = grant.get(slot::SIZE);
            self.state().growing_files.on_extended(id, size);
        }

        // The grant has this descriptor only if a file server may still reject the writes.
        let error_descriptor = self.state().error_descriptors.get(&id).cloned();
        if let Some(file) = error_descriptor {
            self.check_writes_accepted(&file)?;
        }
        Ok(())
    }

    /// Ends all grants, which let the program write without a request, and records the writes made
    /// under them. The job must be paused or have ended.
    ///
    /// # Errors
    /// [`Error::Busy`] if a thread is writing.
    pub fn revoke_grants(&self) -> Result<()> {
        let _housekeeping = lock(&self.housekeeping);
        for grant in self.journal.table.occupied() {
            let guard = grant.lock(LOCK_TIMEOUT).ok_or(Error::Busy)?;
            if grant.is_used() {
                self.record_writes_and_version(&guard)?;
            }
            grant.free();
        }
        self.journal.table.clear_occupied();
        self.state().error_descriptors.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::change_set::ChangeSet;
    use crate::log::record::{Record, Sharing};
    use crate::stat::Attributes;

    /// Returns a change set with a file of 100 bytes, and the identity of that file.
    fn changes_with_file(is_old: bool, sharing: Sharing) -> (ChangeSet, FileId) {
        let file = tempfile::tempfile().unwrap();
        let stat = Stat::of(&file).unwrap();
        let mut changes = ChangeSet::default();
        changes.apply(Record::Found(stat.id, stat.kind(), None));
        if is_old {
            let claimed =
                Event::Claimed(stat.version.with_size(100), Attributes::read(&file, &stat));
            changes.apply(Record::Object(stat.id, claimed));
        }
        changes.apply(Record::Object(stat.id, Event::Sharing(sharing)));
        (changes, stat.id)
    }

    #[test]
    fn a_grant_covers_only_bytes_that_need_no_request() {
        let private = Sharing::default();
        let locked = Sharing {
            is_locked: true,
            ..private
        };
        let contended = Sharing {
            is_contended: true,
            ..private
        };
        let beyond_end = || Some(Coverage::Saved(Vec::from_iter(Some(100..u64::MAX))));
        #[rustfmt::skip]
        let cases = [
            // is_old, sharing, pattern, drops_repeated_appends, is_forfeited, expected
            (false, private, Pattern::Extend, false, false, Some(Coverage::New)),
            (true, private, Pattern::Extend, false, false, beyond_end()),
            (true, private, Pattern::Seek, false, true, Some(Coverage::Forfeited)),
            (true, private, Pattern::Append, true, false, None),
            (false, contended, Pattern::Append, false, false, None),
            (true, locked, Pattern::Extend, false, false, None),
            (true, locked, Pattern::Seek, false, false, beyond_end()),
        ];
        for (is_old, sharing, pattern, drops_repeated_appends, is_forfeited, expected) in cases {
            let (changes, id) = changes_with_file(is_old, sharing);
            let candidate = Candidate {
                node: changes.get(id),
                pattern,
                offset: 0,
                drops_repeated_appends,
                is_forfeited,
            };
            assert_eq!(candidate.coverage(), expected, "{candidate:?}");
            let untracked = Candidate {
                node: None,
                ..candidate
            };
            assert_eq!(untracked.coverage(), Some(Coverage::Untracked));
        }
    }

    #[test]
    fn only_tracked_local_overwrites_are_timed() {
        use crate::slot::{APPENDS, IS_NEW, IS_TIMED, IS_UNTRACKED, MAY_SEEK};
        use FileSystem::{Caching, Local};
        #[rustfmt::skip]
        let cases = [
            (Coverage::New, Pattern::Extend, Local, IS_NEW),
            (Coverage::New, Pattern::Append, Local, IS_NEW | APPENDS),
            (Coverage::Forfeited, Pattern::Seek, Local, MAY_SEEK | IS_TIMED),
            (Coverage::Forfeited, Pattern::Seek, Caching, MAY_SEEK),
            (Coverage::Untracked, Pattern::Seek, Local, MAY_SEEK | IS_UNTRACKED),
        ];
        for (coverage, pattern, file_system, expected) in cases {
            assert_eq!(grant_flags(&coverage, pattern, file_system), expected);
        }
    }

    #[test]
    fn the_range_of_the_latest_write_precedes_larger_ones() {
        let writable = RangeSet::from_iter((1..=9).map(|it| it * 100..it * 101));
        let best = best_ranges(&writable, 200);
        assert_eq!(best, [200..202, 900..909, 800..808, 700..707]);
    }
}
