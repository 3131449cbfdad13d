//! Logs the operations that create, rename, delete or resize files, or that change their modes.
//!
//! Each such call completes before the next event is handled, so the order of the log is the order
//! of the changes. A call that is bound to fail is not logged.

use std::fs::{self, File, Metadata};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use libc::*;
use rustix::fs::{OFlags, fcntl_getfl};

use super::contents::Target;
use super::{
    BACKUP_PREFIX, Backup, Change, Changed, FileId, Files, Location, Operation, Outcome, Request,
    space,
};
use crate::error::{Context as _, Result};
use crate::location::has_name_prefix;
use crate::{Host, Role, access, procfs};

/// Maximum number of dangling symbolic links that are followed.
pub(super) const LINKS_MAX: usize = 40;

/// A directory entry that may or may not exist.
#[derive(Debug)]
struct Entry {
    path: PathBuf,
    location: Location,
    metadata: Option<Metadata>,
}

impl Entry {
    fn id(&self) -> Option<FileId> {
        self.metadata.as_ref().map(FileId::of)
    }

    fn is_directory(&self) -> bool {
        self.metadata.as_ref().is_some_and(Metadata::is_dir)
    }

    /// Returns whether this is a directory that the program sees as empty.
    fn is_empty_directory(&self) -> bool {
        let is_backup = |it: fs::DirEntry| has_name_prefix(&it.path(), BACKUP_PREFIX);
        self.is_directory()
            && fs::read_dir(&self.path).is_ok_and(|mut all| all.all(|it| it.is_ok_and(is_backup)))
    }
}

/// Like [`Path::canonicalize`], without a system call for each component.
fn canonicalize(path: &Path) -> Option<PathBuf> {
    let handle = access::open(path, OFlags::PATH).ok()?;
    let path = fs::read_link(procfs::path_of(&handle)).ok()?;
    path.is_absolute().then_some(path)
}

/// Opens a regular file, which checks the permission, and lets an overlay copy the file up.
fn open_for_writing(path: &Path) -> Option<File> {
    let mut options = File::options();
    options.write(true).custom_flags(O_NONBLOCK);
    path.is_file().then(|| options.open(path))?.ok()
}

impl Files {
    /// Logs `operation`. `is_releasing` is set while deleted backups may still occupy space.
    pub(super) fn on_operation(
        &mut self,
        request: &mut Request<'_>,
        operation: &Operation<'_>,
        is_releasing: bool,
    ) -> Result<Outcome> {
        if let Operation::Link(..) | Operation::Rename(..) | Operation::RemoveDirectory(_) =
            operation
        {
            self.settle(request.host)?;
            self.batches.raise_barrier();
        }
        let entry = |path| self.entry(path);
        match operation {
            Operation::Write(write) => self.on_write(request, write, is_releasing),
            Operation::Open(path, flags) => self.open(request, path.clone(), *flags),
            Operation::Truncate(path, size) => self.truncate(request, path, *size),
            Operation::Resize(file, _)
            | Operation::Allocate(file, ..)
            | Operation::Map { file, .. } => self.change_open_file(request, file, operation),
            Operation::ChangeMode(path) => self.change_mode(request, path),
            Operation::SetTimes(path) => self.set_times(request.host, path),
            Operation::Create(path, kind) => self.create(request, entry(path), Some(*kind)),
            Operation::Link(from, to) => self.link(request, entry(from), entry(to)),
            Operation::Unlink(path) => self.delete(request, entry(path), false),
            Operation::RemoveDirectory(path) => self.delete(request, entry(path), true),
            Operation::Rename(from, to, flags) => {
                self.rename(request, entry(from).zip(entry(to)), *flags)
            }
        }
    }

    /// Looks up `path` without following a final symbolic link.
    fn entry(&self, path: &Path) -> Option<Entry> {
        let has_slash = path.as_os_str().as_bytes().ends_with(b"/");
        let has_dot = path.as_os_str().as_bytes().ends_with(b"/.");
        let path = canonicalize(path.parent()?)?.join(path.file_name().filter(|_| !has_dot)?);
        let metadata = fs::symlink_metadata(&path).ok();
        if has_slash && metadata.as_ref().is_some_and(|it| !it.is_dir()) {
            return None;
        }
        let location = self.root.locate_entry(&path);
        Some(Entry {
            path,
            location,
            metadata,
        })
    }

