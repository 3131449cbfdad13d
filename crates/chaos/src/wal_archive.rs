//! Keeps every segment of the page server's log, whose own are removed once checkpoints hold what they
//! say: the judge reads the log from its first record.
//!
//! A segment gets a second name in another directory as soon as it is seen. It is written in place, so
//! the bytes behind that name are those that the page server wrote last, and they stay when the first
//! name is removed. A segment lives for many times the period at which the directory is looked at.

use std::fs::{self, DirEntry};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// The second names of the segments.
#[derive(Debug)]
pub(crate) struct WalArchive {
    wal_dir: PathBuf,
    archive_dir: PathBuf,
}

impl WalArchive {
    /// Keeps the segments in `log` in `kept`, which is made.
    pub(crate) fn new(wal_dir: PathBuf, archive_dir: PathBuf) -> Result<Self> {
        fs::create_dir_all(&archive_dir)?;
        Ok(Self {
            wal_dir,
            archive_dir,
        })
    }

    /// Keeps what is there now.
    pub(crate) fn update(&self) -> Result<()> {
        let segments = match fs::read_dir(&self.wal_dir) {
            // The page server has not made its directory yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            segments => segments?,
        };
        for entry in segments {
            let entry = entry?;
            let result = self.link_segment(&entry);
            let result = result.or_else(|error| match error.kind() {
                // It was removed meanwhile; it was kept long before.
                io::ErrorKind::NotFound => Ok(()),
                _ => Err(error),
            });
            result.with_context(|| format!("cannot keep {}", entry.path().display()))?;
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
            // A spare segment was removed after a kill, and is made anew.
            Ok(_) => fs::remove_file(&link)?,
            Err(_) => {}
        }
        fs::hard_link(path, link)
    }

    /// Copies the segments that checkpoints made superfluous into `log`, a copy of the directory. What came behind
    /// those that are there was taken back.
    pub(crate) fn restore_removed(&self, log: &Path) -> Result<()> {
        let present: io::Result<Vec<_>> = fs::read_dir(log)?
            .map(|entry| Ok(entry?.file_name()))
            .collect();
        let first = present?.into_iter().min();
        for entry in fs::read_dir(&self.archive_dir)? {
            let entry = entry?;
            if first
                .as_ref()
                .is_none_or(|first| entry.file_name() < *first)
            {
                fs::copy(entry.path(), log.join(entry.file_name()))?;
            }
        }
        Ok(())
    }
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
        fs::write(log.join("3.log"), "anew").unwrap();
        archive.update().unwrap();
        fs::remove_file(log.join("1.log")).unwrap();
        archive.restore_removed(&copy).unwrap();
        let read = |name: &str| fs::read_to_string(copy.join(name)).ok();
        assert_eq!(read("1.log").as_deref(), Some("full"));
        assert_eq!(read("2.log.new"), None);
        assert_eq!(read("3.log").as_deref(), Some("anew"));
    }
}
