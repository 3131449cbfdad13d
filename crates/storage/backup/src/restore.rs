//! Lists and verifies backups, and restores one into a new data directory.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use plurix_store::{Inspector, Part, Progress, RealDisk, ShardFile, StoreError};
use plurix_sys::private;

use crate::catalog::{self, file_object_name, find_shard};
use crate::objects::Target;
use crate::{Backup, BackupError, Location, Selection};

/// Downloads an object to the given directory and checks it. The inner error is damage.
type Verify<'a> = &'a dyn Fn(&Path) -> io::Result<Result<(), StoreError>>;

/// Read access to the backups in one location.
pub struct Backups(Target);

impl Backups {
    /// Prepares to read `location`. An operation fails if it makes no progress for `timeout`.
    pub fn open(location: &Location, timeout: Duration) -> Result<Self, BackupError> {
        Target::open(location, timeout).map(Self)
    }

    /// Lists all backups, oldest first. Checkpoint files and shards are checked for existence and
    /// length, but not read.
    pub fn list(&self) -> Result<Vec<Backup>, BackupError> {
        catalog::list(&self.0)
    }

    /// Downloads the selected backups and checks every checksum. Needs temporary space for one
    /// checkpoint file or shard. `progress` counts backups.
    ///
    /// # Errors
    /// If the location is unreachable or no backup matches. Missing and corrupt objects are
    /// reported in [`Backup::problems`].
    pub fn verify(
        &self,
        selection: Selection,
        progress: Progress<'_>,
    ) -> Result<Vec<Backup>, BackupError> {
        let all = self.list()?;
        let selected = all.iter().filter(|backup| selection.matches(backup));
        let mut backups: Vec<_> = selected.cloned().collect();
        let total = backups.len() as u64;
        let files = catalog::list_files(&self.0)?;
        let mut verdicts = BTreeMap::new();
        let mut verify_once = |name: &str, verify: Verify<'_>| -> Result<_, BackupError> {
            if !verdicts.contains_key(name) {
                verdicts.insert(name.to_owned(), self.verify_object(name, verify)?);
            }
            Ok(verdicts[name].clone())
        };
        // Verify the latest backup first, because a running page server may soon expire the oldest.
        for (backup, done) in backups.iter_mut().rev().zip(1..) {
            let Some(description) = &backup.description else {
                continue;
            };
            backup.problems.clear();
            for file in description.files() {
                let name = file_object_name(backup.name.timeline, &file);
                backup.problems.extend(verify_once(&name, &|scratch| {
                    description.verify_file(&file, scratch, |to| self.get(&name, to))
                })?);
            }
            for &shard in &description.shards {
                let problem = match find_shard(&files, backup.name.timeline, shard) {
                    Ok(name) => verify_once(&name, &|scratch| {
                        let path = scratch.join("shard");
                        self.get(&name, &path)?;
                        Ok(ShardFile::open(&path).and_then(|file| file.verify_shard(shard)))
                    })?,
                    Err(problem) => Some(problem),
                };
                backup.problems.extend(problem);
            }
            progress(done, total);
        }
        catalog::drop_expired(&self.0, &mut backups)?;
        if backups.is_empty() {
            return Err(selection.no_match(&all));
        }
        Ok(backups)
    }

    /// Downloads the object `name` to the file `to`.
    fn get(&self, name: &str, to: &Path) -> io::Result<()> {
        self.0.objects.get(name, &mut private::create(to)?)
    }

    /// Calls `verify` to download the object `name` to a temporary directory and check it. Returns
    /// the problem found, if any.
    fn verify_object(&self, name: &str, verify: Verify<'_>) -> Result<Option<String>, BackupError> {
        let local = |source| BackupError::Local {
            path: std::env::temp_dir(),
            source,
        };
        let scratch = tempfile::tempdir().map_err(local)?;
        private::secure_dir(scratch.path()).map_err(local)?;
        match verify(scratch.path()) {
            Ok(Ok(())) => Ok(None),
            Ok(Err(damage)) => Ok(Some(format!("{name} is damaged: {damage}"))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Ok(Some(format!("{name} is missing")))
            }
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Err(local(error)),
            Err(error) => Err(self.0.wrap_error(error)),
        }
    }

    /// Creates the data directory `dir` from `backup`, checking every checksum, and opens it.
    /// `progress` counts pages.
    ///
    /// # Errors
    /// If the backup is incomplete or corrupt, or `dir` is not empty. No heap is left in `dir`.
    pub fn restore(
        &self,
        backup: &Backup,
        dir: &Path,
        segment_bytes: u64,
        progress: Progress<'_>,
    ) -> Result<Inspector, BackupError> {
        let (Some(description), []) = (&backup.description, &backup.problems[..]) else {
            return Err(BackupError::Refused(format!(
                "cannot restore checkpoint {} of timeline {}: {}; find a complete backup with \
                 --list and choose it with --checkpoint-id",
                backup.checkpoint(),
                backup.timeline().number,
                backup.problems.join("; ")
            )));
        };
        let (timeline, files) = (backup.timeline(), catalog::list_files(&self.0)?);
        let download = |part, to: &Path| {
            let name = match part {
                Part::File(file) => file_object_name(timeline, &file),
                Part::Shard(shard) => {
                    find_shard(&files, timeline, shard).map_err(io::Error::other)?
                }
            };
            let location = &self.0.location;
            self.get(&name, to)
                .map_err(|error| io::Error::new(error.kind(), format!("from {location}: {error}")))
        };
        let is_replica = false;
        description.import(dir, segment_bytes, is_replica, download, progress)?;
        Ok(Inspector::open(&RealDisk::new(dir))?)
    }
}
