//! The contents of a tmpfs that only a container has mounted.
//!
//! Small files are part of the image. The others are *paged*: they are stored incrementally, in the
//! same way as deleted files and memfds.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, OFlags, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::error::{Context as _, Result, unsupported};
use crate::files::{FileId, Files};
use crate::procfs;

/// Maximum size of a file that is part of the image.
const INLINE_BYTES_MAX: u64 = 16 << 10;
/// The kernel's limit for the value of an extended attribute, and for the list of their names.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;
const CAPTURE: &str = "read the tmpfs of a container";
const RESTORE: &str = "fill the tmpfs of a container";

/// All files of a tmpfs. Each directory precedes its entries, so the root is first.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Tmpfs(Vec<Entry>);

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    /// The path relative to the root of the file system.
    path: OsString,
    mode: u32,
    /// Seconds and nanoseconds.
    modified: [i64; 2],
    /// The names and values of the extended attributes, in which an overlay keeps its state.
    attributes: Vec<(OsString, Vec<u8>)>,
    contents: Contents,
    /// Whether the file has no name any more, and exists only as the source of a bind mount.
    is_deleted: bool,
}

#[derive(Debug, Serialize, Deserialize)]
enum Contents {
    Directory,
    Inline(Vec<u8>),
    Paged {
        /// Identifies the file's pages in the checkpoint.
        index: usize,
        size: u64,
    },
    SymbolicLink(OsString),
    /// A further name of the earlier entry with this path.
    HardLink(OsString),
    /// A FIFO, a socket, or the device with which an overlay marks a deleted file.
    Special {
        device: u64,
    },
}

/// Registers the files whose contents are stored as pages.
pub(super) struct PagedFiles<'a> {
    pub(super) files: &'a mut Files,
    /// The open files, each with its index.
    pub(super) list: &'a mut Vec<(usize, File)>,
    /// The device and inode of each file that is mapped shared. Such a file is always paged,
    /// because that is how the image refers to it.
    pub(super) shared_mappings: BTreeSet<(u64, u64)>,
}

impl PagedFiles<'_> {
    /// Reads the regular `file` with `metadata`, or registers it as paged.
    fn save(&mut self, mut file: File, metadata: &Metadata) -> io::Result<Contents> {
        let size = metadata.len();
        let is_mapped = (self.shared_mappings).contains(&(metadata.dev(), metadata.ino()));
        if size <= INLINE_BYTES_MAX && !is_mapped {
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            return Ok(Contents::Inline(bytes));
        }
        let index = self.files.unnamed_index(FileId::of(metadata));
        self.list.push((index, file));
        Ok(Contents::Paged { index, size })
    }
}

impl Tmpfs {
    /// Reads the file system whose directory `root` has no mounts below it. The job must be paused.
    pub(super) fn capture(root: &File, paged: &mut PagedFiles<'_>) -> Result<Self> {
        let mut walk = Walk {
            root: procfs::path_of(root),
            paged,
            entries: Vec::new(),
            first_names: BTreeMap::new(),
        };
        walk.add(Path::new(""))?;
        Ok(Self(walk.entries))
    }

    /// Returns whether the absolute `path` exists in this file system.
    pub(super) fn contains(&self, path: &Path) -> bool {
        let relative = path.strip_prefix("/").unwrap_or(path);
        self.0.iter().any(|entry| entry.path == relative)
    }

    /// Adds the deleted file that had the absolute `path`, and is still mounted at `point`. Returns
    /// `false` if it is no regular file, or its directory is gone too.
    pub(super) fn add_deleted(
        &mut self,
        path: &Path,
        point: &Path,
        paged: &mut PagedFiles<'_>,
    ) -> Result<bool> {
        let metadata = point.metadata().context(CAPTURE)?;
        if !metadata.is_file() || !path.parent().is_some_and(|parent| self.contains(parent)) {
            return Ok(false);
        }
        let contents = File::open(point).and_then(|file| paged.save(file, &metadata));
        self.0.push(Entry {
            path: path.strip_prefix("/").unwrap_or(path).into(),
            mode: metadata.mode(),
            modified: [metadata.mtime(), metadata.mtime_nsec()],
            attributes: read_attributes(point).context(CAPTURE)?,
            contents: contents.context(CAPTURE)?,
            is_deleted: true,
        });
        Ok(true)
    }

