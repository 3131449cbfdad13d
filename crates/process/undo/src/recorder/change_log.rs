//! Writes the undo records, and attributes each change to the job or to another process, whose
//! changes a rollback must not discard ([invariant 3](crate#invariants)).
//!
//! The *change set* has a *node* for each file or directory that the job has touched in this
//! *epoch*, the time since the last checkpoint. A *claim* records an object's original state. Its
//! *version* is its size and its times. A change is *unfinished* if the undo log announces it, but
//! does not have the resulting version yet. While an object is *reserved*, no other request changes
//! it. On the *fast path*, the program writes without a request, and its writes are recorded later.

use std::fs::File;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use super::state::State;
use crate::log::change_set::{Access, ChangeSet};
use crate::log::journal::Journal;
use crate::log::record::{Change, ChangeKind, Event, Head, Record, Sharing};
use crate::mutant::Mutant;
use crate::nfs::FileSystem;
use crate::stat::{SECOND, Time, Version, now};
use crate::{Caller, FileId, Location, Lock, Root, Stat, lock};

/// Maximum difference between a file server's clock and this host's until it has been measured.
const SKEW_MAX: Time = 60 * SECOND;
/// Maximum error of a measured difference.
const SKEW_TOLERANCE: Time = 2 * SECOND;

/// The ways in which the job has changed an object that predates the epoch. A rollback restores
/// only what the log shows as changed.
#[derive(PartialEq, Eq)]
struct KindsOfChange {
    contents: Access,
    has_new_attributes: bool,
}

impl KindsOfChange {
    /// Returns `None` if object `id` is unknown or new.
    fn of(changes: &ChangeSet, id: FileId) -> Option<Self> {
        let node = changes.get(id).filter(|node| !node.is_new())?;
        Some(Self {
            contents: node.access,
            has_new_attributes: node.has_new_attributes,
        })
    }
}

/// The journal, and the shared [`State`] whose change set mirrors it. A record is added to both
/// under the lock of the state, so both have the records in the same order.
#[derive(Debug)]
pub(super) struct ChangeLog {
    root: Root,
    journal: Arc<Journal>,
    state: Mutex<State>,
}

impl ChangeLog {
    pub(super) fn new(root: &Root, journal: &Arc<Journal>) -> Self {
        Self {
            root: root.clone(),
            journal: Arc::clone(journal),
            state: Mutex::default(),
        }
    }

