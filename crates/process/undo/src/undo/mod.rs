//! Undoes the records that follow a checkpoint, from the newest to the oldest.
//!
//! A record's change may not have happened, may have been lost with a page cache, or may have been
//! undone by an interrupted rollback, so each record first checks its file. Records are removed in
//! batches, after their files are synced. A batch ends wherever repeating it could do harm.

mod contents;
mod names;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::time::SystemTime;

use crate::access::Inode;
use crate::durability::Window;
use crate::error::{Context as _, Error, Result};
use crate::record::decode;
use crate::rollback::Remaining;
use crate::{Change, FileId, Files, Host, Location, Record, Snapshot, backups, nfs, procfs, sys};
pub(crate) use names::conflict_name;

/// What the records say about one inode number.
#[derive(Debug, Default)]
struct History {
    /// The position of the oldest record.
    first_position: u64,
    /// The creation times of the files that have had the number.
    created: BTreeSet<Option<SystemTime>>,
    /// The largest size that the records explain.
    size_max: u64,
    is_shared: bool,
    handles: BTreeSet<u32>,
    /// The position of the oldest record that has the exact size.
    first_size: u64,
    /// The inode numbers of the file's spares.
    spares: Vec<u64>,
}

/// The state of a rollback.
struct Undo<'a> {
    files: &'a mut Files,
    host: &'a mut dyn Host,
    histories: BTreeMap<u64, History>,
    /// The last window, if a power failure may have lost its records.
    lost: Option<Window>,
    /// The metadata of each file before the rollback.
    found: BTreeMap<FileId, fs::Metadata>,
    /// Files whose unrecorded changes the rollback may discard.
    claimed: BTreeSet<FileId>,
    /// The inodes that the program deleted without a backup after the current record.
    deleted: BTreeSet<u64>,
    /// The inodes that an exchange has displaced. They may have no records of their own.
    partners: BTreeSet<u64>,
    /// The new entry that the previously undone record has identified.
    identified: Option<Location>,
    visited: BTreeSet<Location>,
    /// The positions of the records that are undone, and the inodes whose names they have changed.
    batch: Vec<u64>,
    renamed: BTreeSet<u64>,
    remaining: Remaining,
}

impl Files {
    /// Undoes the records that follow `snapshot`. Returns the appends that must stay in place.
    pub(super) fn undo_all(
        &mut self,
        host: &mut dyn Host,
        snapshot: &Snapshot,
    ) -> Result<Remaining> {
        self.log_position = snapshot.log_position;
        self.has_protected_mapping = snapshot.has_protected_mapping;
        let hidden = snapshot.hidden.keys();
        let mut undo = Undo {
            files: self,
            host,
            histories: hidden.map(|it| (*it, History::default())).collect(),
            lost: None,
            found: BTreeMap::new(),
            claimed: BTreeSet::new(),
            deleted: BTreeSet::new(),
            partners: BTreeSet::new(),
            identified: None,
            visited: BTreeSet::new(),
            batch: Vec::new(),
            renamed: BTreeSet::new(),
            remaining: Remaining::new(),
        };
        // A power failure must not change the records after some of them have been undone.
        undo.host.sync_log()?;
        let mut last = undo.survey(snapshot.log_position)?;
        let mut end = u64::MAX;
        while let Some((position, bytes)) = undo.host.last_record(snapshot.log_position..end)? {
            let record = decode(&bytes)?;
            use Change::{Quarantined, Relocated, Staged, Window, WritesLost};
            if !matches!(
                record.change,
                Window(_) | Relocated(_) | Staged(_) | WritesLost | Quarantined(..)
            ) {
                let is_undone = undo.undo(position, &record)?;
                if let Change::Renamed { .. } = record.change {
                    // A rename that has not happened could also apply to an older state.
                    undo.renamed.extend(record.inode);
                }
                match record.change {
                    // The older records need this one in order to recognize their file.
                    Change::Spare { .. } => last.push(position),
                    _ => undo.batch.extend(is_undone.then_some(position)),
                }
                let changed = [record.file.sibling(""), record.file];
                undo.files.unsynced.extend(changed);
            }
            end = position;
        }
        snapshot.hidden.values().try_for_each(|it| undo.visit(it))?;
        undo.batch.extend(last);
        undo.end_batch()?;
        undo.files.first_position = undo.files.log_position;
        Ok(undo.remaining)
    }
}

