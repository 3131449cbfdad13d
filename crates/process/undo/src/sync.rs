//! Writes the program's files to disk before a checkpoint that depends on them commits.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use super::access::open_as_owner;
use crate::error::{Context as _, Result};
use crate::{procfs, sys};

/// Maximum number of files that are synced one by one. For more, whole file systems are synced,
/// which also waits for the data of other processes.
const HANDLES_MAX: usize = 2048;

/// Files and directories whose changes may not be on disk yet.
#[derive(Debug, Default)]
#[must_use]
pub struct Unsynced {
    /// Handles remain valid if the program renames the files meanwhile.
    handles: Vec<File>,
    others: BTreeSet<PathBuf>,
}

/// Returns [`HANDLES_MAX`], or less if this process may open only few files.
fn handles_max() -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    limit.map_or(HANDLES_MAX, |it| HANDLES_MAX.min(it as usize / 8))
}

fn open(path: &Path, flags: i32) -> Option<File> {
    let mut options = File::options();
    options.read(true).custom_flags(flags).open(path).ok()
}

impl Unsynced {
    pub(super) fn new(mut paths: impl Iterator<Item = PathBuf>) -> Self {
        let first = paths.by_ref().take(handles_max());
        let handles = first.filter_map(|it| open(&it, libc::O_PATH | libc::O_NOFOLLOW));
        Self {
            handles: handles.collect(),
            others: paths.collect(),
        }
    }

    /// Adds the files of another checkpoint.
    pub fn append(&mut self, mut other: Self) {
        self.handles.append(&mut other.handles);
        self.others.append(&mut other.others);
    }

    /// Returns whether the limit on open handles is reached, and the files should be synced.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.handles.len() >= handles_max()
    }

    /// Writes the files to their disks or file servers, and forgets them.
    pub fn sync(&mut self) -> Result<()> {
        const ACTION: &str = "write the program's files to disk";
        let is_stored = |it: &&File| it.metadata().is_ok_and(|it| it.is_file() || it.is_dir());
        let reopen = |it| open_as_owner(&procfs::path_of(it), OFlags::RDONLY).ok();
        let files = || self.handles.iter().filter(is_stored).filter_map(reopen);
        // Start all writes before waiting for the first.
        files().for_each(|it| sys::start_writeback(&it));
        for file in files() {
            match rustix::fs::fsync(file) {
                // Some file systems cannot sync a directory.
                Err(rustix::io::Errno::INVAL) => {}
                synced => synced.context(ACTION)?,
            }
        }
        let mut devices = BTreeSet::new();
        for path in &self.others {
            if let Some(file) = path.ancestors().find_map(|it| open(it, libc::O_DIRECTORY))
                && devices.insert(file.metadata().context(ACTION)?.dev())
            {
                rustix::fs::syncfs(file).context(ACTION)?;
            }
        }
        *self = Self::default();
        Ok(())
    }
}
