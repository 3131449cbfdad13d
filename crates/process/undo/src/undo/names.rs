//! Undoes changes to directories. An entry that another process has made is never deleted.

use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use rustix::fs::{CWD, OFlags, RenameFlags, renameat_with};

use super::Undo;
use crate::access::{Inode, create_private, with_owner_access};
use crate::contents::Target;
use crate::error::{Context as _, Error, Result};
use crate::grants::MARGINS;
use crate::{Change, FileId, Files, Host, Location, PAGE_BYTES, Record, backups, random};

/// Maximum length of a file name to which the suffix of a conflict copy is added.
const STEM_BYTES_MAX: usize = 230;

impl Undo<'_> {
    /// Returns whether some record describes the file.
    fn is_known(&self, id: FileId) -> bool {
        let history = self.histories.get(&id.inode);
        history.is_some_and(|it| it.created.iter().any(|it| id.matches(id.inode, *it)))
    }

    /// Handles a record whose file does not exist.
    pub(super) fn on_absent(&mut self, position: u64, record: &Record) -> Result<()> {
        let (root, file) = (&self.files.root, &record.file);
        let history = record.inode.and_then(|it| self.histories.get(&it));
        // A file elsewhere may have been on the failed host's own disk.
        let is_needed = history.is_some_and(|it| it.first_position == position)
            && file.path().is_relative()
            && !self.files.places.is_temporary(file);
        match &record.change {
            Change::Spare { backup, spare } => match root.resolve(backup).symlink_metadata() {
                Ok(it) if FileId::of(&it).is_same_inode(*spare) || !root.has_original_inodes => {
                    fs::rename(root.resolve(backup), root.resolve(file)).context(self.action(file))
                }
                Ok(_) => Err(backups::missing(root, backup)),
                // An interrupted rollback has used the spare.
                Err(_) => Ok(()),
            },
            Change::Lost { mode } if mode & libc::S_IFMT == libc::S_IFDIR => {
                let (path, mode) = (root.resolve(file), PermissionsExt::from_mode(*mode));
                let created = fs::create_dir(&path).and_then(|()| fs::set_permissions(&path, mode));
                created.context(self.action(file))
            }
            Change::Lost { .. } => Err(Error::Incompatible(format!(
                "cannot {}, which was deleted when no backup could be made; put it back",
                self.action(file)
            ))),
            Change::Renamed { from, .. }
                if file.is_backup()
                    && is_needed
                    && fs::symlink_metadata(root.resolve(from)).is_err() =>
            {
                Err(backups::missing(root, file))
            }
            _ => Ok(()),
        }
    }

    /// Handles a record whose name belongs to another file by now.
    pub(super) fn on_replaced(
        &mut self,
        record: &Record,
        inode: Inode,
        is_deleted: bool,
    ) -> Result<()> {
        let (file, id) = (&record.file, inode.id());
        if file.is_backup() {
            return Err(backups::missing(&self.files.root, file));
        }
        // The number may have been reused for another kind of file.
        let is_reused = matches!(record.inode, Some(it) if id.matches(it, record.created));
        // If an exchange has not happened, the name still belongs to the program's other file.
        let is_rename = matches!(record.change, Change::Renamed { .. });
        if (is_rename && self.partners.contains(&id.inode)) || (self.is_known(id) && !is_reused) {
            return Ok(());
        }
        // The program needs the name again. A sticky directory prevents the move.
        let is_in_the_way = matches!(record.change, Change::Created { .. }) && !is_deleted;
        if is_in_the_way && self.move_aside(file).is_ok() {
            self.files.foreign.remove(&id);
        } else if inode.metadata.is_file() {
            self.files.foreign.insert(id, (file.clone(), 0));
        }
        Ok(())
    }

    /// Undoes the creation of an entry whose identity is not in the log.
    pub(super) fn undo_unconfirmed(
        &mut self,
        record: &Record,
        inode: Inode,
        kind: Option<u32>,
    ) -> Result<bool> {
        let (now, user) = (&inode.metadata, rustix::process::geteuid());
        // A file server may map root to another user.
        let is_own = now.uid() == user.as_raw() || user.is_root();
        // Without creation times, a known number may be that of a file that was deleted.
        let is_older = inode.id().created.is_some() && self.is_known(inode.id());
        match kind {
            None if now.nlink() > 1 && !now.is_dir() => self.remove(record, inode, 0, true),
            _ if is_older => Ok(true),
            Some(kind) if is_own && now.mode() & libc::S_IFMT == kind => {
                self.remove(record, inode, 0, false)
            }
            _ => {
                // A sticky directory prevents this for the file of another user.
                let _ = self.move_aside(&record.file);
                Ok(true)
            }
        }
    }

    /// Removes the user's entries at and below `scope` that were created at the given `times`.
    pub(super) fn remove_announced(
        &mut self,
        scope: &Location,
        times: &Range<SystemTime>,
    ) -> Result<()> {
        let path = self.files.root.resolve(scope);
        let Some(found) = path.symlink_metadata().ok().filter(|_| !scope.is_backup()) else {
            return Ok(());
        };
        let is_announced = found.created().is_ok_and(|it| times.contains(&it))
            && found.uid() == rustix::process::geteuid().as_raw();
        if found.is_dir() {
            let mut remove_entries = || {
                let mut entries = fs::read_dir(&path).into_iter().flatten().flatten();
                entries
                    .try_for_each(|it| self.remove_announced(&scope.child(&it.file_name()), times))
            };
            match is_announced {
                // The batch may have changed the mode.
                true => with_owner_access(&path, || Ok(remove_entries()))
                    .context(self.action(scope))??,
                false => remove_entries()?,
            }
        }
        if !is_announced {
            return Ok(());
        }
        self.files.unsynced.insert(scope.sibling(""));
        self.host.check_lease()?;
        let deadline = (times.end + MARGINS[1]).duration_since(UNIX_EPOCH);
        let removed = if found.is_dir() {
            let retained = fs::remove_dir(&path).is_err().then(|| scope.clone());
            self.files.retained_directories.extend(retained);
            Ok(())
        } else if deadline.is_ok_and(|it| found.ctime() > it.as_secs() as i64) {
            self.move_aside(scope)
        } else {
            let inode = Inode::at(&path).context(self.action(scope))?;
            if let Some(inode) = inode.filter(|it| it.metadata.is_file()) {
                self.files
                    .quarantine(self.host, (scope, &inode), 0..u64::MAX)?;
            }
            fs::remove_file(&path)
        };
        removed.context(self.action(scope))
    }

    /// Removes an entry that the program has created with `size` bytes, or as an additional link.
    pub(super) fn remove(
        &mut self,
        record: &Record,
        inode: Inode,
        size: u64,
        is_link: bool,
    ) -> Result<bool> {
        let (file, path) = (&record.file, self.files.root.resolve(&record.file));
        if inode.metadata.is_dir() {
            let is_removed = fs::remove_dir(&path).is_ok();
            let retained = (!is_removed).then(|| file.clone());
            self.files.retained_directories.extend(retained);
            return Ok(is_removed);
        }
        if is_link && inode.metadata.nlink() == 1 && self.files.root.has_original_inodes {
            // Another process has deleted the original name.
            return Ok(true);
        }
        if !is_link && inode.metadata.is_file() {
            let size = size.min(inode.metadata.len());
            if !self.restore_size(record, &inode, size)?
                || !self.shrink(record, &inode, size, size)?
            {
                return Ok(false);
            }
        }
        self.renamed.extend(is_link.then_some(inode.metadata.ino()));
        drop(inode);
        fs::remove_file(&path).context(self.action(file))?;
        Ok(true)
    }

    /// Renames `file` back to `from`.
    pub(super) fn move_back(
        &mut self,
        file: &Location,
        inode: Inode,
        from: &Location,
        is_exchange: bool,
    ) -> Result<()> {
        let (number, changes_paths) =
            (inode.metadata.ino(), inode.metadata.is_dir() || is_exchange);
        drop(inode);
        self.visit(from)?;
        // After this rename, the newer records could mistake another file or state for theirs, or
        // fail to find a file whose restored contents are not on disk.
        if changes_paths
            || self.renamed.contains(&number)
            || self.files.unsynced.contains(file)
            || !self.files.root.has_original_inodes
        {
            self.end_batch()?;
        }
        self.renamed.insert(number);
        if changes_paths {
            self.visited
                .retain(|it| !it.path().starts_with(from.path()));
        }
        self.files.unsynced.insert(from.sibling(""));
        let (path, target) = (self.files.root.resolve(file), self.files.root.resolve(from));
        let moved = match fs::symlink_metadata(&target) {
            Ok(_) if is_exchange => {
                renameat_with(CWD, &path, CWD, &target, RenameFlags::EXCHANGE).map_err(Into::into)
            }
            // The backup is a second link, and the file was not replaced.
            Ok(occupant) if occupant.ino() == number => fs::remove_file(&path),
            Ok(_) => self
                .move_aside(from)
                .and_then(|()| fs::rename(&path, &target)),
            Err(_) => fs::rename(&path, &target),
        };
        moved.context(self.action(from))
    }

    /// Gives the entry of another process the name of a conflict copy.
    fn move_aside(&mut self, file: &Location) -> io::Result<()> {
        let (root, copy) = (&self.files.root, conflict_name(file));
        fs::rename(root.resolve(file), root.resolve(&copy))?;
        self.files.warn_conflict(self.host, file, &copy);
        Ok(())
    }
}

