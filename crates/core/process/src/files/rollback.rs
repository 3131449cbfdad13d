//! Undoes the changes to files that follow a checkpoint, from the newest to the oldest.
//!
//! Each record is removed once it is undone, and undoing it twice is harmless, so a rollback can
//! itself be interrupted. Where another process has written in the meantime, its data stays in
//! place if possible, and is otherwise preserved under another name.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{Change, FileId, Files, Location, Record, Root, Snapshot};
use crate::error::{Context as _, Error, Result};
use crate::tracer::Host;
use crate::{Image, Replay, sys};

/// Maximum number of bytes that other processes may have appended between a record and its write.
const SEARCH_BYTES: u64 = 1 << 20;

type Previous<'a> = dyn FnMut(u64) -> Result<Option<(u64, Vec<u8>)>> + 'a;

/// For each file, the appends that cannot be removed, newest first: the position of the record, the
/// location of the file, and the bytes.
type Remaining = BTreeMap<FileId, Vec<(u64, Location, Vec<u8>)>>;

fn decode(bytes: &[u8]) -> Result<Record> {
    postcard::from_bytes(bytes)
        .map_err(io::Error::other)
        .context("decode an undo record")
}

impl Files {
    /// Returns the files to their state at the checkpoint of `image`, or at the start of the job.
    ///
    /// # Errors
    /// [`Error::Incompatible`], without any change, if this host does not see the files.
    pub fn roll_back(root: Root, host: &mut dyn Host, image: Option<&Image>) -> Result<Self> {
        let empty = Snapshot::default();
        let snapshot = image.map_or(&empty, Image::files);
        let mut files = Self::new(root);
        files.check_reachable(host, snapshot, image)?;
        let (mut end, mut remaining) = (u64::MAX, Remaining::new());
        while let Some((position, bytes)) = host.last_record(snapshot.log_position..end)? {
            files.log_position = files.log_position.max(position + 1);
            host.check_lease()?;
            let record = decode(&bytes)?;
            if files.undo(host, (position, &record), &mut remaining)? {
                host.remove_record(position)?;
            }
            files.unsynced.insert(record.file.sibling(""));
            files
                .unsynced
                .extend(Some(record.file).filter(|it| !it.is_backup()));
            end = position;
        }
        files.log_position = files.log_position.max(snapshot.log_position);
        files.take_unsynced().sync()?;
        files.publish_root(host)?;
        files.adopt(snapshot, remaining);
        if image.is_some_and(Image::has_locks) {
            let text = "the program's file locks were released by the failure, so other processes \
                        may have held them since";
            host.warn(text.to_owned());
        }
        for file in image.into_iter().flat_map(Image::input_files) {
            if file.is_modified(&files.root) {
                let name = files.root.describe(&file.location);
                host.warn(format!(
                    "{name}, which the program is reading, was modified after the checkpoint"
                ));
            }
        }
        files.find_backups(&mut |end| host.last_record(0..end), snapshot.log_position)?;
        files.check_witnesses(host, snapshot);
        let mapped = image.into_iter().flat_map(Image::writable_files);
        let present: Vec<_> = mapped
            .filter(|it| files.root.resolve(it).exists())
            .collect();
        files.save_mapped(host, present.into_iter())?;
        Ok(files)
    }

    /// Takes over what earlier rollbacks and this one had to leave in place.
    fn adopt(&mut self, snapshot: &Snapshot, remaining: Remaining) {
        let id = |it: &Location| Some(FileId::of(&fs::metadata(self.root.resolve(it)).ok()?));
        let replays = snapshot
            .replays
            .iter()
            .filter_map(|it| Some((id(&it.0)?, it.clone())));
        self.replays.extend(replays);
        self.foreign.extend(
            snapshot
                .foreign
                .iter()
                .filter_map(|it| Some((id(it)?, it.clone()))),
        );
        self.retained_directories
            .extend(snapshot.retained_directories.iter().cloned());
        for (id, appends) in remaining {
            for (_, location, bytes) in appends.into_iter().rev() {
                let (_, replay) = self
                    .replays
                    .entry(id)
                    .or_insert((location, Replay::default()));
                replay.expect(&bytes);
            }
        }
    }

    /// Checks that this host sees the job's files. A rollback skips files that are missing, and
    /// could not be repeated on the right host.
    fn check_reachable(
        &self,
        host: &mut dyn Host,
        snapshot: &Snapshot,
        image: Option<&Image>,
    ) -> Result<()> {
        let open = image.into_iter().flat_map(Image::open_files);
        let mut missing: Vec<_> = open.filter(|it| !self.root.resolve(it).exists()).collect();
        let mut uses_root = snapshot
            .witnesses
            .values()
            .any(|it| it.path().is_relative());
        let mut end = u64::MAX;
        while (self.root.is_unrelated || !missing.is_empty())
            && let Some((position, bytes)) = host.last_record(snapshot.log_position..end)?
        {
            let record = decode(&bytes)?;
            if let Change::Renamed { from, .. } = &record.change {
                missing.retain(|it| !it.path().starts_with(from.path()));
            }
            uses_root |= record.file.path().is_relative();
            end = position;
        }
        if uses_root && self.root.is_unrelated {
            return Err(Error::Incompatible(
                "this host does not see the directory in which the job has written files; if it \
                 was moved, resume the job from its new location, and otherwise put it on a file \
                 system that all hosts share"
                    .to_owned(),
            ));
        }
        missing.first().map_or(Ok(()), |it| {
            Err(self.root.unavailable(it, "it does not exist"))
        })
    }

