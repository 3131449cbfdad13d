//! Captures the state of a job's files at a checkpoint.
//!
//! `Files` is the live state, and `Snapshot` the part that a checkpoint stores. An *epoch* is the
//! time between two checkpoints. The *recorder* logs how to undo the job's changes in it, and
//! keeps old contents and deleted files as hidden *backups*. The *inventory* lists the files that a
//! checkpoint depends on, and its `Catalog` is the stored form of that list. A *scratch* file is
//! local to one host. An *unnamed* file is open, but has no directory entry.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use crate::access::open;
use crate::error::Context as _;
use crate::inventory::Catalog;
use crate::log::change_set::ChangeSet;
use crate::log::grant_table::Header;
use crate::mapped_files::Surveys;
use crate::recorder::UnnamedFile;
use crate::{
    Error, FileId, InodeNumbers, Location, RangeSet, Recorder, Replay, Result, Root,
    SharedInventory, Stat, Survey, Unsynced, former_paths, is_unlinked, procfs,
};

/// A collection with more elements is not freed while the program is paused.
const QUICKLY_FREED_MAX: usize = 1000;

/// The part of a checkpoint that describes the program's changes to files.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Snapshot {
    /// The position of the first record that follows the checkpoint.
    pub log_position: u64,
    /// The backup directories of earlier epochs, each with a position in its epoch. With this list,
    /// a rollback need not read the log before `log_position`.
    pub(crate) backups: Vec<(u64, Location)>,
    /// The inodes of deleted files that are in use, and have a hidden name.
    pub(crate) hidden: BTreeMap<u64, Location>,
    pub(crate) has_protected_mapping: bool,
    /// The shared logs whose repeated appends are dropped.
    pub(crate) replays: Vec<(Location, Replay)>,
    /// Names outside scratch space of files that also have a name inside it.
    pub(crate) anchors: Vec<Location>,
    /// The directories that a rollback could not delete, and that must appear to be absent.
    pub(crate) retained_directories: BTreeSet<Location>,
    /// The current and the former paths of the job's directory.
    pub(crate) paths: BTreeSet<OsString>,
    pub(crate) catalog: Catalog,
    /// Whether the hidden file exists that records how far the undo log has reached.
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
pub(crate) fn drop_without_delay(value: impl Send + 'static, count: usize) {
    if count > QUICKLY_FREED_MAX {
        // If spawning fails, the closure is dropped, which frees the value on this thread.
        let _ = std::thread::Builder::new().spawn(move || drop(value));
    }
}

/// Returns whether `path`, from `/proc`, belongs to a file whose deletion has only renamed it: NFS
/// to `.nfsXXXX`, or Plurix to a backup.
fn is_deleted_by_renaming(path: &Path) -> bool {
    // A path that ends in ` (deleted)` is really gone.
    is_unlinked(path) && procfs::strip_deleted(path).is_none()
}

