//! Operations on directory entries.
//!
//! A rollback must know what each changed name referred to. Under a lazy lease, that needs no sync
//! of its own if the directory is new or listed, if the job has changed the name before, or if the
//! name of a [backup](crate::backup::BackupName) says so. Moving or linking an old object always
//! needs a sync.

mod create;
mod delete;
mod rename;

use std::fs::{self, File};
use std::io;

use libc::S_IFDIR;
use rustix::fs::{OFlags, openat};

use super::Recorder;
use crate::location::is_hidden_name;
use crate::log::change_set::{Node, NodeId};
use crate::log::record::{Event, Record, hash_name};
use crate::{Caller, Entry, Error, FileId, Location, Result, Stat, procfs};

/// Listing a directory of this size takes about as long as a sync.
const LISTED_BYTES_PER_SYNC: u64 = 32 << 10;
/// Maximum number of names in one record.
const NAMES_MAX: usize = 4096;

/// An entry of a reserved directory.
struct Name<'a> {
    entry: &'a Entry,
    /// The metadata and the node of the directory.
    directory: Stat,
    node: NodeId,
    location: Location,
    /// The object that the entry has referred to when the request examined it.
    occupant: Option<Stat>,
}

impl Name<'_> {
    /// Returns the object that the entry refers to now.
    fn look_up(&self) -> Option<Stat> {
        Stat::at(&self.entry.directory, &self.entry.name).ok()?
    }

    fn occupant_id(&self) -> Option<FileId> {
        self.occupant.map(|it| it.id)
    }

    fn open(&self) -> io::Result<File> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(openat(&self.entry.directory, &self.entry.name, flags, 0.into())?.into())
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

    /// Returns whether this is a directory that the program sees as empty.
    fn is_empty_directory(&self) -> bool {
        let path = procfs::path_of(&self.entry.directory).join(&self.entry.name);
        let Ok(mut entries) = fs::read_dir(path) else {
            return false;
        };
        entries.all(|entry| entry.is_ok_and(|it| is_hidden_name(&it.file_name())))
    }
}

impl Recorder {
    /// Returns the current metadata of the directory that contains `entry`, which must be reserved.
    fn examine_directory(&self, entry: &Entry) -> io::Result<Stat> {
        // `entry.stat` was read before the directory was reserved, so another thread may have
        // changed it since. If the recorded version still matches, skip the system call.
        let has_version = |node: &Node| node.is_tracked() && node.version == entry.stat.version;
        let is_current = self
            .state()
            .changes
            .get(entry.stat.id)
            .is_some_and(has_version);
        if is_current {
            Ok(entry.stat)
        } else {
            Stat::of(&entry.directory)
        }
    }