    /// Lets the program make its call, and returns whether it succeeded.
    fn complete(&mut self, request: &mut Request<'_>, entry: &Entry) -> Result<bool> {
        self.unsynced.insert(entry.location.sibling(""));
        self.flush(request.host)?;
        Ok(request.complete()? >= 0)
    }

    fn open(
        &mut self,
        request: &mut Request<'_>,
        mut path: PathBuf,
        flags: c_int,
    ) -> Result<Outcome> {
        let absent = self.entry(&path).filter(|it| it.metadata.is_none());
        if absent.is_some() && flags & O_CREAT != 0 {
            return self.create(request, absent, Some(S_IFREG));
        }
        if path.exists() {
            let truncates = flags & O_TRUNC != 0 && flags & (O_CREAT | O_EXCL) != O_CREAT | O_EXCL;
            return match truncates {
                true => self.truncate(request, &path, 0),
                false => Ok(Outcome::Proceed),
            };
        }
        for _ in 0..LINKS_MAX {
            match fs::read_link(&path) {
                Ok(target) => path.set_file_name(target),
                Err(_) => break,
            }
        }
        let entry = self.entry(&path).filter(|_| flags & O_CREAT != 0);
        self.create(request, entry, Some(S_IFREG))
    }

    /// Handles a call that creates an entry with the file type `kind`, or else a hard link.
    fn create(
        &mut self,
        request: &mut Request<'_>,
        entry: Option<Entry>,
        kind: Option<u32>,
    ) -> Result<Outcome> {
        let Some(entry) = entry else {
            return Ok(Outcome::Proceed);
        };
        let (is_mkdir, change) = (kind == Some(S_IFDIR), Change::Creating { kind });
        if is_mkdir && self.retained_directories.remove(&entry.location) && entry.is_directory() {
            self.log(request.host, &entry.location, None, change)?;
            self.flush(request.host)?;
            return Ok(Outcome::Return(0));
        }
        if entry.metadata.is_some() {
            return Ok(Outcome::Proceed);
        }
        self.begin_batch(request.host, &entry.location)?;
        let position = self.log(request.host, &entry.location, None, change)?;
        if !self.complete(request, &entry)? {
            // Another process may have created the entry, which a rollback must not delete.
            self.remove_record(request.host, position)?;
            request.host.sync_log()?;
        } else if let Ok(metadata) = fs::symlink_metadata(&entry.path) {
            let is_file = kind == Some(S_IFREG);
            let change = Change::Created {
                kind: metadata.mode() & S_IFMT,
                size: if is_file { 0 } else { metadata.len() },
                is_link: kind.is_none() && metadata.nlink() > 1,
            };
            let id = FileId::of(&metadata);
            let is_batched = self.batches.adopt(id, position);
            self.log(request.host, &entry.location, Some(id), change)?;
            if is_batched {
                self.remove_record(request.host, position)?;
                self.expect_creations_in(match is_mkdir {
                    true => entry.location.clone(),
                    false => entry.location.sibling(""),
                });
            }
            // The inode number may be that of a file which has disappeared with an open grant.
            self.try_revoke(request.host, id)?;
            if is_mkdir {
                self.batches.on_new_directory(&entry.location);
            } else if metadata.is_file() && kind.is_none() {
                // The rollback cannot tell a file that was unnamed from that of another process.
                request.host.sync_log()?;
                self.new_names
                    .insert(metadata.ino(), (self.log_position, entry.location.clone()));
                // The inventory must read the link count of the other names again.
                self.changes.on_dirty(id, 0..0);
                self.links.insert(metadata.ino(), entry.location);
                self.just_linked.insert(metadata.ino());
            } else if metadata.is_file() && metadata.len() == 0 {
                self.changed
                    .insert(id, Changed::new(entry.location, 0, true));
                if is_batched {
                    self.grant_new_file(request.host, id, 0)?;
                }
            }
        }
        Ok(Outcome::Proceed)
    }

