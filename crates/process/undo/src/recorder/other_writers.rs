//! Notices other users of the job's files while the job runs.
//!
//! Once another process has built on a change, that change cannot be undone (the *output commit
//! problem*). A lock announces such processes, so the changes under a lock ask for a checkpoint.
//!
//! An object is *contended* if another process has changed it recently. A *conflict* is a file that
//! the job has changed since the last checkpoint, and another process has then changed or removed.
//!
//! An *epoch* is the time between two checkpoints. Its change set (`changes`) has a *node* for each
//! object that the job has touched. A *lock file* is an empty file whose lock guards other files.
//! A node is *claimed* once the log has the object's original state, before the job changes it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;

use super::contents::Target;
use super::{Recorder, State};
use crate::log::change_set::{Access, ChangeSet, Node, NodeId};
use crate::log::record::{Event, Record, Sharing};
use crate::stat::Version;
use crate::{Caller, FileId, Location, Lock, Stat, shared_paths};

/// An object is no longer contended after this many changes without one of another process.
const SOLE_CHANGES_MIN: u32 = 128;
/// Maximum number of objects that are remembered beyond their epoch.
const REMEMBERED_MAX: usize = 1024;
/// Number of files that one search for conflicts examines.
const EXAMINED_FILES: usize = 64;
/// A locked file that has not changed for this time is between two transactions.
const QUIET_AFTER: Duration = Duration::from_millis(150);

/// What is known about other processes.
#[derive(Debug, Default)]
pub(crate) struct OtherWriters {
    /// The contended objects, with the number of the job's changes since that of another process.
    contended: FxHashMap<FileId, u32>,
    /// The files that the job has written under a lock.
    locked: FxHashMap<FileId, Locked>,
    /// Whether this epoch should end early, as after the release of a lock file.
    pub(crate) needs_checkpoint: bool,
    /// The files of this epoch that a rollback would refuse.
    conflicts: BTreeSet<NodeId>,
    /// The index of the next node to examine.
    cursor: usize,
}

#[derive(Debug)]
struct Locked {
    lock: Lock,
    /// The latest version that the job is known to have given the file, and when it became known.
    version: Version,
    seen_at: Instant,
}

impl Locked {
    /// Returns whether the job's latest transaction on this `database` counts as finished. It does
    /// after `QUIET_AFTER` without a write, or immediately if other processes write the file too.
    fn poll_transaction_end(&mut self, database: &Node) -> bool {
        // `seen_at` is the start of the quiet period, so a write in progress resets it.
        if database.unfinished_change.is_some() {
            self.seen_at = Instant::now();
        }
        let is_quiet = self.seen_at.elapsed() >= QUIET_AFTER;
        is_quiet || database.sharing.is_contended
    }
}

impl OtherWriters {
    pub(crate) fn mark_contended(&mut self, id: FileId) {
        self.contended.insert(id, 0);
    }

    /// Returns whether the job has written file `id` under a lock.
    pub(crate) fn uses_locks(&self, id: FileId) -> bool {
        self.locked.contains_key(&id)
    }

    pub(crate) fn is_contended(&self, id: FileId) -> bool {
        self.contended.contains_key(&id)
    }

    /// Returns whether other processes may already build on the job's `changes`, so that a
    /// checkpoint should make them permanent soon. That is assumed after the release of a lock
    /// file, and after a transaction on a database.
    fn poll_published_changes(&mut self, changes: &ChangeSet) -> bool {
        // This flag requests an early checkpoint, mainly after the release of a lock file.
        let mut has_published = self.needs_checkpoint;
        // Poll every database even if the answer is known, because polling updates its timer.
        for (id, locked_file) in &mut self.locked {
            // A file that the job overwrites under an `fcntl` lock counts as a database.
            if locked_file.lock == Lock::Range
                && let Some(database) = changes.get(*id)
                && database.access == Access::Written
            {
                has_published |= locked_file.poll_transaction_end(database);
            }
        }
        has_published
    }