impl Undo<'_> {
    /// Reads the records from position `start` on. Returns the positions of the windows.
    fn survey(&mut self, start: u64) -> Result<Vec<u64>> {
        let (mut end, mut windows, mut chunks) = (u64::MAX, Vec::new(), Vec::new());
        while let Some((position, bytes)) = self.host.last_record(start..end)? {
            self.files.log_position = self.files.log_position.max(position + 1);
            let record = decode(&bytes)?;
            self.files.space.is_cautious |= matches!(record.change, Change::WritesLost);
            let size = match record.change {
                Change::Forfeited => {
                    let text = "cannot roll back the program's files, because their disk had no \
                                space for the old contents; start over with a new --dir";
                    return Err(Error::Incompatible(text.to_owned()));
                }
                Change::Window(ref window) => {
                    if windows.is_empty() && Some(window.generation) != self.host.log_generation() {
                        self.lost = Some(window.clone());
                    }
                    windows.push(position);
                    0
                }
                Change::Quarantined(offset, ref bytes) => {
                    chunks.push((position, offset, bytes.clone()));
                    0
                }
                Change::Modified { size, .. } | Change::Extended { to: size, .. } => size,
                Change::Created { size, is_link, .. } if !is_link => size,
                Change::Appended { offset, length, .. } => offset + length,
                _ => 0,
            };
            if let Some(inode) = record.inode {
                let history = self.histories.entry(inode).or_default();
                history.first_position = position;
                history.created.insert(record.created);
                history.size_max = history.size_max.max(size);
                history.is_shared |= record.is_shared;
                history.handles.extend(record.handle);
                match record.change {
                    Change::Modified { .. } | Change::Created { is_link: false, .. } => {
                        history.first_size = position;
                    }
                    Change::Spare { spare, .. } => history.spares.push(spare.inode),
                    Change::Renamed { partner, .. } => self.partners.extend(partner),
                    _ => {}
                }
            }
            end = position;
        }
        self.files.quarantine.load_chunks(chunks)?;
        Ok(windows)
    }

    /// Makes the undone changes durable, and then the removal of their records.
    fn end_batch(&mut self) -> Result<()> {
        self.renamed.clear();
        if self.batch.is_empty() {
            return Ok(());
        }
        self.files.take_unsynced(self.host).sync()?;
        self.batch
            .drain(..)
            .try_for_each(|it| self.host.remove_record(it))?;
        self.host.sync_log()
    }

    /// Prepares `file` and the directories above it for their first use.
    fn visit(&mut self, file: &Location) -> Result<()> {
        if !self.visited.insert(file.clone()) {
            return Ok(());
        }
        let directory = file.ancestors().nth(1);
        directory.iter().try_for_each(|it| self.visit(it))?;
        let path = self.files.root.resolve(file);
        nfs::revalidate(&path);
        if let Ok(Some(it)) = Inode::at(&path)
            && it.metadata.is_dir()
            && nfs::is_remote(&it.handle)
        {
            nfs::delete_silly_renamed(&path, |it| self.histories.contains_key(&it));
        }
        directory.map_or(Ok(()), |it| self.check_directory(&it))
    }

    /// Fails if another user has replaced a directory with a symbolic link. Locations have none,
    /// but the user or an administrator may have moved a directory.
    fn check_directory(&self, directory: &Location) -> Result<()> {
        let metadata = |it: &Location| fs::symlink_metadata(self.files.root.resolve(it)).ok();
        let user = rustix::process::geteuid().as_raw();
        if metadata(directory).is_some_and(|it| it.is_symlink() && it.uid() != user)
            && metadata(&directory.sibling("")).is_some_and(|it| it.mode() & 0o022 != 0)
        {
            return Err(Error::Incompatible(format!(
                "cannot roll back the files in {}, which is now a symbolic link of another user; \
                 put the directory back",
                self.files.root.describe(directory)
            )));
        }
        Ok(())
    }

    fn action(&self, file: &Location) -> String {
        format!("roll back {}", self.files.root.describe(file))
    }

    /// Undoes one record. Returns `false` if another process prevents that. The record must then
    /// stay in the log, so that the next rollback finds the same obstacle.
    fn undo(&mut self, position: u64, record: &Record) -> Result<bool> {
        let (file, path) = (&record.file, self.files.root.resolve(&record.file));
        let is_creation = matches!(record.change, Change::Created { .. });
        let is_identified = self.identified.as_ref() == Some(file);
        self.identified = is_creation.then(|| file.clone());
        let is_deleted = record.inode.is_some_and(|it| match is_creation {
            true => self.deleted.remove(&it),
            false => self.deleted.contains(&it),
        });
        self.visit(file)?;
        self.host.check_lease()?;
        match (&record.change, Inode::at(&path).context(self.action(file))?) {
            (Change::Deleted, _) => self.deleted.extend(record.inode),
            (Change::Creating { .. }, _) if is_identified => {}
            (Change::Announced(times), _) if times.is_empty() => {
                return Err(Error::Incompatible(format!(
                    "cannot {}, because the job's file in /dev/shm was deleted; run the job with \
                     --dir",
                    self.action(file)
                )));
            }
            (Change::Announced(times), _) => {
                if !self.files.root.has_original_inodes {
                    self.host.warn(format!(
                        "the job's directory was copied, so the last files that the program \
                         created at {} cannot be identified, and are not rolled back",
                        self.files.root.describe(file)
                    ));
                }
                self.remove_announced(file, times)?;
                self.batch.push(position);
                self.end_batch()?;
            }
            (Change::Spare { .. }, Some(_)) => {}
            (Change::Copying, inode) => {
                drop(inode);
                self.end_batch()?;
                backups::delete(&path);
            }
            (_, None) => self.on_absent(position, record)?,
            (_, Some(it)) if !self.is_subject(record, &it, is_deleted) => {
                self.on_replaced(record, it, is_deleted)?;
            }
            (_, Some(it)) => {
                let (id, is_undone) = (it.id(), self.undo_change(position, record, it)?);
                self.files.shared.extend((!is_undone).then_some((id, 0)));
                return Ok(is_undone);
            }
        }
        Ok(true)
    }

    /// Returns whether `inode` is the file that `record` describes.
    fn is_subject(&self, record: &Record, inode: &Inode, is_deleted: bool) -> bool {
        let (id, now) = (inode.id(), &inode.metadata);
        let is_alike = match record.change {
            Change::Created { kind, size, .. } => {
                now.mode() & libc::S_IFMT == kind && (!now.is_symlink() || now.len() == size)
            }
            Change::Creating { .. } | Change::Renamed { .. } | Change::Lost { .. } => true,
            Change::Mode(mode) => (now.mode() ^ mode) & libc::S_IFMT == 0,
            _ => now.is_file(),
        };
        // A file server does not lose a deletion, so a file with that number is a new one.
        let is_reused = is_deleted && id.created.is_none() && !id.is_on_block_device();
        let history = record.inode.and_then(|it| self.histories.get(&it));
        let is_same = record.inode.is_none_or(|it| id.matches(it, record.created))
            || history.is_some_and(|it| it.spares.contains(&id.inode))
            || self.files.root.copies.contains(&record.file);
        is_alike && !is_reused && (is_same || !self.files.root.has_original_inodes)
    }

    fn undo_change(&mut self, position: u64, record: &Record, inode: Inode) -> Result<bool> {
        // A handle can also change with the mount options, so the record is undone regardless.
        if !self.found.contains_key(&inode.id())
            && inode.metadata.is_file()
            && self.files.root.has_original_inodes
            && !self.files.root.copies.contains(&record.file)
            && record.inode == Some(inode.id().inode)
            && let handles = &self.histories[&inode.id().inode].handles
            && !handles.is_empty()
            && sys::handle_checksum(&inode.handle).is_some_and(|it| !handles.contains(&it))
        {
            self.files.preserve(self.host, &record.file, &inode)?;
            self.claimed.insert(inode.id());
        }
        let found = self.found.entry(inode.id());
        found.or_insert(inode.metadata.clone());
        match &record.change {
            Change::Creating { kind } => self.undo_unconfirmed(record, inode, *kind),
            Change::Created { size, is_link, .. } => self.remove(record, inode, *size, *is_link),
            Change::Renamed { from, partner } => self
                .move_back(&record.file, inode, from, partner.is_some())
                .map(|()| true),
            Change::Mode(mode) if *mode != inode.metadata.mode() => {
                let mode = PermissionsExt::from_mode(*mode);
                let restored = fs::set_permissions(procfs::path_of(&inode.handle), mode);
                restored.context(self.action(&record.file)).map(|()| true)
            }
            _ => self.undo_write(position, record, &inode),
        }
    }

    /// Returns whether the rollback may discard changes to a file that no record explains, which it
    /// may only after a power failure. Preserves a copy if another process may have made them.
    fn claim(&mut self, record: &Record, inode: &Inode) -> Result<bool> {
        let id = inode.id();
        let history = record.inode.and_then(|it| self.histories.get(&it));
        // A record of an earlier execution remains only because of another process.
        let is_private = |window: &&Window| {
            history.is_none_or(|it| !it.is_shared && it.first_position >= window.first_position)
        };
        let Some(window) = self.lost.as_ref().filter(is_private) else {
            return Ok(false);
        };
        let (time, size) = (self.found[&id].ctime(), self.found[&id].len());
        let is_older_state =
            time < window.times.start && history.is_some_and(|it| size <= it.size_max);
        if self.claimed.insert(id) && !window.times.contains(&time) && !is_older_state {
            self.files.preserve(self.host, &record.file, inode)?;
        }
        Ok(true)
    }
}
