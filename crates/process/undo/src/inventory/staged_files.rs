//! *Staged* files: those that are in the user's own `TMPDIR` when the job starts. They may be its
//! inputs, so they move with it. They may also belong to other jobs, so their contents are not
//! checked, and a missing one stops the job only when the program looks for it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::replace;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{Entry, Inventory, Recovery, Role, Status, Usage, is_own};
use crate::access::readable_entries;
use crate::error::{Error, Result};
use crate::log::record::{Note, Record};
use crate::{Files, Host, Location, Root, location::has_name_prefix};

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

fn parent(file: &Location) -> Location {
    file.ancestors().nth(1).unwrap_or_default()
}

impl Names {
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

    /// Removes the files that no longer exist from this set, and returns them. The set has only
    /// checksums of the names, so each directory is listed and its names are checksummed.
    pub(super) fn take_missing(&mut self, root: &Root) -> Self {
        let mut all_missing = Self::default();
        for (directory, names) in &mut self.0 {
            let entries = readable_entries(root.resolve(directory));
            let present = BTreeSet::from_iter(entries.map(|entry| checksum(&entry.path())));
            let missing = BTreeSet::from_iter(names.extract_if(.., |name| !present.contains(name)));
            if !missing.is_empty() {
                all_missing.0.insert(directory.clone(), missing);
            }
        }
        all_missing
    }
}

impl Files {
    /// Adds the staged files, which are those already in `TMPDIR` when the program starts, to the
    /// list of files that move with the job. The first start also logs their names, so that a
    /// restart without a checkpoint notices if they are lost.
    pub(crate) fn add_staged(&mut self) -> Result<()> {
        let mut inventory = self.inventory.lock();
        let lost = self.recorder.state().lost_staged_files.clone();
        // `unlisted` has the names that an earlier start has logged. Only the lost ones must stay
        // in it, because the existing ones are found again below.
        let logged = replace(&mut inventory.catalog.unlisted, lost);
        let names = inventory.add_staged(&*self.recorder.host);
        drop(inventory);
        if logged.is_empty() && !names.is_empty() {
            self.recorder
                .journal
                .append(&Record::Note(Note::Staged(names)));
            self.recorder.journal.sync()?;
        }
        Ok(())
    }

    /// Called when the program looks up the path `entry`. Fails if that file was in `TMPDIR` at the
    /// job's start, was lost in a restore, and is still missing. The program would otherwise
    /// continue without one of its inputs.
    pub(crate) fn check_staged(&self, entry: &Path) -> Result<()> {
        let state = self.recorder.state();
        let names = state
            .lost_staged_files
            .0
            .get(&parent(&self.root.locate(entry)));
        if names.is_some_and(|it| it.contains(&checksum(entry))) && Status::at(entry).is_none() {
            return Err(refusal(entry, "is missing"));
        }
        Ok(())
    }

