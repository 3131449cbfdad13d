//! Re-creates files from a checkpoint, and removes the copies that the job has left on this host.
//!
//! Temporary directories are shared with other users and jobs. A file is therefore only removed if
//! the job knows its inode, a name is only taken if it is free, and a directory that belonged to
//! the user at the checkpoint is only used if it still does.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{CWD, MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};

use super::verify::{Name, OVERRIDE};
use super::{Catalog, Entry, InodeNumbers, Recovery, Role, Status, is_own};
use crate::access::{Inode, create_private};
use crate::error::{Context as _, Error, Result};
use crate::location::has_name_prefix;
use crate::{Change, FileId, Files, Host, LoadPages, Location, Root};

/// Maximum number of files that are remembered from before the latest move.
const ABANDONED_MAX: usize = 1 << 14;
/// Number of files in one undo record.
const BATCH_FILES: usize = 1024;

/// The inodes that a name has on other hosts, each with the time at which the job had left.
pub(super) type Abandoned = BTreeMap<Location, Vec<(FileId, SystemTime)>>;

/// A change of the inodes that the job owns. It stays in the undo log until a checkpoint has it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Relocation {
    /// The files were not rolled back, because they are on another host.
    Abandoned(Vec<(Location, FileId)>, SystemTime),
    Recreated(Vec<(Location, FileId)>),
    /// A rollback changes the status of the files, and then removes the records that explain this.
    RolledBack(Vec<(Location, FileId)>),
}

impl Catalog {
    pub(super) fn relocate(&mut self, relocation: &Relocation) {
        let (Relocation::Abandoned(files, _)
        | Relocation::Recreated(files)
        | Relocation::RolledBack(files)) = relocation;
        for (file, id) in files {
            self.entries
                .entry(file.clone())
                .and_modify(|it| it.status.changed = None);
            if let Relocation::RolledBack(_) = relocation {
                continue;
            }
            let copies = self.abandoned.entry(file.clone()).or_default();
            copies.retain(|it| !it.0.is_same_inode(*id));
            if let Relocation::Abandoned(_, time) = relocation {
                copies.push((*id, *time));
            } else if let Some(entry) = self.entries.get_mut(file) {
                entry.status.id = *id;
                self.has_moved |= entry.is_scratch && entry.stored.is_some();
            }
        }
    }

    /// If the job has left `file` on this host, returns whether it is unchanged since.
    pub(super) fn is_abandoned(&self, file: &Location, now: &Status) -> Option<bool> {
        let copies = self.abandoned.get(file)?;
        let (_, time) = copies.iter().find(|it| it.0.is_same_inode(now.id))?;
        Some(now.modified <= Some(*time) || now.kind() == libc::S_IFDIR)
    }
}

impl Entry {
    pub(super) fn can_be_recreated(&self) -> bool {
        self.stored.is_some() || self.status.kind() != libc::S_IFREG
    }

    /// Returns whether this directory exists. Fails if another user may have planted it.
    fn check_directory(&self, root: &Root, location: &Location) -> Result<bool> {
        let path = root.resolve(location);
        let Some(now) = Status::at(&path) else {
            return Ok(false);
        };
        let parent = fs::metadata(root.resolve(&location.sibling("")));
        let is_exposed = parent.is_ok_and(|it| it.mode() & (libc::S_IWGRP | libc::S_IWOTH) != 0);
        if is_exposed && (now.kind() != libc::S_IFDIR || (self.is_own && !is_own(&path))) {
            return Err(Error::Incompatible(format!(
                "cannot restore the program's files in {}: it is not a directory that belongs to \
                 you; remove it, or resume the job on another host",
                root.describe(location)
            )));
        }
        Ok(true)
    }

    /// Creates this regular file, symbolic link or named pipe at an unused `path`.
    fn create(&self, path: &Path, name: &str, source: &mut LoadPages<'_>) -> Result<()> {
        let action = format!("re-create {name}");
        match self.status.kind() {
            libc::S_IFLNK => std::os::unix::fs::symlink(&self.target, path).context(action),
            libc::S_IFIFO => {
                rustix::fs::mkfifoat(CWD, path, self.status.mode.into()).context(action)
            }
            _ => self.fill(&create_private(path).context(&action)?, &action, source),
        }
    }

