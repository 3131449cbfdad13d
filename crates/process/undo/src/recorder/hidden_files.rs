//! The files that the job can neither list nor change: the backups and its `--dir`
//! ([invariant 9](crate#invariants)), and the retained directories.
//!
//! A *retained* directory is one that the program created after the checkpoint, and that a rollback
//! had to leave in place. The program does not see it until it creates it again, because `cp -r`
//! and many scripts test whether a directory exists.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::location::is_hidden_name;
use crate::mutant::Mutant;
use crate::shared_paths::JobDirectory;
use crate::warnings::WarnOnce;
use crate::{Error, Host, Location, Policy, Result, Root, Stat, lock, procfs};

/// Decides which files are hidden from the program, and protects them from its changes.
#[derive(Debug)]
pub(crate) struct HiddenFiles {
    root: Root,
    host: Arc<dyn Host>,
    job_directory: Option<JobDirectory>,
    retained_directories: Mutex<BTreeSet<Location>>,
    protection_warning: WarnOnce,
}

impl HiddenFiles {
    pub(super) fn new(root: &Root, host: &Arc<dyn Host>, policy: &Policy) -> Self {
        Self {
            root: root.clone(),
            host: Arc::clone(host),
            job_directory: JobDirectory::find(root, policy),
            retained_directories: Mutex::default(),
            protection_warning: WarnOnce::default(),
        }
    }

    pub(crate) fn retained_directories(&self) -> MutexGuard<'_, BTreeSet<Location>> {
        lock(&self.retained_directories)
    }

    /// Returns whether the entry `name` of `directory` is hidden from the program.
    pub(super) fn contains(&self, directory: impl AsFd, name: &OsStr) -> bool {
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

    /// Makes `location` visible to the program again. Returns whether it was a retained directory.
    pub(super) fn reveal_retained_directory(&self, location: &Location) -> bool {
        self.retained_directories().remove(location)
    }

    pub(crate) fn has_retained_directories(&self) -> bool {
        !self.retained_directories().is_empty()
    }

    /// Returns whether the canonical `path` is a directory that the job has yet to create again.
    pub(crate) fn is_retained(&self, path: &Path) -> bool {
        let location = self.root.locate(path);
        self.retained_directories().contains(&location)
    }

    /// Returns whether `location` is the job's `--dir` or inside it.
    pub(super) fn is_in_job_directory(&self, location: &Location) -> bool {
        self.job_directory
            .as_ref()
            .is_some_and(|it| it.contains(location))
    }

    /// Returns whether `directory` is the job's `--dir` or above it.
    pub(super) fn contains_job_directory(&self, directory: &Location) -> bool {
        self.job_directory
            .as_ref()
            .is_some_and(|it| it.is_below(&self.root, directory))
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
        if self.protection_warning.is_first() {
            self.host.warn(format!(
                "the program must not change {}, because the job's --dir is there; choose a --dir \
                 outside the directories that it uses",
                self.root.describe(location)
            ));
        }
    }
}
