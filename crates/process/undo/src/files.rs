//! The part that files have in a checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use plurix_sys::DeferredFree;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use crate::access::{open, readable_entries};
use crate::error::Context as _;
use crate::inventory::{Catalog, Marker, remove_mounted_directories};
use crate::log::change_set::ChangeSet;
use crate::log::journal::{self, EntryBefore};
use crate::log::record::Record;
use crate::mapped_files::Surveys;
use crate::{
    Error, FileId, GrantTable, InodeNumbers, Location, RangeSet, Recorder, Replay, Result, Root,
    SharedInventory, Stat, Survey, Unsynced, backup, former_paths, is_unlinked, procfs,
};

/// The blocks of a backup of at least this size are freed in the background.
const LARGE_BYTES: u64 = 1 << 20;
/// Time that an NFS client gets to remove the deleted files that the program has just closed.
const SILLY_DELETE_DELAY: Duration = Duration::from_millis(500);
/// Number of a directory's backups that are checked for that size.
const SIZED_BACKUPS_MAX: usize = 256;
/// A collection with more elements is not freed while the program is paused.
const QUICKLY_FREED_MAX: usize = 1000;

/// The part of a checkpoint that describes the program's changes to files.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Snapshot {
    /// The position of the first record that follows the checkpoint.
    pub log_position: u64,
    pub(crate) hidden: BTreeMap<u64, Location>,
    pub(crate) has_protected_mapping: bool,
    pub(crate) replays: Vec<(Location, Replay)>,
    pub(crate) anchors: Vec<Location>,
    pub(crate) retained_directories: BTreeSet<Location>,
    /// The current and the former paths of the job's directory.
    pub(crate) paths: BTreeSet<OsString>,
    pub(crate) catalog: Catalog,
    pub(crate) has_marker: bool,
}

/// The files of a running job. Only the thread that pauses the job uses this.
#[derive(Debug)]
pub struct Files {
    /// Records the job's operations.
    pub recorder: Arc<Recorder>,
    /// The files that the next checkpoint depends on.
    pub inventory: SharedInventory,
    /// The inode numbers that the program must see.
    pub numbers: InodeNumbers,
    /// Whether `mprotect` could make a mapping of a file writable.
    pub has_protected_mapping: bool,
    pub(crate) root: Root,
    /// The path of `root` that the host knows.
    pub(crate) root_path: Option<PathBuf>,
    /// The [former paths](former_paths) of `root`.
    pub(crate) former_paths: Vec<PathBuf>,
    /// The inodes of deleted files that are in use, and have a hidden name.
    hidden: BTreeMap<u64, Location>,
    /// The inodes that the program has mapped shared from a writable descriptor.
    mapped: BTreeSet<u64>,
    pub(crate) surveys: Surveys,
}

/// Frees `value`, which has `count` elements, without delaying the caller much.
pub(crate) fn discard(value: impl Send + 'static, count: usize) {
    if count > QUICKLY_FREED_MAX {
        // After a failure, this thread frees the value.
        let _ = std::thread::Builder::new().spawn(move || drop(value));
    }
}

impl Files {
    pub(crate) fn new(recorder: Recorder) -> Self {
        let root = recorder.root.clone();
        Self {
            inventory: SharedInventory::new(root.clone(), recorder.host.is_resumable()),
            recorder: Arc::new(recorder),
            numbers: InodeNumbers::default(),
            has_protected_mapping: false,
            root_path: root.path(),
            root,
            former_paths: Vec::new(),
            hidden: BTreeMap::new(),
            mapped: BTreeSet::new(),
            surveys: Surveys::default(),
        }
    }

    /// Returns the directory in which the job was started.
    #[must_use]
    pub fn root(&self) -> &Root {
        &self.root
    }

    /// Returns a remaining name of a file that was opened under a name which has been deleted.
    pub fn other_name(&self, inode: u64) -> Option<Location> {
        self.recorder.other_name(inode)
    }

    /// Returns whether a file has a name other than those of backups.
    pub fn has_name(&self, metadata: &fs::Metadata) -> bool {
        metadata.nlink() > self.recorder.backups.links(metadata.dev(), metadata.ino())
    }

    /// Returns whether the program has recently deleted a name of this file.
    pub fn has_backup(&self, device: u64, inode: u64) -> bool {
        self.recorder.backups.links(device, inode) > 0
    }

    /// Returns whether the program has mapped `inode` shared from a writable descriptor.
    pub fn is_mapped_for_writing(&self, inode: u64) -> bool {
        self.mapped.contains(&inode)
    }