impl Files {
    /// Copies a file that has data of other processes, before the program destroys it.
    pub(crate) fn protect_foreign_data(
        &mut self,
        host: &mut dyn Host,
        file: &Location,
        id: FileId,
    ) -> Result<()> {
        if self.foreign.contains_key(&id)
            && let Ok(Some(inode)) = Inode::at(&self.root.resolve(file))
            && inode.id() == id
            && inode.open(OFlags::RDONLY).is_ok()
        {
            self.preserve(host, file, &inode)?;
        }
        Ok(())
    }

    /// Copies a file if the program is about to overwrite data of other processes in `range`.
    pub(crate) fn protect_foreign_range(
        &mut self,
        host: &mut dyn Host,
        target: &Target<'_>,
        range: Range<u64>,
    ) -> Result<()> {
        let Some((file, start)) = self.foreign.get(&target.id).cloned() else {
            return Ok(());
        };
        let range = range.start.max(start)..range.end.min(target.metadata.len());
        // Processes that write separate parts of a file leave holes for each other.
        let has_data = range.clone().step_by(PAGE_BYTES as usize).any(|offset| {
            let zeros = &[0; PAGE_BYTES as usize][..PAGE_BYTES.min(range.end - offset) as usize];
            !fs::File::open(&target.link).is_ok_and(|it| backups::has_bytes(&it, offset, zeros))
        });
        if has_data {
            self.protect_foreign_data(host, &file, target.id)?;
        }
        Ok(())
    }

