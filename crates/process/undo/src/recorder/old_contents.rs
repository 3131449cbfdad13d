//! Saves the old contents of files before they are overwritten
//! ([invariant 1](crate#invariants)).
//!
//! Small ranges go to the log, where they share the sync of their record. Others are appended to
//! the file's backup. Stores to a mapping are not observed, so a mapped file is saved whole. Each
//! further epoch links that backup, and adds only the modified pages.
//!
//! An *epoch* is the time between two checkpoints. A file's *before-image* lists the *extents*
//! (byte ranges) that are saved so far, and where their bytes are. The *target* is the file that a
//! request is about to change. On the *fast path*, the program writes without a request.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use rustc_hash::FxHashMap;
use rustix::fs::OFlags;

use super::change_log::ChangeLog;
use super::disk_space::{DiskSpace, can_spare, is_full};
use super::needs_sync;
use super::target::Target;
use crate::access::{create_private, open, open_as_owner};
use crate::backup::{BackupDirectory, Backups, BeforeImage, Extent, Source, copy_range};
use crate::error::Context as _;
use crate::log::change_set::ChangeSet;
use crate::log::record::Event;
use crate::mutant::Mutant;
use crate::{
    FileId, Host, Location, PAGE_BYTES, RangeSet, Result, Root, data_pages, procfs, random,
};

/// Maximum number of old bytes in one record.
const INLINE_BYTES_MAX: u64 = 64 << 10;
/// Maximum number of other extents in one record.
const EXTENTS_MAX: usize = 64;
/// Maximum size of old contents that the log takes if there is no place for a backup.
const LOG_FALLBACK_BYTES_MAX: u64 = 256 << 20;
/// Copying this many bytes takes about as long as a request.
const REQUEST_COST_BYTES: u64 = 32 << 10;

/// The files whose old contents this epoch has begun to save.
#[derive(Debug, Default)]
pub(super) struct SavedFiles {
    files: FxHashMap<FileId, SavedFile>,
}

impl SavedFiles {
    /// Counts a request to overwrite file `id`, and returns the number of those in this epoch.
    fn count_overwrite_request(&mut self, id: FileId) -> u64 {
        let saved = self.files.entry(id).or_default();
        saved.requests += 1;
        saved.requests
    }

    fn backup(&self, id: FileId) -> Option<Backup> {
        self.files.get(&id)?.backup.clone()
    }

    fn set_backup(&mut self, id: FileId, backup: Option<Backup>) {
        self.files.entry(id).or_default().backup = backup;
    }

    fn forget(&mut self, id: FileId) {
        self.files.remove(&id);
    }

    pub(super) fn clear(&mut self) {
        self.files.clear();
    }
}

/// The progress of saving one file in this epoch.
#[derive(Debug, Default)]
struct SavedFile {
    backup: Option<Backup>,
    /// Number of requests for overwrites.
    requests: u64,
}

/// The hidden file that holds old contents of one file.
#[derive(Debug, Clone)]
struct Backup {
    directory: Arc<BackupDirectory>,
    location: Arc<Location>,
}

impl Backup {
    /// Copies the `data` ranges of `source` to the end of this backup file, each to a page
    /// boundary. Returns the open backup, for the caller to sync, and one extent for each range,
    /// which notes where the backup has its bytes.
    fn append(&self, source: &File, data: &RangeSet) -> io::Result<(File, Vec<Extent>)> {
        let name = self.location.path().file_name().unwrap_or_default();
        let file = open(&self.directory.path(name), OFlags::WRONLY)?;
        let old_end = file.metadata()?.len();
        let mut end = old_end;
        let mut extents = Vec::new();
        for range in data.iter() {
            let offset = end.next_multiple_of(PAGE_BYTES);
            if let Err(error) = copy_range(source, range.clone(), &file, offset) {
                // The disk may be full, so do not keep a partial copy.
                let _ = file.set_len(old_end);
                return Err(error);
            }
            end = offset + (range.end - range.start);
            extents.push(Extent {
                range,
                source: Source::Backup(Arc::clone(&self.location), offset),
            });
        }
        Ok((file, extents))
    }
}

/// Saves the bytes that a change is about to destroy, in the log or in a backup.
pub(super) struct OldContents<'a> {
    pub(super) root: &'a Root,
    pub(super) host: &'a dyn Host,
    pub(super) log: &'a ChangeLog,
    pub(super) backups: &'a Backups,
    pub(super) disk_space: DiskSpace<'a>,
}