    /// Gives an empty file the stored contents and metadata.
    fn fill(&self, file: &File, action: &str, source: &mut LoadPages<'_>) -> Result<()> {
        let (size, mode, modified) = (self.status.size, self.status.mode, self.status.modified);
        let mut written = file.set_len(size);
        if let Some(stored) = &self.stored {
            source(&stored.pages(), &mut |range, bytes| {
                let offset = range.start - stored.addresses.start;
                let bytes = &bytes[..bytes.len().min(size.saturating_sub(offset) as usize)];
                if written.is_ok() {
                    written = file.write_all_at(bytes, offset);
                }
            })?;
        }
        written
            .and_then(|()| modified.map_or(Ok(()), |it| file.set_modified(it)))
            .and_then(|()| file.set_permissions(PermissionsExt::from_mode(mode & 0o777)))
            .context(action)
    }
}

fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)
}

/// Returns the places for the directories that [`provide_directory`] mounts, and their prefix.
fn mount_sources(root: &Root) -> ([PathBuf; 3], String) {
    let parents = [std::env::temp_dir(), "/tmp".into(), "/var/tmp".into()];
    (parents, format!("plurix-scratch-{:x}-", root.history.job))
}

pub(super) fn mounted_directories(root: &Root) -> impl Iterator<Item = PathBuf> {
    let (parents, prefix) = mount_sources(root);
    let entries = parents.into_iter().flat_map(fs::read_dir).flatten();
    let paths = entries.flatten().map(|it| it.path());
    paths.filter(move |it| has_name_prefix(it, &prefix) && is_own(it))
}

/// Removes the directories that were mounted for a job that has ended, except for its files.
pub(crate) fn remove_mounted_directories(root: &Root) {
    fn prune(path: PathBuf) {
        if !path.is_symlink()
            && let Ok(entries) = fs::read_dir(&path)
        {
            entries.flatten().for_each(|it| prune(it.path()));
            let _ = fs::remove_dir(path);
        }
    }
    mounted_directories(root).for_each(prune);
}

/// Creates a directory. If only the scheduler could, as for the `TMPDIR` of an earlier job, a
/// directory in the current `TMPDIR` is mounted in its place.
fn provide_directory(root: &Root, location: &Location) -> Result<()> {
    let denied = [ErrorKind::PermissionDenied, ErrorKind::ReadOnlyFilesystem];
    let created = match create_directory(&root.resolve(location)) {
        Err(error) if denied.contains(&error.kind()) && location.path().has_root() => {
            let crc = crc32fast::hash(location.path().as_os_str().as_encoded_bytes());
            let (parents, prefix) = mount_sources(root);
            let mut spares = parents.iter().map(|it| it.join(format!("{prefix}{crc:x}")));
            let spare =
                spares.find(|it| create_directory(it).is_ok() || (!it.is_symlink() && is_own(it)));
            let is_mounted = spare
                .zip(root.graft)
                .is_some_and(|(it, graft)| graft(&it, location.path()).is_ok());
            if is_mounted { Ok(()) } else { Err(error) }
        }
        created => created,
    };
    let name = root.describe(location);
    created.context(format_args!("re-create the directory {name}"))
}

impl Recovery {
    /// Iterates over the scratch directories. Each precedes its subdirectories.
    fn directories(&self) -> impl DoubleEndedIterator<Item = (&Location, &Entry)> {
        (self.catalog.entries.iter())
            .filter(|it| it.1.is_scratch && it.1.status.kind() == libc::S_IFDIR)
    }

    /// Checks the scratch directories, and creates those that the program has found in place.
    pub(super) fn prepare_directories(&self, root: &Root) -> Result<()> {
        for (location, entry) in self.directories().filter(|it| !self.is_moved(it.0)) {
            if !entry.check_directory(root, location)?
                && entry.role == Role::Parent
                && root.resolve(&location.sibling("")).exists()
            {
                provide_directory(root, location)?;
            }
        }
        Ok(())
    }

    /// Warns of scratch directories that any user could have created. They are not refused, because
    /// a user namespace does not reveal whether their owner is root.
    pub(super) fn warn_of_foreign_directories(&self, root: &Root, host: &mut dyn Host) {
        let known = self.directories().map(|it| it.0);
        for location in BTreeSet::from_iter(known.chain(&self.catalog.places.named)) {
            let (path, then) = (root.resolve(location), self.catalog.entries.get(location));
            let is_new = |now: Status| {
                now.mode & libc::S_ISVTX == 0
                    && then.is_none_or(|it| !it.status.id.is_same_inode(now.id))
            };
            if Status::at(&path).is_some_and(is_new)
                && Status::at(&path.join("..")).is_some_and(|it| it.mode & libc::S_IWOTH != 0)
                && !is_own(&path)
            {
                host.warn(format!(
                    "{} belongs to another user, who can read and replace the program's scratch \
                     files; unless that user is root, choose another TMPDIR",
                    root.describe(location)
                ));
            }
        }
    }

