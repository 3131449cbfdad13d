//! Carries out a [`Plan`].
//!
//! Contents are restored first. All entries that differ from the checkpoint are then vacated, by
//! deleting new objects and moving old ones among the backups. Finally, the old objects return to
//! their names. A scan can continue from any state in between (invariant 5).

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{CWD, FallocateFlags, OFlags, RenameFlags, fallocate, renameat_with};

use super::Context;
use super::conflict_copies::{ConflictCopies, unattributed_bytes};
use super::other_users::Users;
use super::plan::Plan;
use super::scan::{Occupant, Scan};
use crate::access::{open, open_as_owner, with_owner_access};
use crate::backup::{BackupName, Backups, BeforeImage, Reader, Source, copy_sparse, duplicate};
use crate::error::Context as _;
use crate::log::change_set::{Access, Author, NodeId, Place};
use crate::log::record::{Change, ChangeKind, Event, Leftovers, Record};
use crate::mutant::Mutant;
use crate::stat::set_times;
use crate::warnings::name_first;
use crate::{Error, Location, RangeSet, Result, Stat, Unsynced, procfs};

/// Contents are restored in parts of this size, between which the lease is checked.
const PART_BYTES: u64 = 1 << 20;

/// The result of a complete rollback.
pub(super) struct Applied {
    pub(super) leftovers: Leftovers,
    /// The backup directories that the rollback itself has created.
    pub(super) staging_directories: Vec<Location>,
}

struct Rollback<'a> {
    context: &'a Context<'a>,
    /// Follows the objects as the rollback moves them.
    scan: Scan,
    plan: Plan,
    /// Holds old objects that are on their way back.
    staging: Backups,
    copies: ConflictCopies<'a>,
}

/// Rolls back the objects of `scan` according to `plan`.
///
/// # Errors
/// [`Error::Busy`] if another process has changed or opened an object since the scan.
pub(super) fn apply(context: &Context<'_>, scan: Scan, plan: Plan) -> Result<Applied> {
    let copies = ConflictCopies::new(context);
    let mut rollback = Rollback {
        context,
        scan,
        plan,
        staging: Backups::default(),
        copies,
    };
    let result = rollback.run();
    rollback.copies.warn();
    result?;

    let Rollback {
        scan,
        plan,
        staging,
        ..
    } = rollback;
    let kept_directories = plan
        .kept_directories
        .iter()
        .filter_map(|place| scan.location_of(place));
    Ok(Applied {
        leftovers: Leftovers {
            directories: kept_directories.collect(),
            ..plan.leftovers
        },
        staging_directories: staging.all().iter().map(|it| it.location.clone()).collect(),
    })
}

