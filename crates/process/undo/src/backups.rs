//! Backups: deleted files and overwritten bytes, under hidden names next to the original.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use plurix_sys::DeferredFree;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::access::{Inode, create_private, open_as_owner, with_owner_access};
use super::contents::Target;
use super::location::has_name_prefix;
use super::{BACKUP_PREFIX, Change, FileId, Files, Location, Root, nfs, space};
use crate::error::{Context as _, Error, Result};
use crate::{Host, PAGE_BYTES, RangeSet, data_pages, procfs};

/// Old contents of at least this size are saved in a backup instead of the log.
pub(super) const CHUNK_BYTES: u64 = 1 << 20;
/// Maximum size of old contents that the log takes if their disk has no space for a backup.
const LOGGED_BYTES_MAX: u64 = 1 << 30;

/// Why old contents are saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Purpose {
    /// The program is about to change them.
    Write,
    /// The program can change them through a mapping.
    Mapping,
    /// They stand in for [lazy records](super::durability) after a power failure.
    Reserve,
}

/// A complete and durable copy of a part of a file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Extract {
    pub(super) backup: Location,
    /// The part that a rollback restores, and the part that the backup contains.
    pub(super) range: Range<u64>,
    pub(super) stored: Range<u64>,
    /// For each page that has a newer version after `stored`, its offsets in the file and there.
    patches: BTreeMap<u64, u64>,
    inode: u64,
    created: Option<SystemTime>,
    owner: u32,
}

impl Extract {
    pub(super) fn id(&self) -> FileId {
        FileId {
            device: 0,
            inode: self.inode,
            created: self.created,
        }
    }

    /// Opens the backup, and checks that no other process has replaced it.
    pub(super) fn open(&self, root: &Root) -> Result<File> {
        let is_genuine = |it: &Inode| {
            it.metadata.is_file()
                && it.metadata.len() >= self.stored.end - self.stored.start
                && [self.owner, rustix::process::geteuid().as_raw()].contains(&it.metadata.uid())
                && (it.id().matches(self.inode, self.created) || !root.has_original_inodes)
        };
        let action = format!("open {}", root.describe(&self.backup));
        let inode = Inode::at(&root.resolve(&self.backup)).context(&action)?;
        let inode = inode.filter(is_genuine);
        let inode = inode.ok_or_else(|| missing(root, &self.backup))?;
        inode.open(OFlags::RDONLY).context(action)
    }

    /// Fills `bytes` with the old contents at `offset`, which is aligned if there are patches.
    pub(super) fn read(&self, backup: &File, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        backup.read_exact_at(bytes, offset - self.stored.start)?;
        for (page, position) in self.patches.range(offset..offset + bytes.len() as u64) {
            let mut pages = bytes[(page - offset) as usize..].chunks_mut(PAGE_BYTES as usize);
            backup.read_exact_at(pages.next().unwrap_or_default(), *position)?;
        }
        Ok(())
    }

    /// Returns the pages of `file` that differ from `backup`, given that some are `unchanged`.
    /// Returns `None` after an error, or if they exceed `bytes_max`.
    pub(super) fn changed_pages(
        &self,
        backup: &File,
        file: &File,
        unchanged: Option<&RangeSet>,
        bytes_max: u64,
    ) -> Option<RangeSet> {
        const STEP_BYTES: usize = 128 << 10;
        let (start, length) = (self.stored.start, self.stored.end - self.stored.start);
        let candidates = match unchanged {
            Some(it) => RangeSet::from(self.range.clone()).difference(it),
            None => {
                let mut data = data_pages(file, self.range.clone());
                let stored = data_pages(backup, 0..length);
                data.extend(stored.iter().map(|it| start + it.start..start + it.end));
                data.extend(self.patches.keys().map(|it| *it..it + PAGE_BYTES));
                data
            }
        };
        let (mut changed, mut total) = (RangeSet::default(), 0);
        let [mut old, mut new] =
            [(); 2].map(|()| vec![0; STEP_BYTES.min(candidates.len() as usize)]);
        for range in candidates.within(self.range.clone()) {
            for offset in range.clone().step_by(STEP_BYTES) {
                let count = STEP_BYTES.min((range.end - offset) as usize);
                self.read(backup, offset, &mut old[..count]).ok()?;
                file.read_exact_at(&mut new[..count], offset).ok()?;
                for at in (0..count).step_by(PAGE_BYTES as usize) {
                    let end = count.min(at + PAGE_BYTES as usize);
                    if old[at..end] != new[at..end] {
                        changed.insert(offset + at as u64..offset + end as u64);
                        total += PAGE_BYTES;
                    }
                }
                (total <= bytes_max).then_some(())?;
            }
        }
        Some(changed)
    }

