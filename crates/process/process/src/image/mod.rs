//! The state of a process apart from the contents of its memory.
//!
//! A restore executes the program again, stops it before its first instruction, and replaces its
//! whole address space. Each submodule captures and restores one kind of state. The kinds are
//! registered in [`resource`] and [`open_files`].

mod async_io;
mod attributes;
mod channel;
mod clocks;
mod context;
mod descriptors;
mod layout;
mod limits;
mod locks;
mod mappings;
mod open_files;
mod resource;
mod settings;
mod signals;
mod threads;
mod timers;
mod tunables;
mod vdso;

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::error::{Context as _, Result, unsupported};
use crate::files::{self, Files, Location, Unsynced};
use crate::memory::{self, Loader, PAGE_BYTES, PageSource, Tracker, file_position, whole_pages};
use crate::sys::namespaces::Namespaces;
use crate::sys::{self, Limit, Pid};
use crate::tracer::{
    Executable, Host, Launch, Observed, Process, Skeleton, Target, Tracee, set_limits,
};
use crate::{RangeSet, procfs};
pub use attributes::MappingFlags;
use channel::Channel;
pub(crate) use clocks::{CpuTime, add_cpu_time, monotonic_clocks};
pub(crate) use context::Context;
use descriptors::Descriptors;
pub(crate) use mappings::{ADDRESS_END, Contents, Mapping, clear_address_space, is_system_file};
use open_files::{Collector, OpenFiles, Opener, is_of_process};
use resource::{Resource, Resources};
pub(crate) use settings::Setting;
use threads::Thread;
pub(crate) use vdso::Vdso;

/// A mapping with at least this many stored bytes is loaded while the program runs.
const LAZY_BYTES_MIN: u64 = 4 << 20;