    fn log(
        &mut self,
        files: &mut Files,
        host: &mut dyn Host,
        relocation: Relocation,
    ) -> Result<()> {
        self.catalog.relocate(&relocation);
        files.log_global(host, Change::Relocated(relocation))?;
        files.flush(host)
    }

    /// Lets the undo log apply to the files that the user has replaced with copies.
    pub(crate) fn adopt_copies(&self, files: &mut Files, host: &mut dyn Host) -> Result<()> {
        for (file, is_unchecked) in &self.copies {
            if *is_unchecked && let Ok(Some(inode)) = Inode::at(&files.root.resolve(file)) {
                files.preserve(host, file, &inode)?;
            }
            files.root.copies.insert(file.clone());
        }
        Ok(())
    }

    /// Returns the scratch files, and every name that a file has received since the checkpoint.
    fn scratch_names(&self) -> Vec<Name> {
        let known = self.catalog.entries.iter().map(|(file, it)| {
            let is_own =
                it.role == Role::Created || (it.role == Role::Changed && it.stored.is_some());
            (file.clone(), it.status.id, is_own && it.can_be_recreated())
        });
        let mut names: Vec<_> = known.collect();
        names.retain(|it| self.catalog.places.is_scratch(&it.0));
        let mut current: BTreeMap<_, _> = names.iter().map(|it| (it.0.clone(), it.1)).collect();
        for (name, from) in self.named.iter().rev() {
            let first = names.len();
            names.push(name.clone());
            if let Some(from) = from {
                for (mut file, id) in current.extract_if(from.descendants(), |_, _| true) {
                    file.on_rename(from, &name.0);
                    names.push((file, id, false));
                }
            }
            current.extend(names[first..].iter().map(|it| (it.0.clone(), it.1)));
        }
        names
    }

