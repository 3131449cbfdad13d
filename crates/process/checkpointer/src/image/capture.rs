//! The steps that capture an [`Image`] of a paused job.
//!
//! The kernel state is read first, because it may prevent the checkpoint. Only then does the
//! [`Tracker`] learn the new mappings, and the undo log start a new epoch.
//!
//! - The *tracker* finds the pages that the program has changed since the last checkpoint.
//! - The *undo log* records changes to files, so that they can be rolled back. An *epoch* is its
//!   part between two checkpoints.
//! - A *survey* compares large mapped files with the undo log's backups while the program runs, so
//!   that the next checkpoint need not compare them entirely during its pause.

use std::collections::BTreeSet;
use std::fs::File;

use super::open_files::{Collector, OpenFiles, unnamed};
use super::{
    Containers, Descriptors, Hierarchy, Image, Mapping, Mappings, ProcessImage, Resource as _,
    Resources, SystemV, Terminals, limits, mapping_attributes, mappings,
};
use crate::error::{Context as _, Error, Result};
use crate::files::{self, Unsynced};
use crate::memory::{Epoch, Tracker};
use crate::sys;
use crate::tracer::translation::Permutation;
use crate::tracer::{HAS_PIDFD_GETFD, ProcessTree, Target};

impl Image {
    /// Makes a trial capture of the [paused](ProcessTree::pause) program, so that no pages are
    /// copied for a checkpoint that will be refused.
    ///
    /// # Errors
    /// [`Error::Unsupported`] if the program holds a resource that cannot be restored.
    pub fn check(tree: &mut ProcessTree) -> Result<()> {
        KernelState::capture(tree, &mut Collector::default()).map(drop)
    }

    /// Prepares the pre-copy phase of a checkpoint, in which pages are copied while the program
    /// runs: starts to track the writes to the current mappings of the [paused](ProcessTree::pause)
    /// program. `tracker` is that of the previous checkpoint, and is created if it is `None`.
    pub fn prepare(tree: &mut ProcessTree, tracker: &mut Option<Tracker>) -> Result<()> {
        tree.containers.refresh(&tree.processes.ids())?;
        // The checkpoint will read these files through their descriptors, so their mappings must
        // not be copied as shared memory. Only an image uses the indexes.
        let unnamed = Vec::from_iter(unnamed::list(&tree.processes.ids())?.enumerate());
        let mappings = tree.for_each(|process| mappings::capture(process, &unnamed))?;
        let tracker = tracker.get_or_insert_with(|| Tracker::new(tree));
        tracker.update(tree, &mappings)?;
        // Also start a survey, to shorten the later pause. The undo log stays in its current epoch.
        tracker.begin_survey(tree, &mappings, Epoch::Current);
        Ok(())
    }

    /// Captures the state of the [paused](ProcessTree::pause) program, apart from the contents of
    /// its memory, and starts a new epoch of the undo log, to which files can be rolled back.
    ///
    /// `tracker`, which finds the changed pages, is updated, or created if it is `None`. The caller
    /// must [scan](Tracker::scan) it before the program resumes, and sync the returned files before
    /// the checkpoint commits.
    ///
    /// # Errors
    /// [`Error::Unsupported`] if the program holds a resource that cannot be restored.
    pub fn capture(
        tree: &mut ProcessTree,
        tracker: &mut Option<Tracker>,
    ) -> Result<(Self, Unsynced)> {
        // Read the kernel's state. `collector` gathers the open files of all processes.
        let mut collector = Collector::default();
        let state = KernelState::capture(tree, &mut collector)?;
        let mut image = Self {
            hierarchy: state.hierarchy,
            containers: state.containers,
            processes: state.processes,
            exit: tree.ending.exit,
            stop_signals: tree.stop_signals.clone(),
            terminals: state.terminals,
            system_v: state.system_v,
            open_files: collector.files,
            listings: tree.file_calls.listings.capture(&tree.processes.ids())?,
            identity: tree.identity.clone(),
            clock_shifts: Default::default(),
            // This converts real process ids to those that the job knows.
            ids: Permutation::current(),
            // This placeholder is replaced below, once the new epoch has started.
            files: files::Snapshot::default(),
        };
        image.assert_consistent();

        tree.containers.host_directories = image.containers.host_directories().cloned().collect();
        files::note_open_and_mapped(&mut tree.files, &tree.processes.ids())?;
        let mappings = image.mappings_by_process();
        let tracker = tracker.get_or_insert_with(|| Tracker::new(tree));
        tracker.update(tree, &mappings)?;
        let survey = tracker.end_survey(tree, &mappings);
        image.track_unnamed_files(tree, tracker, collector.unnamed)?;

        // Start the new epoch and its survey. `snapshot` is what a rollback to this point needs.
        let (snapshot, unsynced) = tree.files.checkpoint(image.writable_files(), survey)?;
        image.files = snapshot;
        tracker.begin_survey(tree, &mappings, Epoch::New);
        Ok((image, unsynced))
    }

