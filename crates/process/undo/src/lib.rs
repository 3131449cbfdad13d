//! Keeps files consistent with the checkpoints, by logging how to undo each change before it takes
//! effect (Wang et al., "Checkpointing and its applications", FTCS 1995).
//!
//! The changes themselves happen immediately, so other processes see them as usual. An *epoch* is
//! the time since the last checkpoint was captured.
//!
//! [`Files::on_request`] logs an [`Operation`], [`Files::checkpoint`] starts an epoch, and
//! [`Files::roll_back`] returns to a checkpoint. The caller intercepts the program's operations,
//! and stores the records as a [`Host`].
//!
//! | change | undo information |
//! |---|---|
//! | extending a file | its old size, and a bound for its new size |
//! | appending (`O_APPEND`) | the position and checksum of each write, as others may append too |
//! | overwriting, truncating | the old bytes, once per epoch |
//! | deleting, replacing | the file itself, under a hidden name in its directory |
//! | creating, renaming, `chmod` | the names or the old mode |
//!
//! Frequent writes share one record in a *grant*, and frequent creations one commit in a *batch*.

#![cfg(all(target_os = "linux", target_arch = "x86_64"))]

mod access;
mod backups;
mod batch;
mod contents;
mod copier;
mod durability;
mod error;
mod former_paths;
mod grants;
mod host;
mod inventory;
mod location;
mod mapped;
mod names;
mod nfs;
mod operation;
mod pages;
mod procfs;
mod quarantine;
mod ranges;
mod record;
mod replay;
mod rollback;
mod scratch;
mod shadow;
mod space;
mod survey;
mod sync;
#[allow(unsafe_code)]
mod sys;
#[cfg(test)]
mod tests;
mod undo;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write as _;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use access::Inode;
use backups::{Backup, Purpose};
pub use contents::Write;
use error::Context as _;
pub use error::{Error, Result};
pub use grants::directory::layout as directory_grant;
pub use grants::{GrantTable, slot};
pub use host::Host;
use inventory::{Catalog, Marker, Role};
pub use inventory::{History, InodeNumbers, Inventory, SharedInventory, is_on_file_server};
pub use location::{BACKUP_PREFIX, FileId, Location, NamedFile, Root, is_unlinked};
pub use operation::{Operation, Outcome, Request};
pub use pages::{LoadPages, NAMED_FILES, PAGE_BYTES, data_pages, whole_pages};
pub use procfs::strip_deleted;
pub use ranges::RangeSet;
use record::{Change, Record};
pub use replay::{Diverged, Replay};
pub use rollback::Checkpoint;
pub use survey::Survey;
pub use sync::Unsynced;
pub use sys::SharedWords;

/// What the undo log of the current epoch records about one regular file.
#[derive(Debug)]
struct Changed {
    location: Location,
    /// Whether the program has created the file in this epoch.
    is_new: bool,
    /// A rollback cuts the file at this size or less, so only earlier bytes must be saved.
    floor: u64,
    /// The size up to which the log attributes the file's growth to the program.
    claimed: u64,
    ahead: grants::Ahead,
    shadow: Option<shadow::Shadow>,
    /// The bytes whose old contents are in the log.
    saved: RangeSet,
    /// The bytes that have a [reserve](durability) copy.
    reserved: RangeSet,
    /// Those of the copies that are in backups, by their offsets.
    reserves: BTreeMap<u64, backups::Extract>,
    /// The weighted number of overwrites in each block that has no reserve copy.
    overwrites: BTreeMap<u64, u32>,
}

/// The part of a checkpoint that describes the program's changes to files.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Snapshot {
    /// The position of the first record that follows the checkpoint.
    pub log_position: u64,
    hidden: BTreeMap<u64, Location>,
    has_protected_mapping: bool,
    replays: Vec<(Location, Replay)>,
    foreign: Vec<(Location, u64)>,
    anchors: Vec<Location>,
    retained_directories: BTreeSet<Location>,
    /// The current and the former paths of the job's directory.
    paths: BTreeSet<OsString>,
    catalog: Catalog,
    marker: Marker,
}