    /// Called when the program lists `directory`. Fails if a restore has lost files that were in it
    /// at the job's start, because the program would silently skip these inputs.
    pub fn check_listing(&self, directory: &Path) -> Result<()> {
        let state = self.recorder.state();
        if state
            .lost_staged_files
            .0
            .contains_key(&self.root.locate(directory))
        {
            return Err(refusal(directory, "is incomplete"));
        }
        Ok(())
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

impl Entry {
    pub(super) fn is_only_staged(&self) -> bool {
        self.is_staged && self.usage == Usage::Closed
    }
}

/// Returns whether `file` belongs to Plurix, for example as the data directory of a page server.
fn is_internal(file: &Path) -> bool {
    let has = |name| file.join(name).is_file() || file.join("server-1").join(name).is_file();
    let is_heap = has("cluster") && has("lock");
    is_heap || INTERNAL.iter().any(|it| has_name_prefix(file, it))
}

impl Inventory {
    /// Walks the user's own `TMPDIR` at the job's start, and adds the files in it (the staged
    /// files) to the list for checkpoints, because they may be inputs that must move with the job.
    /// Returns their names. Warns if there are too many or too large ones to store.
    fn add_staged(&mut self, host: &dyn Host) -> Names {
        let mut names = Names::default();
        let mut has_omitted = false;
        let catalog = &mut self.catalog;
        let job = self.root.path().unwrap_or_default();
        // Search breadth-first. Skip a `TMPDIR` that is in or above the job's directory, or that is
        // a directory for everyone, such as `/tmp`.
        let mut pending = VecDeque::from(catalog.scratch_space.named.clone());
        pending.retain(|top| top.path().has_root() && !job.starts_with(top.path()));
        pending.retain(|top| !catalog.scratch_space.standard.contains(top));
        for _ in 0..NAMES_MAX {
            let Some(file) = pending.pop_front() else {
                break;
            };
            let is_directory = Status::at(file.path()).is_some_and(|it| it.kind() == libc::S_IFDIR);
            if !is_own(file.path()) || is_internal(file.path()) {
                continue;
            }
            if catalog.entries.len() > FILES_MAX {
                // Only the name is retained, so that the loss of the file is at least noticed.
                catalog.unlisted.insert(&file);
                has_omitted = true;
            } else {
                let entry = catalog.entries.entry(file.clone()).or_default();
                entry.is_staged = true;
                // If `refresh` rejects the entry, touching it lets the next checkpoint decide
                // again.
                entry.is_touched = !entry.refresh(&self.root, &catalog.scratch_space, &file);
                if is_directory {
                    entry.role = Role::Parent;
                }
            }
            // The names are those of the contents, without `TMPDIR` itself.
            if !catalog.scratch_space.named.contains(&file) {
                names.insert(&file);
            }
            if is_directory {
                let children = readable_entries(file.path());
                pending.extend(children.map(|it| file.child(&it.file_name())));
            }
        }

        let sizes = catalog.entries.values().map(|entry| entry.status.size);
        let total_bytes = sizes.fold(0, u64::saturating_add);
        if has_omitted || total_bytes > BYTES_MAX {
            host.warn(format!(
                "TMPDIR has more than {FILES_MAX} files or {} MiB, and checkpoints omit the rest; \
                 keep such inputs on a file system that all hosts share",
                BYTES_MAX >> 20
            ));
        }
        names
    }
}

impl Recovery {
    /// Decides which missing staged files a restore does not re-create. Staged files were in
    /// `TMPDIR` at the job's start, and may belong to other jobs. One is given up if the checkpoint
    /// lacks its contents, or if another process has deleted it. Its name moves to `unlisted`, so
    /// that the job stops only if the program looks for it.
    pub(super) fn forget_staged(&mut self, root: &Root) {
        // These temporary directories have survived since the checkpoint, so a file that is missing
        // from one has been deleted, and not lost with a host.
        let mut intact = self.catalog.scratch_space.named.clone();
        intact.retain(|directory| {
            match (
                Status::at(&root.resolve(directory)),
                self.catalog.entries.get(directory),
            ) {
                (Some(now), Some(then)) => now.id.is_same_inode(then.status.id),
                _ => false,
            }
        });

        // In reverse order, a directory follows its entries, and is given up only if they all were.
        for file in Vec::from_iter(self.catalog.entries.keys().rev().cloned()) {
            let entry = &self.catalog.entries[&file];
            let is_missing =
                || Status::at(file.path()).is_none_or(|now| now.kind() != entry.status.kind());
            if !entry.is_only_staged() || !is_missing() {
                continue;
            }
            let was_deleted = file.ancestors().any(|it| intact.contains(&it));
            let has_entries = self
                .catalog
                .entries
                .range(file.descendants())
                .next()
                .is_some();
            if (was_deleted || !entry.can_be_recreated()) && !has_entries && !self.is_moved(&file) {
                self.catalog.entries.remove(&file);
                self.catalog.unlisted.insert(&file);
            }
        }
    }
}
