//! The state of a job's processes apart from the contents of their memory.
//!
//! [`capture`] and [`restore`] list the sequence of steps. Each other submodule handles one kind of
//! state. The kinds are registered in [`resource`] and [`open_files`].
//!
//! # Invariants
//!
//! An [`Image`] refers to its own parts by ids and indexes, and a restore follows those references
//! without checking them. [`Image::assert_consistent`] therefore asserts invariants 1 to 6 twice:
//! at the end of a capture, so that a faulty image never replaces a good checkpoint, and at the
//! start of a restore, before any process exists. An assertion fails only for a bug in Plurix.
//! Whatever the program or a `kill` can cause is an [`Error`].
//!
//! 1. **Processes.** An image has at least one process. The processes are in ascending order of
//!    their ids, and each has a main thread.
//! 2. **Hierarchy.** Each member of the [`Hierarchy`] is a zombie or one of those processes.
//! 3. **Mappings.** The mappings of a process consist of whole pages, are in ascending order, do
//!    not overlap, and end at or below [`ADDRESS_END`].
//! 4. **Descriptors.** The descriptors of a process are in ascending order. Each descriptor, and
//!    each file in the queue of a socket, refers to an open file description of the image. Each
//!    description refers to an object of the image.
//! 5. **Sockets.** The image has the state of each open socket, and of each socket that this state
//!    names as its peer or its listener.
//! 6. **Unnamed files.** A mapping refers to an unnamed file only if the image has that file.
//! 7. **Pages.** The [`PageIndex`](crate::PageIndex) from the same pause has an address for each
//!    process, for the pool of its family, and for each object that it maps. The
//!    [`Tracker`](crate::Tracker) asserts this when it assigns the addresses, and a restore asserts
//!    it before it loads a page.
//!
//! The remaining invariants follow from the order of the steps, and are not asserted.
//!
//! 8. **One instant.** All threads stay stopped during a capture. `ptrace` fails for a thread that
//!    has been killed, and the capture fails with it.
//! 9. **No side effects.** A capture puts back whatever it consumes, such as the data in a terminal
//!    or a TCP connection. It leaves a placeholder for each connection that it accepts.
//! 10. **No early start.** A restored process executes none of the program's code until all
//!     processes have all of their state, apart from the pages that a [`Loader`](crate::Loader)
//!     provides.

mod address_space;
mod capabilities;
mod capture;
mod clocks;
mod containers;
mod descriptor_channel;
mod descriptors;
mod file_locks;
mod limits;
mod mapping_attributes;
mod mappings;
mod memory_layout;
mod object_files;
mod open_files;
mod proc_settings;
mod resource;
mod restore;
mod semaphore_undo;
mod settings;
mod signals;
pub(crate) mod system_v;
mod terminals;
mod threads;
mod timers;
mod tree;
mod vdso;
mod working_directory;

use std::collections::BTreeSet;
use std::sync::OnceLock;

use serde::{Deserialize, Serialize};

pub(crate) use crate::arch::ADDRESS_END;
use crate::error::{Error, Result};
use crate::files::{self, Location};
use crate::sys::{Limit, Pid};
use crate::tracer::translation::Permutation;
use crate::tracer::{Executable, Exit, Observed, StopSignals};
pub(crate) use capture::check_running;
pub(crate) use clocks::{CpuTime, TICK, add_cpu_time, monotonic_clocks};
use containers::Containers;
use descriptor_channel::Channel;
pub(crate) use descriptor_channel::replace_descriptor;
use descriptors::Descriptors;
pub use mapping_attributes::MappingFlags;
pub(crate) use mappings::{
    Contents, Mapping, Mappings, STACK_GAP, clear_address_space, is_system_file,
};
use open_files::OpenFiles;
pub(crate) use open_files::{HeldConnections, SocketNotes};
use resource::{Resource, Resources};
pub(crate) use settings::Setting;
use system_v::SystemV;
use terminals::Terminals;
use threads::Thread;
use tree::Hierarchy;
pub(crate) use vdso::Vdso;

/// Everything that is needed to restore a job, except for the contents of its pages.
#[derive(Debug, Serialize, Deserialize)]
pub struct Image {
    hierarchy: Hierarchy,
    containers: Containers,
    /// The running processes. There is at least one.
    processes: Vec<ProcessImage>,
    /// How the first process has ended, if others have outlived it.
    exit: Option<Exit>,
    stop_signals: StopSignals,
    open_files: OpenFiles,
    terminals: Terminals,
    system_v: SystemV,
    listings: Vec<files::SavedListing>,
    identity: crate::tracer::Identity,
    /// The ids in the image are real ones. This converts them to those that the job knows.
    ids: Permutation,
    files: files::Snapshot,
    #[serde(skip)]
    clock_shifts: OnceLock<[i64; 2]>,
}