/// The program's changes to files.
#[derive(Debug)]
pub struct Files {
    root: Root,
    /// The path of `root` that the [`Host`] knows.
    root_path: Option<PathBuf>,
    /// The [former paths](former_paths) of `root`.
    former_paths: Vec<PathBuf>,
    /// The files that were in `TMPDIR` at the job's start, and were missing at the restore.
    lost: inventory::Names,
    /// The [anchor](scratch) of each inode that also has a name in scratch space.
    anchors: BTreeMap<u64, Location>,
    grants: grants::Grants,
    batches: batch::Batches,
    quarantine: quarantine::Quarantine,
    /// The total time for which requests have stopped the program. The caller adds to it, so that
    /// a slow file server or log does not make frequent changes look rare.
    pub waited: Duration,
    /// The position that follows the last record.
    log_position: u64,
    /// The position at which this execution of the program has started.
    first_position: u64,
    /// The position at which the latest checkpoint of this execution was captured.
    epoch_position: u64,
    /// Whether the log has records that must be durable before the next change.
    needs_flush: bool,
    /// The durations of the last two syncs of the log.
    sync_times: [Duration; 2],
    /// The end and the times of the current [window](durability::Window).
    window: Option<(Instant, Range<i64>)>,
    /// The log position and the new name of each inode whose rename or link may not be durable.
    new_names: BTreeMap<u64, (u64, Location)>,
    /// Files that other processes have extended while the program was writing them, each with the
    /// number of `Appended` records since the last such extension.
    shared: BTreeMap<FileId, u64>,
    /// The inodes of deleted files that are in use, and have a hidden name.
    hidden: BTreeMap<u64, Location>,
    /// Whether `mprotect` could make a mapping of a file writable.
    pub has_protected_mapping: bool,
    /// Caches [`nfs::is_remote`] for each device.
    remote_devices: BTreeMap<u64, bool>,
    copiers: BTreeMap<u64, Arc<copier::Copier>>,
    space: space::Space,
    changed: BTreeMap<FileId, Changed>,
    /// Files and directories to sync for the next checkpoint, in addition to those in `changed`.
    unsynced: BTreeSet<Location>,
    backups: Vec<Backup>,
    /// The latest hard link that the program has made to each inode.
    links: BTreeMap<u64, Location>,
    /// The inodes whose latest change in this epoch is the creation of that link.
    just_linked: BTreeSet<u64>,
    /// For each file whose appended bytes the rollback could not remove, a filter that drops them.
    replays: BTreeMap<FileId, (Location, Replay)>,
    /// Files in which the rollback has found data of other processes, each with the offset from
    /// which on the program had written nothing.
    foreign: BTreeMap<FileId, (Location, u64)>,
    /// Directories that the rollback could not remove, because other processes use them.
    retained_directories: BTreeSet<Location>,
    /// The files that the next checkpoint depends on.
    pub inventory: SharedInventory,
    /// The inode numbers that the program must see.
    pub numbers: InodeNumbers,
    changes: inventory::Changes,
    places: inventory::Places,
    marker: Marker,
    /// When `marker` was last written.
    marked_at: Option<Instant>,
    /// The index of each unnamed file, and the bytes written since the last checkpoint.
    unnamed: BTreeMap<FileId, (usize, RangeSet)>,
    /// The inodes that the program has mapped shared from a writable descriptor.
    mapped: BTreeSet<u64>,
    surveys: survey::Surveys,
}

impl Files {
    fn new(root: Root) -> Self {
        Self {
            root_path: root.path(),
            former_paths: Vec::new(),
            lost: Default::default(),
            anchors: BTreeMap::new(),
            waited: Duration::ZERO,
            grants: Default::default(),
            batches: Default::default(),
            quarantine: quarantine::Quarantine::load(&root),
            inventory: SharedInventory::new(root.clone()),
            root,
            log_position: 0,
            first_position: 0,
            epoch_position: 0,
            needs_flush: false,
            sync_times: Default::default(),
            window: None,
            new_names: BTreeMap::new(),
            shared: BTreeMap::new(),
            hidden: BTreeMap::new(),
            has_protected_mapping: false,
            remote_devices: BTreeMap::new(),
            copiers: BTreeMap::new(),
            space: space::Space::default(),
            changed: BTreeMap::new(),
            unsynced: BTreeSet::new(),
            backups: Vec::new(),
            links: BTreeMap::new(),
            just_linked: BTreeSet::new(),
            replays: BTreeMap::new(),
            foreign: BTreeMap::new(),
            retained_directories: BTreeSet::new(),
            numbers: InodeNumbers::default(),
            changes: Default::default(),
            places: Default::default(),
            marker: Marker::default(),
            marked_at: None,
            unnamed: BTreeMap::new(),
            mapped: BTreeSet::new(),
            surveys: Default::default(),
        }
    }

    /// Returns the directory in which the job was started.
    #[must_use]
    pub fn root(&self) -> &Root {
        &self.root
    }

