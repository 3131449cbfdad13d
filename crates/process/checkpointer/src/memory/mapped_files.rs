//! Finds the pages of mapped files that the job modifies during a [`Survey`].
//!
//! A *survey* compares large mapped files with their backups while the job runs, so that the next
//! checkpoint's pause has to compare only the pages that were written meanwhile. A *backup*
//! has the file's contents at the last checkpoint. A `Space` is the write tracking of one process.
//!
//! **Invariant**: a page counts as unmodified only if it is still write-protected in every writable
//! mapping, and no such mapping was added, removed or inherited since the survey began.

use std::collections::BTreeMap;
use std::ops::Range;

use plurix_undo::Survey;

use super::Epoch;
use super::write_tracking::Space;
use crate::files::Location;
use crate::image::Mappings;
use crate::sys::Pid;
use crate::tracer::ProcessTree;

/// A writable mapping of a named file.
#[derive(Debug, PartialEq, Eq)]
struct WritableMapping {
    pid: Pid,
    /// The process's address space.
    space: u64,
    /// Number of copies that `fork` has made of that address space.
    forks: u64,
    addresses: Range<u64>,
    file: Location,
    offset: u64,
}

/// A survey, and the writable mappings that existed when it began.
#[derive(Debug)]
pub(super) struct MappedFiles {
    survey: Survey,
    writable: Vec<WritableMapping>,
}

/// Lists the mappings through which the job's processes can write named files.
///
/// Comparing the lists from two pauses shows whether such a mapping was added, removed or inherited
/// in between. Each entry therefore includes the id of its address space, which `execve` changes,
/// and the number of times that this address space has been forked.
fn writable_mappings(tree: &ProcessTree, mappings: &Mappings) -> Vec<WritableMapping> {
    let mut writable = Vec::new();
    for (&pid, process_mappings) in mappings {
        let process = &tree.processes.by_id[&pid];
        for mapping in process_mappings {
            if let Some(file) = mapping.writable_file() {
                writable.push(WritableMapping {
                    pid,
                    space: process.space,
                    forks: process.forks,
                    addresses: mapping.range.clone(),
                    file: file.clone(),
                    offset: mapping.offsets().start,
                });
            }
        }
    }
    writable
}

impl MappedFiles {
    /// Starts a survey. The job must be paused.
    ///
    /// The files' writable mappings are write-protected, so that `end` can tell which pages the job
    /// has modified meanwhile. Returns `None` if the kernel cannot track those writes. `epoch` is
    /// `New` if a checkpoint has just been taken in this pause, so that the files are known to
    /// equal their backups.
    pub(super) fn begin(
        tree: &mut ProcessTree,
        spaces: &BTreeMap<u64, Space>,
        mappings: &Mappings,
        epoch: Epoch,
    ) -> Option<Self> {
        let writable = writable_mappings(tree, mappings);
        // The tracer retains descriptors for shared file mappings, with which `end` checks
        // that no other process has the file open. Close those whose mappings have ended.
        for pid in mappings.keys() {
            let no_pending_munmap = 0..0;
            tree.events.mapped.release_unmapped(*pid, no_pending_munmap);
        }

        // The survey covers only the large files, so only their mappings are write-protected.
        let files = writable.iter().map(|it| &it.file);
        let survey = tree.files.begin_survey(files, epoch);
        for mapping in writable.iter().filter(|it| survey.covers(&it.file)) {
            let space = spaces.values().find(|it| it.pid == mapping.pid)?;
            space.protect_shared(&mapping.addresses).ok()?;
        }
        Some(Self { survey, writable })
    }

    /// Returns whether the survey can continue, given the `mappings` of the paused job.
    pub(super) fn is_valid(&self, tree: &mut ProcessTree, mappings: &Mappings) -> bool {
        self.writable == writable_mappings(tree, mappings) && self.exclude_otherwise_written(tree)
    }

    /// Excludes the files from the survey that a system call or another process may have written.
    /// Returns whether there is no such file.
    fn exclude_otherwise_written(&self, tree: &mut ProcessTree) -> bool {
        tree.files
            .validate(&self.survey, tree.events.mapped.private())
    }

    /// Compares the files with their backups while the job runs.
    pub(super) fn survey(&mut self) {
        self.survey.run();
    }

    /// Ends the survey while the job is paused. Returns the survey without the pages that the job
    /// has written since it began, because their comparison is out of date.
    ///
    /// Returns `None` if writes may have been missed, so that the survey is useless.
    pub(super) fn end(
        mut self,
        tree: &mut ProcessTree,
        spaces: &BTreeMap<u64, Space>,
        mappings: &Mappings,
    ) -> Option<Survey> {
        // A writable mapping that was added, removed or inherited has escaped write tracking.
        if self.writable != writable_mappings(tree, mappings) {
            return None;
        }

        // Write protection misses the writes of system calls and of outside processes, so exclude
        // the files that may have had any. The survey remains useful for the other files, so ignore
        // the result, which is whether none was excluded.
        self.exclude_otherwise_written(tree);

        // `begin` has write-protected only the mappings of the large files that the survey covers.
        self.writable.retain(|it| self.survey.covers(&it.file));
        for mapping in self.writable {
            // `can_precopy` is set if write protection reliably shows all writes of the process.
            let is_tracked = |it: &&Space| it.pid == mapping.pid && it.can_precopy;
            let space = spaces.values().find(is_tracked)?;
            let file_offset = |address| address - mapping.addresses.start + mapping.offset;
            // `begin` has write-protected all pages, so an unprotected page has been written.
            let written = space.find_unprotected(&mapping.addresses).ok()?;
            let written_offsets = written
                .iter()
                .map(|pages| file_offset(pages.start)..file_offset(pages.end));
            self.survey
                .exclude(&mapping.file, &written_offsets.collect());
        }
        Some(self.survey)
    }
}
