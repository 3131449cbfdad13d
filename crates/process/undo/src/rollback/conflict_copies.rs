//! Preserves data that a rollback discards although it may not be the job's (invariant 3).
//!
//! Data of an unknown author is *salvaged* into a directory `plurix-unattributed-ID`. Data of
//! another process is discarded only with `--on-conflict`, and is *set aside* as
//! `NAME.conflict-ID`.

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

    /// Saves `ranges` of `file`, which the rollback is about to discard although another process
    /// may have written them. The copy goes into a directory for the user, which the first call
    /// creates. There it has the file's own path `name`, or a random suffix if that path is not
    /// available.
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
        if path.exists() || fs::create_dir_all(path.with_file_name("")).is_err() {
            path = directory.join(conflict_name(name).path().file_name().unwrap_or_default());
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
        self.context.journal.admit()?;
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
pub(super) fn unattributed_bytes(
    root: &Root,
    node: &Node,
    file: &File,
    size: u64,
) -> io::Result<RangeSet> {
    let whole_file = RangeSet::from(0..size);
    // The bytes beyond the size that the job's last recorded write has left.
    let unrecorded_tail = node.size()..size;
    let Some(claim) = &node.claim else {
        // Without a claim (a saved old state), the file is new and will be deleted. The tail
        // suffices if the job has certainly created the file, and has not shared it under locks.
        let is_only_tail_unknown =
            !unrecorded_tail.is_empty() && !node.is_unattributed && !node.sharing.is_locked;
        return Ok(if is_only_tail_unknown {
            unrecorded_tail.into()
        } else {
            whole_file
        });
    };

    let file = open_as_owner(&procfs::path_of(file), OFlags::RDONLY)?;
    // The bytes that the rollback overwrites with their old contents.
    let mut ranges = claim.contents.differences(root, &file, &whole_file)?;
    if node.sharing.is_locked && node.access < Access::Mapped {
        // A file that is written under locks is usually a database, of which a part is useless.
        return Ok(whole_file);
    }
    // The rollback also truncates the file. If an unrecorded tail is the only unexplained change,
    // that tail suffices. Otherwise, all bytes added since the checkpoint are in doubt.
    if ranges.is_empty() && !unrecorded_tail.is_empty() {
        ranges.insert(unrecorded_tail);
    } else {
        ranges.insert(claim.version.size..size);
    }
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
