//! Lets a restore map a code file of its host, if that has the contents that the checkpoint stores.
//!
//! A copy in memory takes several times as long to make as the comparison, and can neither be
//! evicted nor shared with other jobs. Only the contents are compared. Inode numbers and times
//! differ between hosts, and in reproducible images they are equal even for different files.
//!
//! **Invariant**: a file is used only if it has the stored size, and each of its pages that the
//! checkpoint stores has the digest of the stored page.
//!
//! The owner of a mapped file can change the program's code at any time. A file that another user
//! could have put at the path since the checkpoint is therefore never used.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::fs::{StatVfsMountFlags, fstatvfs};
use rustix::process::geteuid;

use super::{Digests, ObjectId, PageIndex, whole_pages};
use crate::RangeSet;
use crate::files::is_unlinked;

/// Number of bytes that are read and hashed at a time. They stay in the CPU's cache.
const READ_BYTES: u64 = 128 << 10;

/// The files of this host that can replace code files of a checkpoint.
#[derive(Debug, Default)]
pub struct IdenticalCode(BTreeMap<ObjectId, File>);

impl IdenticalCode {
    /// Returns the paths of the files.
    pub(crate) fn paths(&self) -> BTreeSet<OsString> {
        self.0.keys().map(|id| id.name.clone()).collect()
    }

    /// Removes the file that replaces object `id`, if there is one.
    pub(crate) fn take(&mut self, id: &ObjectId) -> Option<File> {
        self.0.remove(id)
    }
}

impl PageIndex {
    /// Records a digest of each code file that has a name, by which a restore recognizes the file.
    /// `digests` are those of the stored pages, so call this after the upload.
    pub fn summarize_code(&mut self, digests: &Digests) {
        for (id, addresses) in &self.objects {
            let path = Path::new(&id.name);
            if path.is_absolute()
                && !is_unlinked(path)
                && let Some(digest) = digests.summarize(&self.stored_pages(addresses))
            {
                self.code_digests.insert(id.clone(), digest);
            }
        }
    }

    /// Opens each file that has the name and the contents of a stored code file. Call this after
    /// the job's files have been rolled back.
    ///
    /// `digests` must have the checkpoint's key. It receives those of the pages that the files
    /// replace, as if they had been loaded.
    pub fn find_identical_code(&self, digests: &mut Digests) -> IdenticalCode {
        let open = |id: &ObjectId| Some((id.clone(), self.open_identical(id, digests)?));
        IdenticalCode(self.code_digests.keys().filter_map(open).collect())
    }

    fn open_identical(&self, id: &ObjectId, digests: &mut Digests) -> Option<File> {
        let addresses = &self.objects[id];
        let file = open_mappable(id.name.as_ref(), addresses.end - addresses.start)?;

        let pages = self.stored_pages(addresses);
        let mut found = Digests::from(digests.hasher());
        let mut buffer = vec![0; READ_BYTES as usize];
        for range in pages.chunks(READ_BYTES).iter().flat_map(RangeSet::iter) {
            let contents = &mut buffer[..(range.end - range.start) as usize];
            // The last page is padded with zeros.
            let length = range.end.min(addresses.end) - range.start;
            let (in_file, padding) = contents.split_at_mut(length as usize);
            padding.fill(0);
            file.read_exact_at(in_file, range.start - addresses.start)
                .ok()?;
            found.extend(found.hasher().digests_at(range, contents));
        }
        if found.summarize(&pages)? != self.code_digests[id] {
            return None;
        }
        digests.merge(found);
        Some(file)
    }

    /// Returns the stored pages of the object that has these `addresses`.
    fn stored_pages(&self, addresses: &Range<u64>) -> RangeSet {
        self.pages.within(whole_pages(addresses.clone())).collect()
    }
}

/// Opens `path` if it is a trusted, regular file of `size` bytes that may be mapped as code.
fn open_mappable(path: &Path, size: u64) -> Option<File> {
    let has_size = |file: &Metadata| file.is_file() && file.len() == size;
    // Opening a device can have side effects, and opening a FIFO can block.
    if !has_size(&path.metadata().ok()?) {
        return None;
    }
    let mut options = File::options();
    options.read(true).custom_flags(libc::O_NONBLOCK);
    let file = options.open(path).ok()?;
    let mount_flags = fstatvfs(&file).ok()?.f_flag;
    let is_executable = !mount_flags.contains(StatVfsMountFlags::NOEXEC);
    let metadata = file.metadata().ok()?;
    let is_trusted = is_trusted(path, &metadata, geteuid().as_raw());
    (is_executable && has_size(&metadata) && is_trusted).then_some(file)
}

/// Returns whether only its owner can write the `file` at `path`, and that owner is either `user`,
/// or controls the path. In a user namespace, the owner does not distinguish root from other users.
fn is_trusted(path: &Path, file: &Metadata, user: u32) -> bool {
    let is_protected = |it: &Metadata| it.mode() & (libc::S_IWGRP | libc::S_IWOTH) == 0;
    // A symbolic link counts as world-writable.
    let is_protected_entry = |it: &Path| it.symlink_metadata().is_ok_and(|it| is_protected(&it));
    is_protected(file) && (file.uid() == user || path.ancestors().all(is_protected_entry))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_another_user_is_trusted_only_below_protected_directories() {
        let is_trusted_by = |path: &Path, other_user: bool| {
            let file = path.metadata().unwrap();
            is_trusted(path, &file, file.uid() + u32::from(other_user))
        };
        let planted = tempfile::NamedTempFile::new_in("/tmp").unwrap();
        assert!(is_trusted_by(planted.path(), false));
        assert!(!is_trusted_by(planted.path(), true));
        let installed = Path::new("/bin/sh").canonicalize().unwrap();
        assert!(is_trusted_by(&installed, true));
    }
}