    /// Notes that the program has mapped `inode` shared from a writable descriptor.
    pub fn on_mapped_for_writing(&mut self, inode: u64) {
        self.mapped.insert(inode);
    }

    /// Notes a mapping of file `id` that `mprotect` can make writable.
    pub fn on_protected_mapping(&mut self, id: FileId) {
        self.has_protected_mapping = true;
        // A checkpoint stores an unnamed file, and does not observe `mprotect`.
        if let Some((_, written)) = self.recorder.state().unnamed.get_mut(&id) {
            written.insert(0..u64::MAX);
        }
    }

    /// Notes `all` inodes and paths that the paused program has open or mapped.
    pub fn note_used(&mut self, all: &[(u64, PathBuf)]) {
        let hidden = all
            .iter()
            .filter(|(_, it)| is_unlinked(it) && procfs::strip_deleted(it).is_none());
        self.hidden = hidden
            .map(|(inode, it)| (*inode, self.root.locate(it)))
            .collect();
        let links = &mut self.recorder.state().links;
        let used = all
            .iter()
            .filter_map(|it| links.remove_entry(&it.0))
            .collect();
        let count = links.len();
        discard(std::mem::replace(links, used), count);
    }

    /// Returns the index under which the contents of an unnamed file are stored.
    pub fn unnamed_index(&mut self, id: FileId) -> usize {
        let unnamed = &mut self.recorder.state().unnamed;
        let used: BTreeSet<_> = unnamed.values().map(|it| it.0).collect();
        let free = (0..used.len()).find(|it| !used.contains(it));
        let new = (free.unwrap_or(used.len()), (0..u64::MAX).into());
        unnamed.entry(id).or_insert(new).0
    }

    /// Returns the `open` unnamed files with the bytes that have changed since the last call, and
    /// forgets all others.
    pub fn take_unnamed(
        &mut self,
        open: Vec<(usize, File)>,
        is_mapped: impl Fn(usize) -> bool,
    ) -> Vec<(usize, File, RangeSet)> {
        let unnamed = &mut self.recorder.state().unnamed;
        unnamed.retain(|_, (index, _)| open.iter().any(|it| it.0 == *index));
        let mut written = BTreeMap::new();
        for (index, bytes) in unnamed.values_mut() {
            // Stores to a mapping are not observed, so assume that they change everything.
            let next = if is_mapped(*index) { 0..u64::MAX } else { 0..0 };
            written.insert(*index, std::mem::replace(bytes, next.into()));
        }
        let with_changes =
            |(index, file)| (index, file, written.remove(&index).unwrap_or_default());
        open.into_iter().map(with_changes).collect()
    }