    fn link(
        &mut self,
        request: &mut Request<'_>,
        from: Option<Entry>,
        to: Option<Entry>,
    ) -> Result<Outcome> {
        let names = from.iter().chain(&to).map(|it| it.location.clone());
        let (scratch, permanent): (Vec<_>, _) = names.partition(|it| self.places.is_scratch(it));
        let outcome = self.create(request, to, None)?;
        if let Some(from) = from.filter(|_| request.result == Some(0) && !scratch.is_empty()) {
            // A restore that knows both names can link them again.
            self.changes.on_changed(&from.location, Role::Changed);
            let inode = from.id().map(|it| it.inode);
            self.anchors.extend(inode.into_iter().zip(permanent));
        }
        Ok(outcome)
    }

    fn truncate(&mut self, request: &mut Request<'_>, path: &Path, size: u64) -> Result<Outcome> {
        if let Some(file) = open_for_writing(path)
            && let metadata = self.quiesce(request.host, &file)?
            && let Some(target) = Target::new(&file, &metadata).filter(|_| metadata.len() != size)
        {
            self.before_truncate(request.host, &target, size)?;
            request.complete()?;
        }
        Ok(Outcome::Proceed)
    }

    /// Handles an `operation` that resizes, allocates or maps `file`.
    fn change_open_file(
        &mut self,
        request: &mut Request<'_>,
        file: &File,
        operation: &Operation<'_>,
    ) -> Result<Outcome> {
        let metadata = self.quiesce(request.host, file)?;
        let is_writable = fcntl_getfl(file).is_ok_and(|it| it & OFlags::RWMODE != OFlags::RDONLY);
        let Some(target) = Target::new(file, &metadata).filter(|_| is_writable) else {
            return Ok(Outcome::Proceed);
        };
        let (host, size) = (&mut *request.host, metadata.len());
        match operation {
            Operation::Resize(_, size) => self.before_truncate(host, &target, *size)?,
            Operation::Allocate(_, range, mode) => match *mode {
                0 => self.before_write(host, &target, size..range.end.max(size))?,
                FALLOC_FL_KEEP_SIZE => {}
                _ if mode & (FALLOC_FL_COLLAPSE_RANGE | FALLOC_FL_INSERT_RANGE) != 0 => {
                    return Ok(Outcome::Return(-i64::from(EOPNOTSUPP)));
                }
                _ => self.before_write(host, &target, range.clone())?,
            },
            Operation::Map { is_writable, .. } => self.before_map(host, &target, *is_writable)?,
            _ => {}
        }
        request.complete()?;
        Ok(Outcome::Proceed)
    }

    /// Logs the modification time of a writable regular file, by which `make` judges its targets.
    fn set_times(&mut self, host: &mut dyn Host, path: &Path) -> Result<Outcome> {
        if let Some(file) = open_for_writing(path)
            && let metadata = self.quiesce(host, &file)?
            && let Some(target) = Target::new(&file, &metadata)
        {
            self.touch(host, &target, 0..0)?;
            self.flush(host)?;
        }
        Ok(Outcome::Proceed)
    }

    fn change_mode(&mut self, request: &mut Request<'_>, path: &Path) -> Result<Outcome> {
        if let Some(entry) = canonicalize(path).and_then(|it| self.entry(&it))
            && let Some(metadata) = &entry.metadata
        {
            let change = Change::Mode(metadata.mode());
            self.log(request.host, &entry.location, entry.id(), change)?;
            self.complete(request, &entry)?;
        }
        Ok(Outcome::Proceed)
    }

    /// Returns whether a rollback does not need the file, because it was created in this epoch.
    fn is_disposable(&self, entry: &Entry) -> bool {
        let changed = entry.id().and_then(|id| self.changed.get(&id));
        changed.is_some_and(|it| it.is_new)
            && entry.metadata.as_ref().is_some_and(|it| it.nlink() == 1)
    }