    /// Looks up the directory `entry` that a call is about to change: its path, its directory's
    /// node in the change set, and the object that it refers to. The directory must be reserved.
    ///
    /// Returns `None` if the call needs no records, because the entry is never rolled back or
    /// cannot even be examined. Fails with `Error::Protected` if the entry belongs to Plurix.
    fn examine_entry<'a>(
        &self,
        caller: &mut dyn Caller,
        entry: &'a Entry,
    ) -> Result<Option<Name<'a>>> {
        let (Ok(directory), Ok(occupant)) = (
            self.examine_directory(entry),
            Stat::at(&entry.directory, &entry.name),
        ) else {
            return Ok(None);
        };
        let Some(node) = self.introduce(caller, &entry.directory, &directory)? else {
            return Ok(None);
        };
        let known = self.state().changes.location(node);
        let parent = match known {
            Some(parent) => parent,
            // The change set has no path for the directory, because the job has deleted it or
            // another process has moved it. Find and record its current path.
            None => {
                let Some(parent) = self.locate(caller, &entry.directory) else {
                    return Ok(None);
                };
                self.check_unprotected(&parent)?;
                let found = Record::Found(directory.id, S_IFDIR, Some(parent.clone()));
                self.record(&mut self.state(), found);
                parent
            }
        };
        let location = parent.child(&entry.name);
        self.check_unprotected(&location)?;
        Ok(Some(Name {
            entry,
            directory,
            node,
            location,
            occupant,
        }))
    }

    /// Records what a rollback needs before the entry `name` changes: the original state of its
    /// directory, and the object that the entry refers to (its occupant).
    ///
    /// Returns `true` if there is an occupant that predates this epoch.
    fn claim_directory(&self, name: &Name<'_>) -> Result<bool> {
        self.claim(name.node, &name.entry.directory, &name.directory)?;
        let Some(occupant) = name.occupant else {
            return Ok(false);
        };

        // The call advances the occupant's status change time, so first check it for other writers.
        self.verify_status(&occupant);
        let state = &mut *self.state();

        // Record the occupant, unless the change set already has it under this name.
        let recorded = state.changes.binding(name.node, &name.entry.name).current;
        if recorded.is_none() || recorded != state.changes.find(occupant.id) {
            let parent = state.changes.location(name.node);
            let location = parent.map(|it| it.child(&name.entry.name));
            self.record(state, Record::Found(occupant.id, occupant.kind(), location));
        }
        Ok(state.changes.get(occupant.id).is_none_or(|it| !it.is_new()))
    }

    /// Announces that the job is about to change `name`.
    fn announce_binding(&self, name: &Name<'_>) {
        let event = Event::Binding(name.entry.name.clone(), name.occupant_id());
        self.announce(name.directory.id, event);
    }

    /// Records that the job is about to make the entry `name` refer to another object.
    ///
    /// A rollback must know what the entry referred to before (invariant 1). The change therefore
    /// waits for a sync, unless the log already has that information: from a complete listing of
    /// the directory, or from an earlier change to the entry.
    fn announce_new_occupant(&self, name: &Name<'_>) -> Result<()> {
        let state = self.state();
        let directory = &state.changes[name.node];
        let is_already_logged = directory.is_listed()
            || state
                .changes
                .binding(name.node, &name.entry.name)
                .is_changed;

        // One listing avoids the syncs for all further names. It is made once the entries handled
        // so far, at about one sync each, have cost as much as the listing would.
        let cost_in_syncs = name.directory.allocated_bytes / LISTED_BYTES_PER_SYNC;
        let is_worth_listing =
            !directory.sharing.is_contended && directory.entries.len() as u64 >= cost_in_syncs;
        drop(state);

        // Without a lazy lease, every change waits for a sync anyway.
        if !is_already_logged && is_worth_listing && self.is_lazy() {
            self.record_listing(name)?;
        }
        self.announce_binding(name);
        if !is_already_logged {
            self.journal.require();
        }
        Ok(())
    }

    /// Records the hashes of all names in the directory that contains `name`. A rollback can then
    /// tell new names from old ones, so that creating a name no longer needs a sync of its own.
    fn record_listing(&self, name: &Name<'_>) -> Result<()> {
        let list = || -> io::Result<Vec<u64>> {
            let entries = fs::read_dir(procfs::path_of(&name.entry.directory))?;
            entries
                .map(|entry| Ok(hash_name(&entry?.file_name())))
                .collect()
        };

        // An unreadable directory gets no listing, and each name in it keeps needing a sync.
        let Ok(hashes) = list() else { return Ok(()) };
        let end_of_listing: &[u64] = &[];
        for chunk in hashes.chunks(NAMES_MAX).chain([end_of_listing]) {
            self.journal.make_room()?;
            self.record_event(name.directory.id, Event::Listed(chunk.to_vec()));
        }
        Ok(())
    }

    /// Records what `name` refers to after the job's call.
    fn confirm_binding(&self, name: &Name<'_>, occupant: Option<FileId>) {
        self.confirm_bindings(&[(name, occupant)]);
    }

    /// Records the result of a call that may have changed directory entries. `bindings` pairs each
    /// entry with the object that it refers to now, or with `None` if it does not exist.
    fn confirm_bindings(&self, bindings: &[(&Name<'_>, Option<FileId>)]) {
        for (name, occupant) in bindings {
            let event = Event::Bound(name.entry.name.clone(), *occupant);
            self.record_event(name.directory.id, event);
        }

        // Record each directory's new version once, so that it is not blamed on another process.
        for same_directory in bindings.chunk_by(|(one, _), (next, _)| one.node == next.node) {
            let (name, _) = same_directory[0];
            if let Ok(directory) = Stat::of(&name.entry.directory) {
                self.confirm(name.directory.id, name.directory.version, directory.version);
            }
        }
    }

    /// Waits until the log is durable enough for the announced changes to the entries `names` to
    /// start.
    ///
    /// # Errors
    /// [`Error::Busy`] if another process has changed one of the entries during a sync.
    fn admit(&self, names: &[&Name<'_>]) -> Result<()> {
        let must_wait = self.journal.must_wait();
        self.journal.admit()?;
        // A sync is slow enough for another process to replace an entry, which invalidates the
        // preparations. Record the announced changes as not made, and let the call be retried.
        if must_wait && names.iter().any(|name| name.has_other_occupant()) {
            for name in names {
                self.confirm_binding(name, name.occupant_id());
            }
            return Err(Error::Busy);
        }
        Ok(())
    }
}
