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
use crate::RangeSet;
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

/// Closes the descriptors that the tracer retains for shared file mappings that have ended. A
/// survey uses the remaining ones to check that no other process has a file open.
fn close_unmapped_files(tree: &mut ProcessTree, mappings: &Mappings) {
    for pid in mappings.keys() {
        let no_pending_munmap = 0..0;
        tree.events.mapped.release_unmapped(*pid, no_pending_munmap);
    }
}

impl WritableMapping {
    /// Returns the offsets in the file that have been written through this mapping since it was
    /// write-protected, or `None` if they cannot be determined reliably.
    fn written_offsets(&self, spaces: &BTreeMap<u64, Space>) -> Option<RangeSet> {
        // `can_precopy` is set if write protection reliably shows all writes of the process.
        let is_tracked = |it: &&Space| it.pid == self.pid && it.can_precopy;
        let space = spaces.values().find(is_tracked)?;
        let written = space.find_unprotected(&self.addresses).ok()?;
        let file_offset = |address: u64| address - self.addresses.start + self.offset;
        let offsets = written
            .iter()
            .map(|pages| file_offset(pages.start)..file_offset(pages.end));
        Some(offsets.collect())
    }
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
        close_unmapped_files(tree, mappings);

        // The survey covers only the large files, so only their mappings are write-protected.
        let files = writable.iter().map(|it| &it.file);
        let survey = tree.files.begin_survey(files, epoch);
        for mapping in writable.iter().filter(|it| survey.covers(&it.file)) {
            let space = spaces.values().find(|it| it.pid == mapping.pid)?;
            space.protect_shared(&mapping.addresses).ok()?;
        }
        Some(Self { survey, writable })
    }

    /// Returns whether the survey can continue for all its files, given the `mappings` of the
    /// paused job. The check discards the results for files that had untracked writes.
    pub(super) fn revalidate(&self, tree: &mut ProcessTree, mappings: &Mappings) -> bool {
        if self.have_mappings_changed(tree, mappings) {
            return false;
        }
        let has_excluded_files = self.exclude_files_with_untracked_writes(tree);
        !has_excluded_files
    }

    /// Returns whether a writable mapping was added, removed or inherited since the survey began.
    /// Such a mapping has escaped write tracking.
    fn have_mappings_changed(&self, tree: &ProcessTree, mappings: &Mappings) -> bool {
        self.writable != writable_mappings(tree, mappings)
    }

    /// Excludes the files from the survey that a system call or another process may have written,
    /// which write protection misses. Returns whether there is such a file.
    fn exclude_files_with_untracked_writes(&self, tree: &mut ProcessTree) -> bool {
        let descriptions = tree.events.mapped.private();
        let are_all_valid = tree.files.validate_survey(&self.survey, descriptions);
        !are_all_valid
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
        if self.have_mappings_changed(tree, mappings) {
            return None;
        }
        // Even if this excludes some files, the survey remains useful for the others.
        self.exclude_files_with_untracked_writes(tree);

        // `begin` has write-protected only the mappings of the large files that the survey covers.
        self.writable.retain(|it| self.survey.covers(&it.file));
        for mapping in self.writable {
            let written = mapping.written_offsets(spaces)?;
            self.survey.exclude(&mapping.file, &written);
        }
        Some(self.survey)
    }
}
