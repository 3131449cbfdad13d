//! *Staged* files: those that are in the user's own `TMPDIR` when the job starts. They may be its
//! inputs, so they move with it. They may also belong to other jobs, so their contents are not
//! checked, and a missing one stops the job only when the program looks for it.
//!
//! The `Catalog` is a checkpoint's list of files. A *listed* file has an `Entry` in it. Of an
//! *unlisted* staged file it has only a checksum of the name, which suffices to notice its loss. A
//! staged file is *unused* if the program has not changed it and does not have it open.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{Entry, Inventory, Recovery, Role, Status, is_own};
use crate::access::readable_entries;
use crate::error::{Error, Result};
use crate::log::record::{Note, Record};
use crate::{Host, Location, Recorder, Root, location::has_name_prefix};

/// Maximum number and total size of the staged files that checkpoints contain.
const FILES_MAX: usize = 1000;
pub(super) const BYTES_MAX: u64 = 256 << 20;
/// Maximum number of files whose loss is noticed. It bounds the delay of the job's start.
const NAMES_MAX: usize = 200_000;
/// The prefixes of the names that Plurix creates in `TMPDIR`.
const INTERNAL: [&str; 4] = [
    ".plurix-",
    "plurix-doctor-",
    "plurix-scratch-",
    "plurix-temporary-",
];

/// A compact set of files: the checksums of their names, by directory.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Names(BTreeMap<Location, BTreeSet<u32>>);

/// Returns the checksum of the last component of `file`.
fn checksum(file: &Path) -> u32 {
    crc32fast::hash(file.file_name().unwrap_or_default().as_encoded_bytes())
}

/// Returns the checksums of the names that `directory` has now.
fn checksums_on_disk(root: &Root, directory: &Location) -> BTreeSet<u32> {
    let entries = readable_entries(root.resolve(directory));
    entries.map(|entry| checksum(&entry.path())).collect()
}

fn parent(file: &Location) -> Location {
    file.ancestors().nth(1).unwrap_or_default()
}

impl Names {
    /// Fails if the path `entry`, which the program looks up, is one of these lost files and is
    /// still missing. The program would otherwise continue without one of its inputs.
    pub(crate) fn check_lookup(&self, root: &Root, entry: &Path) -> Result<()> {
        let directory = parent(&root.locate(entry));
        let was_lost = self.contains(&directory, entry);
        if was_lost && Status::at(entry).is_none() {
            return Err(refusal(entry, "is missing"));
        }
        Ok(())
    }