    /// Appends a record about the file `id` at `file` to the undo log.
    fn log(
        &mut self,
        host: &mut dyn Host,
        file: &Location,
        id: Option<FileId>,
        change: Change,
    ) -> Result<u64> {
        if let Some(id) = id {
            self.just_linked.remove(&id.inode);
        }
        let changed = id.and_then(|it| self.changed.get(&it));
        let is_shared = id.is_some_and(|it| self.shared.contains_key(&it));
        let is_reserved = || {
            let both = changed.zip(change.saved());
            both.is_some_and(|(it, (range, _))| it.is_reserved(range))
        };
        let is_lazy = match &change {
            Change::Created { .. }
            | Change::Deleted
            | Change::Extended { .. }
            | Change::Appended { .. } => true,
            Change::Granted(terms) => terms.ahead.is_none(),
            Change::Mode(_) => changed.is_some_and(|it| it.is_new),
            Change::Overwritten { .. } => changed.is_some_and(|it| it.is_new) || is_reserved(),
            Change::Copied { purpose, .. } => *purpose == Purpose::Write && is_reserved(),
            _ => false,
        };
        let is_copied_up =
            changed.is_some() || !matches!(change, Change::Renamed { .. } | Change::Mode(_));
        let needs_handle = id.is_some_and(|it| it.created.is_none())
            && matches!(change, Change::Created { .. } | Change::Modified { .. });
        let checksum = || sys::handle_checksum(&Inode::at(&self.root.resolve(file)).ok()??.handle);
        let record = Record {
            handle: needs_handle.then(checksum).flatten(),
            file: file.clone(),
            inode: id.map(|it| it.inode),
            created: id.filter(|_| is_copied_up).and_then(|it| it.created),
            is_shared,
            change,
        };
        let bytes = record::FORMAT.encode(&record)?;
        let postponed = self.postpone(host, id, (&record, &bytes))?;
        self.needs_flush |= postponed.is_none() && (is_shared || !is_lazy);
        let position = postponed.map_or_else(|| host.log(&bytes), Ok)?;
        self.log_position = position + 1;
        // Scratch files are restored from the checkpoint, unless they are logs that others share.
        let is_append = matches!(record.change, Change::Appended { .. });
        if id.is_some() && (is_append || !self.places.is_temporary(file)) {
            self.advance_marker(host)?;
        }
        if let Some((range, Purpose::Write)) = record.change.saved() {
            self.quarantine.on_overwritten(file, range);
        }
        match record.change {
            Change::Created { .. } => self.changes.on_changed(file, Role::Created),
            Change::Modified { .. } | Change::Mode(_) => {
                self.changes.on_changed(file, Role::Changed)
            }
            _ => {}
        }
        Ok(position)
    }

    /// Returns an unused name for a backup in the directory of `file`.
    fn backup_name(file: &Location) -> Location {
        file.sibling(&format!("{BACKUP_PREFIX}{:016x}", random()))
    }

    /// Returns a remaining name of a file that was opened under a name which has been deleted.
    pub fn other_name(&self, inode: u64) -> Option<&Location> {
        let is_current = |it: &&Location| {
            fs::symlink_metadata(self.root.resolve(it)).is_ok_and(|it| it.ino() == inode)
        };
        let link = self.links.get(&inode);
        link.filter(|it| !it.is_backup()).filter(is_current)
    }

    /// Returns whether a file has a name other than those of backups.
    pub fn has_name(&self, metadata: &fs::Metadata) -> bool {
        let id = Some(FileId::of(metadata));
        metadata.nlink() > self.backups.iter().filter(|it| it.id == id).count() as u64
    }

    /// Returns whether the program has deleted a name of this file since the last checkpoint.
    pub fn has_backup(&self, device: u64, inode: u64) -> bool {
        let mut ids = self.backups.iter().filter_map(|it| it.id);
        ids.any(|it| (it.device, it.inode) == (device, inode))
    }

    fn backup_of(&self, id: FileId) -> Option<&Location> {
        let backup = self.backups.iter().rfind(|it| it.id == Some(id));
        backup.map(|it| &it.location)
    }

    /// Returns whether the program has mapped `inode` shared from a writable descriptor.
    pub fn is_mapped_for_writing(&self, inode: u64) -> bool {
        self.mapped.contains(&inode)
    }

    /// Notes that the program has mapped `inode` shared from a writable descriptor.
    pub fn on_mapped_for_writing(&mut self, inode: u64) {
        self.mapped.insert(inode);
    }

    /// Returns the index under which the contents of an unnamed file are stored.
    pub fn unnamed_index(&mut self, id: FileId) -> usize {
        let used: BTreeSet<_> = self.unnamed.values().map(|it| it.0).collect();
        let free = (0..used.len()).find(|it| !used.contains(it));
        let new = (free.unwrap_or(used.len()), (0..u64::MAX).into());
        self.unnamed.entry(id).or_insert(new).0
    }

