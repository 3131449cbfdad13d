//! Files that the program can change through a shared mapping. Stores are not observed, so such a
//! file is saved when a mapping becomes writable, and again in each epoch.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;

use rustix::fs::OFlags;

use super::access::open_as_owner;
use super::backups::Purpose;
use super::contents::Target;
use super::{Files, Location, is_unlinked};
use crate::error::{Context as _, Result};
use crate::procfs::{self, Vma};
use crate::sys::Pid;
use crate::tracer::Host;

/// A mapped file is saved in parts of this size. A part that has not changed is not copied again.
const PART_BYTES: u64 = 32 << 20;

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
            let metadata = file.metadata().context(&action)?;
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

    /// Returns whether `mprotect` can make a mapping of a file writable.
    fn is_protected(&self, vma: &Vma) -> bool {
        vma.is_shared && vma.protection & libc::PROT_WRITE == 0 && self.mapped.contains(&vma.inode)
    }

    /// Saves the files whose mappings in `range` are about to become writable.
    pub(crate) fn before_unprotect(
        &mut self,
        host: &mut dyn Host,
        pid: Pid,
        range: Range<u64>,
    ) -> Result<()> {
        if !self.has_protected_mapping {
            return Ok(());
        }
        for vma in procfs::maps(pid)? {
            if vma.range.start < range.end && range.start < vma.range.end && self.is_protected(&vma)
            {
                let is_mapped = |it: &Location| {
                    fs::metadata(self.root.resolve(it)).is_ok_and(|it| it.ino() == vma.inode)
                };
                let backups = self
                    .backups
                    .iter()
                    .filter(|it| it.id.is_some_and(|it| it.inode == vma.inode));
                let others = self
                    .other_name(vma.inode)
                    .into_iter()
                    .chain(backups.map(|it| &it.location));
                let location = [self.root.locate(&vma.name)]
                    .into_iter()
                    .chain(others.cloned())
                    .find(is_mapped);
                self.save_mapped(host, location.iter())?;
            }
        }
        Ok(())
    }

    /// Notes the protected mappings and the deleted files of the paused process `pid`, which has
    /// the `unnamed` files open.
    pub(crate) fn inspect(&mut self, pid: Pid, unnamed: &[(usize, File)]) -> Result<()> {
        let maps = procfs::maps(pid)?;
        self.has_protected_mapping = maps.iter().any(|it| self.is_protected(it));
        let open = unnamed.iter().filter_map(|(_, it)| {
            Some((
                it.metadata().ok()?.ino(),
                fs::read_link(procfs::path_of(it)).ok()?,
            ))
        });
        let all = open.chain(maps.into_iter().map(|it| (it.inode, it.name)));
        let hidden = all.filter(|(_, it)| is_unlinked(it) && procfs::strip_deleted(it).is_none());
        self.hidden = hidden
            .map(|(inode, it)| (inode, self.root.locate(&it)))
            .collect();
        Ok(())
    }
}
