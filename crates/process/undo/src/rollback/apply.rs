//! Carries out a [`Plan`].
//!
//! Contents are restored first. All entries that differ from the checkpoint are then vacated, by
//! deleting new objects and moving old ones among the backups. Finally, the old objects return to
//! their names. A scan can continue from any state in between (invariant 5).

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FallocateFlags, OFlags, RenameFlags, fallocate, renameat_with};

use super::Context;
use super::plan::{Plan, Users};
use super::scan::{Occupant, Scan};
use crate::access::{open, open_as_owner, with_owner_access};
use crate::backup::{BackupName, Backups, Reader, Source, copy_sparse, duplicate};
use crate::error::Context as _;
use crate::log::change_set::{Access, Author, Claim, NodeId, Place};
use crate::log::record::{Change, ChangeKind, Event, Leftovers, Record};
use crate::mutant::Mutant;
use crate::stat::set_times;
use crate::{Error, Location, RangeSet, Result, Stat, Unsynced, procfs, random};

/// Contents are restored in parts of this size, between which the lease is checked.
const PART_BYTES: u64 = 1 << 20;
/// Maximum length of a file name to which the suffix of a conflict copy is added.
const STEM_BYTES_MAX: usize = 230;

struct Rollback<'a> {
    context: &'a Context<'a>,
    scan: Scan,
    plan: Plan,
    /// Holds old objects that are on their way back.
    staging: Backups,
    /// The directory for data of unknown origin, once it is needed.
    salvage_directory: Option<PathBuf>,
}

/// Returns what has been left in place, and the additional backup directories to delete.
pub(super) fn apply(
    context: &Context<'_>,
    scan: Scan,
    plan: Plan,
) -> Result<(Leftovers, Vec<Location>)> {
    let mut rollback = Rollback {
        context,
        scan,
        plan,
        staging: Backups::default(),
        salvage_directory: None,
    };
    rollback.preserve()?;
    let restored = rollback.announce()?;
    restored
        .iter()
        .try_for_each(|it| rollback.restore_contents(*it))?;
    rollback.vacate_entries()?;
    rollback.restore_entries()?;
    rollback.restore_metadata(&restored)?;
    let kept = rollback.plan.kept_directories.iter();
    rollback.plan.leftovers.directories =
        Vec::from_iter(kept.filter_map(|it| rollback.scan.location_of(it)));
    let staging = rollback
        .staging
        .all()
        .iter()
        .map(|it| it.location.clone())
        .collect();
    Ok((rollback.plan.leftovers, staging))
}