    /// Returns the next `EXAMINED_FILES` objects of `changes` to search for conflicts, and advances
    /// the cursor. The cursor wraps around, so that repeated calls cover all objects.
    fn next_to_examine<'a>(
        &mut self,
        changes: &'a ChangeSet,
    ) -> impl Iterator<Item = &'a Node> + use<'a> {
        let first = if self.cursor < changes.len() {
            self.cursor
        } else {
            0
        };
        self.cursor = first + EXAMINED_FILES;
        let nodes = changes.iter().map(|(_, node)| node);
        nodes.skip(first).take(EXAMINED_FILES)
    }

    /// Notes that the job writes the file with `stat` under `lock`.
    fn on_locked_write(&mut self, stat: &Stat, lock: Lock) {
        let locked = Locked {
            lock,
            version: stat.version,
            seen_at: Instant::now(),
        };
        self.locked.insert(stat.id, locked);
    }

    /// Notes that the job has released its exclusive lock on `id`. If that is a lock file, and
    /// `changes` has a changed file with data, the epoch should end early.
    fn on_unlocked(&mut self, changes: &ChangeSet, id: FileId) {
        // The file was empty when it was locked, and is a lock file unless the job has filled it
        // since, as libraries such as HDF5 do. Without a node, the job has not touched it.
        let is_lock_file = changes.get(id).is_none_or(|it| it.size() == 0);
        // The job's redirected output does not count as data that the lock protects.
        let is_changed_data =
            |node: &Node| node.is_claimed_or_new() && node.size() > 0 && !node.sharing.is_output;
        if is_lock_file && changes.iter().any(|(_, node)| is_changed_data(node)) {
            self.needs_checkpoint = true;
        }
    }

    /// Returns the paths of the files that would make a rollback fail. These are the known
    /// conflicts (files that another process has changed or removed), except for the harmless ones.
    fn blocking_files(&self, changes: &ChangeSet) -> Vec<Location> {
        let blocking = self
            .conflicts
            .iter()
            .filter(|id| conflict_blocks_rollback(&changes[**id]));
        blocking.filter_map(|id| changes.location(*id)).collect()
    }

    /// Resets the knowledge about other processes for a new epoch, given the `changes` of the one
    /// that ends. Conflicts are forgotten. Which files the job writes under a lock, and which ones
    /// other processes write too (contended files), remains known.
    pub(super) fn end_epoch(&mut self, changes: &ChangeSet) {
        // Bound the memory by forgetting the files that this epoch has not touched.
        if self.locked.len() + self.contended.len() > REMEMBERED_MAX {
            self.locked.retain(|id, _| changes.get(*id).is_some());
            self.contended.retain(|id, _| changes.get(*id).is_some());
        }

        // Remember how the job has left each locked file, so that the next epoch notices if another
        // process changes it in between.
        for (id, locked) in &mut self.locked {
            if let Some(node) = changes.get(*id).filter(|it| it.is_claimed_or_new()) {
                locked.version = node.version;
            }
        }
        self.conflicts.clear();
        self.needs_checkpoint = false;
    }
}

/// Returns whether a conflict on the file `node` would make a rollback fail.
fn conflict_blocks_rollback(node: &Node) -> bool {
    // The job's redirected output is expected to have other writers.
    if node.sharing.is_output {
        return false;
    }
    // A conflict without another process's change means that the file is gone.
    let is_missing = !node.has_foreign_changes;
    // A rollback can leave a lock file, or a log that the job only appends to, as it is.
    let can_stay = node.can_stay_as_log() || node.is_lock_file();
    is_missing || !can_stay
}

impl State {
    /// Notes a conflict because the file `node` was not found at its recorded `location`, unless
    /// the job itself may have moved it, or a rollback would delete it anyway.
    fn on_file_missing(&mut self, node: NodeId, location: Location) {
        let may_be_renaming = self.load.active_requests > 0;
        let has_just_renamed = self.changes.location(node) != Some(location);
        if may_be_renaming || has_just_renamed {
            return;
        }
        let is_deleted_by_rollback = self.changes[node].is_new();
        if !is_deleted_by_rollback {
            self.other_writers.conflicts.insert(node);
        }
    }
}

impl Recorder {
    /// Returns whether `node` has a path that `--shared` exempts from rollbacks.
    pub(super) fn has_shared_path(&self, node: NodeId) -> bool {
        !self.shared_paths.is_empty()
            && self
                .state()
                .changes
                .location(node)
                .is_some_and(|it| self.shared_paths.contains(&it))
    }

    /// Logs whether other processes are likely to use object `id`, if that differs from what is
    /// recorded. A rollback needs this to decide who has made a change, so the record must be
    /// durable before the job's next change.
    fn record_sharing(&self, state: &mut State, id: FileId) {
        let sharing = Sharing {
            is_locked: state.other_writers.uses_locks(id),
            is_contended: state.other_writers.is_contended(id),
            is_output: self.root.output(id).is_some(),
        };
        let recorded = state.changes.get(id).map(|node| node.sharing);
        if recorded.is_some_and(|it| it != sharing) {
            self.record(state, Record::Object(id, Event::Sharing(sharing)));
            self.journal.require_sync();
        }
    }

    /// Logs whether other processes are likely to use an object that has just been claimed. A file
    /// that the job writes under a lock becomes contended if it has changed since the last epoch.
    pub(super) fn record_initial_sharing(&self, state: &mut State, stat: &Stat) {
        let locked = state.other_writers.locked.get(&stat.id);
        if locked.is_some_and(|it| !it.version.has_same_contents(stat.version)) {
            state.other_writers.mark_contended(stat.id);
        }
        self.record_sharing(state, stat.id);
    }

    /// Notes that another process has changed object `id` after the job did. The object becomes
    /// *contended*, so that each further change to it waits for a durable record.
    pub(super) fn on_foreign_change(&self, state: &mut State, id: FileId) {
        let Some(node) = state.changes.find(id) else {
            return;
        };
        state.other_writers.mark_contended(id);
        self.record_sharing(state, id);

        // Only files count as conflicts, since processes commonly share a directory.
        if !state.changes[node].is_directory() {
            state.other_writers.conflicts.insert(node);
        }
    }

