//! Decides how a job gets a regular file that is on the client's standard input: by opening its
//! name, or as a *copy* of its contents that is stored with the job.

use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, fcntl_getfl};

use super::JobHosts;
use crate::bundle::{InputFile, file_version};

/// Maximum size of a file that is copied although the job can open it.
const STORED_BYTES_MAX: u64 = 64 << 20;
/// Number of bytes that are read together.
const READ_BYTES: usize = 1 << 20;

/// How a job gets the file.
pub(super) enum Delivery {
    CopyOnly,
    NameOnly,
    /// The job opens the file, and uses the copy if the file has been replaced.
    NameAndCopy,
}

/// The regular file on standard input.
pub(super) struct RegularFile {
    file: File,
    pub(super) metadata: fs::Metadata,
    /// The path, which is relative to the working directory if possible.
    pub(super) path: PathBuf,
    /// The position from which the program reads.
    pub(super) offset: u64,
    /// Whether this process can open the file by its path.
    pub(super) has_name: bool,
    is_in_proc: bool,
}

impl RegularFile {
    /// Examines the open `file`. Both `absolute_path` and `path` should name it.
    pub(super) fn inspect(
        mut file: File,
        metadata: fs::Metadata,
        absolute_path: &Path,
        path: PathBuf,
    ) -> Self {
        let offset = file.stream_position().unwrap_or(0);
        let has_name = names_file(absolute_path, &metadata);
        Self {
            file,
            metadata,
            path,
            offset,
            has_name,
            is_in_proc: absolute_path.starts_with("/proc"),
        }
    }

    /// Decides how a job on these `hosts` gets the file.
    pub(super) fn delivery(&self, hosts: JobHosts) -> Delivery {
        // The job has its own `/proc`, in which the same path would name another file.
        if !self.has_name || self.is_in_proc {
            return Delivery::CopyOnly;
        }
        if self.metadata.len() > STORED_BYTES_MAX {
            return Delivery::NameOnly;
        }
        let is_visible_to_job =
            hosts == JobHosts::Local || plurix_undo::is_on_file_server(&self.path);
        if is_visible_to_job {
            Delivery::NameAndCopy
        } else {
            Delivery::CopyOnly
        }
    }

    /// Reads the contents from the program's offset on.
    pub(super) fn read_copy(&self) -> io::Result<Vec<u8>> {
        // Read beyond the reported size, because files in `/proc` report zero.
        let end = self.metadata.len().max(STORED_BYTES_MAX);
        read_from(&self.file, self.offset, end)
    }

    /// Describes the file for a job that opens it by name, and has no copy.
    pub(super) fn describe(&self) -> io::Result<InputFile> {
        Ok(InputFile {
            path: self.path.clone().into(),
            flags: (fcntl_getfl(&self.file)? & (OFlags::RWMODE | OFlags::APPEND)).bits(),
            offset: self.offset,
            inode: self.metadata.ino(),
            version: file_version(&self.metadata),
            has_copy: false,
        })
    }
}

/// Returns whether `path` can be opened, and names the file with this `metadata`.
fn names_file(path: &Path, metadata: &fs::Metadata) -> bool {
    let found = File::open(path).and_then(|file| file.metadata());
    found.is_ok_and(|found| found.dev() == metadata.dev() && found.ino() == metadata.ino())
}

/// Reads `file` from `offset` to position `end`, or to the end of the file if that comes first. The
/// last read may go beyond `end`. Uses `pread`, because the shell may share the file's position, as
/// in a `while read` loop.
fn read_from(file: &File, offset: u64, end: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut part = vec![0; READ_BYTES];
    let mut position = offset;
    while position < end {
        let count = file.read_at(&mut part, position)?;
        if count == 0 {
            break;
        }
        bytes.extend_from_slice(&part[..count]);
        position += count as u64;
    }
    Ok(bytes)
}