impl Rollback<'_> {
    /// Performs all stages. Data is preserved, and the rollback announced, before the first change.
    fn run(&mut self) -> Result<()> {
        self.salvage_unattributed()?;
        self.set_aside_overridden()?;
        let restored = self.announce()?;
        for id in &restored {
            self.restore_contents(*id)?;
        }
        self.vacate_entries()?;
        self.restore_entries()?;
        self.restore_metadata(&restored)
    }

    /// Converts the error of a call for `location`. Interference by another process becomes
    /// [`Error::Busy`].
    fn failure(&self, location: &Location, source: io::Error) -> Error {
        match source.kind() {
            ErrorKind::ResourceBusy | ErrorKind::AlreadyExists => Error::Busy,
            _ => Error::System {
                action: format!("roll back {}", self.context.root.describe(location)),
                source,
            },
        }
    }

    /// Returns an `O_PATH` descriptor of the object `id`, and its location. Fails with
    /// [`Error::Busy`] if another process has moved or replaced it since the scan.
    fn open(&self, id: NodeId) -> Result<(File, Location)> {
        let location = self.scan.location(id).ok_or(Error::Busy)?;
        let expected = self.scan.found[&id].stat;
        // The user may have replaced a directory with a symbolic link.
        let flags = if expected.is_directory() {
            OFlags::DIRECTORY
        } else {
            OFlags::NOFOLLOW
        };
        if let Ok(file) = open(&self.context.root.resolve(&location), OFlags::PATH | flags)
            && Stat::identify(&file).is_ok_and(|stat| stat.id.inode == expected.id.inode)
        {
            return Ok((file, location));
        }
        Err(Error::Busy)
    }

    /// Copies the discarded data whose author is unknown (invariant 3).
    fn salvage_unattributed(&mut self) -> Result<()> {
        let root = self.context.root;
        // These files stay among the backups, and would be deleted with them.
        let mut stranded = self.plan.unmoved.clone();
        stranded.retain(|id| {
            let found = self.scan.found.get(id);
            found.is_some_and(|found| found.names.is_empty() && found.stat.is_file())
        });
        let discarded = &self.plan.salvaged - &self.plan.unmoved;

        for &id in discarded.union(&stranded) {
            let (file, location) = self.open(id)?;
            let ranges = if stranded.contains(&id) {
                Ok(RangeSet::from(0..u64::MAX))
            } else {
                let size = self.scan.found[&id].stat.version.size;
                unattributed_bytes(root, &self.scan.changes[id], &file, size)
            };
            let name = self.scan.changes.old_location(id).unwrap_or(location);
            let salvaged = ranges.and_then(|ranges| self.copies.salvage(&file, &name, &ranges));
            salvaged.context(format_args!("preserve {}", root.describe(&name)))?;
        }
        Ok(())
    }

    /// Copies the files that the user wants rolled back although another process has changed them.
    fn set_aside_overridden(&mut self) -> Result<()> {
        let whole_file = RangeSet::from(0..u64::MAX);
        for &id in &self.plan.overridden {
            let (file, location) = self.open(id)?;
            let name = self.scan.name_for_user(id, &location);
            self.copies
                .set_aside(&name, |copy| copy_sparse(&file, &whole_file, copy))?;
        }
        Ok(())
    }

    /// Records durably that the rollback changes old objects, so that the next attempt does not
    /// take these changes for those of another process. Returns the objects that get their old
    /// version.
    fn announce(&self) -> Result<BTreeSet<NodeId>> {
        let journal = self.context.journal;
        let mut restored = BTreeSet::new();
        journal.renew(None);
        for (id, found) in &self.scan.found {
            let node = &self.scan.changes[*id];
            let (Some(file_id), Some(claim)) = (node.id, &node.claim) else {
                continue;
            };
            let is_foreign = self.scan.author(*id) == Author::Other
                && !self.plan.overridden.contains(id)
                && !self.plan.messages.contains_key(id);
            let stays = self.plan.unrestored.contains(id);
            assert!(
                !is_foreign || !found.stat.is_file() || stays,
                "invariant 3: the plan discards foreign data"
            );
            if is_foreign || stays {
                continue;
            }

            restored.insert(*id);
            if !Mutant::UnrecordedRollback.is_active() {
                let present = found.stat.version;
                let undo = Change {
                    kind: ChangeKind::Undo,
                    size: present.size,
                    next_size: claim.version.size,
                };
                journal.append(&Record::Object(file_id, Event::Changed(present)));
                journal.append(&Record::Object(file_id, Event::Changing(undo)));
                journal.make_room()?;
            }
        }
        journal.require();
        journal.admit()?;
        Ok(restored)
    }

    /// Fails with [`Error::Busy`] if another process has written the `file` of object `id` since
    /// the scan, unless the user has overridden its conflict. Returns the file's other users. New
    /// ones wait until `file` is closed, if the file system supports that.
    fn check_unchanged(&self, id: NodeId, file: &File) -> Result<Users> {
        let users = Users::of(file);
        let scanned = self.scan.found[&id].stat.version;
        let is_unchanged = Stat::of(file).is_ok_and(|now| now.version.has_same_contents(scanned));
        if !is_unchanged && !self.plan.overridden.contains(&id) {
            return Err(Error::Busy);
        }
        Ok(users)
    }

    /// Gives the object `id` its old size, bytes and modification time, if it is a written file.
    fn restore_contents(&self, id: NodeId) -> Result<()> {
        let Context { root, journal, .. } = *self.context;
        let node = &self.scan.changes[id];
        let stat = self.scan.found[&id].stat;
        let Some(claim) = &node.claim else {
            return Ok(());
        };
        let old_size = claim.version.size;
        let is_written = node.access > Access::None
            || stat.version.size != old_size
            || !claim.contents.is_empty();
        if !stat.is_file() || !is_written {
            return Ok(());
        }

        let (handle, location) = self.open(id)?;
        let fail = |error| self.failure(&location, error);
        let reopen = |access| open_as_owner(&procfs::path_of(&handle), access);
        let file = reopen(OFlags::RDWR)
            .or_else(|_| reopen(OFlags::WRONLY))
            .map_err(fail)?;
        // Opening can take longer than the lease lasts.
        journal.admit()?;
        // The users are ignored, because a descriptor for writing cannot tell readers from writers.
        self.check_unchanged(id, &file)?;

        file.set_len(old_size).map_err(fail)?;
        root.rewind_outputs(stat.id, old_size).map_err(fail)?;
        self.write_old_bytes(&file, &location, &claim.contents)?;
        match self.plan.messages.get(&id) {
            Some(messages) => root.append_to_output(stat.id, messages).map_err(fail)?,
            None => set_times(&handle, None, Some(claim.version.modified)),
        }
        // An exact version lets the next attempt notice other writers again.
        if !Mutant::UnrecordedRollback.is_active() {
            let restored = Event::Changed(Stat::of(&file).map_err(fail)?.version);
            journal.append(&Record::Object(node.id.unwrap_or_default(), restored));
        }
        Ok(())
    }

    /// Writes the pages of `old` in which the `file` at `location` differs.
    fn write_old_bytes(&self, file: &File, location: &Location, old: &BeforeImage) -> Result<()> {
        let Context { root, journal, .. } = *self.context;
        let fail = |error| self.failure(location, error);
        let punch_hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let mut reader = Reader::new(root);
        for extent in old.extents() {
            // A file system that cannot punch a hole gets zeros.
            if matches!(extent.source, Source::Hole)
                && fallocate(file, punch_hole, extent.range.start, extent.len()).is_ok()
            {
                continue;
            }
            for part in RangeSet::from(extent.range).chunks(PART_BYTES) {
                let different = old.differences(root, file, &part).map_err(fail)?;
                journal.admit()?;
                for pages in different.iter().flat_map(|range| old.within(range)) {
                    let bytes = reader.read(&pages).map_err(fail)?;
                    file.write_all_at(bytes, pages.range.start).map_err(fail)?;
                }
            }
        }
        Ok(())
    }

    /// Runs `change` for the path of `place`, even if the program has made its directory read-only.
    /// The inner result is that of `change`.
    fn change_entry(
        &self,
        place: &Place,
        change: impl Fn(&Path) -> io::Result<()>,
    ) -> Result<io::Result<()>> {
        let (directory, _) = self.open(place.directory)?;
        let parent = procfs::path_of(&directory);
        let path = parent.join(&place.name);
        Ok(match change(&path) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                with_owner_access(&parent, || change(&path))
            }
            result => result,
        })
    }

    /// Frees all names that refer to other objects than at the checkpoint, and that the plan does
    /// not keep. The entries of a directory precede the directory.
    fn vacate_entries(&mut self) -> Result<()> {
        for (place, occupant) in std::mem::take(&mut self.scan.entries).into_iter().rev() {
            let location = self.scan.location_of(&place).ok_or(Error::Busy)?;
            if self.plan.displaced.contains(&place) {
                let path = self.context.root.resolve(&location);
                self.copies
                    .set_aside(&location, |copy| rename(&path, copy))?;
            } else if let Occupant::Node(id) = occupant
                && !self.plan.kept_entries.contains(&place)
                && self.scan.changes.binding_at(&place).old != Some(id)
            {
                self.vacate(id, &place, &location)?;
            }
        }
        Ok(())
    }

    /// Takes the name at `place` from the object `id`. An old object that would be lost without
    /// that name moves among the backups.
    fn vacate(&mut self, id: NodeId, place: &Place, location: &Location) -> Result<()> {
        self.context.journal.admit()?;
        let found = &self.scan.found[&id];
        let has_other_link =
            !found.stat.is_directory() && found.names.len() + found.backups.len() > 1;
        let backup = if self.scan.changes[id].is_new() || has_other_link {
            self.remove(id, place, location)?;
            None
        } else {
            Some(self.stage(id, place, location)?)
        };
        if let Some(found) = self.scan.found.get_mut(&id) {
            found.names.retain(|name| name != place);
            found.backups.extend(backup);
        }
        Ok(())
    }

    /// Deletes the name at `place` of the object `id`. A directory that is not empty stays.
    fn remove(&mut self, id: NodeId, place: &Place, location: &Location) -> Result<()> {
        let stat = self.scan.found[&id].stat;
        if self.scan.changes[id].is_new() {
            // Closing the lock's descriptor later would make NFS rename the file instead.
            self.plan.locks.remove(&id);
            if stat.is_file() && !self.plan.unrestored.contains(&id) {
                self.check_unused(id, location)?;
            }
        }
        let remove = |path: &Path| {
            if stat.is_directory() {
                fs::remove_dir(path)
            } else {
                fs::remove_file(path)
            }
        };
        if let Err(error) = self.change_entry(place, remove)? {
            match error.kind() {
                ErrorKind::DirectoryNotEmpty => self.plan.kept_directories.push(place.clone()),
                ErrorKind::NotFound => {}
                _ => return Err(self.failure(location, error)),
            }
        }
        Ok(())
    }

    /// Fails with [`Error::Busy`] if, since the scan, another process has changed the new file `id`
    /// at `location` or opened it for writing.
    fn check_unused(&self, id: NodeId, location: &Location) -> Result<()> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        if let Ok(file) = open(&self.context.root.resolve(location), flags)
            && self.check_unchanged(id, &file)? == Users::Writers
            && !self.plan.overridden.contains(&id)
        {
            return Err(Error::Busy);
        }
        Ok(())
    }

    /// Moves the old object `id` from `place` among the backups, and returns its new location.
    fn stage(&self, id: NodeId, place: &Place, location: &Location) -> Result<Location> {
        let Context { root, journal, .. } = *self.context;
        let name =
            BackupName::without_origin(self.scan.changes[id].id.unwrap_or_default()).encode();
        let device = self.scan.found[&place.directory].stat.id.device;
        let staged = self
            .staging
            .store(root, journal, location, device, |directory| {
                match self.change_entry(place, |path| rename(path, &directory.path(&name))) {
                    Ok(Ok(())) => Ok(directory.location.child(&name)),
                    // The object contains this backup directory. The error selects another one.
                    Ok(Err(error)) if error.kind() == ErrorKind::InvalidInput => {
                        Err(ErrorKind::CrossesDevices.into())
                    }
                    Ok(Err(error)) => Err(error),
                    // Another process has moved the object's directory.
                    Err(_) => Err(ErrorKind::ResourceBusy.into()),
                }
            })?;
        staged.map_err(|error| self.failure(location, error))
    }

    /// Gives the old objects their old names. A directory returns before its entries.
    fn restore_entries(&mut self) -> Result<()> {
        // A directory that does not return to its old name still gets its old entries.
        let has_name = |id: &NodeId| {
            self.scan
                .found
                .get(id)
                .is_some_and(|found| !found.names.is_empty())
        };
        let mut pending = Vec::from_iter(self.plan.unmoved.iter().copied().filter(has_name));
        pending.extend([NodeId::WORKING, NodeId::ROOT]);

        let mut visited = BTreeSet::new();
        while let Some(directory) = pending.pop() {
            if !visited.insert(directory) {
                continue;
            }
            for (place, id) in self.old_entries(directory) {
                let is_directory = self.scan.found[&id].stat.is_directory();
                if self.must_put_back(id, &place) {
                    self.put_back(id, place)?;
                }
                if is_directory {
                    pending.push(id);
                }
            }
        }
        Ok(())
    }

    /// Returns the known entries that `directory` had at the checkpoint, if their objects exist.
    fn old_entries(&self, directory: NodeId) -> Vec<(Place, NodeId)> {
        let mut entries = Vec::new();
        for (name, binding) in &self.scan.changes[directory].entries {
            if let Some(id) = binding.old
                && self.scan.found.contains_key(&id)
            {
                entries.push((Place::new(directory, name.clone()), id));
            }
        }
        entries
    }

    /// Returns whether the object `id` lacks its old name at `place`, and should get it back.
    fn must_put_back(&self, id: NodeId, place: &Place) -> bool {
        let found = &self.scan.found[&id];
        // Another process may have removed a name that the job has not touched.
        let is_wanted = self.scan.changes.binding_at(place).is_changed || found.names.is_empty();
        let can_link = !found.stat.is_directory() && !found.names.is_empty();
        is_wanted
            && (!found.backups.is_empty() || can_link)
            && !found.names.contains(place)
            && !self.plan.kept_entries.contains(place)
    }

    /// Gives the object `id` the name at `place`, by moving a backup or linking another name.
    fn put_back(&mut self, id: NodeId, place: Place) -> Result<()> {
        let root = self.context.root;
        self.context.journal.admit()?;
        let moved = match self.scan.found[&id].backups.last() {
            Some(backup) => {
                self.change_entry(&place, |path| rename_or_copy(&root.resolve(backup), path))?
            }
            None => {
                let (_, other_name) = self.open(id)?;
                self.change_entry(&place, |path| {
                    fs::hard_link(root.resolve(&other_name), path)
                })?
            }
        };
        let location = self.scan.location_of(&place);
        if let Err(error) = moved {
            return Err(self.failure(&location.unwrap_or_default(), error));
        }

        // A copy has another inode.
        let restored = location.and_then(|location| root.stat(&location).ok()?);
        if let Some(found) = self.scan.found.get_mut(&id) {
            found.stat = restored.unwrap_or(found.stat);
            found.backups.pop();
            found.names.push(place);
        }
        Ok(())
    }

    /// Restores the attributes of all claimed objects and the times of the `restored` ones, and
    /// makes the rollback durable.
    fn restore_metadata(&self, restored: &BTreeSet<NodeId>) -> Result<()> {
        let Context {
            root,
            host,
            journal,
            shared_paths,
            ..
        } = *self.context;
        let mut unsynced = Unsynced::default();
        let mut failed_files = Vec::new();
        let mut first_error = None;
        for (id, found) in self.scan.found.iter().rev() {
            let node = &self.scan.changes[*id];
            let Some(claim) = &node.claim else { continue };
            let Ok((file, location)) = self.open(*id) else {
                continue;
            };
            if shared_paths.contains(&location) {
                continue;
            }
            journal.admit()?;

            let is_restored = restored.contains(id);
            let needs_attributes = node.has_new_attributes
                || (is_restored && claim.attributes.has_lost_privileges(&found.stat));
            if needs_attributes && let Err(error) = claim.attributes.restore(&file) {
                failed_files.push(root.describe(&self.scan.name_for_user(*id, &location)));
                first_error.get_or_insert(error);
            }
            // A written file has got its time together with its contents.
            let needs_time = |stat: Stat| !stat.is_file() || node.access == Access::None;
            if is_restored && Stat::of(&file).is_ok_and(needs_time) {
                set_times(&file, None, Some(claim.version.modified));
            }
            unsynced.add(&root.resolve(&location));
        }
        if let (Some(files), Some(error)) = (name_first(&failed_files), first_error) {
            host.warn(format!(
                "cannot restore the owner or the attributes of {files}: {error}"
            ));
        }
        unsynced.sync()
    }
}

/// Renames a file without replacing another one.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    let rename = || match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // NFS does not support the flag.
        Err(rustix::io::Errno::INVAL) => fs::rename(from, to),
        result => Ok(result?),
    };
    match rename() {
        // Moving a directory changes its entry `..`.
        Err(error)
            if error.kind() == ErrorKind::PermissionDenied && from.symlink_metadata()?.is_dir() =>
        {
            with_owner_access(from, rename)
        }
        result => result,
    }
}

/// Like [`rename`], even if `to` is on another mount by now.
fn rename_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    match rename(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            duplicate(&open(from, OFlags::PATH | OFlags::NOFOLLOW)?, to)
        }
        result => result,
    }
}