/// The part of an [`Image`] that a process does not share with other processes.
#[derive(Debug, Serialize, Deserialize)]
struct ProcessImage {
    executable: Executable,
    observed: Observed,
    mappings: Vec<Mapping>,
    descriptors: Descriptors,
    resources: Resources,
    limits: Vec<Limit>,
}

impl Image {
    /// Returns the position of the first undo record that follows this image.
    #[must_use]
    pub fn log_position(&self) -> u64 {
        self.files.log_position
    }

    /// Returns by how much the monotonic clocks of the restored process are ahead of this one's.
    /// The job's clocks continue from the first call, so that all of its stations agree on them.
    pub(crate) fn clock_shifts(&self) -> [i64; 2] {
        let shifts = self.processes.iter().map(|it| it.resources.clocks.shifts());
        *(self.clock_shifts).get_or_init(|| shifts.max().unwrap_or_default())
    }

    /// Returns the features of the CPU on which the job's first process has started.
    pub(crate) fn cpu(&self) -> &crate::CpuFeatures {
        let root = self
            .processes
            .iter()
            .find(|it| it.pid() == self.hierarchy.root);
        &root.unwrap_or(&self.processes[0]).executable.cpu
    }

    pub(crate) fn has_locks(&self) -> bool {
        self.processes.iter().any(|it| it.descriptors.has_locks())
    }

    pub(crate) fn files(&self) -> &files::Snapshot {
        &self.files
    }

    fn mappings(&self) -> impl Iterator<Item = &Mapping> {
        self.processes.iter().flat_map(|it| &it.mappings)
    }

    /// Iterates over the host's files that the job has open or mapped, its working directories,
    /// and the directories that its containers have mounted.
    pub(crate) fn open_files(&self) -> impl Iterator<Item = &Location> {
        let mapped = self.mappings().filter_map(Mapping::named_file);
        let directories = self
            .processes
            .iter()
            .filter_map(|process| process.resources.working_directory.location())
            .chain(self.containers.host_directories())
            .filter(|directory| !directory.is_root());
        let all = self.open_files.named().chain(mapped).chain(directories);
        all.filter(|location| !location.is_in_container())
    }

    /// Iterates over the named files that the process can change through a mapping.
    pub(crate) fn writable_files(&self) -> impl Iterator<Item = &Location> {
        BTreeSet::from_iter(self.mappings().filter_map(Mapping::writable_file)).into_iter()
    }

    /// Checks that this host's CPU can run the process.
    ///
    /// # Errors
    /// [`Error::Unsuitable`] if it cannot.
    pub fn check_cpu(&self) -> Result<()> {
        let mut processes = self.processes.iter();
        let checked = processes.try_for_each(|it| it.executable.cpu.check_host());
        checked.map_err(|error| Error::Unsuitable(error.to_string()))
    }

    /// Checks that this host's hard limits permit a restore. Returns a warning for each limit that
    /// will be lower than before.
    ///
    /// # Errors
    /// [`Error::Unsupported`] if the program already uses more than a limit.
    pub fn check_limits(&self) -> Result<Vec<String>> {
        let mut warnings = BTreeSet::new();
        for process in &self.processes {
            warnings.extend(process.check_limits()?);
        }
        Ok(warnings.into_iter().collect())
    }

    /// Asserts that the parts of the image refer only to parts that exist, and that its lists are
    /// sorted. A restore relies on both without checking. The numbers in the messages are those of
    /// the invariants in [this module](self).
    fn assert_consistent(&self) {
        let pids = Vec::from_iter(self.processes.iter().map(ProcessImage::pid));
        assert!(
            !pids.is_empty() && pids.is_sorted_by(|first, second| first < second),
            "image invariant 1: the processes are {pids:?}"
        );
        for pid in self.hierarchy.living() {
            assert!(
                pids.binary_search(&pid).is_ok(),
                "image invariant 2: process {pid} has no state"
            );
        }

        self.open_files.assert_consistent();
        let mut unnamed = BTreeSet::from_iter(self.open_files.unnamed().into_keys());
        unnamed.extend(self.containers.paged_files());
        for process in &self.processes {
            mappings::assert_ordered(&process.mappings);
            process.descriptors.assert_consistent(&self.open_files);
            for index in process.mappings.iter().filter_map(Mapping::unnamed_file) {
                assert!(
                    unnamed.contains(&index),
                    "image invariant 6: unnamed file {index} is mapped, but missing"
                );
            }
        }
    }
}

impl ProcessImage {
    /// Returns the real id at the time of the checkpoint.
    fn pid(&self) -> Pid {
        self.resources.threads.main().tid
    }
}
