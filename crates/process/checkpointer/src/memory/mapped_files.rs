//! Finds the pages of mapped files that the job modifies during a [`Survey`].
//!
//! **Invariant**: a page counts as unmodified only if it is still write-protected in every writable
//! mapping, and no such mapping was added, removed or inherited since the survey began.

use std::collections::BTreeMap;
use std::ops::Range;

use plurix_undo::Survey;

use super::write_tracking::Space;
use crate::files::Location;
use crate::image::{Mapping, Mappings};
use crate::sys::Pid;
use crate::tracer::ProcessTree;

/// A writable mapping of a named file.
#[derive(Debug, PartialEq, Eq)]
struct View {
    pid: Pid,
    /// The process's address space, and the number of copies that `fork` has made of it.
    version: [u64; 2],
    addresses: Range<u64>,
    file: Location,
    offset: u64,
}

#[derive(Debug)]
pub(super) struct MappedFiles {
    survey: Survey,
    views: Vec<View>,
}

fn views(job: &ProcessTree, mappings: &Mappings) -> Vec<View> {
    let processes = mappings.iter();
    let all = processes.flat_map(|(pid, all)| all.iter().map(move |it| (*pid, it)));
    let view = |(pid, it): (Pid, &Mapping)| {
        let program = &job.processes.by_id[&pid];
        Some(View {
            pid,
            version: [program.space, program.forks],
            addresses: it.range.clone(),
            file: it.writable_file()?.clone(),
            offset: it.offsets().start,
        })
    };
    all.filter_map(view).collect()
}

impl MappedFiles {
    /// Starts to observe the paused `job`. Returns `None` if the kernel cannot.
    pub(super) fn begin(
        job: &mut ProcessTree,
        spaces: &BTreeMap<u64, Space>,
        mappings: &Mappings,
        is_new_epoch: bool,
    ) -> Option<Self> {
        let views = views(job, mappings);
        for pid in mappings.keys() {
            job.events.mapped.release_unmapped(*pid, 0..0);
        }
        let files = views.iter().map(|it| &it.file);
        let survey = job.files.begin_survey(files, is_new_epoch);
        for view in views.iter().filter(|it| survey.covers(&it.file)) {
            let space = spaces.values().find(|it| it.pid == view.pid)?;
            space.protect_shared(&view.addresses).ok()?;
        }
        Some(Self { survey, views })
    }

    /// Returns whether the survey can continue, given the `mappings` of the paused `job`.
    pub(super) fn is_valid(&self, job: &mut ProcessTree, mappings: &Mappings) -> bool {
        self.views == views(job, mappings) && self.validate(job)
    }

    fn validate(&self, job: &mut ProcessTree) -> bool {
        job.files
            .validate(&self.survey, job.events.mapped.private())
    }

    /// Compares the files with their backups while the job runs.
    pub(super) fn survey(&mut self) {
        self.survey.run();
    }

    /// Returns the survey without the pages that the paused `job` has modified meanwhile.
    pub(super) fn end(
        mut self,
        job: &mut ProcessTree,
        spaces: &BTreeMap<u64, Space>,
        mappings: &Mappings,
    ) -> Option<Survey> {
        if self.views != views(job, mappings) {
            return None;
        }
        // The undo log ignores the files that fail this check.
        self.validate(job);
        self.views.retain(|it| self.survey.covers(&it.file));
        for view in self.views {
            let is_tracked = |it: &&Space| it.pid == view.pid && it.can_precopy;
            let space = spaces.values().find(is_tracked)?;
            let offset = |address| address - view.addresses.start + view.offset;
            let pages = space.find_unprotected(&view.addresses).ok()?;
            let pages = pages.iter().map(|it| offset(it.start)..offset(it.end));
            self.survey.exclude(&view.file, &pages.collect());
        }
        Some(self.survey)
    }
}
