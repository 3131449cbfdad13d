//! Preserves data that a rollback discards although it may not be the job's
//! ([invariant 3](crate#invariants)).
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

use rustix::fs::{AtFlags, CWD, OFlags, linkat};

use super::Context;
use crate::access::open_as_owner;
use crate::backup::copy_sparse;
use crate::error::Context as _;
use crate::log::change_set::{Access, Claim, Node};
use crate::mutant::Mutant;
use crate::shared_paths::summarize;
use crate::{Location, RangeSet, Result, Root, Stat, procfs, random};

/// Maximum length of a file name to which the suffix of a conflict copy is added.
const STEM_BYTES_MAX: usize = 230;
/// Maximum size of a file that is salvaged whole, which is more useful than its discarded bytes.
const WHOLE_COPY_BYTES_MAX: u64 = 1 << 20;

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
    /// may have written them, into a directory for the user. `name` is the file's own path.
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
        copy_sparse(file, ranges, &self.prepare_salvage_path(name)?)
    }

    /// Preserves all of `file`, which the rollback is about to delete without changing it. A hard
    /// link needs no time and no disk space, so the file is copied only if it cannot be linked, as
    /// from another file system.
    pub(super) fn salvage_before_deletion(
        &mut self,
        file: &File,
        name: &Location,
    ) -> io::Result<()> {
        if Stat::of(file)?.is_empty() || Mutant::NoSalvage.is_active() {
            return Ok(());
        }
        let path = self.prepare_salvage_path(name)?;
        match linkat(
            CWD,
            procfs::path_of(file),
            CWD,
            &path,
            AtFlags::SYMLINK_FOLLOW,
        ) {
            // The file system commits the link before the deletion (see the crate's invariants).
            Ok(()) => Ok(()),
            Err(_) => copy_sparse(file, &RangeSet::from(0..u64::MAX), &path),
        }
    }

    /// Returns an unused path for salvaged data of the file `name`, which is that name below the
    /// salvage directory. If that path is taken or cannot be created, returns one directly in the
    /// directory, with a random suffix. The first call creates the salvage directory.
    fn prepare_salvage_path(&mut self, name: &Location) -> io::Result<PathBuf> {
        // A backup's own name would hide the data from the user.
        let unnamed = Location::new("unnamed".into());
        let name = if name.is_hidden() { &unnamed } else { name };
        let directory = match &self.salvage_directory {
            Some(directory) => directory,
            None => self
                .salvage_directory
                .insert(create_salvage_directory(self.context, name)?),
        };

        let relative = name.path().strip_prefix("/").unwrap_or(name.path());
        let path = directory.join(relative);
        let create_parents = || fs::create_dir_all(path.with_file_name(""));
        if !path.exists() && create_parents().is_ok() {
            return Ok(path);
        }
        let unique_name = conflict_name(name);
        Ok(directory.join(unique_name.path().file_name().unwrap_or_default()))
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
/// process may have written them. `node` is what the undo log records about the file, `old_state`
/// is its claim, and `size` is its present size.
///
/// Timestamps do not show which bytes have changed, so the ranges cover all bytes that the rollback
/// discards. They cover the whole of an unmapped database, and of a small file that loses bytes.
pub(super) fn unattributed_bytes(
    root: &Root,
    node: &Node,
    old_state: &Claim,
    file: &File,
    size: u64,
) -> io::Result<RangeSet> {
    let whole_file = RangeSet::from(0..size);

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
    if !ranges.is_empty() && size <= WHOLE_COPY_BYTES_MAX {
        return Ok(whole_file);
    }
    Ok(ranges)
}

/// Creates a private directory for copies of discarded data whose author is unknown, and shows its
/// path in a warning. Tries the job's `--dir`, its working directory and `TMPDIR`, in this order.
/// The warning also names `first_file`, the first file to be salvaged.
fn create_salvage_directory(context: &Context<'_>, first_file: &Location) -> io::Result<PathBuf> {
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
                "the rollback discards data that the job may be unable to write again, starting \
                 with {}, and keeps a copy in {}; delete it if no other process has changed the \
                 job's files",
                context.root.describe(first_file),
                directory.display()
            ));
            return Ok(directory);
        }
    }
    Err(io::Error::other("there is no writable directory"))
}

/// Returns an unused name for the data of another process at `file`.
pub(crate) fn conflict_name(file: &Location) -> Location {
    let name = file.path().file_name().unwrap_or_default().as_bytes();
    let stem = OsStr::from_bytes(&name[..name.len().min(STEM_BYTES_MAX)]).display();
    file.sibling(&format!("{stem}.conflict-{:08x}", random() as u32))
}
