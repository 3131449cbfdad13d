//! The state of a process apart from the contents of its memory.
//!
//! A restore executes the program again, stops it before its first instruction, and replaces its
//! whole address space. Each submodule captures and restores one kind of state.

mod attributes;
mod channel;
mod clocks;
mod context;
mod descriptors;
mod epoll;
mod eventfd;
mod limits;
mod mappings;
mod settings;
mod signals;
mod threads;
mod unnamed;
mod vdso;

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::error::{Context as _, Result};
use crate::files::{self, Files, Location, Unsynced};
use crate::memory::{self, Loader, PAGE_BYTES, PageSource, Tracker, file_position, whole_pages};
use crate::sys::namespaces::Namespaces;
use crate::sys::{self, Limit, Pid};
use crate::tracer::{
    Batch, Executable, Host, Launch, Observed, Process, Skeleton, Tracee, set_limits,
};
use crate::{RangeSet, procfs};
pub use attributes::MappingFlags;
use channel::Channel;
use clocks::Clocks;
pub(crate) use clocks::{CpuTime, monotonic_clocks};
pub(crate) use context::Context;
use descriptors::Descriptors;
use mappings::Layout;
pub(crate) use mappings::{ADDRESS_END, Contents, Mapping, clear_address_space, is_system_file};
pub(crate) use settings::Setting;
use settings::Tunables;
use signals::Signals;
use threads::Thread;
pub(crate) use vdso::Vdso;

/// A mapping with at least this many stored bytes is loaded while the program runs.
const LAZY_BYTES_MIN: u64 = 4 << 20;

/// Everything that is needed to restore a process, except for the contents of its pages.
#[derive(Debug, Serialize, Deserialize)]
pub struct Image {
    executable: Executable,
    /// The main thread is first.
    threads: Vec<Thread>,
    /// The most recently assigned process or thread id.
    last_pid: Pid,
    mappings: Vec<Mapping>,
    layout: Layout,
    signals: Signals,
    clocks: Clocks,
    descriptors: Descriptors,
    listings: Vec<files::SavedListing>,
    /// The working directory, unless it has been deleted.
    directory: Option<Location>,
    umask: u32,
    limits: Vec<Limit>,
    observed: Observed,
    tunables: Tunables,
    files: files::Snapshot,
}

impl Image {
    /// Returns the position of the first undo record that follows this image.
    #[must_use]
    pub fn log_position(&self) -> u64 {
        self.files.log_position
    }

    /// Returns by how much the monotonic clocks of the restored process are ahead of this one's.
    pub(crate) fn clock_shifts(&self) -> [i64; 2] {
        self.clocks.shifts()
    }

    pub(crate) fn cpu(&self) -> &crate::CpuFeatures {
        &self.executable.cpu
    }

    pub(crate) fn has_locks(&self) -> bool {
        self.descriptors.has_locks()
    }

    pub(crate) fn files(&self) -> &files::Snapshot {
        &self.files
    }

    /// Iterates over the named files that the process has open or mapped, and its directory.
    pub(crate) fn open_files(&self) -> impl Iterator<Item = &Location> {
        let mapped = self.mappings.iter().filter_map(Mapping::named_file);
        let directory = self.directory.iter().filter(|it| !it.is_root());
        self.descriptors
            .named_files()
            .chain(mapped)
            .chain(directory)
    }

    /// Iterates over the named files that the process can change through a mapping.
    pub(crate) fn writable_files(&self) -> impl Iterator<Item = &Location> {
        self.mappings.iter().filter_map(Mapping::writable_file)
    }

    /// Checks that this host's CPU can run the process.
    ///
    /// # Errors
    /// [`crate::Error::Incompatible`] if it cannot.
    pub fn check_cpu(&self) -> Result<()> {
        self.cpu().check_host()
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
        let addresses = self.threads.iter().flat_map(Thread::kernel_addresses);
        let pages = addresses.map(|it| whole_pages(it..it + PAGE_BYTES));
        pages.chain([self.executable.vdso.range.clone()]).collect()
    }
}

/// The parts of an [`Image`] that may prevent a checkpoint.
pub(crate) struct Parts {
    descriptors: Descriptors,
    /// The unnamed files, each with its index.
    unnamed: Vec<(usize, File)>,
    mappings: Vec<Mapping>,
    threads: Vec<Thread>,
    signals: Signals,
}

impl Process {
    /// Examines the paused program, and fails if it has state that cannot be restored.
    pub(crate) fn describe(&mut self) -> Result<Parts> {
        self.was_refused = true;
        let (descriptors, unnamed) = Descriptors::capture(self)?;
        let threads = self
            .threads()
            .into_iter()
            .map(|tid| Thread::capture(self, tid));
        let threads = threads.collect::<Result<_>>()?;
        let signals = Signals::capture(self)?;
        let mut mappings = self.mappings(&unnamed)?;
        mappings::check_shared(&mappings)?;
        limits::check(descriptors.required_limit(), mappings.len())?;
        self.capture_attributes(&mut mappings)?;
        self.was_refused = false;
        Ok(Parts {
            descriptors,
            unnamed,
            mappings,
            threads,
            signals,
        })
    }