    /// Deletes all backups of a job that has ended. `previous` returns the last undo record before
    /// a position.
    pub fn clean_up(root: Root, previous: &mut Previous<'_>) -> Result<()> {
        let mut files = Self::new(root);
        files.find_backups(previous, u64::MAX)?;
        Self::delete_backups(files.take_backups(u64::MAX));
        Ok(())
    }

    /// Lists the backups that the records before position `end` refer to.
    fn find_backups(&mut self, previous: &mut Previous<'_>, mut end: u64) -> Result<()> {
        let mut records = Vec::new();
        while let Some((position, bytes)) = previous(end)? {
            let record = decode(&bytes)?;
            if let Change::Renamed { .. } | Change::Copied { .. } = record.change {
                records.push((position, record));
            }
            end = position;
        }
        for (position, record) in records.into_iter().rev() {
            if let Change::Renamed { from, .. } = &record.change {
                self.backups
                    .iter_mut()
                    .for_each(|it| it.location.on_rename(from, &record.file));
            }
            self.on_record(position, &record, None);
        }
        Ok(())
    }

    /// Warns if output from before the checkpoint is missing, for example on a host's own disk.
    fn check_witnesses(&mut self, host: &mut dyn Host, snapshot: &Snapshot) {
        for (directory, file) in &snapshot.witnesses {
            if fs::symlink_metadata(self.root.resolve(file)).is_ok() {
                self.witnesses.insert(directory.clone(), file.clone());
            } else {
                host.warn(format!(
                    "{} was written before the checkpoint, but is missing now; unless it was moved \
                     on purpose, its directory is not shared between the hosts",
                    self.root.describe(file)
                ));
            }
        }
    }

    /// Undoes one record. Returns `false` if another process prevents that. The record must then
    /// stay in the log, so that the next rollback finds the same obstacle.
    fn undo(
        &mut self,
        host: &mut dyn Host,
        (position, record): (u64, &Record),
        remaining: &mut Remaining,
    ) -> Result<bool> {
        let (path, file) = (self.root.resolve(&record.file), &record.file);
        let action = format!("roll back {}", self.root.describe(file));
        let metadata = match fs::symlink_metadata(&path) {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                if let Change::Lost = record.change {
                    host.warn(format!(
                        "cannot {action}: it was deleted when its disk had no space for a backup"
                    ));
                }
                return Ok(true);
            }
            metadata => metadata.context(&action)?,
        };
        let id = FileId::of(&metadata);
        let is_other = record.inode.is_some_and(|it| it != id.inode)
            || record
                .created
                .zip(id.created)
                .is_some_and(|(then, now)| then != now);
        if is_other && self.root.has_original_inodes {
            return Ok(true);
        }
        let own = remaining
            .get(&id)
            .into_iter()
            .flatten()
            .map(|it| it.2.len() as u64)
            .sum::<u64>();
        let (size, open) = (metadata.len(), || File::options().write(true).open(&path));
        let undone = match &record.change {
            Change::Created if metadata.is_dir() => {
                if fs::remove_dir(&path).is_err() {
                    self.retained_directories.insert(file.clone());
                    return Ok(false);
                }
                Ok(())
            }
            Change::Created if metadata.is_file() && shrink(&path, 0, 0).context(&action)? => {
                fs::remove_file(&path)
            }
            Change::Linked if !metadata.is_dir() => fs::remove_file(&path),
            Change::Renamed {
                from,
                is_exchange: true,
            } => renameat_with(
                CWD,
                &path,
                CWD,
                self.root.resolve(from),
                RenameFlags::EXCHANGE,
            )
            .map_err(Into::into),
            Change::Renamed { from, .. } => self.move_back(host, &path, &metadata, from),
            Change::Mode(mode) => fs::set_permissions(&path, PermissionsExt::from_mode(*mode)),
            _ if !metadata.is_file() => Ok(()),
            // Only the owner may set the time, which is merely informative.
            Change::Modified { size: old, time } if size == *old => {
                open().map(|it| drop(it.set_modified(*time)))
            }
            Change::Extended { from, to } if size > *from && size <= *to => {
                open().and_then(|it| it.set_len(*from))
            }
            Change::Appended {
                offset,
                length,
                head,
                crc,
            } => {
                let found = find(&path, *offset, *length as usize, head, *crc).context(&action)?;
                match found {
                    Some((at, bytes)) if !shrink(&path, at + length, at).context(&action)? => {
                        remaining
                            .entry(id)
                            .or_default()
                            .push((position, file.clone(), bytes));
                        return Ok(false);
                    }
                    _ => Ok(()),
                }
            }
            Change::Truncated { from, to } if size > *to && (size != *from || own > 0) => {
                if size > to + own {
                    self.foreign.insert(id, file.clone());
                    self.protect_foreign_data(host, file, id)?;
                }
                // The appended bytes are removed after all.
                let mut appends = remaining.remove(&id).into_iter().flatten();
                appends.try_for_each(|(position, ..)| host.remove_record(position))?;
                open().and_then(|it| it.set_len(*to))
            }
            Change::Overwritten { offset, bytes } => {
                open().and_then(|it| it.write_all_at(bytes, *offset))
            }
            Change::Copied { offset, backup } => {
                restore_copy(&self.root.resolve(backup), open, *offset)
            }
            Change::Created | Change::Modified { .. } => {
                if !matches!(record.change, Change::Modified { size: old, .. } if size == old + own)
                    && size != own
                {
                    self.foreign.insert(id, file.clone());
                }
                return Ok(false);
            }
            Change::Extended { .. } | Change::Truncated { .. } | Change::Linked | Change::Lost => {
                Ok(())
            }
        };
        undone.context(&action).map(|()| true)
    }

    /// Renames the file at `path` back to `from`.
    fn move_back(
        &mut self,
        host: &mut dyn Host,
        path: &Path,
        metadata: &Metadata,
        from: &Location,
    ) -> io::Result<()> {
        let target = self.root.resolve(from);
        if let Ok(occupant) = fs::symlink_metadata(&target) {
            if occupant.ino() == metadata.ino() {
                // The backup is a second link, and the file was not replaced.
                return fs::remove_file(path);
            }
            fs::rename(&target, self.root.resolve(&self.conflict_name(host, from)))?;
        }
        fs::rename(path, target)
    }

    /// Copies a file that has data of other processes, before the program or a rollback destroys
    /// it.
    pub(super) fn protect_foreign_data(
        &mut self,
        host: &mut dyn Host,
        file: &Location,
        id: FileId,
    ) -> Result<()> {
        if self.foreign.remove(&id).is_some() {
            let copy = self.root.resolve(&self.conflict_name(host, file));
            let copied = fs::copy(self.root.resolve(file), copy);
            copied.context(format_args!("preserve {}", self.root.describe(file)))?;
        }
        Ok(())
    }

    /// Returns an unused name for the data of another process at `file`, and warns the user.
    fn conflict_name(&self, host: &mut dyn Host, file: &Location) -> Location {
        let name = file
            .path()
            .file_name()
            .unwrap_or_default()
            .to_string_lossy();
        let copy = file.sibling(&format!("{name}.conflict-{:08x}", super::random() as u32));
        host.warn(format!(
            "another process wrote {} after the last checkpoint; that version is preserved as {}",
            self.root.describe(file),
            self.root.describe(&copy)
        ));
        copy
    }
}

