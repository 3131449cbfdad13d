//! Saves the old contents of files before they are overwritten (invariant 1).
//!
//! Small ranges go to the log, where they share the sync of their record. Others are appended to
//! the file's backup. Stores to a mapping are not observed, so a mapped file is saved whole. Each
//! further epoch links that backup, and adds only the modified pages.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use rustix::fs::OFlags;

use super::contents::Target;
use super::{Recorder, is_full};
use crate::access::{create_private, open, open_as_owner};
use crate::backup::{BackupDirectory, BeforeImage, Extent, Source, copy_range};
use crate::error::Context as _;
use crate::log::record::Event;
use crate::mutant::Mutant;
use crate::{Caller, Location, Lock, PAGE_BYTES, RangeSet, Result, data_pages, procfs, random};

/// Maximum number of old bytes in one record.
const INLINE_BYTES_MAX: u64 = 64 << 10;
/// Maximum number of other extents in one record.
const EXTENTS_MAX: usize = 64;
/// Maximum size of old contents that the log takes if there is no place for a backup.
const LOGGED_BYTES_MAX: u64 = 256 << 20;
/// Copying this many bytes takes about as long as a request.
const REQUEST_COST_BYTES: u64 = 32 << 10;

/// The progress of saving one file in this epoch.
#[derive(Debug, Default)]
pub(super) struct SavedFile {
    backup: Option<(Arc<BackupDirectory>, Arc<Location>)>,
    /// Number of requests for overwrites.
    requests: u64,
}

/// Stands in for a thread whose mapping outlasts an epoch.
struct MappingOwner;

impl Caller for MappingOwner {
    fn execute(&mut self) -> Option<i64> {
        None
    }

    fn locate(&mut self, file: &File) -> Vec<PathBuf> {
        Vec::from_iter(fs::read_link(procfs::path_of(file)))
    }

    fn has_same_rights(&mut self) -> bool {
        false
    }

    fn lock(&mut self) -> Option<Lock> {
        None
    }

    fn is_alone(&self) -> bool {
        false
    }
}

impl Recorder {
    /// Returns the result of `select` for the saved contents of `target`, if it needs any.
    fn with_image<T: Default>(
        &self,
        target: &Target<'_>,
        select: impl FnOnce(&BeforeImage) -> T,
    ) -> T {
        let changes = &self.state().changes;
        let claim = target.node.and_then(|it| changes[it].claim.as_ref());
        claim
            .filter(|_| !changes.is_forfeited)
            .map(|it| select(&it.contents))
            .unwrap_or_default()
    }

    /// Saves at least the old bytes in `range`.
    pub(super) fn save(&self, target: &Target<'_>, range: Range<u64>) -> Result<()> {
        let size = target.stat.version.size;
        if range.start >= size || !self.with_image(target, |_| true) {
            return Ok(());
        }
        let mut state = self.state();
        let requests = &mut state.saved.entry(target.stat.id).or_default().requests;
        *requests += 1;
        // A grant has room for only a few ranges, so a file with many gaps keeps causing requests.
        let has_paid_for_all = *requests * REQUEST_COST_BYTES >= size;
        drop(state);
        let ranges = self.with_image(target, |image| match has_paid_for_all {
            true => image.unsaved(0..u64::MAX),
            false => image.to_save(range.clone()),
        });
        let start = Instant::now();
        if let Some(directory) = self.save_ranges(target, &ranges)? {
            directory.bytes.fetch_add(ranges.len(), Relaxed);
        }
        self.host.on_saved(start.elapsed());
        let unsaved = self.with_image(target, |it| it.unsaved(range));
        assert!(unsaved.is_empty(), "invariant 1: old bytes are not saved");
        Ok(())
    }

    /// Saves all old bytes of a mapped file. A checkpoint would not free their space.
    pub(super) fn save_mapped(&self, target: &Target<'_>) -> Result<()> {
        let ranges = self.with_image(target, |it| it.unsaved(0..u64::MAX));
        self.save_ranges(target, &ranges).map(drop)
    }