    /// Captures the [paused](Self::pause) program. `tracker` is updated, or created if it is
    /// `None`, and must then be [scanned](Tracker::scan) before the program resumes. The returned
    /// files must be synced before the checkpoint commits.
    ///
    /// # Errors
    /// [`crate::Error::Unsupported`] if the program holds a resource that cannot be restored.
    pub fn capture(
        &mut self,
        host: &mut dyn Host,
        tracker: &mut Option<Tracker>,
    ) -> Result<(Image, Unsynced)> {
        let Parts {
            descriptors,
            unnamed,
            mappings,
            threads,
            signals,
        } = self.describe()?;
        let layout = Layout::capture(self)?;
        let clocks = Clocks::capture(self)?;
        let listings = self.file_calls.listings.capture(self.pid)?;
        let directory = std::fs::read_link(format!("/proc/{}/cwd", self.pid));
        let directory = directory.context("read the program's working directory")?;
        let status = procfs::read_text(self.pid, "status")?;
        let last_pid = std::fs::read_to_string("/proc/sys/kernel/ns_last_pid").unwrap_or_default();
        let limits = sys::limits_of(self.pid).context("read the program's resource limits")?;

        files::inspect(&mut self.files, self.pid, &unnamed)?;
        let updated = self.track_mappings(tracker.take(), &mappings)?;
        let tracker = tracker.insert(updated);
        let is_mapped = |index| mappings.iter().any(|it| it.maps_unnamed(index));
        let changed = self.files.take_unnamed(unnamed, is_mapped);
        tracker
            .set_files(changed)
            .context("inspect an unnamed file")?;
        let writable = mappings.iter().filter_map(Mapping::writable_file);
        let (files, unsynced) = self.files.checkpoint(host, writable)?;
        let image = Image {
            executable: self.executable.clone(),
            threads,
            last_pid: last_pid.trim().parse().unwrap_or(self.pid),
            mappings,
            layout,
            signals,
            clocks,
            listings,
            descriptors,
            directory: (!files::is_unlinked(&directory))
                .then(|| self.files.root().locate(&directory)),
            umask: procfs::field(&status, "Umask", 8).unwrap_or(0o22) as u32,
            limits,
            observed: self.observed.clone(),
            tunables: Tunables::capture(self.pid),
            files,
        };
        Ok((image, unsynced))
    }

    /// Restores a process from `image` and the stored `pages`. `files` must have been
    /// [rolled back](Files::roll_back) to the image. If a loader is returned, the program cannot
    /// continue without it.
    ///
    /// # Errors
    /// [`crate::Error::Incompatible`] if this host lacks a file or a feature that the program
    /// needs.
    pub fn restore(
        namespaces: Namespaces,
        launch: &Launch,
        files: Files,
        (image, pages): (&Image, &RangeSet),
        source: &mut dyn PageSource,
    ) -> Result<(Self, Option<Loader>)> {
        let pid = image.threads[0].tid;
        let unnamed = image.descriptors.create_unnamed(files.root())?;
        let (socket, peer) = UnixDatagram::pair().context("create a socket")?;
        let directory = files.root().open_directory(image.directory.as_ref())?;
        let skeleton = Skeleton {
            pid,
            descriptors: vec![(0, peer.as_fd())],
            directory: directory.as_fd(),
            umask: image.umask,
            limits: &image.limits_while_restoring(&launch.limits),
            clock_shifts: Some(image.clocks.shifts()),
        };
        let mut process = Self::spawn(namespaces, launch, files, &skeleton)?;
        let vdso = std::mem::replace(&mut process.executable, image.executable.clone()).vdso;
        process.observed = image.observed.clone();
        let channel = Channel::new(&mut process, socket, image.descriptors.spare())?;
        let vdso = mappings::replace(&mut process, &image.mappings, (&channel, &unnamed), vdso)?;
        image.threads[0].prepare_loading(&mut process)?;
        let loader = process.load_pages((image, pages), &unnamed, source)?;
        let main = Tracee::main(pid);
        image.executable.vdso.redirect(main, &vdso)?;
        mappings::protect(&mut process, &image.mappings)?;
        image
            .descriptors
            .restore(&mut process, channel, &launch.streams, &unnamed)?;

        let mut batch = Batch::default();
        image.layout.restore(&mut batch);
        image.threads[1..]
            .iter()
            .for_each(|it| it.create(&mut batch));
        process.events.run(main, &mut batch)?;
        image.descriptors.restore_locks(&mut process)?;
        image.threads[1..]
            .iter()
            .try_for_each(|it| process.events.wait_for(it.tid).map(drop))?;
        image.descriptors.restore_flags(&mut process)?;
        image.tunables.restore(pid);
        process.file_calls.listings.restore(pid, &image.listings)?;
        image.signals.restore(&mut process)?;
        image.clocks.restore(&mut process);
        image
            .threads
            .iter()
            .try_for_each(|it| it.restore(&mut process))?;
        process.confine(launch, true, image.last_pid)?;
        process.restore_future_locks()?;
        set_limits(pid, &image.limits)?;
        process.loading = loader.as_ref().map(|it| Arc::clone(&it.progress));
        image
            .threads
            .iter()
            .try_for_each(|it| process.resume_task(it.tid, 0))?;
        Ok((process, loader))
    }

    /// Loads the pages that the program needs first. Returns the loader of the others, which
    /// system calls cannot access yet.
    fn load_pages(
        &mut self,
        (image, pages): (&Image, &RangeSet),
        unnamed: &[(usize, File)],
        source: &mut dyn PageSource,
    ) -> Result<Option<Loader>> {
        let pages = &pages.within(0..memory::NAMED_FILES).collect();
        let lazy = image.lazy_mappings(pages);
        let userfault = if lazy.is_empty() {
            None
        } else {
            self.events.userfault(self.pid, 0)?
        };
        let mut loader = userfault.and_then(|it| Loader::new(it, lazy.clone(), pages).ok());
        let eager = match &mut loader {
            Some(loader) => {
                loader.preload(source, &image.pinned_pages())?;
                &pages.difference(&lazy.into_iter().collect())
            }
            None => pages,
        };
        let main = Tracee::main(self.pid);
        let of_files = image
            .mappings
            .iter()
            .filter(|it| it.is_restored_from_file());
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