    pub(super) fn journal(&self) -> &Journal {
        &self.journal
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns the kind of file system that `file` is on. It is examined only once per device.
    pub(super) fn file_system(&self, file: &File, stat: &Stat) -> FileSystem {
        if let Some(known) = self.state().file_systems.get(&stat.id.device) {
            return *known;
        }
        let kind = FileSystem::of(file);
        self.state().file_systems.insert(stat.id.device, kind);
        kind
    }

    /// Returns a remaining name of a file that was opened under a name which has been deleted.
    pub(super) fn other_name(&self, inode: u64) -> Option<Location> {
        let link = self.state().hard_links.latest(inode).cloned();
        link.filter(|it| self.root.refers_to(it, inode))
    }

    /// Adds `record` to the journal and to the change set.
    pub(super) fn record(&self, state: &mut State, record: Record) {
        if !state.changes.is_forfeited {
            self.journal.append(&record);
        }
        state.changes.apply(record);
    }

    /// Records an `event` of object `id`. The caller must not hold the lock of the state.
    pub(super) fn record_event(&self, id: FileId, event: Event) {
        let state = &mut *self.state();
        let is_foreign = matches!(event, Event::Foreign(_));
        self.record(state, Record::Object(id, event));
        if is_foreign {
            self.on_foreign_change(state, id);
        }
    }

    /// Records `event`, which describes a change that the job is about to make to object `id`, and
    /// decides whether the change must wait until that record is durable.
    pub(super) fn announce_change(&self, id: FileId, event: Event) {
        let state = &mut *self.state();
        let kinds_before = KindsOfChange::of(&state.changes, id);
        // Recording the event also applies it to the object's node, which may add a kind.
        self.record(state, Record::Object(id, event));
        let is_first_of_its_kind = KindsOfChange::of(&state.changes, id) != kinds_before;

        let node = state.changes.get(id);
        assert!(
            node.is_none_or(|it| it.is_claimed_or_new()),
            "invariant 1: the object has no claim"
        );

        // While the job changes files frequently, the log is lazy: it is synced only periodically,
        // so a crash of the host can lose records. That is acceptable unless a rollback needs this
        // record to know what to restore, or to tell the job's change from those of other writers.
        let has_other_writers = node.is_some_and(|it| it.sharing.is_contended);
        let may_sync_later = self.journal.is_lazy() && !is_first_of_its_kind && !has_other_writers;
        if !may_sync_later {
            self.journal.require_sync_before_next_change();
        }

        // After many changes by the job alone, the other writers count as gone.
        self.count_own_change(state, id);
    }

    /// Records that a call of the job has changed object `id` from version `before` to `after`, so
    /// that a later difference from `after` reveals another process. On a file server, also updates
    /// the estimate of the clock skew.
    pub(super) fn record_own_version(&self, id: FileId, before: Version, after: Version) {
        let state = &mut *self.state();
        self.record(state, Record::Object(id, Event::Changed(after)));

        let has_fresh_status_time = after.changed != before.changed;
        if has_fresh_status_time {
            self.update_clock_skew(state, id.device, after.changed);
        }
    }

    /// Records that the job has appended `range` to file `id`.
    pub(super) fn record_own_append(&self, id: FileId, range: Range<u64>) {
        let change = Change {
            kind: ChangeKind::Append(Head::default()),
            size: range.end,
            next_size: range.end,
        };
        self.record_event(id, Event::Changing(change));
        self.state().on_appended(id, range);
    }

    /// Records the widest possible skew for the clock of the file server of `device`, unless a skew
    /// is known. A rollback needs it to compare file timestamps with the job's clock.
    pub(super) fn record_initial_clock_skew(&self, state: &mut State, device: u64) {
        if !state.changes.clocks.contains_key(&device) {
            self.record(state, Record::Clock(device, -SKEW_MAX..SKEW_MAX));
        }
    }

    /// Records new bounds on the clock skew of the file server of `device`, which has just assigned
    /// the timestamp `server_time`. Does nothing for a local device.
    fn update_clock_skew(&self, state: &mut State, device: u64, server_time: Time) {
        let Some(known_bounds) = state.changes.clocks.get(&device) else {
            return;
        };
        let skew = server_time - now();
        let new_bounds = skew - SKEW_TOLERANCE..skew + SKEW_TOLERANCE;
        // Ignore jitter, which would add a record to every change.
        let drift = (new_bounds.end - known_bounds.end).abs();
        if drift > SKEW_TOLERANCE / 2 {
            self.record(state, Record::Clock(device, new_bounds));
        }
    }

    /// Compares an object's current version (size and times) in `stat` with what the job's recorded
    /// changes explain, and records whether the job or another process has caused any difference
    /// (invariant 3). If another process has, also corrects the recorded position of the job's
    /// latest append. The caller must have reserved the object.
    pub(super) fn check_for_other_writers(&self, stat: &Stat) {
        // A `Mutant` is a deliberate bug that only tests enable.
        if Mutant::UncheckedVersion.is_active() {
            return;
        }
        let state = self.state();
        // Only an object that is claimed or new has a recorded version to compare with.
        let node = state
            .changes
            .get(stat.id)
            .filter(|it| it.is_claimed_or_new());
        let is_by_other_process = node.is_some_and(|it| !it.is_explained_by_job(stat.version));
        let has_unfinished_change = node.is_some_and(|it| it.unfinished_change.is_some());
        drop(state);

        if is_by_other_process {
            // Another process has written, which may have displaced the job's latest append.
            self.correct_last_append(stat);
            self.record_event(stat.id, Event::Foreign(stat.version));
        } else if has_unfinished_change {
            // The version is the result of a change that the job has announced.
            self.record_event(stat.id, Event::Changed(stat.version));
        } else {
            // Neither the size nor the modification time contradicts a record. Only the status
            // change time can still reveal another process.
            self.check_status_time(stat);
        }
    }

    /// Detects a file that another process may have overwritten without a visible change to its
    /// size and modification time, as `tar` does. The only trace is a status change time that the
    /// job does not explain. The file is then marked, so that a rollback treats its author as
    /// unknown.
    ///
    /// Call this before the job advances the status change time itself, which erases the trace.
    pub(super) fn check_status_time(&self, stat: &Stat) {
        // Fast-path writes that are not recorded yet would explain the time too. Another thread may
        // be moving them from this table to the change set, so look at the table first.
        if self.journal.table.has_unrecorded_changes(stat.id) {
            return;
        }

        let state = self.state();
        let is_suspect = state.changes.get(stat.id).is_some_and(|node| {
            let is_already_marked = node.is_unattributed;
            let looks_unchanged =
                node.is_claimed_or_new() && node.version.has_same_contents(stat.version);
            !is_already_marked && looks_unchanged && !state.changes.explains_status(node, stat)
        });
        drop(state);
        if is_suspect {
            self.record_event(stat.id, Event::Unattributed);
        }
    }

    /// Corrects the recorded position of the job's latest append to a file that another process has
    /// written too. If that process has appended first, the job's bytes are at a later offset, and
    /// a rollback would mistake the other's bytes for the job's.
    ///
    /// Does nothing if no append is unfinished, or if its bytes cannot be found in the file.
    fn correct_last_append(&self, stat: &Stat) {
        let state = self.state();
        let Some(change) = state
            .changes
            .get(stat.id)
            .and_then(|it| it.unfinished_change.clone())
        else {
            return;
        };
        let Some(location) = state.changes.location_of_file(stat.id) else {
            return;
        };
        drop(state);
        let Some(append) = change.find_append(&self.root, &location, stat.version.size) else {
            return;
        };

        // The file itself stays as it is. A `Foreign` event sets its recorded size, and attributes
        // the bytes that this adds or removes to another process.
        let record_foreign_size = |size: u64| {
            self.record_event(stat.id, Event::Foreign(stat.version.with_size(size)));
        };
        // Shrink the recorded size, which withdraws the job's bytes from their intended offset.
        record_foreign_size(append.intended.start);
        // Then grow it by the other process's bytes, and record the job's bytes after those.
        record_foreign_size(append.actual.start);
        self.record_own_append(stat.id, append.actual);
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
            self.journal.require_sync_before_next_change();
        }
    }