impl Files {
    /// Returns the state of a job that has not used any file yet.
    pub(crate) fn new(recorder: Recorder) -> Self {
        let root = recorder.root.clone();
        Self {
            inventory: SharedInventory::new(root.clone(), &*recorder.host),
            recorder: Arc::new(recorder),
            numbers: InodeNumbers::default(),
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

    /// Returns whether `mprotect` could make a mapping of a file writable.
    pub fn has_protected_mapping(&self) -> bool {
        self.protected_mapping_flag().load(SeqCst) != 0
    }

    /// Records whether `mprotect` could make a mapping of a file writable. The program's threads
    /// see the change immediately.
    pub fn set_has_protected_mapping(&mut self, value: bool) {
        self.protected_mapping_flag().store(value.into(), SeqCst);
    }

    fn protected_mapping_flag(&self) -> &AtomicU64 {
        let table = self.recorder.grant_table();
        table.header(Header::HasProtectedMapping)
    }

    /// Notes a mapping of file `id` that `mprotect` can make writable.
    pub fn on_protected_mapping(&mut self, id: FileId) {
        self.set_has_protected_mapping(true);
        // Checkpoints store only the written ranges of an unnamed file. Stores after an `mprotect`
        // would go unnoticed, so count all of it as written.
        if let Some(file) = self.recorder.state().unnamed.get_mut(&id) {
            file.written.insert(0..u64::MAX);
        }
    }

    /// Notes which files the paused program has open or mapped. `used` has the inode and the
    /// `/proc` path of each. Those that the program has deleted but that still have a hidden name
    /// are listed in `hidden`, so that a restore can remove that name.
    pub fn note_used(&mut self, used: &[(u64, PathBuf)]) {
        self.hidden.clear();
        for (inode, path) in used {
            if is_deleted_by_renaming(path) {
                self.hidden.insert(*inode, self.root.locate(path));
            }
        }

        // The recorder remembers the latest hard link to each inode, in order to name an open file
        // whose original name is deleted. Retain that link only for the inodes in use.
        let inodes = used.iter().map(|(inode, _)| *inode);
        self.recorder.state().hard_links.retain_latest(inodes);
    }

    /// Returns the index under which checkpoints store the contents of the file `id`, which is open
    /// but has no name. A file that is seen for the first time gets the lowest free index, and
    /// counts as entirely written, so that the next checkpoint stores all of it.
    pub fn unnamed_index(&mut self, id: FileId) -> usize {
        let unnamed = &mut self.recorder.state().unnamed;
        if let Some(file) = unnamed.get(&id) {
            return file.index;
        }
        let used = BTreeSet::from_iter(unnamed.values().map(|file| file.index));
        let first_gap = (0..used.len()).find(|index| !used.contains(index));
        let index = first_gap.unwrap_or(used.len());
        let written = RangeSet::from(0..u64::MAX);
        unnamed.insert(id, UnnamedFile { index, written });
        index
    }

    /// Returns each unnamed file in `open` with the byte ranges written since the last call, which
    /// the checkpoint must store. Forgets the unnamed files that are not in `open`.
    ///
    /// `open` pairs each descriptor with the file's index from `unnamed_index`. `is_unobserved`
    /// reports by that index whether a file can change unnoticed, as through a mapping.
    pub fn take_unnamed(
        &mut self,
        open: Vec<(usize, File)>,
        is_unobserved: impl Fn(usize) -> bool,
    ) -> Vec<(usize, File, RangeSet)> {
        let unnamed = &mut self.recorder.state().unnamed;
        unnamed.retain(|_, record| open.iter().any(|(index, _)| *index == record.index));

        let mut written_by_index = BTreeMap::new();
        for record in unnamed.values_mut() {
            written_by_index.insert(record.index, std::mem::take(&mut record.written));
            if is_unobserved(record.index) {
                // The next call must report every byte.
                record.written.insert(0..u64::MAX);
            }
        }
        let with_written_ranges = |(index, file)| {
            let written = written_by_index.remove(&index).unwrap_or_default();
            (index, file, written)
        };
        open.into_iter().map(with_written_ranges).collect()
    }

    /// Captures the state of the files while the program is paused, and starts a new epoch, which
    /// is the period that a rollback to this checkpoint undoes. Returns that state, and the files
    /// that must be synced before the checkpoint commits.
    ///
    /// `mapped` are the files that are mapped for writing. `survey` has searched those files, while
    /// the program ran, for bytes that still equal the backup and need not be compared now.
    pub fn checkpoint<'a>(
        &mut self,
        mapped: impl Iterator<Item = &'a Location>,
        survey: Option<Survey>,
    ) -> Result<(Snapshot, Unsynced)> {
        let (log_position, unsynced, ended_epoch) = self.recorder.end_epoch()?;
        let unchanged = self.end_survey(survey);
        let catalog = self.inventory.lock().capture(&*self.recorder.host);
        let snapshot = self.snapshot(log_position, catalog);

        let prepared = self.prepare_epoch(mapped, &ended_epoch, &unchanged, &snapshot.catalog);
        // Without the old contents of mapped files, the program's next stores could not be undone.
        // `WritesLost` makes the job roll back instead of continuing.
        prepared.map_err(|error| Error::WritesLost(error.to_string()))?;

        let count = ended_epoch.len();
        drop_without_delay(ended_epoch, count);
        Ok((snapshot, unsynced))
    }

    /// Does what must precede the program's first change after the checkpoint with `catalog`. The
    /// other arguments are those of [`save_mapped`](Self::save_mapped).
    fn prepare_epoch<'a>(
        &mut self,
        mapped: impl Iterator<Item = &'a Location>,
        previous: &ChangeSet,
        unchanged: &BTreeMap<FileId, RangeSet>,
        catalog: &Catalog,
    ) -> Result<()> {
        self.save_mapped(mapped, previous, unchanged)?;
        // Keep a hard link to the write-ahead log of each open SQLite database.
        catalog
            .open_databases()
            .retain_write_ahead_logs(&self.recorder)?;
        self.publish_root()
    }

