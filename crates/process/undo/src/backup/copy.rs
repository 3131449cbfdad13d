//! Copies of files and of their parts.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::path::Path;

use rustix::fs::{CWD, FileType, OFlags, fcntl_setfl, fstatfs, mknodat, readlinkat, symlink};

use crate::access::{create_private, open, open_as_owner};
use crate::stat::{Attributes, set_times};
use crate::{PAGE_BYTES, RangeSet, Stat, data_pages, procfs, sys};

/// The sizes of the smallest and the largest direct write.
const DIRECT_BYTES_MIN: u64 = 1 << 20;
const DIRECT_BYTES_MAX: u64 = 32 << 20;

/// Copies `range` of `source` to `offset` in `target`. Bytes after the end of `source` are zeros.
///
/// This normally uses `copy_file_range`, which shares blocks on XFS and Btrfs, and runs on the
/// server with NFS 4.2. On ext4, that would fill the page cache with bytes that only a rollback
/// reads, so as much as possible is copied with direct I/O.
pub(crate) fn copy_range(
    source: &File,
    range: Range<u64>,
    target: &File,
    offset: u64,
) -> io::Result<()> {
    let length = range.end - range.start;
    let mut copied = 0;
    if fstatfs(target)?.f_type == libc::EXT4_SUPER_MAGIC
        && fcntl_setfl(target, OFlags::DIRECT).is_ok()
    {
        copied = copy_directly(source, range.clone(), target, offset);
        fcntl_setfl(target, OFlags::empty())?;
    }

    // Copy the rest. Between files, `io::copy` uses `copy_file_range`.
    let mut reader = source;
    let mut writer = target;
    reader.seek(SeekFrom::Start(range.start + copied))?;
    writer.seek(SeekFrom::Start(offset + copied))?;
    copied += io::copy(&mut reader.take(length - copied), &mut writer)?;

    // The source has ended early, so pad the target with zeros.
    if copied < length {
        target.set_len(offset + length)?;
    }
    Ok(())
}

/// Copies as much of `range` of `source` as is worthwhile to `offset` in `target`, which has
/// `O_DIRECT` set. Returns the number of copied bytes. It stops at a small remainder or at any
/// error, and the caller copies the rest with buffered I/O.
fn copy_directly(source: &File, range: Range<u64>, target: &File, offset: u64) -> u64 {
    let mut copied = 0;
    loop {
        let start = range.start + copied;
        // Direct I/O needs aligned lengths, so round down to whole pages.
        let length = DIRECT_BYTES_MAX.min(range.end - start) / PAGE_BYTES * PAGE_BYTES;
        if length < DIRECT_BYTES_MIN {
            return copied;
        }
        let part = start..start + length;
        if sys::write_from_mapping(source, part, target, offset + copied).is_err() {
            return copied;
        }
        copied += length;
    }
}

/// Creates a durable, sparse copy of `source` at `target`. It has the same size, but only the data
/// in `ranges`; the rest is holes. An incomplete copy is removed.
pub(crate) fn copy_sparse(source: &File, ranges: &RangeSet, target: &Path) -> io::Result<()> {
    // Reopen the file, since `source` may not be open for reading.
    let source = open_as_owner(&procfs::path_of(source), OFlags::RDONLY)?;
    let size = source.metadata()?.len();
    let copy = create_private(target)?;
    let fill = || {
        let data = data_pages(&source, 0..size).intersection(ranges);
        for range in data.within(0..size) {
            copy_range(&source, range.clone(), &copy, range.start)?;
        }
        copy.set_len(size)?;
        copy.sync_all()
    };
    fill().inspect_err(|_| drop(fs::remove_file(target)))
}

/// Copies the file, symbolic link, special file or directory `source` to `target`, with its
/// metadata, but without the entries of a directory. The copy is built under a temporary name, so
/// that `target` never refers to an incomplete one.
///
/// `source` may be an `O_PATH` descriptor, which is how a symbolic link can be open.
pub(crate) fn duplicate(source: &File, target: &Path) -> io::Result<()> {
    let stat = Stat::of(source)?;
    let draft = target.with_file_name(format!("{}{:x}", crate::BACKUP_PREFIX, crate::random()));
    match FileType::from_raw_mode(stat.mode) {
        FileType::RegularFile => copy_sparse(source, &(0..u64::MAX).into(), &draft)?,
        FileType::Directory => fs::create_dir(&draft)?,
        // With an empty path, `readlinkat` reads the link that `source` itself refers to.
        FileType::Symlink => symlink(readlinkat(source, "", [])?, &draft)?,
        special => {
            let device = rustix::fs::fstat(source)?.st_rdev;
            mknodat(CWD, &draft, special, 0o600.into(), device)?;
        }
    }
    let copy = open(&draft, OFlags::PATH | OFlags::NOFOLLOW)?;
    copy_metadata(source, &stat, &copy)?;
    fs::rename(draft, target)
}

/// Gives `copy` the attributes and the modification time of `source`, which has `stat`.
fn copy_metadata(source: &File, stat: &Stat, copy: &File) -> io::Result<()> {
    let has_attributes = Attributes::read(source, stat).restore(copy).is_ok();
    // Restoring the attributes fails if another user owns the original. The copy then belongs to
    // this user, so it gets only the permission bits, without set-user-ID or set-group-ID.
    if !has_attributes && stat.is_file() {
        rustix::fs::chmod(procfs::path_of(copy), (stat.mode & 0o777).into())?;
    }
    set_times(copy, None, Some(stat.version.modified));
    Ok(())
}