/// Searches a file for appended bytes, from `offset` on. Returns their position and contents.
fn find(
    path: &Path,
    offset: u64,
    length: usize,
    head: &[u8],
    crc: u32,
) -> io::Result<Option<(u64, Vec<u8>)>> {
    let file = File::open(path)?;
    let available = file.metadata()?.len().saturating_sub(offset);
    for slack in [0, SEARCH_BYTES] {
        let mut window = vec![0; available.min(length as u64 + slack) as usize];
        file.read_exact_at(&mut window, offset)?;
        let mut start = 0;
        while let Some(found) = memchr::memmem::find(&window[start..], head) {
            start += found;
            if let Some(bytes) = window
                .get(start..start + length)
                .filter(|it| crc32fast::hash(it) == crc)
            {
                return Ok(Some((offset + start as u64, bytes.to_vec())));
            }
            start += 1;
        }
    }
    Ok(None)
}

/// Cuts a file from `size` to `new_size` bytes. Returns `false` instead if it has another size, or
/// if another process may be about to append to it.
fn shrink(path: &Path, size: u64, new_size: u64) -> io::Result<bool> {
    let is_contended =
        |lease: io::Result<()>| lease.is_err_and(|it| it.kind() == ErrorKind::WouldBlock);
    let open = || File::options().write(true).open(path);
    // An exclusive lease delays other processes that open the file. It is refused if the file has
    // readers, which are harmless.
    let mut file = open()?;
    if is_contended(sys::lease(&file, true)) {
        drop(file);
        if is_contended(sys::lease(&File::open(path)?, false)) {
            return Ok(false);
        }
        file = open()?;
    }
    if file.metadata()?.len() != size {
        return Ok(false);
    }
    file.set_len(new_size).map(|()| true)
}

/// Writes the contents of `backup` to the file that `open` returns, and deletes the backup.
fn restore_copy(backup: &Path, open: impl Fn() -> io::Result<File>, offset: u64) -> io::Result<()> {
    let mut source = match File::open(backup) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        source => source?,
    };
    let mut file = open()?;
    file.seek(SeekFrom::Start(offset))?;
    io::copy(&mut source, &mut file)?;
    file.sync_data()?;
    fs::remove_file(backup)
}