    /// Makes a durable conflict copy of a regular file.
    pub(crate) fn preserve(
        &mut self,
        host: &mut dyn Host,
        file: &Location,
        inode: &Inode,
    ) -> Result<()> {
        let name = conflict_name(file);
        let copied = create_private(&self.root.resolve(&name)).and_then(|mut copy| {
            io::copy(&mut inode.open(OFlags::RDONLY)?, &mut copy)
                .and_then(|_| copy.sync_all())
                .inspect_err(|_| drop(fs::remove_file(self.root.resolve(&name))))
        });
        copied.context(format_args!("preserve {}", self.root.describe(file)))?;
        self.foreign.remove(&inode.id());
        self.warn_conflict(host, file, &name);
        self.sync_directory_of(file)
    }

    fn warn_conflict(&self, host: &mut dyn Host, file: &Location, copy: &Location) {
        host.warn(format!(
            "another process wrote {} after the last checkpoint; that version is preserved as {}",
            self.root.describe(file),
            self.root.describe(copy)
        ));
    }
}

/// Returns an unused name for the data of another process at `file`.
pub(crate) fn conflict_name(file: &Location) -> Location {
    let name = file.path().file_name().unwrap_or_default().as_bytes();
    let stem = OsStr::from_bytes(&name[..name.len().min(STEM_BYTES_MAX)]).display();
    file.sibling(&format!("{stem}.conflict-{:08x}", random() as u32))
}
