//! Operations on directory entries.
//!
//! A rollback must know what each changed name referred to. Under a lazy lease, that needs no sync
//! of its own if the directory is new or listed, if the job has changed the name before, or if the
//! name of a [backup](crate::backup::BackupName) records it. Moving or linking an old object always
//! needs a sync.
//!
//! The undo log is *lazy* (has a lazy lease) while changes may precede the sync of their records.
//! To *announce* a change is to record it before it happens. The *change set* has a *node* for each
//! object that the job has touched in this *epoch*, the time since the last checkpoint. To
//! *reserve* a directory excludes other requests that change it, and to *claim* it records its
//! original state. A directory is *listed* if the log has the hashes of all its names.

mod create;
mod delete;
mod rename;
mod victim_backups;

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;

use rustix::fs::{OFlags, openat};

use super::change_log::ChangeLog;
use super::claims::Claims;
use super::hidden_files::HiddenFiles;
use super::nodes::NodeFinder;
use crate::access::list_names;
use crate::location::is_hidden_name;
use crate::log::change_set::{ChangeSet, Node, NodeId};
use crate::log::record::{Event, Record, hash_name};
use crate::{Caller, Entry, Error, FileId, Location, Result, Stat, procfs};
pub(super) use victim_backups::VictimBackups;

/// Listing a directory of this size costs about as much as a sync. That includes the space in the
/// log, about 3 KiB, which must stay in proportion to the job's changes in a large directory.
const LISTED_BYTES_PER_SYNC: u64 = 8 << 10;
/// Maximum number of names in one record.
const NAMES_MAX: usize = 4096;

/// A directory entry that a call is about to change, and whose directory the request has reserved.
struct ReservedEntry<'a> {
    /// The directory that contains the entry, with its metadata and its node in the change set.
    parent: &'a File,
    parent_stat: Stat,
    parent_node: NodeId,
    name: &'a OsStr,
    location: Location,
    /// The object that the entry has referred to when the request examined it.
    occupant: Option<Stat>,
}

/// The age of the object that a directory entry refers to (its *occupant*) before a call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OccupantAge {
    Absent,
    CreatedInEpoch,
    PredatesEpoch,
}

impl ReservedEntry<'_> {
    /// Returns the object that the entry refers to now.
    fn look_up(&self) -> Option<Stat> {
        Stat::at(self.parent, self.name).ok()?
    }

    fn occupant_id(&self) -> Option<FileId> {
        self.occupant.map(|it| it.id)
    }

    fn open(&self) -> io::Result<File> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(openat(self.parent, self.name, flags, 0.into())?.into())
    }

    /// Returns whether a call with `result` has changed the entry. There is no result if the thread
    /// has died.
    fn was_changed(&self, result: Option<i64>) -> bool {
        match result {
            Some(result) => result >= 0,
            None => self.has_other_occupant(),
        }
    }

    /// Returns whether the entry has changed since the request examined it.
    fn has_other_occupant(&self) -> bool {
        self.look_up().map(|it| it.id) != self.occupant_id()
    }

    /// Returns whether the log shows what the entry referred to at the start of the epoch: through
    /// a complete listing of its directory, or through an earlier change to the entry.
    fn is_original_occupant_logged(&self, changes: &ChangeSet) -> bool {
        changes[self.parent_node].is_listed()
            || changes.entry_state(self.parent_node, self.name).is_changed
    }

    /// Returns whether the directory's entries so far, at about one sync each, have cost as much as
    /// logging a listing would, which avoids the syncs for all further entries.
    fn is_parent_worth_listing(&self, changes: &ChangeSet) -> bool {
        let parent = &changes[self.parent_node];
        // In a directory that other processes change too, each change is synced anyway.
        if parent.sharing.is_contended {
            return false;
        }
        let syncs_so_far = parent.entries.len() as u64;
        let listing_cost_in_syncs = self.parent_stat.allocated_bytes / LISTED_BYTES_PER_SYNC;
        syncs_so_far >= listing_cost_in_syncs
    }

    /// Returns whether this is a directory that the program sees as empty.
    fn is_empty_directory(&self) -> bool {
        let path = procfs::path_of(self.parent).join(self.name);
        let Ok(mut entries) = fs::read_dir(path) else {
            return false;
        };
        entries.all(|entry| entry.is_ok_and(|it| is_hidden_name(&it.file_name())))
    }
}