    /// Counts a change by the job, after enough of which object `id` is no longer contended.
    pub(super) fn count_own_change(&self, state: &mut State, id: FileId) {
        if let Some(count) = state.other_writers.contended.get_mut(&id) {
            *count += 1;
            if *count > SOLE_CHANGES_MIN {
                state.other_writers.contended.remove(&id);
                self.record_sharing(state, id);
            }
        }
    }

    /// Returns the kind of file lock under which the thread `caller` overwrites `target`, if any. A
    /// lock suggests that other processes use the file, so this also remembers and logs it.
    pub(super) fn note_lock(&self, caller: &mut dyn Caller, target: &Target<'_>) -> Option<Lock> {
        let id = target.stat.id;
        // Once a file was written under a lock, assume the same lock instead of querying it again.
        let known = self.state().other_writers.locked.get(&id).map(|it| it.lock);
        let lock = known.or_else(|| caller.lock())?;
        let state = &mut *self.state();
        state.other_writers.on_locked_write(&target.stat, lock);
        self.record_sharing(state, id);
        Some(lock)
    }

    /// Notes that the job has released its exclusive lock on `id`, which was empty when locked.
    ///
    /// Such a lock file protects other files, which other processes may use next. If the job has
    /// changed any file with data, this requests a checkpoint, so that no rollback undoes that
    /// change.
    pub fn on_unlocked(&self, id: FileId) {
        let state = &mut *self.state();
        state.other_writers.on_unlocked(&state.changes, id);
    }

    /// Returns whether the job has committed a transaction that other processes may build on, and
    /// that only a checkpoint can make permanent.
    pub fn has_published_changes(&self) -> bool {
        let state = &mut *self.state();
        state.other_writers.poll_published_changes(&state.changes)
    }

    /// Searches for files that would prevent a rollback, because another process has changed or
    /// removed them. Each call examines only a batch of the files that the job has written.
    ///
    /// Returns the names of all such files found in this epoch, as text for a message, or `None`.
    pub fn find_conflicts(&self) -> Option<String> {
        self.request_checkpoint_if_backups_are_lost();
        for id in self.files_to_examine() {
            self.check_for_conflict(id);
        }
        let state = self.state();
        let locations = state.other_writers.blocking_files(&state.changes);
        drop(state);
        let names = Vec::from_iter(locations.iter().map(|it| self.root.describe(it)));
        (!names.is_empty()).then(|| shared_paths::summarize(&names))
    }

    /// Requests a checkpoint if another process, such as `git clean`, has deleted backups that a
    /// rollback needs. The checkpoint makes them unnecessary.
    fn request_checkpoint_if_backups_are_lost(&self) {
        if self.backups.is_any_deleted() {
            self.state().other_writers.needs_checkpoint = true;
        }
    }

    /// Returns the next batch of files to check for changes by other processes: regular files that
    /// the job has written in this epoch, and is not writing now.
    fn files_to_examine(&self) -> Vec<FileId> {
        let state = &mut *self.state();
        // The log switches to lazy syncs when the job changes files frequently. Skip new files
        // then, so that these checks do not compete with the job for the file server.
        let is_job_busy = self.journal.is_lazy();
        let is_worth_examining = |node: &&Node| {
            let is_written_file = node.kind == libc::S_IFREG && node.access != Access::None;
            let is_being_written = node.unfinished_change.is_some();
            let is_skipped = is_job_busy && node.is_new();
            is_written_file && !is_being_written && !is_skipped
        };
        let nodes = state.other_writers.next_to_examine(&state.changes);
        nodes
            .filter(is_worth_examining)
            .filter_map(|node| node.id)
            .collect()
    }

    /// Checks whether another process has changed or removed file `id`, and notes a conflict if so.
    /// Does nothing if the file is busy or cannot be examined; a later search tries again.
    fn check_for_conflict(&self, id: FileId) {
        // Keep the epoch from ending, and the job from changing the file: reserve it against
        // requests, and revoke the grant that lets the program write it without a request.
        let _housekeeping = crate::lock(&self.housekeeping);
        let Some(_reservation) = self.reservations.try_reserve(id) else {
            return;
        };
        let Ok(_revoked_slot) = self.revoke_grant(id) else {
            return;
        };

        let Some(node) = self.state().changes.find(id) else {
            return;
        };
        let Some(location) = self.state().changes.location(node) else {
            return;
        };
        match self.root.stat(&location) {
            // This notes a conflict if the job's records do not explain the file's size and times.
            Ok(Some(stat)) if stat.id.inode == id.inode => self.check_for_other_writers(&stat),
            // The path is gone, or refers to another file.
            Ok(_) => self.state().on_file_missing(node, location),
            Err(_) => {}
        }
    }
}