    fn mappings_by_process(&self) -> Mappings {
        self.processes
            .iter()
            .map(|process| (process.pid(), process.mappings.clone()))
            .collect()
    }

    /// Gives `tracker` the job's open `unnamed` files (deleted files and memfds), whose contents
    /// are stored as pages too, with the bytes that the undo log has seen written to them.
    fn track_unnamed_files(
        &self,
        tree: &mut ProcessTree,
        tracker: &mut Tracker,
        unnamed: Vec<(usize, File)>,
    ) -> Result<()> {
        let mapped = self.mappings().filter_map(Mapping::unnamed_file);
        let unobserved = BTreeSet::from_iter(mapped.chain(self.containers.files_below_overlays()));
        let with_written_bytes = tree
            .files
            .take_unnamed(unnamed, |index| unobserved.contains(&index));
        tracker
            .set_unnamed_files(with_written_bytes)
            .context("inspect an unnamed file")?;
        Ok(())
    }
}

/// The parts of an [`Image`] that can prevent a checkpoint, apart from the open files.
struct KernelState {
    hierarchy: Hierarchy,
    containers: Containers,
    processes: Vec<ProcessImage>,
    terminals: Terminals,
    system_v: SystemV,
}

impl KernelState {
    /// Reads the kernel's state of all processes of a paused job, and adds their open files to
    /// `collector`. Fails if the job has state that cannot be restored.
    fn capture(tree: &mut ProcessTree, collector: &mut Collector) -> Result<Self> {
        // The flag remains set if a step fails.
        tree.was_refused = true;
        tree.containers.refresh(&tree.processes.ids())?;
        let containers = Containers::capture(tree, &mut collector.unnamed)?;
        let hierarchy = Hierarchy::capture(tree)?;

        // The descriptors of all processes come before any mappings, because a process may map a
        // deleted file or a memfd that only another process has open.
        let mut descriptor_tables =
            tree.for_each(|process| Descriptors::capture(process, collector))?;
        // Sockets belong to the whole job, so any process will do for them.
        let any_pid = *tree.ids().first().ok_or(Error::Gone)?;
        collector.add_sockets(&mut tree.target(any_pid))?;
        let processes = tree.for_each(|process| {
            let descriptors = descriptor_tables.remove(&process.pid).ok_or(Error::Gone)?;
            ProcessImage::capture(process, descriptors, &collector.unnamed)
        })?;

        let terminals = Terminals::capture(&collector.files.terminals(), processes.keys())?;
        let system_v = SystemV::capture(processes.values().flat_map(|it| &it.mappings))?;
        tree.was_refused = false;
        Ok(Self {
            hierarchy,
            containers,
            processes: processes.into_values().collect(),
            terminals,
            system_v,
        })
    }
}

impl ProcessImage {
    /// Reads the state of one paused process, whose `descriptors` have been captured already. Fails
    /// if the process could not be restored within this host's limits.
    ///
    /// `unnamed` lists the job's open deleted files and memfds, each with its index in the
    /// checkpoint, so that mappings can refer to them.
    fn capture(
        process: &mut Target<'_>,
        descriptors: Descriptors,
        unnamed: &[(usize, File)],
    ) -> Result<Self> {
        // These are the threads, timers, signals, clocks, working directory and so on.
        let resources = Resources::capture(process)?;
        let mut mappings = mappings::capture(process, unnamed)?;
        mappings::check_shared(&mappings)?;
        limits::check_counts(descriptors.required_limit(), mappings.len())?;

        // Add the advice, locks and NUMA policy of each mapping.
        mapping_attributes::capture(process, &mut mappings)?;
        Ok(Self {
            // The tracer has recorded these two at `execve` and from the program's system calls.
            executable: process.state.executable.clone(),
            observed: process.state.observed.clone(),
            mappings,
            descriptors,
            resources,
            limits: sys::limits_of(process.pid).context("read the program's resource limits")?,
        })
    }
}

/// Fails if a running process has a descriptor that cannot be restored.
pub(crate) fn check_running(process: &Target<'_>) -> Result<()> {
    // Without `pidfd_getfd(2)`, the descriptors of a running process cannot be duplicated.
    if !*HAS_PIDFD_GETFD {
        return Ok(());
    }
    OpenFiles::check(process)
}