    /// Returns the `open` unnamed files with the bytes that have changed since the last call, and
    /// forgets all others.
    pub fn take_unnamed(
        &mut self,
        open: Vec<(usize, File)>,
        is_mapped: impl Fn(usize) -> bool,
    ) -> Vec<(usize, File, RangeSet)> {
        self.unnamed
            .retain(|_, (index, _)| open.iter().any(|it| it.0 == *index));
        let mut written = BTreeMap::new();
        for (index, bytes) in self.unnamed.values_mut() {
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
        host: &mut dyn Host,
        mapped: impl Iterator<Item = &'a Location>,
        survey: Option<Survey>,
    ) -> Result<(Snapshot, Unsynced)> {
        self.settle(host)?;
        self.batches.raise_barrier();
        self.complete_marker(host)?;
        self.quarantine
            .review(&self.root, &Location::default(), false);
        self.end_epoch();
        self.epoch_position = self.log_position;
        let unchanged = self.end_survey(survey);
        let paths = self.former_paths.iter().cloned().chain(self.root.path());
        let snapshot = Snapshot {
            paths: paths.map(Into::into).collect(),
            log_position: self.log_position,
            hidden: self.hidden.clone(),
            anchors: self.anchors.values().cloned().collect(),
            has_protected_mapping: self.has_protected_mapping,
            replays: self.replays.values().cloned().collect(),
            foreign: self.foreign.values().cloned().collect(),
            retained_directories: self.retained_directories.clone(),
            catalog: self.inventory.lock().capture(host),
            marker: self.marker,
        };
        self.renew_quarantine(host)?;
        self.window = None;
        self.space.on_checkpoint();
        self.surveys.unchanged = unchanged;
        let saved = self.save_mapped(host, mapped);
        self.surveys.unchanged.clear();
        saved?;
        self.publish_root(host)?;
        Ok((snapshot, self.take_unsynced(host)))
    }

    fn end_epoch(&mut self) {
        self.just_linked.clear();
        self.anchors.retain(|_, it| !it.is_backup());
        let changed = std::mem::take(&mut self.changed).into_values();
        // Merging sorted sets is several times faster than inserting each file.
        let locations = changed.map(|it| it.location).filter(|it| !it.is_backup());
        self.unsynced.append(&mut locations.collect());
    }

    fn take_unsynced(&mut self, host: &dyn Host) -> Unsynced {
        let (mut locations, mut needs_sync) = (std::mem::take(&mut self.unsynced), BTreeMap::new());
        let check = |it: &Location| durability::outlasts_disk(host, &self.root.resolve(it));
        locations.retain(|it| *needs_sync.entry(it.sibling("")).or_insert_with_key(check));
        Unsynced::new(locations.iter().map(|it| self.root.resolve(it)))
    }

    /// Reports the new path of the job's directory to `host` if the directory has moved.
    fn publish_root(&mut self, host: &mut dyn Host) -> Result<()> {
        let is_new = |it: &PathBuf| Some(it) != self.root_path.as_ref();
        match self.root.path().filter(is_new) {
            Some(path) => host.set_directory(self.root_path.insert(path)),
            None => Ok(()),
        }
    }

    /// Writes the last appended bytes of a program that has ended.
    pub fn finish(&mut self, host: &mut dyn Host) -> Result<Unsynced> {
        match self.settle(host) {
            // The descendants of a program that has crashed are still running.
            Err(Error::Busy) => {}
            settled => settled?,
        }
        for (location, mut replay) in std::mem::take(&mut self.replays).into_values() {
            let mut rest = Vec::new();
            if replay.finish(&mut rest).is_err() || replay.take_difference() {
                self.warn_different_appends(host, &location);
            }
            let path = self.root.resolve(&location);
            let file = File::options().append(true).open(path);
            if !rest.is_empty() {
                let written = file.and_then(|mut it| it.write_all(&rest));
                written.context(format_args!("append to {}", self.root.describe(&location)))?;
            }
        }
        if let Some(warning) = self.quarantine.finish(&self.root)? {
            host.warn(warning);
        }
        self.renew_quarantine(host)?;
        (self.former_paths.iter()).for_each(|it| former_paths::remove_link(it));
        let changes = std::mem::take(&mut self.changes);
        self.inventory.lock().report_remaining(host, changes);
        self.end_epoch();
        self.publish_root(host)?;
        Ok(self.take_unsynced(host))
    }

    fn warn_different_appends(&self, host: &mut dyn Host, file: &Location) {
        host.warn(format!(
            "after the rollback, the program appended different data to {} than before; the \
             earlier data remains, because other processes also write to the file",
            self.root.describe(file)
        ));
    }
}

/// Returns a random number that is not suitable for secrets.
fn random() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(())
}
