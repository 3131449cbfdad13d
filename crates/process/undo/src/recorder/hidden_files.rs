//! The files that the job can neither list nor change: the backups and its `--dir` (invariant 9),
//! and the [retained directories](super::State::retained_directories).

use std::ffi::OsStr;
use std::os::fd::AsFd;
use std::path::Path;

use super::Recorder;
use crate::location::is_hidden_name;
use crate::mutant::Mutant;
use crate::{Error, Location, Result, Stat, procfs};

impl Recorder {
    /// Returns whether the entry `name` of `directory` must be hidden from the program. That
    /// applies to Plurix's backups, to the job's `--dir` (invariant 9), and to *retained*
    /// directories.
    ///
    /// A retained directory is one that the program created after the checkpoint, and that a
    /// rollback had to leave in place. It stays hidden until the program creates it again.
    pub fn is_hidden(&self, directory: impl AsFd, name: &OsStr) -> bool {
        // Backups and Plurix's other files have a reserved prefix.
        if is_hidden_name(name) {
            return true;
        }

        // For the `--dir`, compare the name first, so that other entries need no `stat`.
        if let Some(job_directory) = &self.job_directory
            && job_directory.name() == Some(name)
            && let Ok(Some(stat)) = Stat::at(&directory, name)
            && job_directory.is(stat.id)
        {
            return true;
        }

        // Retained directories are known by path. Look that up in `/proc` only if there are any.
        if !self.has_retained_directories() {
            return false;
        }
        let parent = procfs::path_of(&directory).read_link();
        parent.is_ok_and(|parent| self.is_retained(&parent.join(name)))
    }

    pub(crate) fn has_retained_directories(&self) -> bool {
        !self.state().retained_directories.is_empty()
    }

    /// Returns whether the canonical `path` is a directory that the job has yet to create again.
    pub(crate) fn is_retained(&self, path: &Path) -> bool {
        let location = self.root.locate(path);
        self.state().retained_directories.contains(&location)
    }

    /// Returns whether `location` is the job's `--dir` or inside it.
    pub(super) fn is_in_job_directory(&self, location: &Location) -> bool {
        self.job_directory
            .as_ref()
            .is_some_and(|it| it.contains(location))
    }

    /// Fails with [`Error::Protected`] if the program must not change `location`, because it is in
    /// the job's `--dir` or among Plurix's hidden files (invariant 9).
    pub(super) fn check_unprotected(&self, location: &Location) -> Result<()> {
        let is_in_job_directory = self.is_in_job_directory(location);
        // The user has chosen the `--dir`, and can resolve the clash by choosing another.
        if is_in_job_directory {
            self.warn_of_protection(location);
        }
        let is_protected = is_in_job_directory || location.is_hidden();

        // A `Mutant` is a deliberate bug that only tests enable.
        if is_protected && !Mutant::UnprotectedBackups.is_active() {
            return Err(Error::Protected);
        }
        Ok(())
    }

    /// Explains the first call that fails in order to protect the job's `--dir`.
    pub(super) fn warn_of_protection(&self, location: &Location) {
        if self.warnings.protection.is_first() {
            self.warn(format!(
                "the program must not change {}, because the job's --dir is there; choose a --dir \
                 outside the directories that it uses",
                self.root.describe(location)
            ));
        }
    }
}