    pub(super) fn paged_files(&self) -> impl Iterator<Item = usize> {
        self.0.iter().filter_map(|entry| match entry.contents {
            Contents::Paged { index, .. } => Some(index),
            _ => None,
        })
    }

    /// Creates the files in the empty tmpfs at `root`. The paged ones stay without contents, and
    /// are added to `paged`.
    pub(super) fn fill(
        &self,
        root: &Path,
        paged: &mut Vec<(usize, File)>,
    ) -> Result<Unfinished<'_>> {
        for entry in &self.0 {
            entry.create(root, paged).context(RESTORE)?;
        }
        Ok(Unfinished {
            root: crate::sys::open(root, OFlags::PATH).context(RESTORE)?,
            tmpfs: self,
        })
    }
}

/// A traversal of a tmpfs.
struct Walk<'a, 'b> {
    root: PathBuf,
    paged: &'a mut PagedFiles<'b>,
    entries: Vec<Entry>,
    /// The first path that has been found for each inode with several names.
    first_names: BTreeMap<u64, OsString>,
}

impl Walk<'_, '_> {
    /// Adds the file at the `relative` path, and everything below it.
    fn add(&mut self, relative: &Path) -> Result<()> {
        // For the root, this appends a slash, which makes the kernel follow the link in `/proc`.
        let path = self.root.join(relative);
        let metadata = path.symlink_metadata().context(CAPTURE)?;
        if metadata.uid() != rustix::process::geteuid().as_raw() {
            return unsupported("has a container whose tmpfs has a file of another user");
        }
        with_read_permission(&path, &metadata, || {
            let entry = self.describe(relative, &path, &metadata);
            self.entries.push(entry.context(CAPTURE)?);
            if metadata.is_dir() {
                for child in fs::read_dir(&path).context(CAPTURE)? {
                    self.add(&relative.join(child.context(CAPTURE)?.file_name()))?;
                }
            }
            Ok(())
        })
    }

    fn describe(&mut self, relative: &Path, path: &Path, metadata: &Metadata) -> io::Result<Entry> {
        let contents = if metadata.is_dir() {
            Contents::Directory
        } else if let Some(first) = self.first_names.get(&metadata.ino()) {
            Contents::HardLink(first.clone())
        } else if metadata.is_file() {
            self.paged.save(File::open(path)?, metadata)?
        } else if metadata.is_symlink() {
            Contents::SymbolicLink(fs::read_link(path)?.into())
        } else {
            let device = metadata.rdev();
            Contents::Special { device }
        };
        if metadata.nlink() > 1 {
            (self.first_names.entry(metadata.ino())).or_insert_with(|| relative.into());
        }
        Ok(Entry {
            path: relative.into(),
            mode: metadata.mode(),
            modified: [metadata.mtime(), metadata.mtime_nsec()],
            attributes: read_attributes(path)?,
            contents,
            is_deleted: false,
        })
    }
}

/// Runs `read` while the owner may read the file or directory at `path`, whatever its mode is.
fn with_read_permission(
    path: &Path,
    metadata: &Metadata,
    read: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let needed = match FileType::from_raw_mode(metadata.mode()) {
        FileType::Directory => libc::S_IRUSR | libc::S_IXUSR,
        FileType::RegularFile => libc::S_IRUSR,
        _ => 0,
    };
    if metadata.mode() & needed == needed {
        return read();
    }
    let set_mode = |mode| fs::set_permissions(path, Permissions::from_mode(mode)).context(CAPTURE);
    set_mode(metadata.mode() | needed)?;
    read().and(set_mode(metadata.mode()))
}

