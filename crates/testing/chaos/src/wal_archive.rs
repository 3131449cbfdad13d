//! Archives a page server's WAL segments. The page server deletes segments that a checkpoint
//! covers, but the checker reads the WAL from its first record.
//!
//! Each segment is hard-linked into the archive directory as soon as it appears. Segments are
//! written in place, so the link always has the latest content and survives the deletion. A
//! segment's lifetime is many times the polling interval.

use std::ffi::OsString;
use std::fs::{self, DirEntry};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// A directory of hard links to WAL segments.
#[derive(Debug)]
pub(crate) struct WalArchive {
    wal_dir: PathBuf,
    archive_dir: PathBuf,
}

impl WalArchive {
    /// Creates `archive_dir` as the archive for the segments in `wal_dir`.
    pub(crate) fn new(wal_dir: PathBuf, archive_dir: PathBuf) -> Result<Self> {
        fs::create_dir_all(&archive_dir)?;
        Ok(Self {
            wal_dir,
            archive_dir,
        })
    }

    /// Links all segments that currently exist into the archive.
    pub(crate) fn update(&self) -> Result<()> {
        let segments = match fs::read_dir(&self.wal_dir) {
            // The page server has not created its WAL directory yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            segments => segments?,
        };
        for entry in segments {
            let entry = entry?;
            let path = entry.path();
            match self.link_segment(&entry) {
                // The segment was just deleted. An earlier call has archived it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => result.with_context(|| format!("failed to archive {path:?}"))?,
            }
        }
        Ok(())
    }

    fn link_segment(&self, entry: &DirEntry) -> io::Result<()> {
        let path = entry.path();
        if path.extension().is_none_or(|kind| kind != "log") {
            return Ok(());
        }
        let link = self.archive_dir.join(entry.file_name());
        match fs::metadata(&link) {
            Ok(old) if old.ino() == entry.metadata()?.ino() => return Ok(()),
            // Replace the stale link: the page server deleted this spare WAL segment after it was
            // killed, and then created a new one with the same name.
            Ok(_) => fs::remove_file(&link)?,
            Err(_) => {}
        }
        fs::hard_link(path, link)
    }

    /// Copies the segments that were deleted after checkpoints into `log`, a copy of the WAL
    /// directory. Later segments are skipped: if they are missing from `log`, they were truncated.
    pub(crate) fn restore_removed(&self, log: &Path) -> Result<()> {
        let first = file_names(log)?.into_iter().min();
        for name in file_names(&self.archive_dir)? {
            if first.as_ref().is_none_or(|first| name < *first) {
                fs::copy(self.archive_dir.join(&name), log.join(&name))?;
            }
        }
        Ok(())
    }
}

fn file_names(directory: &Path) -> io::Result<Vec<OsString>> {
    let entries = fs::read_dir(directory)?;
    entries.map(|entry| Ok(entry?.file_name())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_segment_is_archived_with_its_final_content() {
        let root = tempfile::tempdir().unwrap();
        let [log, archive_dir, copy] = ["log", "kept", "copy"].map(|name| root.path().join(name));
        fs::create_dir(&log).unwrap();
        fs::create_dir(&copy).unwrap();
        fs::write(log.join("1.log"), "begun").unwrap();
        fs::write(log.join("2.log.new"), "").unwrap();
        fs::write(log.join("3.log"), "spare").unwrap();
        let archive = WalArchive::new(log.clone(), archive_dir).unwrap();
        archive.update().unwrap();
        fs::write(log.join("1.log"), "full").unwrap();
        fs::remove_file(log.join("3.log")).unwrap();
        fs::write(log.join("3.log"), "recreated").unwrap();
        archive.update().unwrap();
        fs::remove_file(log.join("1.log")).unwrap();
        archive.restore_removed(&copy).unwrap();
        let read = |name: &str| fs::read_to_string(copy.join(name)).ok();
        assert_eq!(read("1.log").as_deref(), Some("full"));
        assert_eq!(read("2.log.new"), None);
        assert_eq!(read("3.log").as_deref(), Some("recreated"));
    }
}
