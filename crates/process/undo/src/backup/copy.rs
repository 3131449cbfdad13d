//! Copies of files and of their parts.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::path::Path;

use rustix::fs::{CWD, FileType, OFlags, fcntl_setfl, fstatfs, mknodat, readlinkat, symlink};

use crate::access::{create_private, open, open_as_owner};
use crate::stat::{Attributes, set_times};
use crate::{PAGE_BYTES, RangeSet, Stat, data_pages, procfs, sys};

/// The smallest and the largest direct write.
const DIRECT_BYTES: Range<u64> = 1 << 20..32 << 20;

/// Copies `range` of `source` to `offset` in `target`. Bytes after the end of `source` are zeros.
///
/// `copy_file_range` shares blocks on XFS and Btrfs, and runs on the server with NFS 4.2. On ext4,
/// it would fill the page cache with bytes that only a rollback reads, so direct I/O is preferred.
pub(crate) fn copy_range(
    source: &File,
    mut range: Range<u64>,
    target: &File,
    mut offset: u64,
) -> io::Result<()> {
    let end = offset + (range.end - range.start);
    if fstatfs(target)?.f_type == libc::EXT4_SUPER_MAGIC
        && fcntl_setfl(target, OFlags::DIRECT).is_ok()
    {
        while let length = DIRECT_BYTES.end.min(range.end - range.start) / PAGE_BYTES * PAGE_BYTES
            && length >= DIRECT_BYTES.start
            && sys::write_from_mapping(source, range.start..range.start + length, target, offset)
                .is_ok()
        {
            (range.start, offset) = (range.start + length, offset + length);
        }
        fcntl_setfl(target, OFlags::empty())?;
    }
    let (mut reader, mut writer) = (source, target);
    reader.seek(SeekFrom::Start(range.start))?;
    writer.seek(SeekFrom::Start(offset))?;
    if offset + io::copy(&mut reader.take(range.end - range.start), &mut writer)? < end {
        target.set_len(end)?;
    }
    Ok(())
}

/// Creates a durable file of the size of `source` that has only the bytes in `ranges`.
pub(crate) fn copy_sparse(source: &File, ranges: &RangeSet, target: &Path) -> io::Result<()> {
    let source = open_as_owner(&procfs::path_of(source), OFlags::RDONLY)?;
    let (size, copy) = (source.metadata()?.len(), create_private(target)?);
    let fill = || {
        for range in data_pages(&source, 0..size)
            .intersection(ranges)
            .within(0..size)
        {
            copy_range(&source, range.clone(), &copy, range.start)?;
        }
        copy.set_len(size)?;
        copy.sync_all()
    };
    fill().inspect_err(|_| drop(fs::remove_file(target)))
}

/// Copies an object with its metadata, but without the entries of a directory. The copy is complete
/// once it has the name `target`.
pub(crate) fn duplicate(source: &File, target: &Path) -> io::Result<()> {
    let stat = Stat::of(source)?;
    let draft = target.with_file_name(format!("{}{:x}", crate::BACKUP_PREFIX, crate::random()));
    match FileType::from_raw_mode(stat.mode) {
        FileType::RegularFile => copy_sparse(source, &(0..u64::MAX).into(), &draft)?,
        FileType::Directory => fs::create_dir(&draft)?,
        FileType::Symlink => symlink(readlinkat(source, "", [])?, &draft)?,
        kind => mknodat(
            CWD,
            &draft,
            kind,
            0o600.into(),
            rustix::fs::fstat(source)?.st_rdev,
        )?,
    }
    let copy = open(&draft, OFlags::PATH | OFlags::NOFOLLOW)?;
    // The copy of another user's file cannot get that owner, and must not run as this user.
    if Attributes::read(source, &stat).restore(&copy).is_err() && stat.is_file() {
        rustix::fs::chmod(procfs::path_of(&copy), (stat.mode & 0o777).into())?;
    }
    set_times(&copy, None, Some(stat.version.modified));
    fs::rename(draft, target)
}
