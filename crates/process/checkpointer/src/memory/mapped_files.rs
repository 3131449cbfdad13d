//! Finds the pages of mapped files that the job modifies during a [`Survey`].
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
struct View {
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
    views: Vec<View>,
}

/// Lists the mappings through which the job's processes can write named files.
///
/// Comparing the lists from two pauses shows whether such a mapping was added, removed or inherited
/// in between. Each entry therefore includes the id of its address space, which `execve` changes,
/// and the number of times that this address space has been forked.
fn views(tree: &ProcessTree, mappings: &Mappings) -> Vec<View> {
    let mut views = Vec::new();
    for (&pid, mappings) in mappings {
        let process = &tree.processes.by_id[&pid];
        for mapping in mappings {
            if let Some(file) = mapping.writable_file() {
                views.push(View {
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
    views
}

impl MappedFiles {
    /// Starts a *survey*, which compares large mapped files with their backups while the job runs,
    /// so that the next checkpoint's pause need not. The job must be paused now.
    ///
    /// The files' writable mappings are write-protected, so that `end` can tell which pages the job
    /// has modified meanwhile. Returns `None` if the kernel cannot track those writes. `epoch` says
    /// whether a checkpoint has just been taken in this pause.
    pub(super) fn begin(
        tree: &mut ProcessTree,
        spaces: &BTreeMap<u64, Space>,
        mappings: &Mappings,
        epoch: Epoch,
    ) -> Option<Self> {
        let views = views(tree, mappings);
        // Close the descriptors that the tracer still retains for mappings that have ended. The
        // range is empty because no `munmap` is in progress.
        for pid in mappings.keys() {
            tree.events.mapped.release_unmapped(*pid, 0..0);
        }

        let files = views.iter().map(|it| &it.file);
        let survey = tree.files.begin_survey(files, epoch == Epoch::New);
        for view in views.iter().filter(|it| survey.covers(&it.file)) {
            let space = spaces.values().find(|it| it.pid == view.pid)?;
            space.protect_shared(&view.addresses).ok()?;
        }
        Some(Self { survey, views })
    }

    /// Returns whether the survey can continue, given the `mappings` of the paused job.
    pub(super) fn is_valid(&self, tree: &mut ProcessTree, mappings: &Mappings) -> bool {
        self.views == views(tree, mappings) && self.validate(tree)
    }

    fn validate(&self, tree: &mut ProcessTree) -> bool {
        tree.files
            .validate(&self.survey, tree.events.mapped.private())
    }

    /// Compares the files with their backups while the job runs.
    pub(super) fn survey(&mut self) {
        self.survey.run();
    }

    /// Ends the *survey*, which has compared large mapped files with their backups while the job
    /// ran. The job must be paused. Returns the survey without the pages that the job has written
    /// since it began, because their comparison is out of date.
    ///
    /// Returns `None` if writes may have been missed, so that the survey is useless.
    pub(super) fn end(
        mut self,
        tree: &mut ProcessTree,
        spaces: &BTreeMap<u64, Space>,
        mappings: &Mappings,
    ) -> Option<Survey> {
        // A writable mapping that was added, removed or inherited has escaped write tracking.
        if self.views != views(tree, mappings) {
            return None;
        }

        // Check that no outside process can have written the files. The result is not needed here,
        // because the undo log itself ignores the files that fail the check.
        self.validate(tree);
        self.views.retain(|it| self.survey.covers(&it.file));

        for view in self.views {
            let is_tracked = |it: &&Space| it.pid == view.pid && it.can_precopy;
            let space = spaces.values().find(is_tracked)?;
            let file_offset = |address| address - view.addresses.start + view.offset;
            // `begin` has write-protected all pages, so an unprotected page has been written.
            let pages = space.find_unprotected(&view.addresses).ok()?;
            let pages = pages
                .iter()
                .map(|it| file_offset(it.start)..file_offset(it.end));
            self.survey.exclude(&view.file, &pages.collect());
        }
        Some(self.survey)
    }
}