/// Everything that is needed to restore a process, except for the contents of its pages.
#[derive(Debug, Serialize, Deserialize)]
pub struct Image {
    process: ProcessImage,
    open_files: OpenFiles,
    listings: Vec<files::SavedListing>,
    /// The most recently assigned process or thread id.
    last_pid: Pid,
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
    /// The working directory, unless it has been deleted.
    directory: Option<Location>,
    umask: u32,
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
        self.process.resources.clocks.shifts()
    }

    pub(crate) fn cpu(&self) -> &crate::CpuFeatures {
        &self.process.executable.cpu
    }

    pub(crate) fn has_locks(&self) -> bool {
        self.process.descriptors.has_locks()
    }

    pub(crate) fn files(&self) -> &files::Snapshot {
        &self.files
    }

    /// Iterates over the named files that the process has open or mapped, and its directory.
    pub(crate) fn open_files(&self) -> impl Iterator<Item = &Location> {
        let mapped = self.process.mappings.iter().filter_map(Mapping::named_file);
        let directory = self.process.directory.iter().filter(|it| !it.is_root());
        self.open_files.named().chain(mapped).chain(directory)
    }

    /// Iterates over the named files that the process can change through a mapping.
    pub(crate) fn writable_files(&self) -> impl Iterator<Item = &Location> {
        self.process
            .mappings
            .iter()
            .filter_map(Mapping::writable_file)
    }

    /// Checks that this host's CPU can run the process.
    ///
    /// # Errors
    /// [`crate::Error::Incompatible`] if it cannot.
    pub fn check_cpu(&self) -> Result<()> {
        self.cpu().check_host()
    }

    /// Checks that this host's hard limits permit a restore. Returns a warning for each limit that
    /// will be lower than before.
    ///
    /// # Errors
    /// [`crate::Error::Unsupported`] if the program already uses more than a limit.
    pub fn check_limits(&self) -> Result<Vec<String>> {
        self.process.check_limits()
    }

    /// Starts to track the writes to the current mappings of the [paused](Process::pause) program,
    /// so that pages can be copied before the capture. Pass the tracker of the previous checkpoint.
    pub fn prepare(process: &mut Process, tracker: Option<Tracker>) -> Result<Tracker> {
        let process = &mut process.target();
        // Do not copy pages again and again for checkpoints that will be refused.
        if process.program.was_refused {
            ProcessImage::capture(process, &mut Collector::default())?;
        }
        let mappings = mappings::capture(process, &[])?;
        Tracker::update(tracker, process, &mappings)
    }

    /// Captures the [paused](Process::pause) program. `tracker` is updated, or created if it is
    /// `None`, and must then be [scanned](Tracker::scan) before the program resumes. The returned
    /// files must be synced before the checkpoint commits.
    ///
    /// # Errors
    /// [`crate::Error::Unsupported`] if the program holds a resource that cannot be restored.
    pub fn capture(
        process: &mut Process,
        host: &mut dyn Host,
        tracker: &mut Option<Tracker>,
    ) -> Result<(Self, Unsynced)> {
        let (process, mut collector) = (&mut process.target(), Collector::default());
        let image = ProcessImage::capture(process, &mut collector)?;
        let listings = process.file_calls.listings.capture(process.pid)?;
        let last_pid = std::fs::read_to_string("/proc/sys/kernel/ns_last_pid").unwrap_or_default();

        files::inspect(process.files, process.pid, &collector.unnamed)?;
        let updated = Tracker::update(tracker.take(), process, &image.mappings)?;
        let tracker = tracker.insert(updated);
        let is_mapped = |index| image.mappings.iter().any(|it| it.maps_unnamed(index));
        let changed = process.files.take_unnamed(collector.unnamed, is_mapped);
        tracker
            .set_files(changed)
            .context("inspect an unnamed file")?;
        let writable = image.mappings.iter().filter_map(Mapping::writable_file);
        let (files, unsynced) = process.files.checkpoint(host, writable)?;
        let image = Self {
            process: image,
            open_files: collector.files,
            listings,
            last_pid: last_pid.trim().parse().unwrap_or(process.pid),
            files,
        };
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
        pages: &RangeSet,
        source: &mut dyn PageSource,
    ) -> Result<(Process, Option<Loader>)> {
        const ACTION: &str = "restore an unnamed file";
        let (image, mut unnamed) = (&self.process, Vec::new());
        for (index, it) in self.open_files.unnamed() {
            unnamed.push((index, it.allocate(files.root()).context(ACTION)?));
        }
        let (mut process, channel) = image.spawn(namespaces, launch, files)?;
        let target = &mut process.target();
        let loader = image.restore_memory(target, (&channel, &unnamed), pages, source)?;
        let mut opener = Opener::new(&self.open_files, &launch.streams, &unnamed);
        image.descriptors.restore(target, channel, &mut opener)?;
        for (it, (_, file)) in self.open_files.unnamed().values().zip(&unnamed) {
            it.protect(file).context(ACTION)?;
        }
        target
            .file_calls
            .listings
            .restore(target.pid, &self.listings)?;
        image.resources.threads.create(target)?;
        image.resources.restore(target)?;

        process.confine(launch, true, self.last_pid)?;
        // Locked memory and lower limits could have made the steps above fail.
        attributes::restore_future_locks(&mut process.target())?;
        set_limits(process.id(), &image.limits)?;
        process.tasks.loading = loader.as_ref().map(|it| Arc::clone(&it.progress));
        for tid in process.threads() {
            process.tasks.resume(tid, 0)?;
        }
        Ok((process, loader))
    }
}

/// Fails if a running process has a descriptor or a working directory that cannot be restored.
pub(crate) fn check_running(process: &Target<'_>) -> Result<()> {
    if std::fs::read_link(format!("/proc/{}/cwd", process.pid)).is_ok_and(|it| is_of_process(&it)) {
        return unsupported("has its working directory in /proc");
    }
    OpenFiles::check(process)
}

impl ProcessImage {
    /// Examines a paused process, and fails if it has state that cannot be restored.
    fn capture(process: &mut Target<'_>, collector: &mut Collector) -> Result<Self> {
        process.program.was_refused = true;
        let descriptors = Descriptors::capture(process, collector)?;
        let resources = Resources::capture(process)?;
        let mut mappings = mappings::capture(process, &collector.unnamed)?;
        mappings::check_shared(&mappings)?;
        limits::check(descriptors.required_limit(), mappings.len())?;
        attributes::capture(process, &mut mappings)?;
        process.program.was_refused = false;
        let directory = std::fs::read_link(format!("/proc/{}/cwd", process.pid));
        let directory = directory.context("read the program's working directory")?;
        Ok(Self {
            executable: process.program.executable.clone(),
            observed: process.program.observed.clone(),
            mappings,
            descriptors,
            resources,
            directory: (!files::is_unlinked(&directory))
                .then(|| process.files.root().locate(&directory)),
            umask: procfs::status(process.pid)?.umask.unwrap_or(0o22),
            limits: sys::limits_of(process.pid).context("read the program's resource limits")?,
        })
    }