    /// Moves an entry to a backup, or links it there if it `must_remain`. Returns the location of
    /// the backup, or `None` if that fails.
    fn back_up(
        &mut self,
        host: &mut dyn Host,
        entry: &Entry,
        must_remain: bool,
    ) -> Result<Option<Location>> {
        if let Some(id) = entry.id() {
            self.protect_foreign_data(host, &entry.location, id)?;
            self.replays.remove(&id);
            self.changes.backed_up.insert(id.inode);
        }
        let backup = Self::backup_name(&entry.location);
        let (from, partner) = (entry.location.clone(), None);
        let change = Change::Renamed { from, partner };
        let position = self.log(host, &backup, entry.id(), change)?;
        self.flush(host)?;
        let path = self.root.resolve(&backup);
        let is_linked = must_remain && fs::hard_link(&entry.path, &path).is_ok();
        if !is_linked && let Err(error) = fs::rename(&entry.path, &path) {
            host.remove_record(position)?;
            if space::is_full(&error) && self.can_reclaim() {
                return Err(error).context("back up a file");
            }
            // With these errors, the program's own call fails as well.
            let code = error.raw_os_error();
            if !matches!(code, Some(ENOENT | EACCES | EPERM | EROFS | EBUSY)) {
                let mode = entry.metadata.as_ref().map_or(0, MetadataExt::mode);
                self.log(host, &entry.location, None, Change::Lost { mode })?;
            }
            return Ok(None);
        }
        let saved = Backup::new(position, backup.clone(), entry.metadata.as_ref());
        self.backups.push(saved);
        self.unsynced.insert(backup.sibling(""));
        self.on_renamed(entry, &entry.location, &backup);
        self.publish_root(host)?;
        Ok(Some(backup))
    }

    fn delete(
        &mut self,
        request: &mut Request<'_>,
        entry: Option<Entry>,
        is_directory: bool,
    ) -> Result<Outcome> {
        let is_valid = |it: &Entry| match is_directory {
            true => it.is_empty_directory(),
            false => it.metadata.is_some() && !it.is_directory(),
        };
        let Some(entry) = entry.filter(is_valid) else {
            return Ok(Outcome::Proceed);
        };
        if let Some(id) = entry.id() {
            self.revoke(request.host, id)?;
        }
        self.flush(request.host)?;
        let link = self.replacement_of(&entry);
        self.quarantine
            .review(&self.root, &entry.location, link.is_none());
        if let Some(link) = link {
            return self.delete_as_rename(request, &entry, &link);
        }
        if !self.is_disposable(&entry) && self.back_up(request.host, &entry, false)?.is_some() {
            return Ok(Outcome::Return(0));
        }
        // This saves the program a second stop.
        if self.is_disposable(&entry) && fs::remove_file(&entry.path).is_ok() {
            self.unsynced.insert(entry.location.sibling(""));
            self.on_deleted(request.host, &entry)?;
            return Ok(Outcome::Return(0));
        }
        if self.complete(request, &entry)? {
            self.on_deleted(request.host, &entry)?;
        }
        Ok(Outcome::Proceed)
    }

    /// Returns the other name of `entry` that the program has just created.
    fn replacement_of(&self, entry: &Entry) -> Option<Location> {
        let inode = entry.id()?.inode;
        let link = self.just_linked.get(&inode).and(self.other_name(inode))?;
        let is_scratch = self.places.is_scratch(link) || self.places.is_scratch(&entry.location);
        (*link != entry.location && !is_scratch).then(|| link.clone())
    }

    /// Logs the deletion of `entry` as a rename to its new `link`. Programs publish a file in this
    /// way, and a backup would raise its link count.
    fn delete_as_rename(
        &mut self,
        request: &mut Request<'_>,
        entry: &Entry,
        link: &Location,
    ) -> Result<Outcome> {
        self.sync_name(request.host, entry.id())?;
        let (from, partner) = (entry.location.clone(), None);
        let change = Change::Renamed { from, partner };
        let position = self.log(request.host, link, entry.id(), change)?;
        match self.complete(request, entry)? {
            true => self.on_renamed(entry, &entry.location, link),
            false => request.host.remove_record(position)?,
        }
        Ok(Outcome::Proceed)
    }

    /// Logs that a file was deleted without a backup, so another process may reuse its name.
    fn on_deleted(&mut self, host: &mut dyn Host, entry: &Entry) -> Result<()> {
        if let Some(id) = entry.id() {
            if !self.retract(host, id)? {
                self.log(host, &entry.location, Some(id), Change::Deleted)?;
            }
            self.batches.last_deleted = Some(entry.location.clone());
            self.new_names.remove(&id.inode);
            self.shared.remove(&id);
            self.changed.remove(&id);
        }
        self.changes.on_changed(&entry.location, Role::Changed);
        Ok(())
    }

