//! Files that the program can change through a shared mapping. Stores are not observed, so such a
//! file is saved when a mapping becomes writable, and each epoch adds the modified pages to that
//! backup.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use super::access::open_as_owner;
use super::backups::{Extract, Purpose};
use super::contents::Target;
use super::{FileId, Files, Location, RangeSet, Root, is_unlinked};
use crate::Host;
use crate::error::{Context as _, Result};
use crate::procfs;

/// A mapped file is saved in parts of this size.
const PART_BYTES: u64 = 32 << 20;

/// A comparison of large mapped files with their backups, which runs before a checkpoint's pause.
/// The caller must [`exclude`](Self::exclude) the pages that the program modifies meanwhile.
#[derive(Debug)]
pub struct Survey {
    root: Root,
    files: BTreeMap<Location, (FileId, File, Vec<Part>)>,
}

#[derive(Debug)]
struct Part {
    extract: Extract,
    unchanged: RangeSet,
}

impl Survey {
    /// Returns whether the survey includes `file`.
    #[must_use]
    pub fn covers(&self, file: &Location) -> bool {
        self.files.contains_key(file)
    }

    /// Compares the files. The checkpoint repeats a comparison that fails.
    pub fn run(&mut self) {
        for (_, file, parts) in self.files.values_mut() {
            for Part { extract, unchanged } in parts {
                if let Ok(backup) = extract.open(&self.root)
                    && let Some(changed) = extract.changed_pages(&backup, file, None)
                {
                    *unchanged = RangeSet::from(extract.range.clone()).difference(&changed);
                }
            }
        }
    }

    /// Notes that the program may have modified `bytes` of `file` since the survey began.
    pub fn exclude(&mut self, file: &Location, bytes: &RangeSet) {
        let id = self.files.get(file).map(|it| it.0);
        // A file can be mapped under several names.
        let names = self.files.values_mut().filter(|it| Some(it.0) == id);
        for part in names.flat_map(|it| &mut it.2) {
            bytes
                .within(part.extract.range.clone())
                .for_each(|it| part.unchanged.remove(it));
        }
    }

    /// Returns the unchanged bytes of each backup of the `valid` files.
    pub(crate) fn into_results(
        self,
        valid: &BTreeSet<FileId>,
    ) -> impl Iterator<Item = (Location, RangeSet)> {
        let files = self.files.into_values().filter(|it| valid.contains(&it.0));
        files
            .flat_map(|it| it.2)
            .map(|it| (it.extract.backup, it.unchanged))
    }
}

impl Files {
    /// Starts a survey while the program is paused. It has the `mapped` files mapped for writing.
    pub fn begin_survey<'a>(&mut self, mapped: impl Iterator<Item = &'a Location>) -> Survey {
        let open = |location: &Location| {
            let path = self.root.resolve(location);
            let id = FileId::of(&path.metadata().ok().filter(|it| it.len() > PART_BYTES)?);
            let extracts = self.backups.iter().filter_map(|it| it.mapped.as_ref());
            let latest = BTreeMap::from_iter(
                extracts
                    .filter(|it| it.0 == id)
                    .map(|it| (it.1.range.start, &it.1)),
            );
            let part = |it: &Extract| Part {
                extract: it.clone(),
                unchanged: RangeSet::default(),
            };
            let parts = latest.into_values().map(part).collect();
            Some((location.clone(), (id, File::open(path).ok()?, parts)))
        };
        let files = BTreeMap::from_iter(BTreeSet::from_iter(mapped).into_iter().filter_map(open));
        self.surveyed = files.values().map(|it| it.0).collect();
        Survey {
            root: self.root.clone(),
            files,
        }
    }

    /// Saves the whole contents of files that the program can change through a mapping.
    pub(crate) fn save_mapped<'a>(
        &mut self,
        host: &mut dyn Host,
        files: impl Iterator<Item = &'a Location>,
    ) -> Result<()> {
        for location in files {
            let action = format!("save the contents of {}", self.root.describe(location));
            let file =
                open_as_owner(&self.root.resolve(location), OFlags::PATH).context(&action)?;
            let metadata = self.quiesce(host, &file)?;
            if let Some(target) = Target::new(&file, &metadata) {
                self.before_stores(host, &target)?;
            }
        }
        Ok(())
    }

    pub(super) fn before_stores(&mut self, host: &mut dyn Host, target: &Target<'_>) -> Result<()> {
        let size = target.metadata.len();
        self.changes.on_written(target.id, 0..size);
        for start in (0..size.max(1)).step_by(PART_BYTES as usize) {
            self.log_write(
                host,
                target,
                start..size.min(start + PART_BYTES),
                Purpose::Mapping,
            )?;
        }
        self.flush(host)
    }

    pub(super) fn before_map(
        &mut self,
        host: &mut dyn Host,
        target: &Target<'_>,
        is_writable: bool,
    ) -> Result<()> {
        self.on_mapped_for_writing(target.id.inode);
        if is_writable {
            return self.before_stores(host, target);
        }
        self.has_protected_mapping = true;
        // A checkpoint stores an unnamed file, and does not observe `mprotect`.
        if let Some((_, written)) = self.unnamed.get_mut(&target.id) {
            written.insert(0..target.metadata.len());
        }
        Ok(())
    }

    /// Saves the file `inode`, whose mapping under the name `path` is about to become writable.
    pub fn before_unprotect(&mut self, host: &mut dyn Host, inode: u64, path: &Path) -> Result<()> {
        let is_mapped =
            |it: &&Location| fs::metadata(self.root.resolve(it)).is_ok_and(|it| it.ino() == inode);
        let backups = self
            .backups
            .iter()
            .filter(|it| it.id.is_some_and(|it| it.inode == inode));
        let name = self.root.locate(path);
        let names = [&name].into_iter().chain(self.other_name(inode));
        let location = names.chain(backups.map(|it| &it.location)).find(is_mapped);
        self.save_mapped(host, location.cloned().iter())
    }

    /// Notes the deleted files among `all` inodes and paths that the paused program has in use.
    pub fn note_deleted(&mut self, all: impl Iterator<Item = (u64, PathBuf)>) {
        let hidden = all.filter(|(_, it)| is_unlinked(it) && procfs::strip_deleted(it).is_none());
        self.hidden = hidden
            .map(|(inode, it)| (inode, self.root.locate(&it)))
            .collect();
    }
}