impl OldContents<'_> {
    /// Returns the result of `select` for the [`before_image`] of `target`, or the default value if
    /// there is none.
    fn with_before_image<T: Default>(
        &self,
        target: &Target<'_>,
        select: impl FnOnce(&BeforeImage) -> T,
    ) -> T {
        let state = self.log.state();
        before_image(&state.changes, target).map_or_else(T::default, select)
    }

    /// Saves the bytes that `target` had in `range` at the start of the epoch, before the job
    /// destroys them (invariant 1). Often saves more than `range`, so that later writes nearby are
    /// cheap.
    pub(super) fn save(&self, target: &Target<'_>, range: Range<u64>) -> Result<()> {
        let is_beyond_end = range.start >= target.stat.version.size;
        if is_beyond_end || !self.needs_old_contents(target) {
            return Ok(());
        }
        let requests = self
            .log
            .state()
            .saved
            .count_overwrite_request(target.stat.id);
        let planned = self.plan_save(target, range.clone(), requests);

        let start = Instant::now();
        if let Some(backup_directory) = self.save_ranges(target, &planned)? {
            // Account for the disk space that the next checkpoint will free.
            backup_directory.bytes.fetch_add(planned.len(), Relaxed);
        }
        // Report the time as a cost of checkpointing, since each new epoch must save bytes again.
        self.host.on_saved(start.elapsed());

        let unsaved = self.with_before_image(target, |image| image.unsaved(range));
        assert!(unsaved.is_empty(), "invariant 1: old bytes are not saved");
        Ok(())
    }

    /// Returns whether a rollback would have to restore the contents of `target`.
    fn needs_old_contents(&self, target: &Target<'_>) -> bool {
        before_image(&self.log.state().changes, target).is_some()
    }

    /// Returns the old bytes to save before `range` of `target` is overwritten. The file has had
    /// this many `requests` for overwrites.
    ///
    /// The fast path can be granted only a few saved ranges, so scattered overwrites keep causing
    /// requests. Once those have cost as much as copying the whole file, all of it is saved.
    fn plan_save(&self, target: &Target<'_>, range: Range<u64>, requests: u64) -> RangeSet {
        let cost_in_copied_bytes = requests * REQUEST_COST_BYTES;
        if cost_in_copied_bytes >= target.stat.version.size {
            self.with_before_image(target, BeforeImage::all_unsaved)
        } else {
            // These are the unsaved bytes of `range`, possibly widened to aligned blocks.
            self.with_before_image(target, |image| image.ranges_to_save(range))
        }
    }

    /// Saves all old bytes of a mapped file. They do not count as space that a checkpoint frees,
    /// because the next epoch needs them too if the file is still mapped.
    pub(super) fn save_mapped(&self, target: &Target<'_>) -> Result<()> {
        let ranges = self.with_before_image(target, BeforeImage::all_unsaved);
        self.save_ranges(target, &ranges).map(drop)
    }

    /// Saves the current bytes of `target` in `ranges`, for a rollback. Holes are only noted, small
    /// amounts of data go into the log, and larger ones into a backup file.
    ///
    /// Returns the directory of the backup file if one was used, so that the caller can account for
    /// the space.
    fn save_ranges(
        &self,
        target: &Target<'_>,
        ranges: &RangeSet,
    ) -> Result<Option<Arc<BackupDirectory>>> {
        if ranges.is_empty() {
            return Ok(None);
        }
        let location = target
            .node
            .and_then(|node| self.log.state().changes.location(node))
            .unwrap_or_default();
        let action = format!("save the old contents of {}", self.root.describe(&location));
        let source =
            open_as_owner(&procfs::path_of(target.file), OFlags::RDONLY).context(&action)?;

        let data = self.record_holes(target, &source, ranges)?;
        if data.len() <= INLINE_BYTES_MAX {
            self.copy_to_log(target, &source, &data, &action)?;
            return Ok(None);
        }

        // `?` passes on a failure of the undo log. The rest handles a failure of the backup.
        let backup_error = match self.copy_to_backup(target, &location, &source, &data)? {
            Ok(directory) => return Ok(Some(directory)),
            Err(error) => error,
        };
        if is_full(&backup_error) && self.disk_space.can_free_space() {
            // The call is repeated once a checkpoint has freed space.
            return Err(backup_error).context(action);
        }
        let fits_into_log = data.len() <= LOG_FALLBACK_BYTES_MAX;
        if fits_into_log {
            // Forget the backup file, so that it is not used again after a failed write or sync.
            self.log.state().saved.forget(target.stat.id);
            self.copy_to_log(target, &source, &data, &action)?;
        } else {
            self.disk_space.forfeit_until_checkpoint()?;
        }
        Ok(None)
    }

    /// Records which parts of `ranges` are holes in `source`, a readable descriptor of `target`, so
    /// that their zeros need no copy. Returns the remaining parts, which have data.
    fn record_holes(
        &self,
        target: &Target<'_>,
        source: &File,
        ranges: &RangeSet,
    ) -> Result<RangeSet> {
        let mut data = RangeSet::default();
        for range in ranges.iter() {
            data.extend(data_pages(source, range.clone()).within(range));
        }
        let hole = |range| Extent {
            range,
            source: Source::Hole,
        };
        let holes = Vec::from_iter(ranges.difference(&data).iter().map(hole));
        self.record_extents(target, &holes)?;
        Ok(data)
    }

    /// Saves the `data` ranges of `source`, a readable descriptor of `target`, inside log records.
    /// `action` completes the message "cannot ..." if a read fails.
    fn copy_to_log(
        &self,
        target: &Target<'_>,
        source: &File,
        data: &RangeSet,
        action: &str,
    ) -> Result<()> {
        // Each range gets one record, so split the ranges to at most `INLINE_BYTES_MAX` each.
        let chunks = data.chunks(INLINE_BYTES_MAX);
        for range in chunks.iter().flat_map(RangeSet::iter) {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            match source.read_exact_at(&mut bytes, range.start) {
                // Another process has truncated the file. Save zeros for the missing bytes; the
                // file's changed size reveals the conflict later.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
                read => read.context(action)?,
            }
            let extent = Extent {
                range,
                source: Source::Inline(bytes.into()),
            };
            self.record_extents(target, &[extent])?;
        }
        Ok(())
    }

    /// Records where the old bytes of `target` in `extents` have been saved. The next change to any
    /// file waits until these records are durable (invariant 1).
    fn record_extents(&self, target: &Target<'_>, extents: &[Extent]) -> Result<()> {
        // Each record must fit into the journal's ring buffer.
        for chunk in extents.chunks(EXTENTS_MAX) {
            self.log.journal().make_room_in_ring()?;
            self.log
                .record_event(target.stat.id, Event::Saved(chunk.to_vec()));
            // A `Mutant` is a deliberate bug that only tests enable.
            if !Mutant::UnsyncedBeforeImage.is_active() {
                self.log.journal().require_sync_before_next_change();
            }
        }
        Ok(())
    }

    /// Returns the hidden file that holds this epoch's old contents of `target`. On first use,
    /// calls `create` with a path for that file in a backup directory near `location`.
    ///
    /// The outer error is a failure of the log. The inner error shows why no backup could be
    /// created, which the caller may be able to work around.
    fn find_or_create_backup(
        &self,
        target: &Target<'_>,
        location: &Location,
        create: impl Fn(PathBuf) -> io::Result<()>,
    ) -> Result<io::Result<Backup>> {
        let id = target.stat.id;
        if let Some(backup) = self.log.state().saved.backup(id) {
            return Ok(Ok(backup));
        }
        let name = format!("contents-{:x}", random());
        let create_in = |directory: &Arc<BackupDirectory>| {
            create(directory.path(name.as_ref()))?;
            // Records will refer to the file by name, so its directory entry must be durable.
            if needs_sync(self.host, Some(target.file_system)) {
                crate::sync::sync_file(&directory.handle)?;
            }
            Ok(Backup {
                directory: Arc::clone(directory),
                location: Arc::new(directory.location.child(name.as_ref())),
            })
        };
        let journal = self.log.journal();
        let created = self
            .backups
            .store(self.root, journal, location, id.device, create_in)?;
        // Remember the backup for the rest of the epoch. After an error, the next call tries again.
        let backup = created.as_ref().ok().cloned();
        self.log.state().saved.set_backup(id, backup);
        Ok(created)
    }

    /// Copies the `data` ranges of `source`, a readable descriptor of `target`, to the file's
    /// backup near `location`, and records where they are. Returns the backup's directory.
    ///
    /// The outer error is a failure of the log. After an inner error, which concerns only the
    /// backup, the caller can save the bytes in another way.
    fn copy_to_backup(
        &self,
        target: &Target<'_>,
        location: &Location,
        source: &File,
        data: &RangeSet,
    ) -> Result<io::Result<Arc<BackupDirectory>>> {
        if !can_spare(source, data.len()) {
            return Ok(Err(io::ErrorKind::StorageFull.into()));
        }
        let create_empty_file = |path: PathBuf| create_private(&path).map(drop);
        let backup = match self.find_or_create_backup(target, location, create_empty_file)? {
            Ok(backup) => backup,
            Err(error) => return Ok(Err(error)),
        };
        let extents = match self.append_durably(target, &backup, source, data) {
            Ok(extents) => extents,
            Err(error) => return Ok(Err(error)),
        };
        self.record_extents(target, &extents)?;
        Ok(Ok(backup.directory))
    }

    /// Appends the `data` ranges of `source`, a readable descriptor of `target`, to `backup`. Syncs
    /// them if necessary, because the bytes must be durable before a record refers to them.
    fn append_durably(
        &self,
        target: &Target<'_>,
        backup: &Backup,
        source: &File,
        data: &RangeSet,
    ) -> io::Result<Vec<Extent>> {
        let (file, extents) = backup.append(source, data)?;
        if needs_sync(self.host, Some(target.file_system)) {
            file.sync_data()?;
        }
        Ok(extents)
    }

    /// Returns whether a rollback needs bytes of `target` that are not saved yet.
    pub(super) fn has_unsaved_bytes(&self, target: &Target<'_>) -> bool {
        self.with_before_image(target, |image| !image.all_unsaved().is_empty())
    }

    /// Avoids copying a mapped file again, by reusing the backup of `image`, which has its contents
    /// from an earlier epoch. Records the parts that still equal `target` as saved in this epoch.
    /// The `known_equal` ranges need no comparison.
    ///
    /// Does nothing if reuse is impossible or wasteful. The caller saves whatever remains unsaved.
    pub(super) fn reuse_backup(
        &self,
        target: &Target<'_>,
        image: &BeforeImage,
        known_equal: &RangeSet,
    ) -> Result<()> {
        let Some((old_backup, equal)) = find_reusable(self.root, target, image, known_equal) else {
            return Ok(());
        };

        // A hard link in this epoch's directory keeps the backup alive when its own epoch expires.
        let create_link = |path| fs::hard_link(self.root.resolve(&old_backup), path);
        // `?` passes on a failure of the undo log. A failed link only rules out the reuse.
        let link_result: io::Result<Backup> =
            self.find_or_create_backup(target, &old_backup.parent(), create_link)?;
        let Ok(link) = link_result else {
            return Ok(());
        };
        let extents = extents_through_link(image, &equal, &old_backup, &link.location);
        self.record_extents(target, &extents)
    }
}

