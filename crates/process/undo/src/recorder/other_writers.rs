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
use std::sync::Mutex;
use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;

use super::change_log::ChangeLog;
use super::grants::Grants;
use super::reservations::Reservations;
use crate::backup::Backups;
use crate::log::change_set::{Access, ChangeSet, Node, NodeId};
use crate::stat::Version;
use crate::{FileId, Location, Lock, Root, Stat, shared_paths};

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
    needs_checkpoint: bool,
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

    /// Returns the lock under which the job has written file `id`.
    pub(super) fn lock_of(&self, id: FileId) -> Option<Lock> {
        self.locked.get(&id).map(|it| it.lock)
    }

    /// Asks for this epoch to end early.
    pub(crate) fn request_checkpoint(&mut self) {
        self.needs_checkpoint = true;
    }

    /// Notes that another process has changed or removed the file `node`.
    pub(super) fn add_conflict(&mut self, node: NodeId) {
        self.conflicts.insert(node);
    }

    /// Notes that the object with `stat` has just been claimed. A file that the job writes under a
    /// lock becomes contended if it has changed since the last epoch.
    pub(super) fn on_claimed(&mut self, stat: &Stat) {
        let locked = self.locked.get(&stat.id);
        if locked.is_some_and(|it| !it.version.has_same_contents(stat.version)) {
            self.mark_contended(stat.id);
        }
    }

    /// Counts a change by the job to object `id`. Returns whether that ends its contention.
    pub(super) fn count_own_change(&mut self, id: FileId) -> bool {
        let Some(count) = self.contended.get_mut(&id) else {
            return false;
        };
        *count += 1;
        let has_contention_ended = *count > SOLE_CHANGES_MIN;
        if has_contention_ended {
            self.contended.remove(&id);
        }
        has_contention_ended
    }

    /// Returns whether other processes may already build on the job's `changes`, so that a
    /// checkpoint should make them permanent soon. That is assumed after the release of a lock
    /// file, and after a transaction on a database.
    pub(super) fn poll_published_changes(&mut self, changes: &ChangeSet) -> bool {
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
    pub(super) fn on_locked_write(&mut self, stat: &Stat, lock: Lock) {
        let locked = Locked {
            lock,
            version: stat.version,
            seen_at: Instant::now(),
        };
        self.locked.insert(stat.id, locked);
    }

    /// Notes that the job has released its exclusive lock on `id`. If that is a lock file, and
    /// `changes` has a changed file with data, the epoch should end early.
    pub(super) fn on_unlocked(&mut self, changes: &ChangeSet, id: FileId) {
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

/// Searches for files that another process has changed or removed since the job changed them.
pub(super) struct ConflictSearch<'a> {
    pub(super) root: &'a Root,
    pub(super) log: &'a ChangeLog,
    pub(super) backups: &'a Backups,
    pub(super) reservations: &'a Reservations,
    pub(super) housekeeping: &'a Mutex<()>,
    pub(super) grants: Grants<'a>,
}

impl ConflictSearch<'_> {
    /// Examines the next batch of files. Returns the names of all files found in this epoch that
    /// would prevent a rollback, as text for a message, or `None`.
    pub(super) fn run(&self) -> Option<String> {
        self.request_checkpoint_if_backups_are_lost();
        for id in self.files_to_examine() {
            self.check_for_conflict(id);
        }
        let state = self.log.state();
        let locations = state.other_writers.blocking_files(&state.changes);
        drop(state);
        let names = Vec::from_iter(locations.iter().map(|it| self.root.describe(it)));
        (!names.is_empty()).then(|| shared_paths::summarize(&names))
    }

    /// Requests a checkpoint if another process, such as `git clean`, has deleted backups that a
    /// rollback needs. The checkpoint makes them unnecessary.
    fn request_checkpoint_if_backups_are_lost(&self) {
        if self.backups.is_any_deleted() {
            self.log.state().other_writers.request_checkpoint();
        }
    }

    /// Returns the next batch of files to check for changes by other processes: regular files that
    /// the job has written in this epoch, and is not writing now.
    fn files_to_examine(&self) -> Vec<FileId> {
        let state = &mut *self.log.state();
        // The log switches to lazy syncs when the job changes files frequently. Skip new files
        // then, so that these checks do not compete with the job for the file server.
        let is_job_busy = self.log.journal().is_lazy();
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
        let _housekeeping = crate::lock(self.housekeeping);
        let Some(_reservation) = self.reservations.try_reserve(id) else {
            return;
        };
        let Ok(_revoked_slot) = self.grants.revoke(id) else {
            return;
        };

        let Some(node) = self.log.state().changes.find(id) else {
            return;
        };
        let Some(location) = self.log.state().changes.location(node) else {
            return;
        };
        match self.root.stat(&location) {
            // This notes a conflict if the job's records do not explain the file's size and times.
            Ok(Some(stat)) if stat.id.inode == id.inode => self.log.check_for_other_writers(&stat),
            // The path is gone, or refers to another file.
            Ok(_) => self.log.state().on_file_missing(node, location),
            Err(_) => {}
        }
    }
}