    /// Builds the part of a checkpoint that describes files: the `log_position` from which a
    /// rollback undoes records, the `catalog` of files that the program depends on, and a copy of
    /// the live state that must survive a restore. `Snapshot` describes the fields.
    fn snapshot(&self, log_position: u64, catalog: Catalog) -> Snapshot {
        let state = self.recorder.state();
        let paths = self.former_paths.iter().cloned().chain(self.root.path());
        Snapshot {
            log_position,
            backups: self.recorder.backups.list_before(log_position),
            hidden: self.hidden.clone(),
            has_protected_mapping: self.has_protected_mapping(),
            replays: self.recorder.shared_logs.capture(),
            anchors: state.hard_links.anchors.values().cloned().collect(),
            retained_directories: self.recorder.hidden_files.retained_directories().clone(),
            paths: paths.map(Into::into).collect(),
            catalog,
            has_marker: self.recorder.marker.exists(),
        }
    }

    /// Saves the present contents of the `files` that are mapped for writing, right after a
    /// checkpoint or a restore. Stores to a mapping are not intercepted, so this must precede the
    /// first one.
    ///
    /// `previous` has the backups from the preceding checkpoint, which are reused where they still
    /// match. `unchanged` has the bytes of each file that are known to match without a comparison.
    pub(crate) fn save_mapped<'a>(
        &self,
        files: impl Iterator<Item = &'a Location>,
        previous: &ChangeSet,
        unchanged: &BTreeMap<FileId, RangeSet>,
    ) -> Result<()> {
        let distinct_files = BTreeSet::from_iter(files);
        let nothing = RangeSet::default();
        for location in &distinct_files {
            // Another process may have deleted the file, which leaves nothing to roll back.
            let Ok(file) = open(&self.root.resolve(location), OFlags::PATH) else {
                continue;
            };
            let id = Stat::identify(&file).context("inspect a mapped file")?.id;
            // A `claim` holds what the previous epoch has saved of a file before changing it.
            let old_state = previous.get(id).and_then(|node| node.claim.as_ref());
            let unchanged_bytes = unchanged.get(&id).unwrap_or(&nothing);
            let reusable_backup = old_state.map(|old| (&old.contents, unchanged_bytes));
            self.recorder.save_still_mapped(&file, reusable_backup)?;
        }
        if !distinct_files.is_empty() {
            // Wait until the records of the saved contents are durable.
            self.recorder.journal.wait_before_change()?;
        }
        Ok(())
    }

    /// Reports the new path of the job's directory to the host if the directory has moved.
    pub(crate) fn publish_root(&mut self) -> Result<()> {
        match self.root.path() {
            Some(path) if self.root_path.as_ref() != Some(&path) => {
                let path = self.root_path.insert(path);
                self.recorder.host.set_directory(path)
            }
            _ => Ok(()),
        }
    }

    /// Completes the job's files after the program has exited. Returns those that must be synced
    /// before the job counts as finished.
    pub fn finish(&mut self) -> Result<Unsynced> {
        // After a rollback, a filter drops the lines that the program appends to a shared log file
        // for the second time. Write the unterminated last lines that those filters still hold.
        self.recorder.shared_logs.finish()?;
        // Remove the symbolic links that have stood in for the old paths of a moved job directory.
        for path in &self.former_paths {
            former_paths::remove_link(path);
        }
        // If the job has changed hosts, warn the user that its scratch files are on this one.
        let changes = std::mem::take(&mut self.recorder.state().inventory_changes);
        self.inventory
            .lock()
            .report_remaining(&*self.recorder.host, changes);
        // Report the final path of the job's directory, if it has moved.
        self.publish_root()?;
        self.recorder.finish()
    }
}