/// Records the changes to directory entries: what each entry refers to before and after a call.
pub(super) struct EntryLog<'a> {
    pub(super) log: &'a ChangeLog,
    pub(super) hidden_files: &'a HiddenFiles,
    pub(super) nodes: NodeFinder<'a>,
    pub(super) claims: Claims<'a>,
}

impl EntryLog<'_> {
    /// Returns the current metadata of the directory that contains the entry `requested`. The
    /// caller must have reserved that directory, so that no other thread of the job changes it.
    fn current_parent_stat(&self, requested: &Entry) -> io::Result<Stat> {
        // `requested.stat` describes the directory, not the entry. It was read before the
        // reservation, so another thread may have made it stale.
        let cached = requested.stat;

        // The change set has the size and times after the job's latest change. If they are still
        // the cached ones, skip the system call.
        let has_cached_version =
            |node: &Node| node.is_claimed_or_new() && node.version == cached.version;
        let is_current = self
            .log
            .state()
            .changes
            .get(cached.id)
            .is_some_and(has_cached_version);
        if is_current {
            Ok(cached)
        } else {
            Stat::of(&requested.directory)
        }
    }

    /// Looks up the path of the directory entry `requested`, which a call is about to change, and
    /// the object that it refers to. The caller must have reserved the entry's directory.
    ///
    /// Returns `None` if the call needs no undo records, because the entry is never rolled back or
    /// cannot even be examined. Fails with `Error::Protected` if the entry belongs to Plurix.
    fn examine<'a>(
        &self,
        caller: &mut dyn Caller,
        requested: &'a Entry,
    ) -> Result<Option<ReservedEntry<'a>>> {
        let parent: &File = &requested.directory;
        let name = requested.name.as_os_str();
        let (Ok(parent_stat), Ok(occupant)) =
            (self.current_parent_stat(requested), Stat::at(parent, name))
        else {
            return Ok(None);
        };
        let Some(parent_node) = self.nodes.find_or_add(caller, parent, &parent_stat)? else {
            // The directory is deleted, belongs to the kernel, or is visible only in a container.
            return Ok(None);
        };

        let recorded_location = self.log.state().changes.location(parent_node);
        let parent_location = match recorded_location {
            Some(location) => location,
            // The job has deleted the directory, or another process has moved it.
            None => match self
                .nodes
                .record_directory_location(caller, parent, parent_stat.id)?
            {
                Some(location) => location,
                None => return Ok(None),
            },
        };

        let location = parent_location.child(name);
        self.hidden_files.check_unprotected(&location)?;
        Ok(Some(ReservedEntry {
            parent,
            parent_stat,
            parent_node,
            name,
            location,
            occupant,
        }))
    }

    /// Records what a rollback needs before the directory entry `entry` changes: the original state
    /// of its parent, and the object that the entry refers to (its occupant). Returns whether there
    /// is an occupant, and whether it is older than this epoch, so that a rollback must put it
    /// back.
    fn record_state_before_change(&self, entry: &ReservedEntry<'_>) -> Result<OccupantAge> {
        self.claims
            .ensure_claimed(entry.parent_node, entry.parent, &entry.parent_stat)?;
        let Some(occupant) = entry.occupant else {
            return Ok(OccupantAge::Absent);
        };

        // The call will advance the occupant's status change time, so first check that time for
        // traces of another writer.
        self.log.check_status_time(&occupant);

        // Record the occupant under this name, unless the change set already has its node there.
        let state = &mut *self.log.state();
        let recorded = state.changes.entry_state(entry.parent_node, entry.name);
        let is_occupant_recorded =
            recorded.current.is_some() && recorded.current == state.changes.find(occupant.id);
        if !is_occupant_recorded {
            let parent_location = state.changes.location(entry.parent_node);
            let location = parent_location.map(|parent| parent.child(entry.name));
            self.log
                .record(state, Record::Found(occupant.id, occupant.kind(), location));
        }

        if state.changes.get(occupant.id).is_some_and(Node::is_new) {
            Ok(OccupantAge::CreatedInEpoch)
        } else {
            Ok(OccupantAge::PredatesEpoch)
        }
    }

    /// Announces that the job is about to change `entry`.
    fn announce_entry_change(&self, entry: &ReservedEntry<'_>) {
        let event = Event::EntryChanging(entry.name.to_owned(), entry.occupant_id());
        self.log.announce_change(entry.parent_stat.id, event);
    }

    /// Records that the job is about to make the directory entry `entry` refer to another object.
    ///
    /// A rollback must know what the entry referred to before ([invariant 1](crate#invariants)).
    /// The change therefore waits for a sync, unless the log already has that information. This
    /// also logs a listing of the parent directory once that pays off.
    fn announce_new_occupant(&self, entry: &ReservedEntry<'_>) -> Result<()> {
        let state = self.log.state();
        let is_already_logged = entry.is_original_occupant_logged(&state.changes);
        let is_worth_listing = entry.is_parent_worth_listing(&state.changes);
        drop(state);

        if is_already_logged {
            self.announce_entry_change(entry);
            return Ok(());
        }

        // A listing saves syncs only while the log is lazy.
        if is_worth_listing && self.log.journal().is_lazy() {
            self.record_listing(entry)?;
        }
        self.announce_entry_change(entry);
        // Even a listing that was just recorded does not help this change: it is not durable yet.
        self.log.journal().require_sync_before_next_change();
        Ok(())
    }

    /// Records the hashes of all names in the directory that contains `entry`. A rollback can then
    /// tell new names from old ones, so that creating a name no longer needs a sync of its own.
    fn record_listing(&self, entry: &ReservedEntry<'_>) -> Result<()> {
        // An unreadable directory gets no listing, and each name in it keeps needing a sync.
        let Ok(names) = list_names(&procfs::path_of(entry.parent)) else {
            return Ok(());
        };
        let hashes = Vec::from_iter(names.iter().map(|name| hash_name(name)));

        // The hashes may take several records. An empty one marks the listing as complete.
        let end_of_listing: &[u64] = &[];
        for chunk in hashes.chunks(NAMES_MAX).chain([end_of_listing]) {
            self.log.journal().make_room_in_ring()?;
            self.log
                .record_event(entry.parent_stat.id, Event::Listed(chunk.to_vec()));
        }
        Ok(())
    }

    /// Records what `entry` refers to after the job's call.
    fn record_occupant(&self, entry: &ReservedEntry<'_>, occupant: Option<FileId>) {
        self.record_occupants(&[(entry, occupant)]);
    }

    /// Records the outcome of a call that may have changed directory entries. `outcomes` pairs each
    /// entry with the object that it refers to now, or with `None` if it does not exist.
    fn record_occupants(&self, outcomes: &[(&ReservedEntry<'_>, Option<FileId>)]) {
        for (entry, occupant) in outcomes {
            let event = Event::EntryChanged(entry.name.to_owned(), *occupant);
            self.log.record_event(entry.parent_stat.id, event);
        }

        // The call has also changed the times of the parent directories. Record them once for each
        // parent, so that they are not blamed on another process.
        for siblings in outcomes.chunk_by(|(one, _), (next, _)| one.parent_node == next.parent_node)
        {
            let (entry, _) = siblings[0];
            let before = entry.parent_stat;
            if let Ok(after) = Stat::of(entry.parent) {
                self.log
                    .record_own_version(before.id, before.version, after.version);
            }
        }
    }

    /// Waits until the log is durable enough for the announced changes to `entries` to start.
    ///
    /// # Errors
    /// [`Error::Busy`] if another process has changed one of the entries during a sync.
    fn wait_before_entry_changes(&self, entries: &[&ReservedEntry<'_>]) -> Result<()> {
        let has_to_sync = self.log.journal().is_sync_required();
        self.log.journal().wait_before_change()?;
        // A sync is slow enough for another process to replace an entry, which invalidates the
        // preparations. Record the announced changes as not made, and let the call be retried.
        if has_to_sync && entries.iter().any(|entry| entry.has_other_occupant()) {
            for entry in entries {
                self.record_occupant(entry, entry.occupant_id());
            }
            return Err(Error::Busy);
        }
        Ok(())
    }
}