    fn rename(
        &mut self,
        request: &mut Request<'_>,
        entries: Option<(Entry, Entry)>,
        flags: c_uint,
    ) -> Result<Outcome> {
        let Some((from, to)) =
            entries.filter(|(from, to)| from.metadata.is_some() && from.id() != to.id())
        else {
            return Ok(Outcome::Proceed);
        };
        let is_exchange = flags & RENAME_EXCHANGE != 0;
        self.quarantine.review(&self.root, &from.location, false);
        self.sync_name(request.host, from.id())?;
        self.sync_name(request.host, to.id().filter(|_| is_exchange))?;
        self.make_spares(request.host, &from.location, &to.location)?;
        let mut backup = None;
        if to.metadata.is_some() && !is_exchange {
            let is_replaceable = match from.is_directory() {
                true => to.is_empty_directory(),
                false => !to.is_directory(),
            };
            if flags & RENAME_NOREPLACE != 0 || !is_replaceable {
                return Ok(Outcome::Proceed);
            }
            if !self.is_disposable(&to) {
                // A link lets the program's call replace the entry atomically.
                backup = self.back_up(request.host, &to, true)?;
            }
        }
        let change = Change::Renamed {
            from: from.location.clone(),
            partner: to.id().filter(|_| is_exchange).map(|it| it.inode),
        };
        let position = self.log(request.host, &to.location, from.id(), change)?;
        self.unsynced.insert(from.location.sibling(""));
        if !self.complete(request, &to)? {
            request.host.remove_record(position)?;
            if let Some(backup) = backup {
                // Renaming a link onto another link of the same file does nothing.
                let path = self.root.resolve(&backup);
                let _ = fs::rename(&path, &to.path).and_then(|()| fs::remove_file(&path));
                self.on_renamed(&to, &backup, &to.location);
                self.backups.pop();
            }
        } else if is_exchange {
            let spare = Self::backup_name(&to.location);
            self.on_renamed(&to, &to.location, &spare);
            self.on_renamed(&from, &from.location, &to.location);
            self.on_renamed(&to, &spare, &from.location);
            // Undoing the exchange needs both files.
            for id in [from.id(), to.id()].iter().flatten() {
                self.changed.entry(*id).and_modify(|it| it.is_new = false);
            }
        } else {
            if backup.is_none() {
                self.on_deleted(request.host, &to)?;
            }
            self.on_renamed(&from, &from.location, &to.location);
        }
        if from.is_directory() || to.is_directory() {
            // Later records name the files in the directory by their new paths.
            self.order_directory_of(request.host, &to.location)?;
        }
        self.publish_root(request.host)?;
        Ok(Outcome::Proceed)
    }

    /// Updates the locations of the file or directory `entry`, which has moved.
    fn on_renamed(&mut self, entry: &Entry, from: &Location, to: &Location) {
        self.changes.on_renamed(from, to);
        self.lost.on_rename(from, to);
        let replays = self.replays.values_mut().map(|it| &mut it.0);
        let replays = replays.chain(self.foreign.values_mut().map(|it| &mut it.0));
        if entry.is_directory() {
            self.batches.on_moved_directory(from);
            let changed = self.changed.values_mut().map(|it| &mut it.location);
            let is_inside = |it: &Location| it.path().starts_with(from.path());
            let inside = Vec::from_iter(self.unsynced.extract_if(from.clone().., is_inside));
            self.unsynced.extend(inside.into_iter().map(|mut it| {
                it.on_rename(from, to);
                it
            }));
            let backups = self.backups.iter_mut().map(|it| &mut it.location);
            replays
                .chain(self.links.values_mut())
                .chain(self.anchors.values_mut())
                .chain(changed)
                .chain(backups)
                .for_each(|it| it.on_rename(from, to));
        } else {
            let name = (self.log_position, to.clone());
            entry.id().map(|it| self.just_linked.remove(&it.inode));
            self.new_names.extend(entry.id().map(|it| (it.inode, name)));
            let changed = entry.id().and_then(|id| self.changed.get_mut(&id));
            replays
                .chain(entry.id().and_then(|id| self.links.get_mut(&id.inode)))
                .chain(entry.id().and_then(|id| self.anchors.get_mut(&id.inode)))
                .chain(changed.map(|it| &mut it.location))
                .for_each(|it| it.on_rename(from, to));
        }
    }
}
