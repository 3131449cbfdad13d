//! Preserves data that a rollback discards although it may not be the job's (invariant 3).
//!
//! Data of an unknown author is *salvaged* into a directory `plurix-unattributed-ID`. Data of
//! another process is discarded only with `--on-conflict`, and is *set aside* as
//! `NAME.conflict-ID`.
//!
//! The *job* is the checkpointed program. A *node* is what its undo log records about a file. The
//! node's `claim` has the file's size at the checkpoint, and the old bytes that were saved since.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use super::Context;
use crate::access::open_as_owner;
use crate::backup::copy_sparse;
use crate::error::Context as _;
use crate::log::change_set::{Access, Node};
use crate::mutant::Mutant;
use crate::shared_paths::summarize;
use crate::{Location, RangeSet, Result, Root, procfs, random};

/// Maximum length of a file name to which the suffix of a conflict copy is added.
const STEM_BYTES_MAX: usize = 230;

/// The copies that one attempt of a rollback makes.
pub(super) struct ConflictCopies<'a> {
    context: &'a Context<'a>,
    /// The directory for data of an unknown author, once it is needed.
    salvage_directory: Option<PathBuf>,
    /// For each object that is set aside, a sentence with its old and its new name.
    set_aside: Vec<String>,
}

impl<'a> ConflictCopies<'a> {
    pub(super) fn new(context: &'a Context<'a>) -> Self {
        Self {
            context,
            salvage_directory: None,
            set_aside: Vec::new(),
        }
    }

    /// Copies `ranges` of `file`, which the rollback is about to discard although another process
    /// may have written them, into a directory for the user. The copy has the file's own path
    /// `name` below that directory. If that path is taken or cannot be created, the copy is placed
    /// directly in the directory, with a random suffix.
    pub(super) fn salvage(
        &mut self,
        file: &File,
        name: &Location,
        ranges: &RangeSet,
    ) -> io::Result<()> {
        // `Mutant::NoSalvage` is a deliberate bug that only tests enable.
        if ranges.is_empty() || Mutant::NoSalvage.is_active() {
            return Ok(());
        }
        let directory = match &self.salvage_directory {
            Some(directory) => directory,
            None => self
                .salvage_directory
                .insert(create_salvage_directory(self.context)?),
        };

        let relative = name.path().strip_prefix("/").unwrap_or(name.path());
        let mut path = directory.join(relative);
        let parent_directory = path.with_file_name("");
        let is_available = !path.exists() && fs::create_dir_all(parent_directory).is_ok();
        if !is_available {
            let unique_name = conflict_name(name);
            path = directory.join(unique_name.path().file_name().unwrap_or_default());
        }
        copy_sparse(file, ranges, &path)
    }

    /// Preserves another process's data at `location` as `NAME.conflict-ID` in the same directory.
    /// `save` receives that path, and must copy or move the object there. `warn` later shows the
    /// new name to the user.
    pub(super) fn set_aside(
        &mut self,
        location: &Location,
        save: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<()> {
        let root = self.context.root;
        let copy = conflict_name(location);
        let name = root.describe(location);
        // Check that this host may still change the job's files.
        self.context.journal.wait_before_change()?;
        save(&root.resolve(&copy)).context(format_args!("preserve {name}"))?;
        self.set_aside
            .push(format!("{name} is preserved as {}", root.describe(&copy)));
        Ok(())
    }

    /// Shows one warning for all objects that are set aside.
    pub(super) fn warn(&self) {
        if !self.set_aside.is_empty() {
            self.context.host.warn(summarize(&self.set_aside));
        }
    }
}

/// Returns the byte ranges to copy for the user before `file` is rolled back, because another
/// process may have written them. `node` is what the undo log records about the file, and `size` is
/// its present size.
///
/// Timestamps do not show which bytes have changed, so these are all that the rollback discards.
pub(super) fn unattributed_bytes(
    root: &Root,
    node: &Node,
    file: &File,
    size: u64,
) -> io::Result<RangeSet> {
    let whole_file = RangeSet::from(0..size);
    let Some(old_state) = &node.claim else {
        // The file did not exist at the checkpoint, and will be deleted.
        return Ok(whole_file);
    };

    // A file that is written under locks is usually a database, of which a part is useless. A
    // mapped one is not copied whole, because its author can be unknown in an ordinary rollback.
    if node.sharing.is_locked && node.access != Access::Mapped {
        return Ok(whole_file);
    }

    // Find the pages that the rollback will overwrite, and add those that it will truncate. `file`
    // is an `O_PATH` descriptor, so it must be reopened.
    let reader = open_as_owner(&procfs::path_of(file), OFlags::RDONLY)?;
    let mut ranges = old_state.contents.differences(root, &reader, &whole_file)?;
    ranges.insert(old_state.version.size..size);
    Ok(ranges)
}

/// Creates a private directory for copies of discarded data whose author is unknown, and shows its
/// path in a warning. Tries the job's `--dir`, its working directory and `TMPDIR`, in this order.
fn create_salvage_directory(context: &Context<'_>) -> io::Result<PathBuf> {
    let name = format!("plurix-unattributed-{:08x}", random() as u32);
    let parents = [
        context.policy.job_directory.as_ref().map(PathBuf::from),
        context.root.path(),
        Some(std::env::temp_dir()),
    ];
    for parent in parents.into_iter().flatten() {
        let directory = parent.join(&name);
        if DirBuilder::new().mode(0o700).create(&directory).is_ok() {
            context.host.warn(format!(
                "the rollback discards data that cannot be told from that of other processes, and \
                 keeps a copy in {}; delete it if only the job writes these files",
                directory.display()
            ));
            return Ok(directory);
        }
    }
    Err(io::Error::other("there is no writable directory"))
}

/// Returns an unused name for the data of another process at `file`.
fn conflict_name(file: &Location) -> Location {
    let name = file.path().file_name().unwrap_or_default().as_bytes();
    let stem = OsStr::from_bytes(&name[..name.len().min(STEM_BYTES_MAX)]).display();
    file.sibling(&format!("{stem}.conflict-{:08x}", random() as u32))
}