/// Reads the extended attributes in the `user` namespace, which a tmpfs has since Linux 6.6.
fn read_attributes(path: &Path) -> io::Result<Vec<(OsString, Vec<u8>)>> {
    // Most files have no attribute, and need no large buffer.
    if rustix::fs::llistxattr(path, &mut [0_u8; 1]) != Err(Errno::RANGE) {
        return Ok(Vec::new());
    }
    let mut names = vec![0; ATTRIBUTE_BYTES_MAX];
    let length = rustix::fs::llistxattr(path, &mut names[..])?;
    names.truncate(length);
    let mut attributes = Vec::new();
    for name in names.split(|byte| *byte == 0) {
        if name.starts_with(b"user.") {
            let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
            let length = rustix::fs::lgetxattr(path, name, &mut value[..])?;
            attributes.push((OsStr::from_bytes(name).into(), value[..length].to_vec()));
        }
    }
    Ok(attributes)
}

impl Entry {
    /// Creates this entry below `root`. Its owner has full access until [`Unfinished::finish`].
    fn create(&self, root: &Path, paged: &mut Vec<(usize, File)>) -> io::Result<()> {
        let path = root.join(&self.path);
        let create_file = || {
            let mut options = File::options();
            options.read(true).write(true).create_new(true).mode(0o700);
            options.open(&path)
        };
        match &self.contents {
            Contents::Directory if self.path.is_empty() => {}
            Contents::Directory => fs::DirBuilder::new().mode(0o700).create(&path)?,
            Contents::Inline(bytes) => create_file()?.write_all(bytes)?,
            Contents::Paged { index, size } => {
                let file = create_file()?;
                file.set_len(*size)?;
                paged.push((*index, file));
            }
            Contents::SymbolicLink(target) => return symlink(target, &path),
            Contents::HardLink(first) => return fs::hard_link(root.join(first), &path),
            Contents::Special { device } => {
                let kind = FileType::from_raw_mode(self.mode);
                rustix::fs::mknodat(CWD, &path, kind, 0.into(), *device)?;
            }
        }
        // An overlay caches the modes of its layers, so they must be nearly final when it is
        // mounted.
        let owner = match self.contents {
            Contents::Directory => libc::S_IRWXU,
            _ => libc::S_IRUSR | libc::S_IWUSR,
        };
        fs::set_permissions(&path, Permissions::from_mode(self.mode | owner))?;
        for (name, value) in &self.attributes {
            rustix::fs::lsetxattr(&path, name, value, XattrFlags::empty())?;
        }
        Ok(())
    }

    /// Gives the new entry below `root` its saved time and mode, and removes a temporary name.
    fn restore_metadata(&self, root: &Path) -> io::Result<()> {
        let path = root.join(&self.path);
        let [tv_sec, tv_nsec] = self.modified;
        let times = Timestamps {
            last_access: Timespec { tv_sec, tv_nsec },
            last_modification: Timespec { tv_sec, tv_nsec },
        };
        rustix::fs::utimensat(CWD, &path, &times, AtFlags::SYMLINK_NOFOLLOW)?;
        if FileType::from_raw_mode(self.mode) != FileType::Symlink {
            fs::set_permissions(&path, Permissions::from_mode(self.mode))?;
        }
        if self.is_deleted {
            fs::remove_file(path)?;
        }
        Ok(())
    }
}

/// A restored tmpfs whose files do not have their final modes and times yet. Loading the paged
/// files would change the times, and the modes could forbid opening files for the program.
pub(super) struct Unfinished<'a> {
    root: File,
    tmpfs: &'a Tmpfs,
}

impl Unfinished<'_> {
    pub(super) fn finish(&self) -> Result<()> {
        let root = procfs::path_of(&self.root);
        // The mode of a directory may deny access to its entries, so they come first.
        for entry in self.tmpfs.0.iter().rev() {
            match entry.restore_metadata(&root) {
                // Mounting an overlay has emptied its work directory.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => result.context(RESTORE)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extended_attributes_are_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let set = rustix::fs::setxattr(file.path(), "user.a", b"1", XattrFlags::empty());
        let expected = Vec::from_iter(set.map(|()| ("user.a".into(), b"1".to_vec())));
        assert_eq!(read_attributes(file.path()).unwrap(), expected);
    }
}
