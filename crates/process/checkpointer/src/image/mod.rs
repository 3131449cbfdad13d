//! The state of a job's processes apart from the contents of their memory.
//!
//! A restore executes the program again, stops it before its first instruction, and empties its
//! address space. That process forks the [`tree`], whose members then get their state. Each
//! submodule captures and restores one kind of state. The kinds are registered in [`resource`] and
//! [`open_files`].

mod address_space;
mod mapping_attributes;
mod descriptor_channel;
mod clocks;
mod descriptors;
mod working_directory;
mod memory_layout;
mod limits;
mod file_locks;
mod mappings;
mod open_files;
mod resource;
mod semaphore_undo;
mod settings;
mod signals;
pub(crate) mod system_v;
mod terminals;
mod threads;
mod timers;
mod tree;
mod proc_settings;
mod vdso;

use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;

use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};

pub(crate) use crate::arch::ADDRESS_END;
use crate::error::{Context as _, Result};
use crate::files::{self, Files, Location, Unsynced};
use crate::memory::{Loader, PageIndex, PageSource, Tracker};
use crate::sys::namespaces::Namespaces;
use crate::sys::{self, Limit, Pid};
use crate::tracer::translation::{self, Permutation, restored};
use crate::tracer::{
    Batch, Executable, Exit, Launch, Observed, ProcessTree, Skeleton, StopSignals, Target,
    set_limits,
};
use address_space::Builder;
pub use mapping_attributes::MappingFlags;
use descriptor_channel::Channel;
pub(crate) use clocks::{CpuTime, TICK, add_cpu_time, monotonic_clocks};
use descriptors::Descriptors;
pub(crate) use mappings::{
    Contents, Mapping, Mappings, STACK_GAP, clear_address_space, is_system_file,
};
pub(crate) use open_files::SocketNotes;
use open_files::{Collector, OpenFiles, Opener};
use resource::{Resource, Resources};
pub(crate) use settings::Setting;
use system_v::SystemV;
use terminals::Terminals;
use threads::Thread;
use tree::Tree;
pub(crate) use vdso::Vdso;

/// Everything that is needed to restore a job, except for the contents of its pages.
#[derive(Debug, Serialize, Deserialize)]
pub struct Image {
    tree: Tree,
    /// The running processes. There is at least one.
    processes: Vec<ProcessImage>,
    /// How the first process has ended, if others have outlived it.
    exit: Option<Exit>,
    stop_signals: StopSignals,
    open_files: OpenFiles,
    terminals: Terminals,
    system_v: SystemV,
    listings: Vec<files::SavedListing>,
    /// The most recently assigned process or thread id.
    last_pid: Pid,
    /// The ids in the image are real ones. This converts them to those that the job knows.
    ids: Permutation,
    files: files::Snapshot,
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
    pub(crate) fn clock_shifts(&self) -> [i64; 2] {
        let all = self.processes.iter().map(|it| it.resources.clocks.shifts());
        all.max().unwrap_or_default()
    }

