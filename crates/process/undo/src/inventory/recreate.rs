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
use std::sync::Arc;
use std::time::SystemTime;

use rustix::fs::{CWD, MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};

use super::write_ahead_logs::AppliedLog;
use super::{Catalog, Entry, InodeNumbers, Recovery, Role, Status, is_own};
use crate::access::create_private;
use crate::error::{Context as _, Error, Result};
use crate::location::has_name_prefix;
use crate::log::record::{Note, Record};
use crate::rollback::Context;
use crate::rollback::scan::Scan;
use crate::{FileId, Files, Host, LoadPages, Location, OnConflict, Policy, Root, Unsynced};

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
        let parent = fs::metadata(root.resolve(&location.parent()));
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

    /// Passes the stored contents to `write` in parts, each with its offset. Holes are omitted.
    pub(super) fn load(
        &self,
        source: &mut LoadPages<'_>,
        mut write: impl FnMut(u64, &[u8]),
    ) -> Result<()> {
        let Some(stored) = &self.stored else {
            return Ok(());
        };
        source(&stored.pages(), &mut |range, bytes| {
            let offset = (range.start - stored.addresses.start).min(self.status.size);
            write(
                offset,
                &bytes[..bytes.len().min((self.status.size - offset) as usize)],
            );
        })
    }

    /// Gives an empty file the stored contents and metadata.
    fn fill(&self, file: &File, action: &str, source: &mut LoadPages<'_>) -> Result<()> {
        let (size, mode, modified) = (self.status.size, self.status.mode, self.status.modified);
        let mut written = file.set_len(size);
        self.load(source, |offset, bytes| {
            if written.is_ok() {
                written = file.write_all_at(bytes, offset);
            }
        })?;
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
                && root.resolve(&location.parent()).exists()
            {
                provide_directory(root, location)?;
            }
        }
        Ok(())
    }

    /// Warns of scratch directories that any user could have created. They are not refused, because
    /// a user namespace does not reveal whether their owner is root.
    pub(super) fn warn_of_foreign_directories(&self, root: &Root, host: &dyn Host) {
        let known = self.directories().map(|it| it.0);
        for location in BTreeSet::from_iter(known.chain(&self.catalog.scratch_space.named)) {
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

    fn log(&mut self, context: &Context<'_>, relocation: Relocation) -> Result<()> {
        self.catalog.relocate(&relocation);
        context
            .journal
            .append(&Record::Note(Note::Relocated(relocation)));
        context.journal.sync().map(drop)
    }

    /// Returns whether `file` is an outdated copy that the job has left on this host earlier.
    pub(crate) fn is_stale(&self, root: &Root, file: &Location) -> bool {
        let is_stale =
            |it| self.catalog.is_abandoned(file, &it) == Some(true) && is_own(&root.resolve(file));
        self.catalog.abandoned.contains_key(file)
            && Status::at(&root.resolve(file)).is_some_and(is_stale)
    }

    /// Returns the job's own scratch files that are on another host, under their latest names.
    fn left_behind(&self, root: &Root, scan: &Scan) -> Vec<(Location, FileId)> {
        let mut files = Vec::new();
        for (file, entry) in &self.catalog.entries {
            let is_own = entry.role == Role::Created
                || (entry.role == Role::Changed && entry.stored.is_some());
            let is_here = || {
                scan.follow(file)
                    .1
                    .and_then(|it| Status::at(&root.resolve(&it)))
                    .is_some_and(|it| it.id.is_same_inode(entry.status.id))
            };
            if is_own
                && entry.can_be_recreated()
                && self.catalog.scratch_space.is_scratch(file)
                && !is_here()
            {
                files.push((file.clone(), entry.status.id));
            }
        }
        // The job may have renamed or deleted them, or their directories.
        let moved = files.iter().filter_map(|(file, id)| {
            let (old, node) = file
                .ancestors()
                .find_map(|it| Some((it.clone(), scan.follow(&it).0?)))?;
            let mut latest = file.clone();
            latest.on_rename(&old, &scan.changes.location(node)?);
            (latest != *file).then_some((latest, *id))
        });
        files.extend(Vec::from_iter(moved));
        for (id, node) in scan.changes.iter().filter(|it| it.1.is_new()) {
            let names = node.names.iter().filter(|_| !scan.found.contains_key(&id));
            files.extend(
                names.filter_map(|it| Some((scan.changes.location(it.0)?.child(&it.1), node.id?))),
            );
        }
        files.retain(|it| self.catalog.scratch_space.is_scratch(&it.0));
        files
    }

    /// Removes the scratch files that the job has left on this host earlier, and records those that
    /// it now leaves on another host.
    pub(crate) fn change_host(&mut self, context: &Context<'_>, scan: &Scan) -> Result<()> {
        for file in self.catalog.abandoned.keys().rev() {
            let path = context.root.resolve(file);
            if self.is_stale(context.root, file) {
                context.host.check_lease()?;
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
        changed.retain(|it| scan.follow(&it.0).0.is_some() || scan.changes.get(it.1).is_some());
        for batch in changed.chunks(BATCH_FILES) {
            self.log(context, Relocation::RolledBack(batch.to_vec()))?;
        }
        for batch in self.left_behind(context.root, scan).chunks(BATCH_FILES) {
            self.log(
                context,
                Relocation::Abandoned(batch.to_vec(), SystemTime::now()),
            )?;
        }
        Ok(())
    }

    /// Re-creates the files that are missing after the rollback. Returns the private copies.
    pub(crate) fn restore_missing(
        &mut self,
        context: &Context<'_>,
        source: &mut LoadPages<'_>,
    ) -> Result<BTreeMap<Location, Arc<File>>> {
        let mut created = Vec::new();
        for (location, entry) in self.directories() {
            if !entry.check_directory(context.root, location)? {
                provide_directory(context.root, location)?;
                created.push((location.clone(), entry.status.mode));
            }
        }
        let id = |it| Status::at(&context.root.resolve(it)).unwrap_or_default().id;
        let directories = self.directories().map(|(location, _)| location);
        let directories = directories.filter(|it| self.catalog.abandoned.contains_key(it));
        let directories: Vec<_> = directories.map(|it| (it.clone(), id(it))).collect();
        for batch in directories.chunks(BATCH_FILES) {
            self.log(context, Relocation::Recreated(batch.to_vec()))?;
        }
        for AppliedLog { log, backup, .. } in &self.applied_logs {
            let linked = fs::hard_link(backup, context.root.resolve(log));
            linked.context(format_args!("re-create {}", context.root.describe(log)))?;
        }
        let mut drafts = Vec::new();
        let recreated = self.recreate(context, source, &mut drafts);
        drafts.iter().for_each(|it| drop(fs::remove_file(it)));
        recreated?;
        let (root, mut substitutes) = (context.root, BTreeMap::new());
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
            substitutes.insert(file.clone(), copy.into());
        }
        Ok(substitutes)
    }

    /// Hands the inventory to `files`.
    pub(crate) fn finish(mut self, files: &mut Files, policy: &Policy, saved: &Catalog) {
        let root = &files.root;
        for (file, entry) in &mut self.catalog.entries {
            let now = Status::at(&root.resolve(file)).unwrap_or_default();
            if entry.uses_locks && now.modified != entry.status.modified {
                files.recorder.state().neighbors.mark_contended(now.id);
            }
            entry.status.id = now.id;
            (entry.stored, entry.is_touched) = (None, true);
        }
        if !self.applied_logs.is_empty() {
            // Another rollback to this checkpoint could no longer account for the database.
            files.recorder.state().neighbors.needs_checkpoint = true;
        }
        if policy.on_conflict != OnConflict::Stop {
            self.catalog.unlisted.take_missing(root);
        }
        files.recorder.state().lost = self.catalog.unlisted.clone().take_missing(root);
        self.catalog.numbers = InodeNumbers::new(saved, &self.catalog);
        files.numbers = self.catalog.numbers.clone();
        files.inventory.lock().catalog = self.catalog;
    }

    /// Writes the missing files under the hidden names `drafts`. They get their real names once
    /// they are complete and the undo log has their inodes, so that a restore can be interrupted.
    fn recreate(
        &mut self,
        context: &Context<'_>,
        source: &mut LoadPages<'_>,
        drafts: &mut Vec<PathBuf>,
    ) -> Result<()> {
        let mut unsynced = Unsynced::default();
        let (mut inodes, mut links) = (Vec::new(), BTreeMap::<FileId, PathBuf>::new());
        for (file, entry) in &self.catalog.entries {
            if entry.status.links > 1 && !self.missing.contains(file) {
                links.insert(entry.status.id, context.root.resolve(file));
            }
        }
        for (index, file) in self.missing.iter().enumerate() {
            context.host.check_lease()?;
            let (entry, name) = (&self.catalog.entries[file], context.root.describe(file));
            let draft = file.sibling(&context.root.history.hidden_name(index));
            let path = context.root.resolve(&draft);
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
            unsynced.add(&path);
            if !entry.is_scratch && !self.is_part_of_applied(file) {
                context.host.warn(format!(
                    "{name} is missing on this host, and is re-created from the checkpoint; unless \
                     it was deleted, its directory is not shared between the hosts"
                ));
            }
        }
        unsynced.sync()?;
        for batch in inodes.chunks(BATCH_FILES) {
            self.log(context, Relocation::Recreated(batch.to_vec()))?;
        }
        for (file, draft) in self.missing.iter().zip(drafts) {
            let linked = fs::hard_link(draft, context.root.resolve(file));
            linked.context(format_args!("re-create {}", context.root.describe(file)))?;
            unsynced.add(&context.root.resolve(&file.parent()));
        }
        unsynced.sync()
    }
}
