//! The [`Directory`] implementation for a real file system.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::iter;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use plurix_sys::private;
use rustix::fs::{Advice, OFlags, SeekFrom, fadvise};
use rustix::io::Errno;

use super::direct_io::CACHED_BYTES;
use super::{BLOCK_BYTES, RealFiles, ZEROS};
use crate::directory::TEMP_SUFFIX;
use crate::disk::{Directory, Files, ReadFiles};
use crate::error::FileError;

/// Number of bytes per read. A chunk that turns out to be all zero is not kept in memory.
const READ_BYTES: usize = 1 << 20;

/// Maximum number of shard files that are open for reading.
const OPEN_SHARDS_MAX: usize = 16;

/// A data directory in a real file system.
pub(crate) struct RealDirectory {
    path: PathBuf,
    /// Files opened by `read_at`, cached by name.
    open: Mutex<BTreeMap<String, Arc<OpenFile>>>,
    /// Whether the directory holds many large files that are read at most once. It then keeps few
    /// files open, and aligned reads beyond [`CACHED_BYTES`] bypass the page cache, which saves a
    /// copy and leaves the memory to the stations.
    pub(super) is_for_shards: bool,
    /// Whether the contents need not survive a power failure.
    pub(super) is_temporary: bool,
}

struct OpenFile {
    buffered: File,
    /// A second descriptor with `O_DIRECT`, if that is wanted and supported.
    direct: Option<File>,
}

impl RealDirectory {
    pub(crate) fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            open: Mutex::default(),
            is_for_shards: false,
            is_temporary: false,
        }
    }

    /// Calls `sync`, unless the directory is temporary.
    pub(super) fn sync(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        if self.is_temporary { Ok(()) } else { sync() }
    }

    /// Returns whether new files are preallocated, and bypass the page cache beyond
    /// [`CACHED_BYTES`]. The checkpoint files of a temporary heap are usually deleted before the
    /// kernel would write them.
    pub(super) fn writes_directly(&self) -> bool {
        self.is_for_shards || !self.is_temporary
    }

    /// Like [`make_directory`], for a subdirectory.
    pub(super) fn make_directory(&self, path: &Path) -> io::Result<()> {
        match self.is_temporary {
            true => private::create_dir(path),
            false => make_directory(path),
        }
    }

    /// Creates the subdirectory `path` if it is missing. Fails if the data directory is missing
    /// too, because the user may have moved it while the page server was shutting down.
    pub(super) fn make_subdirectory(&self, path: &Path) -> io::Result<()> {
        match fs::DirBuilder::new().mode(0o700).create(path) {
            Ok(()) => self.sync(|| sync_parent(path)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Durably moves the complete `file` from its [temporary path](temp_path) to `path`.
    pub(super) fn publish(&self, file: &File, path: &Path) -> io::Result<()> {
        self.sync(|| file.sync_all())?;
        fs::rename(temp_path(path), path)?;
        self.sync(|| sync_parent(path))
    }

    fn file(&self, name: &str) -> io::Result<Arc<OpenFile>> {
        let mut open = self.open.lock().expect("the lock is not poisoned");
        if let Some(file) = open.get(name) {
            return Ok(Arc::clone(file));
        }
        let path = self.path(name);
        let open_direct = || private::open_with(&path, OFlags::DIRECT).ok();
        let file = Arc::new(OpenFile {
            buffered: private::open(&path)?,
            direct: self.is_for_shards.then(open_direct).flatten(),
        });
        if self.is_for_shards && open.len() >= OPEN_SHARDS_MAX {
            open.pop_first();
        }
        open.insert(name.to_owned(), Arc::clone(&file));
        Ok(file)
    }
}

impl ReadFiles for RealDirectory {
    fn path(&self, name: &str) -> PathBuf {
        match name {
            "" => self.path.clone(),
            _ => self.path.join(name),
        }
    }

    fn length(&self, name: &str) -> Result<u64, FileError> {
        let found = fs::metadata(self.path(name)).map(|found| found.len());
        found.map_err(|error| self.file_error("read", name, error))
    }

    fn read_at(&self, name: &str, offset: u64, buffer: &mut [u8]) -> Result<(), FileError> {
        let is_aligned =
            (offset as usize | buffer.len() | buffer.as_ptr().addr()).is_multiple_of(BLOCK_BYTES);
        let read = self.file(name).and_then(|file| {
            // After any error, the buffered read either succeeds or reports the cause.
            let direct = file
                .direct
                .as_ref()
                .filter(|_| is_aligned && offset >= CACHED_BYTES);
            match direct.map(|direct| direct.read_exact_at(buffer, offset)) {
                Some(Ok(())) => Ok(()),
                _ => file.buffered.read_exact_at(buffer, offset),
            }
        });
        read.map_err(|error| self.file_error("read", name, error))
    }
}

impl Directory for RealDirectory {
    fn list(&self, directory: &str) -> Result<Vec<String>, FileError> {
        list(&self.path(directory)).map_err(|error| self.file_error("list", directory, error))
    }

    fn read(&self, name: &str, skip: Range<u64>, buffer: &mut Vec<u8>) -> Result<(), FileError> {
        read(&self.path(name), skip, buffer).map_err(|error| self.file_error("read", name, error))
    }

    fn replace(&self, name: &str, bytes: &[u8]) -> Result<(), FileError> {
        let path = self.path(name);
        let replaced = private::create(&temp_path(&path)).and_then(|mut file| {
            file.write_all(bytes)?;
            self.publish(&file, &path)
        });
        replaced.map_err(|error| self.file_error("write", name, error))
    }

    fn remove(&self, name: &str) -> Result<(), FileError> {
        // Close the cached handle, because removing an open file does not free its space.
        let mut open = self.open.lock().expect("the lock is not poisoned");
        let _closed = open.remove(name);
        drop(open);
        let path = self.path(name);
        let removed = fs::remove_file(&path).and_then(|()| match self.is_for_shards {
            // A shard that reappears after a power failure is reported and deleted again.
            true => Ok(()),
            false => self.sync(|| sync_parent(&path)),
        });
        removed.map_err(|error| self.file_error("remove", name, error))
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the time is only displayed and affects no decision"
    )]
    fn now(&self) -> Duration {
        // A clock set before the Unix epoch yields zero.
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        since.unwrap_or_default()
    }

    fn files(self: Arc<Self>) -> io::Result<Box<dyn Files + Send>> {
        Ok(Box::new(RealFiles::new(self)?))
    }

    fn free_bytes(&self) -> Option<u64> {
        let found = rustix::fs::statvfs(&self.path).ok()?;
        // A file system without a size limit reports zero blocks.
        (found.f_blocks > 0).then(|| found.f_bavail.saturating_mul(found.f_frsize))
    }
}

fn list(path: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    entries
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

fn read(path: &Path, skip: Range<u64>, buffer: &mut Vec<u8>) -> io::Result<()> {
    let file = private::open(path)?;
    let length = file.metadata()?.len();
    buffer.clear();
    if !skip.is_empty() {
        // Allocate with `vec!`, whose zeroed pages use no physical memory until they are touched,
        // so that the skipped range is free.
        *buffer = vec![0; length as usize];
        buffer.truncate(skip.end as usize);
        file.read_exact_at(&mut buffer[..skip.start as usize], 0)?;
    }
    let from = buffer.len() as u64;
    let ranges = data_ranges(&file, from..length)?.into_iter();
    let chunks = ranges.flat_map(|Range { start, end }| {
        let offsets = (start..end).step_by(READ_BYTES);
        offsets.map(move |offset| offset..end.min(offset + READ_BYTES as u64))
    });
    // Keep only nonzero chunks in memory, because a segment is mostly empty.
    for chunk in chunks {
        let used = buffer.len();
        buffer.resize(used + (chunk.end - chunk.start) as usize, 0);
        file.read_exact_at(&mut buffer[used..], chunk.start)?;
        let mut blocks = buffer[used..].chunks(BLOCK_BYTES);
        if blocks.all(|block| *block == ZEROS[..block.len()]) {
            buffer.truncate(used);
        } else {
            let left_out = chunk.start as usize - used;
            buffer.splice(used..used, iter::repeat_n(0, left_out));
        }
    }
    Ok(())
}

/// Returns the ranges in `within` that are not holes. They are collected before any read, because
/// the file system reports pages cached by readahead as data.
fn data_ranges(file: &File, within: Range<u64>) -> io::Result<Vec<Range<u64>>> {
    fadvise(file, 0, None, Advice::Random)?;
    let mut ranges = Vec::new();
    let (mut offset, length) = (within.start, within.end);
    while offset < length {
        let start = match rustix::fs::seek(file, SeekFrom::Data(offset)) {
            Ok(start) => start,
            Err(Errno::NXIO) => break,
            // The file system does not support `SEEK_DATA`.
            Err(Errno::INVAL | Errno::OPNOTSUPP) => offset,
            Err(errno) => return Err(errno.into()),
        };
        offset = match rustix::fs::seek(file, SeekFrom::Hole(start)) {
            Ok(end) => end.min(length),
            Err(Errno::INVAL | Errno::OPNOTSUPP | Errno::NXIO) => length,
            Err(errno) => return Err(errno.into()),
        };
        ranges.push(start..offset);
    }
    Ok(ranges)
}

/// Returns the path under which the file at `path` is written until it has been synced.
pub(crate) fn temp_path(path: &Path) -> PathBuf {
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(TEMP_SUFFIX);
    temp_path.into()
}

pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)
}

