//! Files that the program can change through a shared mapping. Stores are not observed, so such a
//! file is saved when a mapping becomes writable, and each epoch adds the modified pages to that
//! backup. A [survey](crate::survey) finds those pages.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use crate::access::open_as_owner;
use crate::backups::Purpose;
use crate::contents::Target;
use crate::error::{Context as _, Result};
use crate::{Files, Host, Location, is_unlinked, procfs};

/// A mapped file is saved in parts of this size.
pub(crate) const PART_BYTES: u64 = 32 << 20;

impl Files {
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
            let part = start..size.min(start + PART_BYTES);
            self.log_write(host, target, part, Purpose::Mapping)?;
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
        let backups = self.backups.iter();
        let backups = backups.filter(|it| it.id.is_some_and(|it| it.inode == inode));
        let name = self.root.locate(path);
        let names = [&name].into_iter().chain(self.other_name(inode));
        let location = names.chain(backups.map(|it| &it.location)).find(is_mapped);
        self.save_mapped(host, location.cloned().iter())
    }

    /// Notes the deleted files among `all` inodes and paths that the paused program has in use.
    pub fn note_deleted(&mut self, all: impl Iterator<Item = (u64, PathBuf)>) {
        let hidden = all.filter(|(_, it)| is_unlinked(it) && procfs::strip_deleted(it).is_none());
        let located = hidden.map(|(inode, it)| (inode, self.root.locate(&it)));
        self.hidden = located.collect();
    }
}
