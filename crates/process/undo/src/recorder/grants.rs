//! The *fast path*, on which the program's threads write without a request to the recorder. It
//! needs a *lazy lease*, a logged period in which changes may precede the sync of their records.
//!
//! A *grant* covers the bytes of one file that are new or already saved. It is a cache of the
//! change set, so it can be evicted at any time, and issuing it needs no sync. A thread notes its
//! writes in the grant's [slot], from which they are recorded periodically, or after a kill.
//!
//! The *change set* has a *node* for each file that a rollback would restore or delete. While a
//! file is *reserved*, no other request changes it. A file's *version* is its size and its times.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::time::Duration;

use libc::O_APPEND;
use rustc_hash::FxHashMap;
use rustix::fs::OFlags;

use super::change_log::ChangeLog;
use super::coverage::{Candidate, Coverage, grant_flags};
use super::disk_space::DiskSpace;
use super::reservations::Reservations;
use super::shared_logs::SharedLogs;
use super::target::Target;
use super::write::Pattern;
use crate::access::open_as_owner;
use crate::backup::Backups;
use crate::log::grant_slot::{Slot, SlotGuard};
use crate::log::record::Event;
use crate::nfs::FileSystem;
use crate::{Error, FileId, Result, Root, Stat, procfs, slot};

/// Maximum time to wait for a thread's write. The thread may itself be waiting for the caller.
const LOCK_TIMEOUT: Duration = Duration::from_micros(500);

/// The latest two files that have got a grant at their creation.
#[derive(Debug, Default)]
pub(super) struct NewFiles {
    latest: Option<FileId>,
    previous: Option<FileId>,
}

impl NewFiles {
    fn push(&mut self, id: FileId) {
        self.previous = self.latest.replace(id);
    }

    /// Takes the file before the latest. Most programs have finished one when they create the next.
    fn take_finished(&mut self) -> Option<FileId> {
        self.previous.take()
    }
}

/// Descriptors that will report whether a file server has accepted the granted writes.
#[derive(Debug, Default)]
pub(super) struct ErrorDescriptors {
    by_file: FxHashMap<FileId, Arc<File>>,
}

/// Issues and revokes grants, and records the writes that the fast path has made under them.
pub(super) struct Grants<'a> {
    pub(super) root: &'a Root,
    pub(super) log: &'a ChangeLog,
    pub(super) backups: &'a Backups,
    pub(super) reservations: &'a Reservations,
    pub(super) shared_logs: &'a SharedLogs,
    pub(super) disk_space: DiskSpace<'a>,
}

impl<'a> Grants<'a> {
    /// Returns whether files on `device` can get grants at present.
    fn can_grant(&self, device: u64, file_system: FileSystem) -> bool {
        self.log.journal().is_lazy()
            && file_system != FileSystem::Virtual
            && !self.disk_space.must_watch_writes(device, file_system)
    }