/// Creates a directory and any missing parents.
pub(crate) fn make_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    private::create_dir(path)?;
    sync_parent(path)
}

/// Syncs the parent directory, which makes the directory entry of `path` durable.
pub(super) fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => File::open(parent)?.sync_all(),
        _ => File::open(".")?.sync_all(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_sparse_and_dense_files_with_skipped_ranges() {
        let directory = tempfile::tempdir().unwrap();
        let read = RealDirectory::new(directory.path());
        let mut expected = vec![0; 5 * READ_BYTES];
        for offset in [3, READ_BYTES - 1, 3 * READ_BYTES + 5000] {
            expected[offset] = 7;
        }
        fs::write(directory.path().join("dense"), &expected).unwrap();
        let sparse = File::create(directory.path().join("sparse")).unwrap();
        sparse.set_len(expected.len() as u64).unwrap();
        for offset in [3, READ_BYTES - 1, 3 * READ_BYTES + 5000] {
            sparse.write_all_at(&[7], offset as u64).unwrap();
        }
        for name in ["dense", "sparse"] {
            let mut bytes = vec![9; 10];
            read.read(name, 0..0, &mut bytes).unwrap();
            bytes.resize(expected.len(), 0);
            assert!(bytes == expected, "{name}");
            for skip in [1..2, 4..READ_BYTES as u64 + 7, 0..expected.len() as u64] {
                let mut rest = expected.clone();
                rest[skip.start as usize..skip.end as usize].fill(0);
                read.read(name, skip, &mut bytes).unwrap();
                bytes.resize(expected.len(), 0);
                assert!(bytes == rest, "{name}");
            }
        }
    }
}