    /// Removes the scratch files that the job has left on this host earlier, and records those that
    /// it now leaves on another host. The rollback then discards their undo records.
    pub(crate) fn change_host(&mut self, files: &mut Files, host: &mut dyn Host) -> Result<()> {
        for file in self.catalog.abandoned.keys().rev() {
            let path = files.root.resolve(file);
            let is_stale = |it| self.catalog.is_abandoned(file, &it) == Some(true);
            if Status::at(&path).is_some_and(is_stale) && is_own(&path) {
                host.check_lease()?;
                // A directory remains if it has other files.
                let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir(&path));
            }
        }
        let (entries, abandoned) = (&self.catalog.entries, &mut self.catalog.abandoned);
        let mut room = 0..ABANDONED_MAX;
        abandoned.retain(|file, it| {
            !it.is_empty() && (entries.contains_key(file) || room.next().is_some())
        });
        let known = entries.iter().filter(|it| it.1.status.changed.is_some());
        let mut changed = Vec::from_iter(known.map(|(file, it)| (file.clone(), it.status.id)));
        changed.retain(|it| self.recorded.contains(&it.1.inode));
        for batch in changed.chunks(BATCH_FILES) {
            self.log(files, host, Relocation::RolledBack(batch.to_vec()))?;
        }
        let mut names = self.scratch_names();
        let is_here = |(file, id, _): &&Name| {
            Status::at(&files.root.resolve(file)).is_some_and(|it| it.id.is_same_inode(*id))
        };
        let present: BTreeSet<_> = names.iter().filter(is_here).map(|it| it.1.inode).collect();
        names.retain(|it| self.catalog.places.is_scratch(&it.0));
        // The rollback moves files back that the program has renamed out of scratch space.
        let returning = names.iter().filter(|it| present.contains(&it.1.inode));
        for directory in BTreeSet::from_iter(returning.flat_map(|it| it.0.ancestors().skip(1))) {
            if let Some(entry) = self.catalog.entries.get(&directory)
                && !self.is_moved(&directory)
                && !entry.check_directory(&files.root, &directory)?
            {
                provide_directory(&files.root, &directory)?;
            }
        }
        let own = BTreeSet::from_iter(names.iter().filter(|it| it.2).map(|it| it.1.inode));
        names.retain(|(_, id, _)| own.contains(&id.inode) && !present.contains(&id.inode));
        for batch in names.chunks(BATCH_FILES) {
            let batch = batch.iter().map(|it| (it.0.clone(), it.1)).collect();
            self.log(files, host, Relocation::Abandoned(batch, SystemTime::now()))?;
        }
        Ok(())
    }

    /// Re-creates the files that are missing after the rollback.
    pub(crate) fn restore_missing(
        &mut self,
        files: &mut Files,
        host: &mut dyn Host,
        source: &mut LoadPages<'_>,
    ) -> Result<()> {
        let mut created = Vec::new();
        for (location, entry) in self.directories() {
            if !entry.check_directory(&files.root, location)? {
                provide_directory(&files.root, location)?;
                created.push((location.clone(), entry.status.mode));
            }
        }
        let id = |it| Status::at(&files.root.resolve(it)).unwrap_or_default().id;
        let directories = self.directories().map(|(location, _)| location);
        let directories = directories.filter(|it| self.catalog.abandoned.contains_key(it));
        let directories: Vec<_> = directories.map(|it| (it.clone(), id(it))).collect();
        for batch in directories.chunks(BATCH_FILES) {
            self.log(files, host, Relocation::Recreated(batch.to_vec()))?;
        }
        let mut drafts = Vec::new();
        let recreated = self.recreate(files, host, source, &mut drafts);
        drafts.iter().for_each(|it| drop(fs::remove_file(it)));
        recreated?;
        let root = &mut files.root;
        for (location, mode) in created.iter().rev() {
            let (path, name) = (root.resolve(location), root.describe(location));
            let changed = fs::set_permissions(path, PermissionsExt::from_mode(*mode));
            changed.context(format_args!("re-create the directory {name}"))?;
        }
        for file in &self.substituted {
            let action = format!("restore a copy of {}", root.describe(file));
            let copy =
                File::from(memfd_create("plurix-copy", MemfdFlags::CLOEXEC).context(&action)?);
            self.catalog.entries[file].fill(&copy, &action, source)?;
            root.substitutes.insert(file.clone(), copy.into());
        }
        Ok(())
    }

    /// Hands the inventory to `files`.
    pub(crate) fn finish(mut self, files: &mut Files, saved: &Catalog) -> Result<()> {
        let root = &files.root;
        for (file, entry) in &mut self.catalog.entries {
            entry.status.id = Status::at(&root.resolve(file)).unwrap_or_default().id;
            (entry.stored, entry.is_touched) = (None, true);
        }
        if self.accepts_changes {
            self.catalog.unlisted.take_missing(root);
            let path = root.resolve(&Location::default()).join(OVERRIDE);
            fs::remove_file(path).context(format_args!("remove {OVERRIDE}"))?;
        }
        files.lost = self.catalog.unlisted.clone().take_missing(root);
        self.catalog.numbers = InodeNumbers::new(saved, &self.catalog);
        files.numbers = self.catalog.numbers.clone();
        files.inventory.lock().catalog = self.catalog;
        Ok(())
    }

    /// Writes the missing files under the hidden names `drafts`. They get their real names once
    /// they are complete and the undo log has their inodes, so that a restore can be interrupted.
    fn recreate(
        &mut self,
        files: &mut Files,
        host: &mut dyn Host,
        source: &mut LoadPages<'_>,
        drafts: &mut Vec<PathBuf>,
    ) -> Result<()> {
        let (mut inodes, mut links) = (Vec::new(), BTreeMap::<FileId, PathBuf>::new());
        for (file, entry) in &self.catalog.entries {
            if entry.status.links > 1 && !self.missing.contains(file) {
                links.insert(entry.status.id, files.root.resolve(file));
            }
        }
        for (index, file) in self.missing.iter().enumerate() {
            host.check_lease()?;
            let (entry, name) = (&self.catalog.entries[file], files.root.describe(file));
            let draft = file.sibling(&files.root.history.hidden_name(index));
            let path = files.root.resolve(&draft);
            // An interrupted restore may have left the draft.
            let _ = fs::remove_file(&path);
            drafts.push(path.clone());
            match links.insert(entry.status.id, path.clone()) {
                Some(other) => {
                    fs::hard_link(other, &path).context(format_args!("re-create {name}"))?
                }
                None => entry.create(&path, &name, source)?,
            }
            inodes.push((file.clone(), Status::at(&path).unwrap_or_default().id));
            files.unsynced.extend(entry.stored.as_ref().map(|_| draft));
            if !entry.is_scratch {
                host.warn(format!(
                    "{name} is missing on this host, and is re-created from the checkpoint; unless \
                     it was deleted, its directory is not shared between the hosts"
                ));
            }
        }
        files.take_unsynced(host).sync()?;
        for batch in inodes.chunks(BATCH_FILES) {
            self.log(files, host, Relocation::Recreated(batch.to_vec()))?;
        }
        for (file, draft) in self.missing.iter().zip(drafts) {
            let linked = fs::hard_link(draft, files.root.resolve(file));
            linked.context(format_args!("re-create {}", files.root.describe(file)))?;
            files.unsynced.insert(file.sibling(""));
        }
        Ok(())
    }
}