impl Rollback<'_> {
    fn failure(&self, location: &Location, source: io::Error) -> Error {
        match source.kind() {
            ErrorKind::ResourceBusy | ErrorKind::AlreadyExists => Error::Busy,
            _ => Error::System {
                action: format!("roll back {}", self.context.root.describe(location)),
                source,
            },
        }
    }

    /// Returns an `O_PATH` descriptor of `node`, and its location.
    fn open(&self, node: NodeId) -> Result<(File, Location)> {
        let (location, expected) = (
            self.scan.location(node).ok_or(Error::Busy)?,
            self.scan.found[&node].stat,
        );
        // The user may have replaced a directory with a symbolic link.
        let flags = if expected.is_directory() {
            OFlags::DIRECTORY
        } else {
            OFlags::NOFOLLOW
        };
        let file = open(&self.context.root.resolve(&location), OFlags::PATH | flags).ok();
        let is_same =
            |it: &File| Stat::identify(it).is_ok_and(|it| it.id.inode == expected.id.inode);
        Ok((file.filter(is_same).ok_or(Error::Busy)?, location))
    }

    /// Copies the data that may not be the job's (invariant 3).
    fn preserve(&mut self) -> Result<()> {
        let is_stranded = |it: &&NodeId| {
            self.scan
                .found
                .get(it)
                .is_some_and(|it| it.names.is_empty() && it.stat.is_file())
        };
        let stranded = BTreeSet::from_iter(self.plan.unmoved.iter().filter(is_stranded).copied());
        for node in &(&self.plan.salvaged - &self.plan.unmoved) | &stranded {
            let (file, location) = self.open(node)?;
            let ranges = match stranded.contains(&node) {
                true => Ok((0..u64::MAX).into()),
                false => self.unattributed_bytes(node, &file),
            };
            let name = self.scan.changes.old_location(node).unwrap_or(location);
            let salvaged = ranges.and_then(|it| self.salvage(&file, &name, &it));
            salvaged.context(format_args!(
                "preserve {}",
                self.context.root.describe(&name)
            ))?;
        }
        for node in &self.plan.overridden {
            let (file, location) = self.open(*node)?;
            let old = self
                .scan
                .changes
                .old_location(*node)
                .filter(|_| location.is_hidden());
            let name = old.unwrap_or(location);
            self.set_aside(&name, |copy| {
                copy_sparse(&file, &(0..u64::MAX).into(), copy)
            })?;
        }
        Ok(())
    }

    fn unattributed_bytes(&self, node: NodeId, file: &File) -> io::Result<RangeSet> {
        let (node, size) = (
            &self.scan.changes[node],
            self.scan.found[&node].stat.version.size,
        );
        let Some(claim) = &node.claim else {
            let has_grown = node.size() < size && !node.is_unattributed && !node.sharing.is_locked;
            return Ok(RangeSet::from(if has_grown {
                node.size()..size
            } else {
                0..size
            }));
        };
        let file = open_as_owner(&procfs::path_of(file), OFlags::RDONLY)?;
        let mut ranges = claim
            .contents
            .differences(self.context.root, &file, &(0..size).into())?;
        match ranges.is_empty() && node.size() < size {
            true => ranges.insert(node.size()..size),
            false => ranges.insert(claim.version.size..size),
        }
        // A part of a database is useless.
        Ok(if node.sharing.is_locked && node.access < Access::Mapped {
            (0..size).into()
        } else {
            ranges
        })
    }

    fn salvage(&mut self, file: &File, name: &Location, ranges: &RangeSet) -> io::Result<()> {
        if ranges.is_empty() || Mutant::NoSalvage.is_active() {
            return Ok(());
        }
        let directory = match &self.salvage_directory {
            Some(directory) => directory,
            None => self
                .salvage_directory
                .insert(create_salvage_directory(self.context)?),
        };
        let mut path = directory.join(name.path().strip_prefix("/").unwrap_or(name.path()));
        if path.exists() || fs::create_dir_all(path.with_file_name("")).is_err() {
            path = directory.join(conflict_name(name).path().file_name().unwrap_or_default());
        }
        copy_sparse(file, ranges, &path)
    }

    /// Preserves the object at `location` by letting `save` create it at another path.
    fn set_aside(
        &self,
        location: &Location,
        save: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<()> {
        let (root, copy) = (self.context.root, conflict_name(location));
        self.context.journal.admit()?;
        save(&root.resolve(&copy)).context(format_args!("preserve {}", root.describe(location)))?;
        self.context.host.warn(format!(
            "{} is preserved as {}",
            root.describe(location),
            root.describe(&copy)
        ));
        Ok(())
    }

    /// Records that the rollback changes old objects. Returns those that get their old version.
    fn announce(&self) -> Result<BTreeSet<NodeId>> {
        let (journal, mut restored) = (self.context.journal, BTreeSet::new());
        journal.renew(None);
        for (id, found) in &self.scan.found {
            let node = &self.scan.changes[*id];
            let (Some(recorded), Some(claim)) = (node.id, &node.claim) else {
                continue;
            };
            let is_foreign = self.scan.author(*id) == Author::Other
                && !self.plan.overridden.contains(id)
                && !self.plan.messages.contains_key(id);
            assert!(
                !is_foreign || !found.stat.is_file() || self.plan.unrestored.contains(id),
                "invariant 3: the plan discards foreign data"
            );
            if is_foreign || self.plan.unrestored.contains(id) {
                continue;
            }
            restored.insert(*id);
            let change = Change {
                kind: ChangeKind::Undo,
                size: found.stat.version.size,
                next_size: claim.version.size,
            };
            if !Mutant::UnrecordedRollback.is_active() {
                journal.append(&Record::Object(
                    recorded,
                    Event::Changed(found.stat.version),
                ));
                journal.append(&Record::Object(recorded, Event::Changing(change)));
                journal.make_room()?;
            }
        }
        journal.require();
        journal.admit()?;
        Ok(restored)
    }

    /// Fails if another process has written or opened the file `node` since the scan. Otherwise,
    /// opening it waits until `file` is closed, if the file system supports that.
    fn check_unchanged(&self, node: NodeId, file: &File, may_have_users: bool) -> Result<()> {
        let users = Users::of(file);
        let is_unchanged = Stat::of(file).is_ok_and(|it| {
            it.version
                .has_same_contents(self.scan.found[&node].stat.version)
        });
        let is_free =
            may_have_users || users != Users::Writers || self.plan.locks.contains_key(&node);
        match is_unchanged && is_free || self.plan.overridden.contains(&node) {
            true => Ok(()),
            false => Err(Error::Busy),
        }
    }

    fn restore_contents(&self, id: NodeId) -> Result<()> {
        let (node, stat) = (&self.scan.changes[id], self.scan.found[&id].stat);
        let is_written = |it: &&Claim| {
            stat.is_file()
                && (node.access > Access::None
                    || it.version.size != stat.version.size
                    || it.contents.within(0..u64::MAX).next().is_some())
        };
        let Some(claim) = node.claim.as_deref().filter(is_written) else {
            return Ok(());
        };
        let (handle, location) = self.open(id)?;
        let fail = |error| self.failure(&location, error);
        let reopen = |access| open_as_owner(&procfs::path_of(&handle), access);
        let file = reopen(OFlags::RDWR)
            .or_else(|_| reopen(OFlags::WRONLY))
            .map_err(fail)?;
        // Opening can take longer than the lease lasts.
        self.context.journal.admit()?;
        // A descriptor for writing cannot tell readers from writers.
        self.check_unchanged(id, &file, true)?;
        file.set_len(claim.version.size).map_err(fail)?;
        let root = self.context.root;
        root.rewind_outputs(stat.id, claim.version.size)
            .map_err(fail)?;
        let mut reader = Reader::new(self.context.root);
        for extent in claim.contents.within(0..u64::MAX) {
            let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            if matches!(extent.source, Source::Hole)
                && fallocate(
                    &file,
                    hole,
                    extent.range.start,
                    extent.range.end - extent.range.start,
                )
                .is_ok()
            {
                continue;
            }
            for part in RangeSet::from(extent.range).chunks(PART_BYTES) {
                let different = claim
                    .contents
                    .differences(self.context.root, &file, &part)
                    .map_err(fail)?;
                self.context.journal.admit()?;
                for extent in different.iter().flat_map(|it| claim.contents.within(it)) {
                    file.write_all_at(reader.read(&extent).map_err(fail)?, extent.range.start)
                        .map_err(fail)?;
                }
            }
        }
        match self.plan.messages.get(&id) {
            Some(messages) => root.append_to_output(stat.id, messages).map_err(fail)?,
            None => set_times(&handle, None, Some(claim.version.modified)),
        }
        // An exact version lets the next attempt notice other writers again.
        if !Mutant::UnrecordedRollback.is_active() {
            let restored = Event::Changed(Stat::of(&file).map_err(fail)?.version);
            self.context
                .journal
                .append(&Record::Object(node.id.unwrap_or_default(), restored));
        }
        Ok(())
    }

    /// Runs `change` for the path of `place`, even if the program has made its directory read-only.
    fn change_entry(
        &self,
        place: &Place,
        change: impl Fn(&Path) -> io::Result<()>,
    ) -> Result<io::Result<()>> {
        let (directory, _) = self.open(place.0)?;
        let (parent, path) = (
            procfs::path_of(&directory),
            procfs::path_of(&directory).join(&place.1),
        );
        Ok(match change(&path) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                with_owner_access(&parent, || change(&path))
            }
            result => result,
        })
    }

    fn vacate_entries(&mut self) -> Result<()> {
        for (place, occupant) in std::mem::take(&mut self.scan.entries).into_iter().rev() {
            let location = self.scan.location_of(&place).ok_or(Error::Busy)?;
            if self.plan.displaced.contains(&place) {
                self.set_aside(&location, |copy| {
                    rename(&self.context.root.resolve(&location), copy)
                })?;
                continue;
            }
            let Occupant::Node(node) = occupant else {
                continue;
            };
            if self.plan.kept_entries.contains(&place)
                || self.scan.changes.binding(place.0, &place.1).old == Some(node)
            {
                continue;
            }
            self.context.journal.admit()?;
            let found = &self.scan.found[&node];
            let has_other_link =
                !found.stat.is_directory() && found.names.len() + found.backups.len() > 1;
            let backup = match self.scan.changes[node].is_new() || has_other_link {
                true => self.remove(node, &place, &location).map(|()| None)?,
                false => Some(self.stage(node, &place, &location)?),
            };
            if let Some(found) = self.scan.found.get_mut(&node) {
                found.names.retain(|it| *it != place);
                found.backups.extend(backup);
            }
        }
        Ok(())
    }

    fn remove(&mut self, node: NodeId, place: &Place, location: &Location) -> Result<()> {
        let stat = self.scan.found[&node].stat;
        // Closing the lock's descriptor later would make NFS rename the file instead.
        self.plan
            .locks
            .retain(|id, _| *id != node || !self.scan.changes[node].is_new());
        if stat.is_file()
            && self.scan.changes[node].is_new()
            && !self.plan.unrestored.contains(&node)
        {
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK;
            if let Ok(file) = open(&self.context.root.resolve(location), flags) {
                self.check_unchanged(node, &file, false)?;
            }
        }
        let remove = |path: &Path| {
            if stat.is_directory() {
                fs::remove_dir(path)
            } else {
                fs::remove_file(path)
            }
        };
        match self.change_entry(place, remove)? {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
                self.plan.kept_directories.push(place.clone());
            }
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(self.failure(location, error));
            }
            _ => {}
        }
        Ok(())
    }

    /// Moves the old object at `place` among the backups, and returns its new location.
    fn stage(&self, node: NodeId, place: &Place, location: &Location) -> Result<Location> {
        let name = BackupName {
            id: self.scan.changes[node].id.unwrap_or_default(),
            origin: None,
        }
        .encode();
        let (Context { root, journal, .. }, device) =
            (*self.context, self.scan.found[&place.0].stat.id.device);
        let staged = self
            .staging
            .store((root, journal), (location, device), |directory| {
                let moved = self.change_entry(place, |path| rename(path, &directory.path(&name)));
                match moved.map_err(|_| ErrorKind::ResourceBusy)? {
                    // The object contains this directory.
                    Err(error) if error.kind() == ErrorKind::InvalidInput => {
                        Err(ErrorKind::CrossesDevices.into())
                    }
                    moved => moved.map(|()| directory.location.child(&name)),
                }
            })?;
        staged.map_err(|error| self.failure(location, error))
    }

    /// Gives the old objects their old names. A directory returns before its entries.
    fn restore_entries(&mut self) -> Result<()> {
        let mut pending = Vec::from_iter(self.plan.unmoved.iter().copied().filter(|it| {
            self.scan
                .found
                .get(it)
                .is_some_and(|it| !it.names.is_empty())
        }));
        pending.extend([NodeId::WORKING, NodeId::ROOT]);
        let mut visited = BTreeSet::new();
        while let Some(directory) = pending.pop() {
            if !visited.insert(directory) {
                continue;
            }
            let entries = self.scan.changes[directory].entries.iter();
            for (place, node) in Vec::from_iter(
                entries.filter_map(|(name, it)| Some(((directory, name.clone()), it.old?))),
            ) {
                let Some(found) = self.scan.found.get(&node) else {
                    continue;
                };
                let is_directory = found.stat.is_directory();
                // Another process may have removed a name that the job has not touched.
                let is_wanted = self.scan.changes.binding(directory, &place.1).is_changed
                    || found.names.is_empty();
                let can_move =
                    !found.backups.is_empty() || !is_directory && !found.names.is_empty();
                if is_wanted
                    && can_move
                    && !found.names.contains(&place)
                    && !self.plan.kept_entries.contains(&place)
                {
                    self.put_back(node, place)?;
                }
                if is_directory {
                    pending.push(node);
                }
            }
        }
        Ok(())
    }

    fn put_back(&mut self, node: NodeId, place: Place) -> Result<()> {
        self.context.journal.admit()?;
        let root = self.context.root;
        let moved = match self.scan.found[&node].backups.last() {
            Some(backup) => {
                self.change_entry(&place, |path| rename_or_copy(&root.resolve(backup), path))?
            }
            None => {
                let source = root.resolve(&self.open(node)?.1);
                self.change_entry(&place, |path| fs::hard_link(&source, path))?
            }
        };
        moved.map_err(|error| {
            self.failure(&self.scan.location_of(&place).unwrap_or_default(), error)
        })?;
        let restored = self
            .scan
            .location_of(&place)
            .and_then(|it| root.stat(&it).ok()?);
        if let Some(found) = self.scan.found.get_mut(&node) {
            found.stat = restored.unwrap_or(found.stat);
            found.backups.pop();
            found.names.push(place);
        }
        Ok(())
    }

    /// Restores the attributes of all claimed objects and the times of the `restored` ones, and
    /// makes the rollback durable.
    fn restore_metadata(&self, restored: &BTreeSet<NodeId>) -> Result<()> {
        let (root, mut unsynced) = (self.context.root, Unsynced::default());
        for (id, found) in self.scan.found.iter().rev() {
            let node = &self.scan.changes[*id];
            let (Some(claim), Ok((file, location))) = (&node.claim, self.open(*id)) else {
                continue;
            };
            if self.context.shared_paths.contains(&location) {
                continue;
            }
            self.context.journal.admit()?;
            if (node.has_new_attributes
                || claim.attributes.has_lost_privileges(&found.stat) && restored.contains(id))
                && let Err(error) = claim.attributes.restore(&file)
            {
                self.context.host.warn(format!(
                    "cannot restore the owner or the attributes of {}: {error}",
                    root.describe(&location)
                ));
            }
            if restored.contains(id)
                && Stat::of(&file).is_ok_and(|it| !it.is_file() || node.access == Access::None)
            {
                set_times(&file, None, Some(claim.version.modified));
            }
            unsynced.add(&root.resolve(&location));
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

fn create_salvage_directory(context: &Context<'_>) -> io::Result<PathBuf> {
    let name = format!("plurix-unattributed-{:08x}", random() as u32);
    let parents = [
        context.policy.job_directory.as_ref().map(PathBuf::from),
        context.root.path(),
        Some(std::env::temp_dir()),
    ];
    let mut candidates = parents.into_iter().flatten().map(|it| it.join(&name));
    let directory = candidates.find(|it| DirBuilder::new().mode(0o700).create(it).is_ok());
    let directory = directory.ok_or_else(|| io::Error::other("there is no writable directory"))?;
    context.host.warn(format!(
        "the rollback discards data that cannot be told from that of other processes, and keeps a \
         copy in {}; delete it if only the job writes these files",
        directory.display()
    ));
    Ok(directory)
}

/// Returns an unused name for the data of another process at `file`.
fn conflict_name(file: &Location) -> Location {
    let name = file.path().file_name().unwrap_or_default().as_bytes();
    let stem = OsStr::from_bytes(&name[..name.len().min(STEM_BYTES_MAX)]).display();
    file.sibling(&format!("{stem}.conflict-{:08x}", random() as u32))
}