    /// Creates a stopped process whose only descriptor is the peer of the returned channel.
    fn spawn(
        &self,
        namespaces: Namespaces,
        launch: &Launch,
        files: Files,
    ) -> Result<(Process, Channel)> {
        let (socket, peer) = UnixDatagram::pair().context("create a socket")?;
        let directory = files.root().open_directory(self.directory.as_ref())?;
        let skeleton = Skeleton {
            pid: self.resources.threads.0[0].tid,
            descriptors: vec![(0, peer.as_fd())],
            directory: directory.as_fd(),
            umask: self.umask,
            limits: &self.limits_while_restoring(&launch.limits),
            clock_shifts: Some(self.resources.clocks.shifts()),
        };
        let mut process = Process::spawn(namespaces, launch, files, &skeleton)?;
        let channel = Channel::new(&mut process.target(), socket, self.descriptors.spare())?;
        Ok((process, channel))
    }

    /// Replaces the address space of a new process.
    fn restore_memory(
        &self,
        process: &mut Target<'_>,
        (channel, unnamed): (&Channel, &[(usize, File)]),
        pages: &RangeSet,
        source: &mut dyn PageSource,
    ) -> Result<Option<Loader>> {
        let vdso = std::mem::replace(&mut process.program.executable, self.executable.clone()).vdso;
        process.program.observed = self.observed.clone();
        let vdso = mappings::replace(process, &self.mappings, (channel, unnamed), vdso)?;
        self.resources.threads.0[0].prepare_loading(process)?;
        let loader = self.load_pages(process, pages, unnamed, source)?;
        let main = Tracee::main(process.pid);
        self.executable.vdso.redirect(main, &vdso)?;
        mappings::protect(process, &self.mappings)?;
        Ok(loader)
    }

    /// Returns the mappings whose stored `pages` are loaded while the program runs.
    fn lazy_mappings(&self, pages: &RangeSet) -> Vec<std::ops::Range<u64>> {
        let stored = |it: &Mapping| pages.within(it.range.clone()).collect::<RangeSet>().len();
        let lazy = self
            .mappings
            .iter()
            .filter(|it| it.is_private_memory() && stored(it) >= LAZY_BYTES_MIN);
        lazy.map(|it| it.range.clone()).collect()
    }

    /// Returns the pages that the restore modifies, or that the kernel accesses on its own.
    fn pinned_pages(&self) -> RangeSet {
        let addresses = self
            .resources
            .threads
            .0
            .iter()
            .flat_map(Thread::kernel_addresses);
        let pages = addresses.map(|it| whole_pages(it..it + PAGE_BYTES));
        pages.chain([self.executable.vdso.range.clone()]).collect()
    }

    /// Loads the pages that the program needs first. Returns the loader of the others, which
    /// system calls cannot access yet.
    fn load_pages(
        &self,
        process: &mut Target<'_>,
        pages: &RangeSet,
        unnamed: &[(usize, File)],
        source: &mut dyn PageSource,
    ) -> Result<Option<Loader>> {
        let pages = &pages.within(0..memory::NAMED_FILES).collect();
        let lazy = self.lazy_mappings(pages);
        let userfault = if lazy.is_empty() {
            None
        } else {
            process.events.userfault(process.pid, 0)?
        };
        let mut loader = userfault.and_then(|it| Loader::new(it, lazy.clone(), pages).ok());
        let eager = match &mut loader {
            Some(loader) => {
                loader.preload(source, &self.pinned_pages())?;
                &pages.difference(&lazy.into_iter().collect())
            }
            None => pages,
        };
        let main = Tracee::main(process.pid);
        let of_files = self.mappings.iter().filter(|it| it.is_restored_from_file());
        let of_files: RangeSet = of_files.map(|it| it.range.clone()).collect();
        memory::load(source, eager, |range, bytes| {
            match file_position(range.start) {
                // Other memory is zero already.
                None if bytes.is_empty() => of_files.within(range).try_for_each(|it| {
                    main.write(it.start, &vec![0_u8; (it.end - it.start) as usize][..])
                }),
                None => main.write(range.start, bytes),
                Some((index, offset)) => {
                    let mut files = unnamed.iter().filter(|it| it.0 == index);
                    files.try_for_each(|(_, file)| {
                        let count = file.metadata()?.len().saturating_sub(offset);
                        file.write_all_at(&bytes[..bytes.len().min(count as usize)], offset)
                    })
                }
            }
        })?;
        Ok(loader)
    }
}
