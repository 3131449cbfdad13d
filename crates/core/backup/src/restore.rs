//! Lists and verifies backups, and restores one into a new data directory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use plurix_store::{
    CheckpointDescriptor, CheckpointFileRef, Imported, Progress, RealDisk, import_files,
};

use crate::catalog::{self, file_object_name};
use crate::objects::Target;
use crate::{Backup, BackupError, Location, Selection};

/// Read access to the backups in one location.
#[derive(Debug)]
pub struct Backups(Target);

impl Backups {
    /// Prepares to read `location`. An operation fails if it makes no progress for `timeout`.
    pub fn open(location: &Location, timeout: Duration) -> Result<Self, BackupError> {
        Target::open(location, timeout).map(Self)
    }

    /// Lists all backups, oldest first. Checkpoint files are checked for existence and length, but
    /// not read.
    pub fn list(&self) -> Result<Vec<Backup>, BackupError> {
        catalog::list(&self.0)
    }

    /// Downloads the selected backups and checks every checksum. Needs temporary space for one
    /// checkpoint file. `progress` counts backups.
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
        let mut verdicts = BTreeMap::new();
        // Verify the latest backup first, because a running page server may soon expire the oldest.
        for (backup, done) in backups.iter_mut().rev().zip(1..) {
            let Some(description) = &backup.description else {
                continue;
            };
            backup.problems.clear();
            for file in description.files() {
                let name = file_object_name(backup.name.timeline, &file);
                if !verdicts.contains_key(&name) {
                    let verdict = self.verify_file(description, &file, &name)?;
                    verdicts.insert(name.clone(), verdict);
                }
                backup.problems.extend(verdicts[&name].clone());
            }
            progress(done, total);
        }
        catalog::drop_expired(&self.0, &mut backups)?;
        if backups.is_empty() {
            return Err(selection.no_match(&all));
        }
        Ok(backups)
    }

    /// Downloads and verifies one checkpoint file. Returns the problem found, if any.
    fn verify_file(
        &self,
        description: &CheckpointDescriptor,
        file: &CheckpointFileRef,
        name: &str,
    ) -> Result<Option<String>, BackupError> {
        let local = |source| BackupError::Local {
            path: std::env::temp_dir(),
            source,
        };
        let scratch = tempfile::tempdir().map_err(local)?;
        let mut download =
            |_: &CheckpointFileRef, to: &Path| self.0.objects.get(name, &mut File::create(to)?);
        match description.verify_file(file, scratch.path(), &mut download) {
            Ok(Ok(())) => Ok(None),
            Ok(Err(damage)) => Ok(Some(format!("{name} is damaged: {damage}"))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Ok(Some(format!("{name} is missing")))
            }
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Err(local(error)),
            Err(error) => Err(self.0.wrap_error(error)),
        }
    }

    /// Creates the data directory `dir` from `backup`, checking every checksum. `progress` counts
    /// pages.
    ///
    /// # Errors
    /// If the backup is incomplete or corrupt, or `dir` is not empty. No heap is left in `dir`.
    pub fn restore(
        &self,
        backup: &Backup,
        dir: &Path,
        segment_bytes: u64,
        progress: Progress<'_>,
    ) -> Result<Imported, BackupError> {
        let (Some(description), []) = (&backup.description, &backup.problems[..]) else {
            return Err(BackupError::Unusable {
                checkpoint: backup.checkpoint(),
                timeline: backup.timeline().number,
                problems: backup.problems.join("; "),
            });
        };
        let mut download = |file: &CheckpointFileRef, to: &Path| {
            let name = file_object_name(backup.timeline(), file);
            let downloaded = self.0.objects.get(&name, &mut File::create(to)?);
            let location = &self.0.location;
            downloaded
                .map_err(|error| io::Error::new(error.kind(), format!("from {location}: {error}")))
        };
        let disk = &mut RealDisk::new(dir);
        let (is_replica, fetch) = (false, &mut download);
        let imported = import_files(
            description,
            disk,
            segment_bytes,
            is_replica,
            fetch,
            progress,
        );
        Ok(imported?)
    }
}
