//! The steps that capture an [`Image`] of a paused job.
//!
//! The kernel state is read first, because it may prevent the checkpoint. Only then does the
//! [`Tracker`] learn the new mappings, and the undo log start a new epoch.

use std::fs::File;

use super::open_files::{Collector, OpenFiles};
use super::{
    Descriptors, Hierarchy, Image, Mappings, ProcessImage, Resource as _, Resources, SystemV,
    Terminals, limits, mapping_attributes, mappings,
};
use crate::error::{Context as _, Error, Result};
use crate::files::{self, Unsynced};
use crate::memory::{Epoch, Tracker};
use crate::sys;
use crate::tracer::translation::Permutation;
use crate::tracer::{HAS_PIDFD_GETFD, ProcessTree, Target};

impl Image {
    /// Starts to track the writes to the current mappings of the [paused](ProcessTree::pause)
    /// program, so that pages can be copied before the capture. Pass the tracker of the previous
    /// checkpoint.
    pub fn prepare(tree: &mut ProcessTree, tracker: &mut Option<Tracker>) -> Result<()> {
        // Do not copy pages again and again for checkpoints that will be refused.
        if tree.was_refused {
            KernelState::capture(tree, &mut Collector::default())?;
        }
        let mappings = tree.for_each(|process| mappings::capture(process, &[]))?;
        let tracker = tracker.get_or_insert_with(|| Tracker::new(tree));
        tracker.update(tree, &mappings)?;
        tracker.begin_survey(tree, &mappings, Epoch::Current);
        Ok(())
    }

    /// Captures the [paused](ProcessTree::pause) program. `tracker` is updated, or created if it is
    /// `None`, and must then be [scanned](Tracker::scan) before the program resumes. The returned
    /// files must be synced before the checkpoint commits.
    ///
    /// # Errors
    /// [`Error::Unsupported`] if the program holds a resource that cannot be restored.
    pub fn capture(
        tree: &mut ProcessTree,
        tracker: &mut Option<Tracker>,
    ) -> Result<(Self, Unsynced)> {
        let mut collector = Collector::default();
        let state = KernelState::capture(tree, &mut collector)?;
        let last_pid = std::fs::read_to_string("/proc/sys/kernel/ns_last_pid").unwrap_or_default();
        let mut image = Self {
            hierarchy: state.hierarchy,
            processes: state.processes,
            exit: tree.exit,
            stop_signals: tree.stop_signals.clone(),
            terminals: state.terminals,
            system_v: state.system_v,
            open_files: collector.files,
            listings: tree.file_calls.listings.capture(&tree.processes.ids())?,
            last_pid: last_pid.trim().parse().unwrap_or(tree.id()),
            ids: Permutation::current(),
            files: files::Snapshot::default(),
        };
        image.assert_consistent();
        files::inspect(&mut tree.files, &tree.processes.ids())?;

        // Tell the tracker which memory and which unnamed files the checkpoint stores as pages.
        let mappings: Mappings = image
            .processes
            .iter()
            .map(|process| (process.pid(), process.mappings.clone()))
            .collect();
        let tracker = tracker.get_or_insert_with(|| Tracker::new(tree));
        tracker.update(tree, &mappings)?;
        let survey = tracker.end_survey(tree, &mappings);
        let is_mapped = |index| image.mappings().any(|it| it.unnamed_file() == Some(index));
        let unnamed = tree.files.take_unnamed(collector.unnamed, is_mapped);
        tracker
            .set_files(unnamed)
            .context("inspect an unnamed file")?;

        // Later changes to named files belong to the next epoch of the undo log.
        let (files, unsynced) = tree.files.checkpoint(image.writable_files(), survey)?;
        image.files = files;
        tracker.begin_survey(tree, &mappings, Epoch::New);
        Ok((image, unsynced))
    }
}

/// The parts of an [`Image`] that can prevent a checkpoint, apart from the open files.
struct KernelState {
    hierarchy: Hierarchy,
    processes: Vec<ProcessImage>,
    terminals: Terminals,
    system_v: SystemV,
}

impl KernelState {
    /// Examines a paused job, and adds its open files to `collector`. Fails if the job has state
    /// that cannot be restored.
    fn capture(tree: &mut ProcessTree, collector: &mut Collector) -> Result<Self> {
        // The flag remains set if one of the steps fails.
        tree.was_refused = true;
        let hierarchy = Hierarchy::capture(tree)?;

        // Descriptors come first: a process may map an unnamed file that only another has open.
        let mut tables = tree.for_each(|process| Descriptors::capture(process, collector))?;
        let any_pid = *tree.ids().first().ok_or(Error::Gone)?;
        collector.add_sockets(&mut tree.target(any_pid))?;
        let processes = tree.for_each(|process| {
            let descriptors = tables.remove(&process.pid).ok_or(Error::Gone)?;
            ProcessImage::capture(process, descriptors, &collector.unnamed)
        })?;

        let terminals = Terminals::capture(&collector.files.terminals(), processes.keys())?;
        let system_v = SystemV::capture(processes.values().flat_map(|it| &it.mappings))?;
        tree.was_refused = false;
        Ok(Self {
            hierarchy,
            processes: processes.into_values().collect(),
            terminals,
            system_v,
        })
    }
}

impl ProcessImage {
    /// Examines a paused process. The job has the `unnamed` files open, each with its index.
    fn capture(
        process: &mut Target<'_>,
        descriptors: Descriptors,
        unnamed: &[(usize, File)],
    ) -> Result<Self> {
        let resources = Resources::capture(process)?;
        let mut mappings = mappings::capture(process, unnamed)?;
        mappings::check_shared(&mappings)?;
        limits::check(descriptors.required_limit(), mappings.len())?;
        mapping_attributes::capture(process, &mut mappings)?;
        Ok(Self {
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
    // Without that call, only a stopped process can pass its descriptors.
    if !*HAS_PIDFD_GETFD {
        return Ok(());
    }
    OpenFiles::check(process)
}