    /// Saves `ranges`, and returns the directory whose space they occupy.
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
            .and_then(|it| self.state().changes.location(it))
            .unwrap_or_default();
        let action = format!("save the old contents of {}", self.root.describe(&location));
        let source =
            open_as_owner(&procfs::path_of(target.file), OFlags::RDONLY).context(&action)?;
        let mut data = RangeSet::default();
        for range in ranges.iter() {
            data.extend(data_pages(&source, range.clone()).within(range));
        }
        let holes = ranges.difference(&data);
        self.record_extents(
            target,
            holes
                .iter()
                .map(|range| Extent {
                    range,
                    source: Source::Hole,
                })
                .collect(),
        )?;
        if data.len() > INLINE_BYTES_MAX {
            match self.copy_to_backup(target, &location, &source, &data)? {
                Ok(directory) => return Ok(Some(directory)),
                Err(error) if is_full(&error) && self.can_free_space() => {
                    return Err(error).context(action);
                }
                Err(_) if data.len() > LOGGED_BYTES_MAX => {
                    return self.forfeit_until_checkpoint().map(|()| None);
                }
                // Bytes from a failed write or sync must not be reused.
                Err(_) => _ = self.state().saved.remove(&target.stat.id),
            }
        }
        for range in data
            .chunks(INLINE_BYTES_MAX)
            .iter()
            .flat_map(RangeSet::iter)
        {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            match source.read_exact_at(&mut bytes, range.start) {
                // Another process has truncated the file, which the version reveals.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
                read => read.context(&action)?,
            }
            self.record_extents(
                target,
                vec![Extent {
                    range,
                    source: Source::Inline(bytes.into()),
                }],
            )?;
        }
        Ok(None)
    }

    fn record_extents(&self, target: &Target<'_>, extents: Vec<Extent>) -> Result<()> {
        for chunk in extents.chunks(EXTENTS_MAX) {
            self.journal.make_room()?;
            self.record_event(target.stat.id, Event::Saved(chunk.to_vec()));
            if !Mutant::UnsyncedBeforeImage.is_active() {
                self.journal.require();
            }
        }
        Ok(())
    }

    /// Returns this epoch's backup of `target`. If there is none, `create` makes it at a path.
    fn backup_of(
        &self,
        target: &Target<'_>,
        location: &Location,
        create: impl Fn(PathBuf) -> io::Result<()>,
    ) -> Result<io::Result<(Arc<BackupDirectory>, Arc<Location>)>> {
        let id = target.stat.id;
        if let Some(backup) = self.state().saved.get(&id).and_then(|it| it.backup.clone()) {
            return Ok(Ok(backup));
        }
        let name = format!("contents-{:x}", random());
        let created = self.backups.store(
            (&self.root, &self.journal),
            (location, id.device),
            |directory| {
                create(directory.path(name.as_ref()))?;
                if self.needs_sync(Some(target.file_system)) {
                    crate::sync::sync_file(&directory.handle)?;
                }
                Ok((
                    Arc::clone(directory),
                    Arc::new(directory.location.child(name.as_ref())),
                ))
            },
        )?;
        self.state().saved.entry(id).or_default().backup = created.as_ref().ok().cloned();
        Ok(created)
    }

    fn copy_to_backup(
        &self,
        target: &Target<'_>,
        location: &Location,
        source: &File,
        data: &RangeSet,
    ) -> Result<io::Result<Arc<BackupDirectory>>> {
        if !super::disk_space::can_spare(source, data.len()) {
            return Ok(Err(io::ErrorKind::StorageFull.into()));
        }
        let mut extents = Vec::new();
        let backup = self.backup_of(target, location, |path| create_private(&path).map(drop))?;
        let copied = backup.and_then(|(directory, backup)| {
            let copy = open(
                &directory.path(backup.path().file_name().unwrap_or_default()),
                OFlags::WRONLY,
            )?;
            let old_end = copy.metadata()?.len();
            let mut end = old_end;
            for range in data.iter() {
                let offset = end.next_multiple_of(PAGE_BYTES);
                copy_range(source, range.clone(), &copy, offset)
                    .inspect_err(|_| drop(copy.set_len(old_end)))?;
                end = offset + (range.end - range.start);
                extents.push(Extent {
                    range,
                    source: Source::Backup(Arc::clone(&backup), offset),
                });
            }
            if self.needs_sync(Some(target.file_system)) {
                copy.sync_data()?;
            }
            Ok(directory)
        });
        if copied.is_ok() {
            self.record_extents(target, extents)?;
        }
        Ok(copied)
    }

    /// Saves a `file` that stays mapped for writing at the start of an epoch. `previous` has its
    /// contents from the previous epoch, and the bytes that are known to be unchanged since.
    pub(crate) fn keep_mapped(
        &self,
        file: &File,
        previous: Option<(&BeforeImage, &RangeSet)>,
    ) -> Result<()> {
        let _request = self.begin_request();
        let target = self.target(&mut MappingOwner, file)?;
        if let Some((image, unchanged)) = previous
            && self.with_image(&target, |it| !it.unsaved(0..u64::MAX).is_empty())
        {
            self.reuse(&target, image, unchanged)?;
        }
        match self.before_stores(&target) {
            // The program continues to store, so it cannot wait for space.
            Err(crate::Error::System { source, .. }) if is_full(&source) => self.forfeit(),
            result => result,
        }
    }

    /// Records the parts of an earlier `image` that still equal the file.
    fn reuse(&self, target: &Target<'_>, image: &BeforeImage, unchanged: &RangeSet) -> Result<()> {
        let size = target.stat.version.size;
        let find = || {
            let old = image.within(0..size).find_map(|it| match it.source {
                Source::Backup(file, _) => Some(file),
                Source::Hole | Source::Inline(_) => None,
            })?;
            let file = open_as_owner(&procfs::path_of(target.file), OFlags::RDONLY).ok()?;
            let changed = image
                .differences(
                    &self.root,
                    &file,
                    &RangeSet::from(0..size).difference(unchanged),
                )
                .ok()?;
            // A new backup is better than one that consists mostly of outdated pages.
            let old_size = self.root.stat(&old).ok()??.version.size;
            (old_size + changed.len() <= size * 3 / 2).then_some((old, changed))
        };
        let Some((old, changed)) = find() else {
            return Ok(());
        };
        let Ok((_, new)) = self.backup_of(target, &old.parent(), |path| {
            fs::hard_link(self.root.resolve(&old), path)
        })?
        else {
            return Ok(());
        };
        let equal = RangeSet::from(0..size).difference(&changed);
        let relink = |Extent { range, source }| match source {
            Source::Backup(file, offset) if file == old => Some(Extent {
                range,
                source: Source::Backup(Arc::clone(&new), offset),
            }),
            _ => None,
        };
        self.record_extents(
            target,
            equal
                .iter()
                .flat_map(|it| image.within(it))
                .filter_map(relink)
                .collect(),
        )
    }
}