    /// Returns whether a file server could reject granted writes to `device` later, for lack of the
    /// space that backups occupy.
    fn may_reject_writes_later(&self, device: u64, file_system: FileSystem) -> bool {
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
        let state = self.log.state();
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
            self.log
                .state()
                .error_descriptors
                .by_file
                .insert(id, file.into());
        }
        let mut flags = grant_flags(&coverage, pattern, target.file_system);
        // Processes outside the job commonly write through the description of an output file.
        if pattern != Pattern::Seek && target.output.is_none() {
            flags |= slot::MAY_PIN;
        }
        self.issue(target.revoked_slot.take(), &target.stat, flags, &coverage)
    }

    /// Tries to let the program write a file that it has just `created` with `open_flags` on the
    /// fast path, so that even the first write needs no request to the recorder. `revoked_slot` is
    /// the slot that the file's inode already has in the table of such grants, if any.
    pub(super) fn try_grant_new_file(
        &self,
        revoked_slot: Option<SlotGuard<'_>>,
        created: &Stat,
        open_flags: i32,
        file_system: FileSystem,
    ) -> Result<()> {
        let device = created.id.device;
        if !created.is_empty() || !self.can_grant(device, file_system) {
            return Ok(());
        }

        // A file server may reject writes only when they are flushed, for lack of space. A grant
        // then needs a descriptor that reports this, which the first write request will open.
        if self.may_reject_writes_later(device, file_system) {
            return Ok(());
        }

        let mut flags = slot::IS_NEW | slot::MAY_PIN;
        if open_flags & O_APPEND != 0 {
            flags |= slot::APPENDS;
        }
        // This lets `collect_finished_file` record the writes to the previously created file.
        self.log.state().new_files.push(created.id);
        self.issue(revoked_slot, created, flags, &Coverage::New)
    }

    /// Writes a grant for the file with `stat` into the shared table, so that the fast path may
    /// write the bytes in `coverage`, as the [`slot::FLAGS`] in `flags` permit. The file must be
    /// reserved.
    ///
    /// `revoked_slot` is the locked slot of the file's revoked grant, which is reused. If there
    /// is none and no other slot is available, nothing is granted, and writes keep making requests.
    fn issue(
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
    pub(super) fn revoke(&self, id: FileId) -> Result<Option<SlotGuard<'a>>> {
        let Some(grant) = self.log.journal().table.slots_of(id).next() else {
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
        let table = &self.log.journal().table;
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
            self.log.record_event(id, event);
        }

        let mut state = self.log.state();
        for range in grant.written_ranges() {
            if grant.has_flag(slot::APPENDS) {
                state.on_appended(id, range);
            } else {
                state.on_written(id, range);
            }
        }
        let error_descriptor = state.error_descriptors.by_file.remove(&id);
        drop(state);

        // This descriptor reports writes that a file server has rejected.
        if let Some(file) = error_descriptor {
            // The descriptor is closed here, so further writes could not be checked.
            grant.disable();
            self.disk_space.check_writes_accepted(&file)?;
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
        self.log.check_for_other_writers(&stat);

        // If other processes write the file too, the recorder must see each write.
        if self.log.state().other_writers.is_contended(id) {
            grant.invalidate();
        }
        grant.set(slot::MODIFIED, stat.version.modified as u64);
        Ok(())
    }

    /// Returns the metadata of file `id`, if the file is still at its path in the change set.
    fn stat_at_recorded_path(&self, id: FileId) -> Option<Stat> {
        let location = self.log.state().changes.location_of_file(id)?;
        let stat = self.root.stat(&location).ok().flatten()?;
        (stat.id == id).then_some(stat)
    }

    /// Records what the fast path has written under each grant, as part of a periodic flush.
    /// Returns whether any grant is in use, in which case the job is not idle.
    pub(super) fn collect_all(&self) -> Result<bool> {
        let mut is_any_used = false;
        for grant in self.log.journal().table.occupied() {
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

        // Make the next write to a truncated output file a request, which deals with that.
        if let Some(output) = self.root.output(id)
            && !grant.has_flag(slot::MAY_SEEK)
            && !output.verify_and_advance()
        {
            grant.disable();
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

    /// Records the writes and the version of a new file that the job has probably finished. The
    /// caller must hold the housekeeping lock.
    pub(super) fn collect_finished_file(&self) -> Result<()> {
        let Some(id) = self.log.state().new_files.take_finished() else {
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
        let grant = self.log.journal().table.slots_of(id).next()?;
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
        self.log.record_event(id, Event::Changing(grant.change()));

        // Bytes that extend a file are rarely written again, so their writeback can start early.
        let only_extends_file = !grant.has_flag(slot::MAY_SEEK);
        if only_extends_file {
            let size = grant.get(slot::SIZE);
            self.log.state().growing_files.on_extended(id, size);
        }

        // The grant has this descriptor only if a file server may still reject the writes.
        let error_descriptor = self.log.state().error_descriptors.by_file.get(&id).cloned();
        if let Some(file) = error_descriptor {
            self.disk_space.check_writes_accepted(&file)?;
        }
        Ok(())
    }

    /// Ends all grants, and records the writes made under them. Fails with [`Error::Busy`] if a
    /// thread is writing. The caller must hold the housekeeping lock.
    pub(super) fn revoke_all(&self) -> Result<()> {
        for grant in self.log.journal().table.occupied() {
            let guard = grant.lock(LOCK_TIMEOUT).ok_or(Error::Busy)?;
            if grant.is_used() {
                self.record_writes_and_version(&guard)?;
            }
            grant.free();
        }
        self.log.journal().table.clear_occupied();
        self.log.state().error_descriptors.by_file.clear();
        Ok(())
    }
}