    pub(crate) fn cpu(&self) -> &crate::CpuFeatures {
        let root = self.processes.iter().find(|it| it.pid() == self.tree.root);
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

    /// Iterates over the named files that the job has open or mapped, and its working directories.
    pub(crate) fn open_files(&self) -> impl Iterator<Item = &Location> {
        let mapped = self.mappings().filter_map(Mapping::named_file);
        let processes = self.processes.iter();
        let directory = processes.flat_map(|it| it.resources.working_directory.location());
        let directory = directory.filter(|it| !it.is_root());
        self.open_files.named().chain(mapped).chain(directory)
    }

    /// Iterates over the named files that the process can change through a mapping.
    pub(crate) fn writable_files(&self) -> impl Iterator<Item = &Location> {
        BTreeSet::from_iter(self.mappings().filter_map(Mapping::writable_file)).into_iter()
    }

    /// Checks that this host's CPU can run the process.
    ///
    /// # Errors
    /// [`crate::Error::Incompatible`] if it cannot.
    pub fn check_cpu(&self) -> Result<()> {
        let mut processes = self.processes.iter();
        processes.try_for_each(|it| it.executable.cpu.check_host())
    }

    /// Checks that this host's hard limits permit a restore. Returns a warning for each limit that
    /// will be lower than before.
    ///
    /// # Errors
    /// [`crate::Error::Unsupported`] if the program already uses more than a limit.
    pub fn check_limits(&self) -> Result<Vec<String>> {
        let mut warnings = BTreeSet::new();
        for process in &self.processes {
            warnings.extend(process.check_limits()?);
        }
        Ok(warnings.into_iter().collect())
    }

    /// Starts to track the writes to the current mappings of the [paused](Process::pause) program,
    /// so that pages can be copied before the capture. Pass the tracker of the previous checkpoint.
    pub fn prepare(job: &mut ProcessTree, tracker: &mut Option<Tracker>) -> Result<()> {
        // Do not copy pages again and again for checkpoints that will be refused.
        if job.was_refused {
            Self::examine(job, &mut Collector::default())?;
        }
        let mappings = job.for_each(|process| mappings::capture(process, &[]))?;
        let tracker = tracker.get_or_insert_with(|| Tracker::new(job));
        tracker.update(job, &mappings)?;
        tracker.begin_survey(job, &mappings, false);
        Ok(())
    }

    /// Examines a paused job, and fails if it has state that cannot be restored.
    fn examine(
        job: &mut ProcessTree,
        collector: &mut Collector,
    ) -> Result<(Tree, Vec<ProcessImage>, Terminals, SystemV)> {
        job.was_refused = true;
        let tree = Tree::capture(job)?;
        // A process may map an unnamed file that only another process has open.
        let mut tables = job.for_each(|process| Descriptors::capture(process, collector))?;
        let any = *job.ids().first().ok_or(crate::Error::Gone)?;
        collector.add_sockets(&mut job.target(any))?;
        let processes = job.for_each(|process| {
            let descriptors = tables.remove(&process.pid).ok_or(crate::Error::Gone)?;
            ProcessImage::capture(process, descriptors, &collector.unnamed)
        })?;
        let terminals = Terminals::capture(&collector.files.terminals(), processes.keys())?;
        let system_v = SystemV::capture(processes.values().flat_map(|it| &it.mappings))?;
        job.was_refused = false;
        Ok((tree, processes.into_values().collect(), terminals, system_v))
    }

    /// Captures the [paused](Process::pause) program. `tracker` is updated, or created if it is
    /// `None`, and must then be [scanned](Tracker::scan) before the program resumes. The returned
    /// files must be synced before the checkpoint commits.
    ///
    /// # Errors
    /// [`crate::Error::Unsupported`] if the program holds a resource that cannot be restored.
    pub fn capture(
        job: &mut ProcessTree,
        tracker: &mut Option<Tracker>,
    ) -> Result<(Self, Unsynced)> {
        let mut collector = Collector::default();
        let (tree, processes, terminals, system_v) = Self::examine(job, &mut collector)?;
        let last_pid = std::fs::read_to_string("/proc/sys/kernel/ns_last_pid").unwrap_or_default();
        let mut image = Self {
            tree,
            processes,
            exit: job.exit,
            stop_signals: job.stop_signals.clone(),
            terminals,
            system_v,
            open_files: collector.files,
            listings: job.file_calls.listings.capture(&job.processes.ids())?,
            last_pid: last_pid.trim().parse().unwrap_or(job.id()),
            ids: Permutation::current(),
            files: files::Snapshot::default(),
        };
        files::inspect(&mut job.files, &job.processes.ids())?;
        let processes = image.processes.iter();
        let mappings = Mappings::from_iter(processes.map(|it| (it.pid(), it.mappings.clone())));
        let tracker = tracker.get_or_insert_with(|| Tracker::new(job));
        tracker.update(job, &mappings)?;
        let survey = tracker.end_survey(job, &mappings);
        let is_mapped = |index| image.mappings().any(|it| it.maps_unnamed(index));
        let changed = job.files.take_unnamed(collector.unnamed, is_mapped);
        let action = "inspect an unnamed file";
        tracker.set_files(changed).context(action)?;
        let (files, unsynced) = job.files.checkpoint(image.writable_files(), survey)?;
        image.files = files;
        tracker.begin_survey(job, &mappings, true);
        Ok((image, unsynced))
    }

    /// Restores the process with its stored `pages`. `files` must have been rolled back to this
    /// image. If a loader is returned, the program cannot continue without it.
    ///
    /// # Errors
    /// [`crate::Error::Incompatible`] if this host lacks a file or a feature that the program
    /// needs.
    pub fn restore(
        &self,
        namespaces: Namespaces,
        launch: &Launch,
        files: Files,
        pages: &PageIndex,
        source: &mut dyn PageSource,
    ) -> Result<(ProcessTree, Option<Loader>)> {
        const ACTION: &str = "restore an unnamed file";
        let mut unnamed = Vec::new();
        for (index, it) in self.open_files.unnamed() {
            unnamed.push((index, it.allocate(files.root()).context(ACTION)?));
        }
        let (mut job, socket) = self.spawn(namespaces, launch, files)?;
        self.system_v.restore()?;
        let masters = self.terminals.restore()?;
        let mut memory = Builder::new((self, pages), source, &unnamed, &mut job.target(job.id()))?;
        memory.leave_out(launch.room);
        self.tree.restore(&mut job, &self.terminals, &self.ids)?;
        job.stop_signals = self.stop_signals.restored();
        let (mut channels, mut loader) = (Vec::new(), None);
        for image in &self.processes {
            let process = &mut job.target(restored(image.pid()));
            process.state.observed = image.observed.clone();
            let channel = Channel::new(process, Arc::clone(&socket), image.descriptors.spare())?;
            loader = memory.restore(image, process, &channel)?;
            if image.executable.path != launch.path {
                image.restore_executable(process, &channel)?;
            }
            image.resources.threads.create(process, &self.ids)?;
            channels.push(channel);
        }
        (job.restored, job.unloaded) = memory.finish();
        self.system_v.remove_marked()?;
        let mut opener = Opener::new(&self.open_files, &launch.streams, &unnamed, masters);
        let first = restored(self.processes[0].pid());
        opener.create_sockets(&mut job.target(first))?;
        for (image, channel) in self.processes.iter().zip(channels) {
            let process = &mut job.target(restored(image.pid()));
            image.descriptors.restore(process, channel, &mut opener)?;
        }
        opener.fill_sockets(&mut job.target(first))?;
        for (it, (_, file)) in self.open_files.unnamed().values().zip(&unnamed) {
            it.protect(file).context(ACTION)?;
        }
        job.file_calls.listings.restore(&self.listings)?;
        for image in &self.processes {
            let process = &mut job.target(restored(image.pid()));
            image.resources.restore(process)?;
        }
        let enable_notifications = opener.finish();
        drop(unnamed);
        enable_notifications(&self.open_files, &mut job.target(first))?;
        translation::activate(&self.ids);
        job.confine(launch, true, self.last_pid)?;
        // Locked memory and lower limits could have made the steps above fail.
        for image in &self.processes {
            mapping_attributes::restore_future_locks(&mut job.target(restored(image.pid())))?;
            set_limits(restored(image.pid()), &image.limits)?;
        }
        job.tasks.loading = loader.as_ref().map(|it| Arc::clone(&it.progress));
        if job.unloaded.is_none() {
            job.resume()?;
        }
        Ok((job, loader))
    }

    /// Creates the job's first process. It is stopped, has no memory, and its only descriptor is
    /// the peer of the returned socket.
    fn spawn(
        &self,
        namespaces: Namespaces,
        launch: &Launch,
        files: Files,
    ) -> Result<(ProcessTree, Arc<UnixDatagram>)> {
        let (socket, peer) = UnixDatagram::pair().context("create a socket")?;
        let directory = File::open("/").context("open /")?;
        let (limits, has_fixed_layout) = self.limits_while_restoring(&launch.limits)?;
        let skeleton = Skeleton {
            pid: self.ids.visible(self.tree.root),
            descriptors: vec![(0, peer.as_fd())],
            directory: directory.as_fd(),
            umask: 0,
            limits: &limits,
            has_fixed_layout,
            clock_shifts: Some(self.clock_shifts()),
        };
        let mut job = ProcessTree::spawn(namespaces, launch, files, &skeleton)?;
        job.exit = self.exit;
        let families = self.processes.iter().map(|it| it.executable.family);
        job.processes.last_space += families.max().unwrap_or(0);
        let mut process = job.target(job.id());
        let mut batch = clear_address_space(process.pid, &mut process.state.executable.vdso)?;
        // The programs that the job executes from now on get a randomized layout again.
        batch.try_call(libc::SYS_personality, &[0]);
        process.state.kernel_code = process.state.executable.vdso.range.clone();
        process.run(&mut batch)?;
        Ok((job, socket.into()))
    }
}

/// Fails if a running process has a descriptor that cannot be restored.
pub(crate) fn check_running(process: &Target<'_>) -> Result<()> {
    // Without that call, only a stopped process can pass its descriptors.
    match *crate::tracer::HAS_PIDFD_GETFD {
        true => OpenFiles::check(process),
        false => Ok(()),
    }
}

impl ProcessImage {
    /// Returns the real id at the time of the checkpoint.
    fn pid(&self) -> Pid {
        self.resources.threads.0[0].tid
    }

    /// Examines a paused process. The job has the `unnamed` files open.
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

    /// Lets the process open or execute `/proc/self/exe`, which is that of the job's first process
    /// so far. An empty file stands in if this host lacks the executable.
    fn restore_executable(&self, process: &mut Target<'_>, channel: &Channel) -> Result<()> {
        let empty = || memfd_create("missing", MemfdFlags::CLOEXEC).map(File::from);
        let file = File::open(&self.executable.path).or_else(|_| empty());
        let (file, mut batch) = (file.context("open an executable")?, Batch::default());
        let number = channel.pass(process, &mut batch, file.as_fd())?;
        let call = self.resources.memory_layout.set_executable(&mut batch, number);
        batch.try_call(libc::SYS_close, &[number]);
        process.run(&mut batch)?;
        process.state.executable.has_wrong_link = batch.result(call).is_err();
        Ok(())
    }
}