    /// Logs whether other processes are likely to use an object that has just been claimed. A file
    /// that the job writes under a lock becomes contended if it has changed since the last epoch.
    pub(super) fn record_initial_sharing(&self, state: &mut State, stat: &Stat) {
        state.other_writers.on_claimed(stat);
        self.record_sharing(state, stat.id);
    }

    /// Notes that another process has changed object `id` after the job did. The object becomes
    /// *contended*, so that each further change to it waits for a durable record.
    fn on_foreign_change(&self, state: &mut State, id: FileId) {
        let Some(node) = state.changes.find(id) else {
            return;
        };
        state.other_writers.mark_contended(id);
        self.record_sharing(state, id);

        // Only files count as conflicts, since processes commonly share a directory.
        if !state.changes[node].is_directory() {
            state.other_writers.add_conflict(node);
        }
    }

    /// Counts a change by the job, after enough of which object `id` is no longer contended.
    fn count_own_change(&self, state: &mut State, id: FileId) {
        let has_contention_ended = state.other_writers.count_own_change(id);
        if has_contention_ended {
            self.record_sharing(state, id);
        }
    }

    /// Returns the kind of file lock under which the thread `caller` overwrites the file with
    /// `stat`, if any. A lock suggests that other processes use the file, so this also remembers
    /// and logs it.
    pub(super) fn note_lock(&self, caller: &mut dyn Caller, stat: &Stat) -> Option<Lock> {
        let id = stat.id;
        // Once a file was written under a lock, assume the same lock instead of querying it again.
        let known = self.state().other_writers.lock_of(id);
        let lock = known.or_else(|| caller.lock())?;
        let state = &mut *self.state();
        state.other_writers.on_locked_write(stat, lock);
        self.record_sharing(state, id);
        Some(lock)
    }
}