    /// Fails if `directory`, which the program lists, had any of these lost files. The program
    /// would otherwise skip these inputs silently.
    pub(crate) fn check_listing(&self, root: &Root, directory: &Path) -> Result<()> {
        let location = root.locate(directory);
        if self.has_files_in(&location) {
            return Err(refusal(directory, "is incomplete"));
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn insert(&mut self, file: &Location) {
        let names = self.0.entry(parent(file)).or_default();
        names.insert(checksum(file.path()));
    }

    pub(crate) fn remove(&mut self, file: &Location) {
        if !self.is_empty()
            && let Some(names) = self.0.get_mut(&parent(file))
        {
            names.remove(&checksum(file.path()));
        }
    }

    /// Removes `from`, which the program has renamed, and moves the files below it.
    pub(crate) fn on_rename(&mut self, from: &Location, to: &Location) {
        self.remove(from);
        let below = Vec::from_iter(self.0.extract_if(from.descendants(), |_, _| true));
        for (mut directory, names) in below.into_iter().chain(self.0.remove_entry(from)) {
            directory.on_rename(from, to);
            self.0.insert(directory, names);
        }
    }

    fn contains(&self, directory: &Location, file: &Path) -> bool {
        let names = self.0.get(directory);
        names.is_some_and(|names| names.contains(&checksum(file)))
    }

    fn has_files_in(&self, directory: &Location) -> bool {
        self.0.contains_key(directory)
    }

    /// Removes the files that no longer exist from this set.
    pub(super) fn remove_missing(&mut self, root: &Root) {
        for (directory, names) in &mut self.0 {
            let present = checksums_on_disk(root, directory);
            names.retain(|name| present.contains(name));
        }
    }

    /// Returns the files of this set that no longer exist.
    pub(super) fn find_missing(&self, root: &Root) -> Self {
        let mut all_missing = Self::default();
        for (directory, names) in &self.0 {
            let present = checksums_on_disk(root, directory);
            let missing: BTreeSet<u32> = names.difference(&present).copied().collect();
            if !missing.is_empty() {
                all_missing.0.insert(directory.clone(), missing);
            }
        }
        all_missing
    }
}

/// Returns the error for a lost staged file at `path`, or for its directory.
fn refusal(path: &Path, problem: &str) -> Error {
    Error::Incompatible(format!(
        "{} {problem}, and the program uses it; put back what was in TMPDIR at the job's start, \
         or resume with --on-conflict keep to continue without it",
        path.display()
    ))
}

/// Returns whether `file` belongs to Plurix, for example as the data directory of a page server.
fn belongs_to_plurix(file: &Path) -> bool {
    let has = |name| file.join(name).is_file() || file.join("server-1").join(name).is_file();
    let is_heap = has("cluster") && has("lock");
    is_heap || INTERNAL.iter().any(|it| has_name_prefix(file, it))
}

impl Inventory {
    /// Adds the staged files to the catalog, so that they move with the job. Called whenever the
    /// program starts from its beginning, without a checkpoint. Also writes their names to the undo
    /// log, unless an earlier start has done so, so that a restart notices if they are lost.
    pub(crate) fn add_staged(&mut self, recorder: &Recorder) -> Result<()> {
        let lost = recorder.state().lost_staged_files.clone();
        // At this point, `unlisted` has all names that an earlier start has logged.
        let are_names_logged = !self.catalog.unlisted.is_empty();
        // Retain only the lost files, because the scan adds the existing ones to the catalog again.
        self.catalog.unlisted = lost;
        let names = self.scan_staged_files(&*recorder.host);

        if !are_names_logged && !names.is_empty() {
            recorder.journal.append(&Record::Note(Note::Staged(names)));
            recorder.journal.sync()?;
        }
        Ok(())
    }

    /// Walks the user's own `TMPDIR` at the job's start, and adds the user's files in it to the
    /// catalog: as listed files up to `FILES_MAX`, and then as unlisted ones. Returns the names of
    /// both kinds. Warns if the files are too many or too large for checkpoints to store.
    fn scan_staged_files(&mut self, host: &dyn Host) -> Names {
        let mut names = Names::default();
        let mut has_omitted = false;
        // Search breadth-first, and visit at most `NAMES_MAX` files.
        let mut pending = self.private_temporary_directories();
        for _ in 0..NAMES_MAX {
            let Some(file) = pending.pop_front() else {
                break;
            };
            let status = Status::at(file.path());
            let is_directory = status.is_some_and(|status| status.kind() == libc::S_IFDIR);
            // Skip the files of other users and of Plurix itself, with everything below them.
            if !is_own(file.path()) || belongs_to_plurix(file.path()) {
                continue;
            }

            let is_catalog_full = self.catalog.entries.len() > FILES_MAX;
            if is_catalog_full {
                // Only the name is retained, so that the loss of the file is at least noticed.
                self.catalog.unlisted.insert(&file);
                has_omitted = true;
            } else {
                self.list_staged_file(&file, is_directory);
            }

            // The walk starts with `TMPDIR`, but only its contents belong in the result.
            let is_tmpdir_itself = self.catalog.scratch_space.named.contains(&file);
            if !is_tmpdir_itself {
                names.insert(&file);
            }
            if is_directory {
                let children = readable_entries(file.path());
                pending.extend(children.map(|child| file.child(&child.file_name())));
            }
        }

        if has_omitted || self.listed_bytes() > BYTES_MAX {
            host.warn(format!(
                "TMPDIR has more than {FILES_MAX} files or {} MiB, and checkpoints omit the rest; \
                 keep such inputs on a file system that all hosts share",
                BYTES_MAX >> 20
            ));
        }
        names
    }

    /// Returns the total size of the files in the catalog.
    fn listed_bytes(&self) -> u64 {
        let sizes = self.catalog.entries.values().map(|entry| entry.status.size);
        sizes.fold(0, u64::saturating_add)
    }

    /// Returns the directories to search for staged files: those that variables such as `TMPDIR`
    /// name. Omits a directory that is in or above the job's working directory, or that all users
    /// share, such as `/tmp`.
    fn private_temporary_directories(&self) -> VecDeque<Location> {
        let scratch_space = &self.catalog.scratch_space;
        let job_directory = self.root.path().unwrap_or_default();
        let mut directories = VecDeque::from(scratch_space.named.clone());
        directories.retain(|directory| {
            // A location is relative exactly if it is inside the job's working directory.
            let is_inside_job = !directory.path().has_root();
            let is_above_job = job_directory.starts_with(directory.path());
            !is_inside_job && !is_above_job && !scratch_space.standard.contains(directory)
        });
        directories
    }

    /// Gives the staged `file` an entry in the catalog, with its present metadata.
    fn list_staged_file(&mut self, file: &Location, is_directory: bool) {
        let entry = self.catalog.entries.entry(file.clone()).or_default();
        entry.is_staged = true;
        let is_needed = entry
            .refresh(&self.root, &self.catalog.scratch_space, file)
            .is_needed();
        // The next checkpoint examines a touched entry again, and removes it if it is not needed.
        entry.is_touched = !is_needed;
        if is_directory {
            // A restore re-creates a directory with this role for the files below it.
            entry.role = Role::Parent;
        }
    }
}

impl Recovery {
    /// Returns the program's temporary directories that have the same inode as at the checkpoint.
    fn surviving_temporary_directories(&self, root: &Root) -> Vec<Location> {
        let mut directories = self.catalog.scratch_space.named.clone();
        directories.retain(|directory| {
            let now = Status::at(&root.resolve(directory));
            match (now, self.catalog.entries.get(directory)) {
                (Some(now), Some(then)) => now.id.is_same_inode(then.status.id),
                _ => false,
            }
        });
        directories
    }

    /// Returns whether `file` is an unused staged file that will be missing after the rollback.
    fn is_lost_staged_file(&self, file: &Location, entry: &Entry) -> bool {
        if !entry.is_unused_staged_file() {
            return false;
        }
        let exists = Status::at(file.path()).is_some_and(|now| now.kind() == entry.status.kind());
        // The rollback brings back a file that the job itself has renamed or deleted.
        !exists && !self.was_renamed_or_deleted_by_job(file)
    }

    /// Turns unused staged files that are missing into unlisted ones, so that the restore neither
    /// re-creates them nor fails. The job then stops only if the program looks for one.
    ///
    /// This applies to files that cannot be re-created, and to those that another process has
    /// deleted on purpose.
    pub(super) fn unlist_lost_staged_files(&mut self, root: &Root) {
        let surviving_directories = self.surviving_temporary_directories(root);
        // In reverse order, a directory is examined after its children.
        for file in Vec::from_iter(self.catalog.entries.keys().rev().cloned()) {
            let entry = &self.catalog.entries[&file];
            if !self.is_lost_staged_file(&file, entry) {
                continue;
            }
            // A directory must stay listed as long as files below it are.
            let mut descendants = self.catalog.entries.range(file.descendants());
            if descendants.next().is_some() {
                continue;
            }

            // If `TMPDIR` has survived, the file was not lost with a host, but deleted on purpose.
            let was_deleted_by_other = file
                .ancestors()
                .any(|ancestor| surviving_directories.contains(&ancestor));
            if was_deleted_by_other || !entry.can_be_recreated() {
                self.catalog.entries.remove(&file);
                self.catalog.unlisted.insert(&file);
            }
        }
    }
}