    /// Starts a new epoch while the program is paused. It has the `mapped` files mapped for
    /// writing.
    pub fn checkpoint<'a>(
        &mut self,
        mapped: impl Iterator<Item = &'a Location>,
        survey: Option<Survey>,
    ) -> Result<(Snapshot, Unsynced)> {
        let (log_position, unsynced, changes) = self.recorder.end_epoch()?;
        let unchanged = self.end_survey(survey);
        let catalog = self.inventory.lock().capture(&*self.recorder.host);
        let state = self.recorder.state();
        let snapshot = Snapshot {
            log_position,
            hidden: self.hidden.clone(),
            has_protected_mapping: self.has_protected_mapping,
            replays: state.replays.values().cloned().collect(),
            anchors: state.anchors.values().cloned().collect(),
            retained_directories: state.retained_directories.clone(),
            paths: self
                .former_paths
                .iter()
                .cloned()
                .chain(self.root.path())
                .map(Into::into)
                .collect(),
            catalog,
            has_marker: self.recorder.marker.exists(),
        };
        drop(state);
        let saved = self
            .save_mapped(mapped, &changes, &unchanged)
            .and_then(|()| self.retain_write_ahead_logs(&snapshot.catalog))
            .and_then(|()| self.publish_root());
        // The program must not continue with mappings that no claim covers.
        saved.map_err(|error| Error::WritesLost(error.to_string()))?;
        let count = changes.iter().len();
        discard(changes, count);
        Ok((snapshot, unsynced))
    }

    /// Saves the `files` that the program can change through a mapping at the start of an epoch.
    pub(crate) fn save_mapped<'a>(
        &self,
        files: impl Iterator<Item = &'a Location>,
        previous: &ChangeSet,
        unchanged: &BTreeMap<FileId, RangeSet>,
    ) -> Result<()> {
        let (files, nothing) = (BTreeSet::from_iter(files), RangeSet::default());
        for location in &files {
            // Another process can delete a mapped file.
            let Ok(file) = open(&self.root.resolve(location), OFlags::PATH) else {
                continue;
            };
            let id = Stat::identify(&file).context("inspect a mapped file")?.id;
            let claim = previous.get(id).and_then(|it| it.claim.as_ref());
            let unchanged = unchanged.get(&id).unwrap_or(&nothing);
            self.recorder
                .keep_mapped(&file, claim.map(|it| (&it.contents, unchanged)))?;
        }
        if files.is_empty() {
            Ok(())
        } else {
            self.recorder.journal.admit()
        }
    }

    /// Reports the new path of the job's directory to the host if the directory has moved.
    pub(crate) fn publish_root(&mut self) -> Result<()> {
        let is_new = |it: &PathBuf| Some(it) != self.root_path.as_ref();
        match self.root.path().filter(is_new) {
            Some(path) => self
                .recorder
                .host
                .set_directory(self.root_path.insert(path)),
            None => Ok(()),
        }
    }

    /// Writes the last appended bytes of a program that has ended. Returns the files to sync.
    pub fn finish(&mut self) -> Result<Unsynced> {
        let replays = std::mem::take(&mut self.recorder.state().replays);
        for (location, mut replay) in replays.into_values() {
            let mut rest = Vec::new();
            if replay.finish(&mut rest).is_err() || replay.take_difference() {
                self.recorder.warn_of_different_appends(&location);
            }
            if !rest.is_empty() {
                let file = File::options()
                    .append(true)
                    .open(self.root.resolve(&location));
                let written = file.and_then(|mut it| it.write_all(&rest));
                written.context(format_args!("append to {}", self.root.describe(&location)))?;
            }
        }
        self.former_paths
            .iter()
            .for_each(|it| former_paths::remove_link(it));
        let inventory_changes = std::mem::take(&mut self.recorder.state().inventory_changes);
        self.inventory
            .lock()
            .report_remaining(&*self.recorder.host, inventory_changes);
        self.publish_root()?;
        self.recorder.finish()
    }

    /// Deletes backups durably. Failures are ignored, because they only waste space.
    pub fn delete_backups(paths: Vec<PathBuf>) {
        let mut parents = Unsynced::default();
        for path in &paths {
            backup::delete(path);
            parents.add(&path.with_file_name(""));
        }
        let _ = parents.sync();
    }

    /// Deletes all hidden files of a job that has ended, without waiting for the blocks of large
    /// ones. `entry_before` reads its log, like [`Host::entry_before`](crate::Host::entry_before).
    pub fn clean_up(root: &Root, entry_before: &mut EntryBefore<'_>) -> Result<()> {
        let mut paths = Vec::new();
        journal::read(entry_before, |_, record| {
            if let Record::BackupDirectory(location) = record {
                paths.push(root.resolve(&location));
            }
        })?;
        Self::remove_hidden(root, paths);
        Ok(())
    }

    /// Like [`clean_up`](Self::clean_up), for the execution that has finished the job.
    pub fn clean_up_own(&self) {
        Self::remove_hidden(&self.root, self.recorder.take_backups(u64::MAX));
    }

    fn remove_hidden(root: &Root, mut backups: Vec<PathBuf>) {
        let top = root.resolve(&Location::default());
        if !crate::nfs::is_local(&top) {
            // An earlier execution could not delete a backup directory while it had an open file.
            let prefix = root.history.hidden_name("");
            let paths = readable_entries(top).map(|it| it.path());
            backups.extend(
                paths.filter(|it| crate::location::has_name_prefix(it, &prefix) && it.is_dir()),
            );
        }
        Marker::remove(root);
        GrantTable::remove(root);
        let entries = backups
            .iter()
            .flat_map(fs::read_dir)
            .flat_map(|it| it.flatten().take(SIZED_BACKUPS_MAX));
        let large = entries.filter(|it| {
            it.metadata()
                .is_ok_and(|it| it.blocks() * 512 >= LARGE_BYTES)
        });
        let _deferred = DeferredFree::new(large.map(|it| it.path()));
        Self::delete_backups(backups.clone());
        backups.retain(|it| it.exists());
        if !backups.is_empty() {
            std::thread::sleep(SILLY_DELETE_DELAY);
            Self::delete_backups(backups);
        }
        remove_mounted_directories(root);
    }
}
