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

use super::{Recorder, Reservation};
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
    directory: Stat,
    node: NodeId,
    location: Location,
    occupant: Option<Stat>,
}

impl Name<'_> {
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

    /// Returns whether a call with `result` has changed the entry.
    fn was_changed(&self, result: Option<i64>) -> bool {
        result.map_or_else(
            || self.look_up().map(|it| it.id) != self.occupant_id(),
            |it| it >= 0,
        )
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
    fn reserve_directories(&self, first: &Entry, second: &Entry) -> Reservation<'_> {
        self.reserve([first.stat.id, second.stat.id])
    }

    /// Returns the present metadata of the reserved directory of `entry`.
    fn examine_directory(&self, entry: &Entry) -> io::Result<Stat> {
        // Another thread may have changed the directory before the reservation.
        let is_current = |it: &Node| it.is_tracked() && it.version == entry.stat.version;
        if self
            .state()
            .changes
            .get(entry.stat.id)
            .is_some_and(is_current)
        {
            return Ok(entry.stat);
        }
        Stat::of(&entry.directory)
    }

    /// Examines `entry`. Returns `None` if it is not rolled back, or if any call for it must fail.
    fn name<'a>(&self, caller: &mut dyn Caller, entry: &'a Entry) -> Result<Option<Name<'a>>> {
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
            // The job has deleted the directory, or another process has moved it.
            None => {
                let Some(parent) = self.locate(caller, &entry.directory) else {
                    return Ok(None);
                };
                let parent = self.check_unprotected(parent)?;
                self.record(
                    &mut self.state(),
                    Record::Found(directory.id, S_IFDIR, Some(parent.clone())),
                );
                parent
            }
        };
        let location = self.check_unprotected(parent.child(&entry.name))?;
        Ok(Some(Name {
            entry,
            directory,
            node,
            location,
            occupant,
        }))
    }

    /// Claims the directory of `name`, and introduces the occupant. Returns whether that is old.
    fn claim_directory(&self, name: &Name<'_>) -> Result<bool> {
        self.claim(name.node, &name.entry.directory, &name.directory)?;
        let Some(occupant) = name.occupant else {
            return Ok(false);
        };
        self.verify_status(&occupant);
        let state = &mut *self.state();
        let known = state.changes.binding(name.node, &name.entry.name).current;
        if known.is_none() || known != state.changes.find(occupant.id) {
            let location = state
                .changes
                .location(name.node)
                .map(|it| it.child(&name.entry.name));
            self.record(state, Record::Found(occupant.id, occupant.kind(), location));
        }
        Ok(state.changes.get(occupant.id).is_none_or(|it| !it.is_new()))
    }

    fn announce_binding(&self, name: &Name<'_>) {
        self.announce(
            name.directory.id,
            Event::Binding(name.entry.name.clone(), name.occupant_id()),
        );
    }

    /// Announces that `name` will refer to another object.
    fn announce_target(&self, name: &Name<'_>) -> Result<()> {
        let state = self.state();
        let directory = &state.changes[name.node];
        let is_claimed = directory.is_listed()
            || state
                .changes
                .binding(name.node, &name.entry.name)
                .is_changed;
        let is_worth_listing = !directory.sharing.is_contended
            && directory.entries.len() as u64
                >= name.directory.allocated_bytes / LISTED_BYTES_PER_SYNC;
        drop(state);
        if !is_claimed && is_worth_listing && self.is_lazy() {
            self.record_listing(name)?;
        }
        self.announce_binding(name);
        if !is_claimed {
            self.journal.require();
        }
        Ok(())
    }

    fn record_listing(&self, name: &Name<'_>) -> Result<()> {
        let entries = fs::read_dir(procfs::path_of(&name.entry.directory));
        let hashes = entries.and_then(|all| {
            all.map(|it| Ok(hash_name(&it?.file_name())))
                .collect::<io::Result<Vec<_>>>()
        });
        // The names in an unreadable directory are claimed one by one.
        let Ok(hashes) = hashes else { return Ok(()) };
        for chunk in hashes.chunks(NAMES_MAX).chain([&[][..]]) {
            self.journal.make_room()?;
            self.record_event(name.directory.id, Event::Listed(chunk.to_vec()));
        }
        Ok(())
    }

    /// Records what `name` refers to after the job's call.
    fn confirm_binding(&self, name: &Name<'_>, occupant: Option<FileId>) {
        self.confirm_bindings(&[(name, occupant)]);
    }

    /// Like [`confirm_binding`](Self::confirm_binding), and examines each directory only once.
    fn confirm_bindings(&self, bindings: &[(&Name<'_>, Option<FileId>)]) {
        for (name, occupant) in bindings {
            let event = Event::Bound(name.entry.name.clone(), *occupant);
            self.record_event(name.directory.id, event);
        }
        for same in bindings.chunk_by(|one, next| one.0.node == next.0.node) {
            let name = same[0].0;
            if let Ok(directory) = Stat::of(&name.entry.directory) {
                self.confirm(name.directory.id, name.directory.version, directory.version);
            }
        }
    }

    /// Waits until the announced changes to `names` may start.
    ///
    /// # Errors
    /// [`Error::Busy`] if another process has changed one of the entries during a sync.
    fn admit(&self, names: &[&Name<'_>]) -> Result<()> {
        let must_wait = self.journal.must_wait();
        self.journal.admit()?;
        if must_wait && names.iter().any(|it| it.was_changed(None)) {
            names
                .iter()
                .for_each(|it| self.confirm_binding(it, it.occupant_id()));
            return Err(Error::Busy);
        }
        Ok(())
    }
}