    /// Appends the `changed` pages of `file` to `backup`, which keeps the older extracts valid.
    fn patch(&mut self, backup: &File, file: &File, changed: &RangeSet) -> io::Result<()> {
        let end = backup.metadata()?.len().next_multiple_of(PAGE_BYTES);
        let mut bytes = Vec::new();
        for range in changed.iter() {
            let start = bytes.len();
            bytes.resize(start + (range.end - range.start) as usize, 0);
            file.read_exact_at(&mut bytes[start..], range.start)?;
            let patch = |page| (page, end + start as u64 + page - range.start);
            let pages = range.clone().step_by(PAGE_BYTES as usize);
            self.patches.extend(pages.map(patch));
        }
        backup.write_all_at(&bytes, end)
    }

    /// Returns the smallest range that contains all bytes in which `file` differs from `backup`.
    pub(super) fn changed_span(
        &self,
        backup: &File,
        file: &File,
    ) -> io::Result<Option<Range<u64>>> {
        let mut span = None;
        for chunk in self.differences(backup, file) {
            let (offset, old) = chunk?;
            let mut new = old.clone();
            let count = file.read_at(&mut new, offset)?;
            let differs = |it: &usize| old[*it] != new[*it];
            if let Some((first, last)) = (0..count).find(differs).zip((0..count).rfind(differs)) {
                span.get_or_insert(offset + first as u64..0).end = offset + last as u64 + 1;
            }
        }
        Ok(span)
    }

    /// Returns the offset and the contents of each chunk of `backup` that differs from `file`.
    pub(super) fn differences(
        &self,
        backup: &File,
        file: &File,
    ) -> impl Iterator<Item = io::Result<(u64, Vec<u8>)>> {
        let offsets = self.range.clone().step_by(CHUNK_BYTES as usize);
        offsets.filter_map(move |offset| {
            let mut old = vec![0; CHUNK_BYTES.min(self.range.end - offset) as usize];
            match self.read(backup, offset, &mut old) {
                Ok(()) if has_bytes(file, offset, &old) => None,
                read => Some(read.map(|()| (offset, old))),
            }
        })
    }
}

/// Returns whether `file` contains `bytes` at `offset`.
pub(super) fn has_bytes(file: &File, offset: u64, bytes: &[u8]) -> bool {
    let mut current = vec![0; bytes.len()];
    file.read_exact_at(&mut current, offset).is_ok() && current == bytes
}

/// Returns the error for a backup that a rollback needs.
pub(super) fn missing(root: &Root, backup: &Location) -> Error {
    Error::Incompatible(format!(
        "cannot roll back the program's files, because the backup {} was deleted or replaced; put \
         it back, or start over with a new --dir",
        root.describe(backup)
    ))
}

#[derive(Debug)]
pub(super) struct Backup {
    /// The position of the last record that refers to the backup.
    pub(super) position: u64,
    pub(super) location: Location,
    /// The backup's identity, if it exists.
    pub(super) id: Option<FileId>,
    /// The disk space that the backup occupies.
    pub(super) bytes: u64,
    /// Set for a copy of a mapped file, which later epochs patch and reuse.
    pub(super) mapped: Option<(FileId, Extract)>,
}

impl Backup {
    pub(super) fn new(position: u64, location: Location, metadata: Option<&Metadata>) -> Self {
        Self {
            position,
            location,
            id: metadata.map(FileId::of),
            bytes: metadata.map_or(0, |it| it.blocks() * 512),
            mapped: None,
        }
    }
}

/// Copies old contents from a file to a new backup.
type Fill = Box<dyn FnOnce(&File) -> io::Result<Extract> + Send>;