/// Returns the saved contents of `target`, or `None` if no rollback needs them: the file is new or
/// untracked, or this epoch cannot be rolled back.
fn before_image<'a>(changes: &'a ChangeSet, target: &Target<'_>) -> Option<&'a BeforeImage> {
    let claim = changes[target.node?].claim.as_ref()?;
    (!changes.is_forfeited).then_some(&claim.contents)
}

/// Returns the extents of `image` within `ranges` that are in `old_backup`, changed to refer to
/// `link`, a hard link to that backup. Holes and bytes in the log are omitted.
fn extents_through_link(
    image: &BeforeImage,
    ranges: &RangeSet,
    old_backup: &Arc<Location>,
    link: &Arc<Location>,
) -> Vec<Extent> {
    let mut extents = Vec::new();
    for Extent { range, source } in ranges.iter().flat_map(|range| image.within(range)) {
        if let Source::Backup(file, offset) = source
            && file == *old_backup
        {
            let source = Source::Backup(Arc::clone(link), offset);
            extents.push(Extent { range, source });
        }
    }
    extents
}

/// Decides whether the backup file of `image`, the saved contents of `target` from an earlier
/// epoch, can serve this epoch too. If so, returns its location, and the ranges in which
/// `target` equals `image`. The `known_equal` ranges are trusted without a comparison.
///
/// Returns `None` if there is no backup file, it has grown too large, or the comparison fails.
fn find_reusable(
    root: &Root,
    target: &Target<'_>,
    image: &BeforeImage,
    known_equal: &RangeSet,
) -> Option<(Arc<Location>, RangeSet)> {
    let size = target.stat.version.size;

    let backup = image
        .within(0..size)
        .find_map(|extent| match extent.source {
            Source::Backup(file, _) => Some(file),
            Source::Hole | Source::Inline(_) => None,
        })?;

    // Compare the current contents with the saved ones, wherever they may differ.
    let current = open_as_owner(&procfs::path_of(target.file), OFlags::RDONLY).ok()?;
    let whole_file = RangeSet::from(0..size);
    let possibly_changed = whole_file.difference(known_equal);
    let changed = image.differences(root, &current, &possibly_changed).ok()?;

    // Changed pages are appended, so a reused backup accumulates outdated ones. Start a new
    // backup once it would exceed 1.5 times the size of the file.
    let Ok(Some(backup_stat)) = root.stat(&backup) else {
        return None;
    };
    if backup_stat.version.size + changed.len() > size * 3 / 2 {
        return None;
    }
    Some((backup, whole_file.difference(&changed)))
}
