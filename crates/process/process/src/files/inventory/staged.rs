//! *Staged* files: those that are in the user's own `TMPDIR` when the job starts. They may be its
//! inputs, so they move with it. They may also belong to other jobs, so they are never checked.

use std::collections::VecDeque;
use std::{fs, path::Path};

use super::{Entry, Inventory, Recovery, Role, Status, Usage, is_own};
use crate::files::{Root, location::has_name_prefix};
use crate::tracer::Host;

const FILES_MAX: usize = 1000;
pub(super) const BYTES_MAX: u64 = 256 << 20;

impl Entry {
    pub(super) fn is_only_staged(&self) -> bool {
        self.is_staged && self.usage == Usage::Closed
    }
}

/// Returns whether `file` belongs to Plurix, for example as the data directory of a page server.
fn is_internal(file: &Path) -> bool {
    let has = |name| file.join(name).is_file() || file.join("server-1").join(name).is_file();
    let is_heap = has("cluster") && has("lock");
    is_heap || has_name_prefix(file, "plurix-") || has_name_prefix(file, ".plurix-")
}

impl Inventory {
    /// Adds the staged files of a program that is about to start.
    pub(in crate::files) fn add_staged(&mut self, host: &mut dyn Host) {
        let (catalog, job) = (&mut self.catalog, self.root.path().unwrap_or_default());
        let mut pending = VecDeque::from(catalog.places.named.clone());
        pending.retain(|it| it.path().has_root() && !job.starts_with(it.path()));
        pending.retain(|it| !catalog.places.standard.contains(it));
        while let Some(file) = pending.pop_front() {
            if !is_own(file.path()) || is_internal(file.path()) {
                continue;
            } else if catalog.entries.len() > FILES_MAX {
                catalog.unlisted = Some(file);
                break;
            }
            let entry = catalog.entries.entry(file.clone()).or_default();
            entry.is_staged = true;
            entry.is_touched = !entry.refresh(&self.root, &catalog.places, &file);
            if entry.status.kind() == libc::S_IFDIR {
                entry.role = Role::Parent;
                let children = fs::read_dir(file.path()).into_iter().flatten().flatten();
                pending.extend(children.map(|it| file.child(&it.file_name())));
            }
        }
        let sizes = catalog.entries.values().map(|it| it.status.size);
        if catalog.unlisted.is_some() || sizes.fold(0, u64::saturating_add) > BYTES_MAX {
            host.warn(format!(
                "TMPDIR has more than {FILES_MAX} files or {} MiB, and checkpoints omit the rest; \
                 keep such inputs on a file system that all hosts share",
                BYTES_MAX >> 20
            ));
        }
    }
}

impl Recovery {
    /// Reports and forgets the missing staged files that are not stored, or that another process
    /// has deleted from an intact `TMPDIR`.
    pub(super) fn forget_staged(&mut self, root: &Root, host: &mut dyn Host) {
        let mut intact = self.catalog.places.named.clone();
        intact.retain(|it| {
            let both = Status::at(&root.resolve(it)).zip(self.catalog.entries.get(it));
            both.is_some_and(|(now, then)| now.id.is_same_inode(then.status.id))
        });
        let unlisted = (self.catalog.unlisted.iter()).filter(|it| !it.path().exists());
        let mut lost = Vec::from_iter(unlisted.map(|it| root.describe(it) + " and later files"));
        for file in Vec::from_iter(self.catalog.entries.keys().rev().cloned()) {
            let (entries, entry) = (&self.catalog.entries, &self.catalog.entries[&file]);
            if entry.is_only_staged()
                && Status::at(file.path()).is_none_or(|it| it.kind() != entry.status.kind())
                && (!entry.can_be_recreated() || file.ancestors().any(|it| intact.contains(&it)))
                && entries.range(file.descendants()).next().is_none()
                && !self.is_moved(&file)
            {
                self.catalog.entries.remove(&file);
                lost.push(root.describe(&file));
            }
        }
        if let Some(names) = lost.chunks(10).next() {
            host.warn(format!(
                "at least {} file(s) that were in TMPDIR at the job's start are missing: {}; if \
                 the program needs them, stop the job and put them back",
                lost.len(),
                names.join(", ")
            ));
        }
    }
}