impl Files {
    /// Saves the current bytes in `range`.
    pub(super) fn save(
        &mut self,
        host: &mut dyn Host,
        (target, file): (&Target<'_>, &Location),
        range: Range<u64>,
        purpose: Purpose,
    ) -> Result<()> {
        let action = format!("save the old contents of {}", self.root.describe(file));
        let source = open_as_owner(&target.link, OFlags::RDONLY).context(&action)?;
        let (id, length) = (target.id, range.end - range.start);
        let is_mapping = purpose == Purpose::Mapping;
        if purpose == Purpose::Write && length < CHUNK_BYTES {
            let saved = match self.find_in_reserve(target, &source, range.clone()) {
                None => self.save_in_shadow(host, (target, file), &source, range.clone())?,
                found => found,
            };
            if let Some(extract) = saved {
                self.log(host, file, Some(id), Change::Copied { extract, purpose })?;
                return Ok(());
            }
        }
        if length >= CHUNK_BYTES {
            let reused = is_mapping.then(|| self.reuse(host, id, &source, &range));
            let copied = match reused.flatten() {
                Some(reused) => Ok(reused),
                None => self.copy(host, file, &source, range.clone(), purpose)?,
            };
            match copied {
                Ok((mut backup, extract)) => {
                    if let (Purpose::Reserve, Some(it)) = (purpose, self.changed.get_mut(&id)) {
                        it.reserves.insert(range.start, extract.clone());
                    }
                    backup.mapped = is_mapping.then(|| (id, extract.clone()));
                    backup.position =
                        self.log(host, file, Some(id), Change::Copied { extract, purpose })?;
                    self.backups.push(backup);
                    return Ok(());
                }
                Err(error) if space::is_full(&error) && !is_mapping && self.can_reclaim() => {
                    return Err(error).context(action);
                }
                Err(error) if space::is_full(&error) && length > LOGGED_BYTES_MAX => {
                    self.forfeit(host)?;
                    if !is_mapping {
                        // A checkpoint after this call protects the job again.
                        self.begin_reclaim(host);
                    }
                    return Ok(());
                }
                // The disk is full or the directory is read-only, so use the log instead.
                Err(_) => {}
            }
        }
        for offset in range.clone().step_by(CHUNK_BYTES as usize) {
            let mut bytes = vec![0; CHUNK_BYTES.min(range.end - offset) as usize];
            let count = source.read_at(&mut bytes, offset).context(&action)?;
            bytes.truncate(count);
            let bytes = bytes.into();
            let change = Change::Overwritten {
                offset,
                bytes,
                purpose,
            };
            self.log(host, file, Some(id), change)?;
        }
        Ok(())
    }

    /// Takes the latest backup of `range` of a mapped file, after adding the modified pages to it.
    fn reuse(
        &mut self,
        host: &dyn Host,
        id: FileId,
        file: &File,
        range: &Range<u64>,
    ) -> Option<(Backup, Extract)> {
        let is_match =
            |it: &Backup| matches!(&it.mapped, Some(it) if it.0 == id && it.1.range == *range);
        if self.space.is_reclaiming() || !range.start.is_multiple_of(PAGE_BYTES) {
            return None;
        }
        let index = self.backups.iter().rposition(is_match)?;
        let (_, mut extract) = self.backups[index].mapped.clone()?;
        let backup = extract.open(&self.root).ok()?;
        // A new backup is cheaper than more patches than this.
        let room =
            ((range.end - range.start) * 3 / 2).checked_sub(backup.metadata().ok()?.len())?;
        let unchanged = self.surveys.unchanged.get(&extract.backup);
        let changed = extract.changed_pages(&backup, file, unchanged, room)?;
        if !changed.is_empty() {
            let backup = open_as_owner(&procfs::path_of(&backup), OFlags::WRONLY).ok()?;
            extract.patch(&backup, file, &changed).ok()?;
            if needs_sync(host, file) {
                backup.sync_data().ok()?;
            }
            self.backups[index].bytes += changed.len();
        }
        Some((self.backups.remove(index), extract))
    }

    /// Copies `range` of `source` to a new backup next to `file`. The inner error is the copy's.
    pub(super) fn copy(
        &mut self,
        host: &mut dyn Host,
        file: &Location,
        source: &File,
        range: Range<u64>,
        purpose: Purpose,
    ) -> Result<io::Result<(Backup, Extract)>> {
        let begun = self.begin_copy(host, file, source, range, purpose)?;
        Ok(begun.and_then(|(backup, fill)| {
            let path = self.root.resolve(&backup.location);
            Ok((backup, fill(source).inspect_err(|_| delete(&path))?))
        }))
    }

    /// Creates the empty backup for [`copy`](Self::copy). Returns it with the function that fills it.
    pub(super) fn begin_copy(
        &mut self,
        host: &mut dyn Host,
        file: &Location,
        source: &File,
        range: Range<u64>,
        purpose: Purpose,
    ) -> Result<io::Result<(Backup, Fill)>> {
        if !self.space.admits_copy(source, range.end - range.start) {
            return Ok(Err(ErrorKind::StorageFull.into()));
        }
        let name = Self::backup_name(file);
        let position = self.log(host, &name, None, Change::Copying)?;
        self.flush(host)?;
        let needs_sync = needs_sync(host, source);
        let directory = needs_sync.then(|| self.root.resolve(&file.sibling("")));
        let mut directory = super::Unsynced::new(directory.into_iter());
        Ok(create_private(&self.root.resolve(&name)).and_then(|copy| {
            let metadata = copy.metadata()?;
            let copier = Arc::clone(self.copiers.entry(metadata.dev()).or_default());
            let mut backup = Backup::new(position, name.clone(), Some(&metadata));
            backup.bytes = data_pages(source, range.clone()).len();
            let fill: Fill = Box::new(move |source| {
                copier.copy(source, range.clone(), &copy, purpose, needs_sync)?;
                directory.sync().map_err(io::Error::other)?;
                let stored = range.start..range.start + copy.metadata()?.len();
                Ok(Extract {
                    backup: name,
                    range: stored.clone(),
                    stored,
                    patches: BTreeMap::new(),
                    inode: metadata.ino(),
                    created: metadata.created().ok(),
                    owner: metadata.uid(),
                })
            });
            Ok((backup, fill))
        }))
    }

    /// Returns the backups that only records before `position` refer to. Pass them to
    /// [`delete_backups`](Self::delete_backups) before those records are removed.
    pub fn take_backups(&mut self, position: u64) -> Vec<PathBuf> {
        self.new_names.retain(|_, it| it.0 > position);
        let old = self.backups.extract_if(.., |it| it.position < position);
        old.map(|it| self.root.resolve(&it.location)).collect()
    }

    /// Deletes the backups of a job that has ended, without waiting for the blocks of large ones.
    pub(crate) fn delete_final_backups(paths: Vec<PathBuf>, needs_sync: bool) {
        let is_large = |it: Metadata| it.blocks() * 512 >= CHUNK_BYTES;
        let large = (paths.iter()).filter(|it| it.symlink_metadata().is_ok_and(is_large));
        let _deferred = DeferredFree::new(large);
        match needs_sync {
            true => Self::delete_backups(paths),
            false => paths.iter().for_each(|it| delete(it)),
        }
    }

    /// Deletes backups durably. Failures are ignored, because they only waste space.
    pub fn delete_backups(paths: Vec<PathBuf>) {
        paths.iter().for_each(|it| delete(it));
        let directories = paths.iter().filter_map(|it| it.parent());
        let directories = std::collections::BTreeSet::from_iter(directories);
        let _ = super::Unsynced::new(directories.into_iter().map(Path::to_owned)).sync();
    }
}

/// Returns whether the backups of `file` must be synced. A temporary job cannot continue after its
/// own disk has lost power.
pub(super) fn needs_sync(host: &dyn Host, file: &File) -> bool {
    host.log_generation().is_some() || !nfs::is_local(&procfs::path_of(file))
}

/// Deletes a backup. A directory remains if it contains anything but backups.
pub(super) fn delete(path: &Path) {
    if let Ok(Some(inode)) = Inode::at(path)
        && let Ok(entries) = fs::read_dir(procfs::path_of(&inode.handle))
    {
        let paths = entries.flatten().map(|it| it.path());
        let backups = paths.filter(|it| has_name_prefix(it, BACKUP_PREFIX));
        backups.for_each(|it| delete(&it));
    }
    let remove = || fs::remove_dir(path).or_else(|_| fs::remove_file(path));
    // The program may have made the directory read-only since.
    if remove().is_err_and(|it| it.kind() == ErrorKind::PermissionDenied)
        && let Some(directory) = path.parent()
    {
        let _ = with_owner_access(directory, remove);
    }
}
