//! The steps that turn an [`Image`] into running processes.
//!
//! A restore executes the program again, stops it before its first instruction, and empties its
//! address space. That process forks the [others](super::tree). All of them then get their memory
//! and threads, their descriptors, and their remaining [resources](super::resource).

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;

use rustix::fs::{MemfdFlags, memfd_create};

use super::address_space::Builder;
use super::limits::RestoreLimits;
use super::open_files::Opener;
use super::{
    Channel, Image, Mapping, ProcessImage, Resource as _, clear_address_space, mapping_attributes,
};
use crate::error::{Context as _, Result};
use crate::files::Files;
use crate::memory::{Loader, PageIndex, PageSource};
use crate::sys::namespaces::Namespaces;
use crate::tracer::translation::{self, restored};
use crate::tracer::{Batch, Launch, ProcessTree, Skeleton, Start, Target, set_limits};

const RESTORE_UNNAMED: &str = "restore an unnamed file";

impl Image {
    /// Restores the job with its stored `pages`. `files` must have been rolled back to this image.
    /// If a loader is returned, the program cannot continue without it.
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
        self.assert_consistent();
        self.assert_covered_by(pages);

        // Create the first process, and the objects that belong to the whole job.
        let unnamed = self.allocate_unnamed(&files)?;
        let (mut tree, socket) = self.spawn(namespaces, launch, files)?;
        self.system_v.restore()?;
        let masters = self.terminals.restore()?;

        // The first process loads the pages that several processes share, and then forks.
        let mut memory = Builder::new(self, pages, source, &unnamed, &mut tree.target(tree.id()))?;
        memory.leave_out(launch.room);
        self.hierarchy
            .restore(&mut tree, &self.terminals, &self.ids)?;
        tree.stop_signals = self.stop_signals.restored();
        let (channels, loader) =
            self.restore_memory_and_threads(&mut tree, launch, memory, &socket)?;
        self.system_v.remove_marked()?;

        let mut opener = Opener::new(&self.open_files, &launch.streams, &unnamed, masters);
        self.restore_descriptors(&mut tree, channels, &mut opener)?;
        for (saved, (_, file)) in self.open_files.unnamed().values().zip(&unnamed) {
            saved.protect(file).context(RESTORE_UNNAMED)?;
        }
        tree.file_calls.listings.restore(&self.listings)?;
        for image in &self.processes {
            image.resources.restore(&mut image.target(&mut tree))?;
        }

        // Closing the companion's descriptors must not cause inotify events for the program.
        let notifications = opener.finish();
        drop(unnamed);
        notifications.enable(&self.open_files, &mut self.processes[0].target(&mut tree))?;

        self.start(&mut tree, launch, loader.as_ref())?;
        Ok((tree, loader))
    }

    /// Asserts invariant 7 of the [image](super), and the invariants of the index itself.
    fn assert_covered_by(&self, pages: &PageIndex) {
        pages.assert_consistent();
        for process in &self.processes {
            pages.assert_covers(process.pid(), process.executable.family);
        }
        for object in self.mappings().filter_map(Mapping::object) {
            assert!(
                pages.objects.contains_key(object),
                "image invariant 7: {object:?} has no addresses"
            );
        }
    }

    /// Creates the unnamed files without their contents, in ascending order of their indexes.
    fn allocate_unnamed(&self, files: &Files) -> Result<Vec<(usize, File)>> {
        let mut unnamed = Vec::new();
        for (index, saved) in self.open_files.unnamed() {
            let file = saved.allocate(files.root()).context(RESTORE_UNNAMED)?;
            unnamed.push((index, file));
        }
        Ok(unnamed)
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
        let RestoreLimits {
            limits,
            has_fixed_layout,
        } = self.limits_while_restoring(&launch.limits)?;
        let skeleton = Skeleton {
            pid: self.ids.visible(self.hierarchy.root),
            descriptors: vec![(0, peer.as_fd())],
            directory: directory.as_fd(),
            umask: 0,
            limits: &limits,
            has_fixed_layout,
            clock_shifts: Some(self.clock_shifts()),
        };
        let mut tree = ProcessTree::spawn(namespaces, launch, files, &skeleton)?;
        tree.exit = self.exit;
        // New address spaces must not reuse the number of a saved family.
        let families = self.processes.iter().map(|it| it.executable.family);
        tree.processes.last_space += families.max().unwrap_or(0);

        let mut process = tree.target(tree.id());
        let mut batch = clear_address_space(process.pid, &mut process.state.executable.vdso)?;
        // The programs that the job executes from now on get a randomized layout again.
        batch.try_call(libc::SYS_personality, &[0]);
        process.state.kernel_code = process.state.executable.vdso.range.clone();
        process.run(&mut batch)?;
        Ok((tree, socket.into()))
    }

    /// Gives each empty process its mappings, pages and threads. Each has inherited the peer of
    /// `socket`. Returns the channel for passing files to each, and the loader of the missing
    /// pages, which only a job with a single process can have.
    fn restore_memory_and_threads<'a>(
        &'a self,
        tree: &mut ProcessTree,
        launch: &Launch,
        mut memory: Builder<'a>,
        socket: &Arc<UnixDatagram>,
    ) -> Result<(Vec<Channel>, Option<Loader>)> {
        let mut channels = Vec::new();
        let mut loader = None;
        for image in &self.processes {
            let process = &mut image.target(tree);
            process.state.observed = image.observed.clone();
            let channel = Channel::new(process, Arc::clone(socket), image.descriptors.spare())?;
            loader = memory.restore(image, process, &channel)?;
            if image.executable.path != launch.path {
                image.restore_executable(process, &channel)?;
            }
            image.resources.threads.create(process, &self.ids)?;
            channels.push(channel);
        }
        let (addresses, unloaded) = memory.finish();
        tree.restored = addresses;
        tree.unloaded = unloaded;
        Ok((channels, loader))
    }

    /// Opens the job's files, and passes them to each process through its entry in `channels`.
    fn restore_descriptors(
        &self,
        tree: &mut ProcessTree,
        channels: Vec<Channel>,
        opener: &mut Opener<'_>,
    ) -> Result<()> {
        // Sockets belong to the whole job, so any process will do for them.
        let first = &self.processes[0];
        opener.create_sockets(&mut first.target(tree))?;
        for (image, channel) in self.processes.iter().zip(channels) {
            image
                .descriptors
                .restore(&mut image.target(tree), channel, opener)?;
        }
        opener.fill_sockets(&mut first.target(tree))
    }

    /// Applies the restrictions that could have made the earlier steps fail: the seccomp filter,
    /// locked memory and resource limits. Then resumes the job, unless pages were left out.
    fn start(
        &self,
        tree: &mut ProcessTree,
        launch: &Launch,
        loader: Option<&Loader>,
    ) -> Result<()> {
        translation::activate(&self.ids);
        tree.confine(launch, Start::Restored, self.last_pid)?;
        for image in &self.processes {
            mapping_attributes::restore_future_locks(&mut image.target(tree))?;
            set_limits(restored(image.pid()), &image.limits)?;
        }
        tree.tasks.loading = loader.map(|it| Arc::clone(&it.progress));
        if tree.unloaded.is_none() {
            tree.resume()?;
        }
        Ok(())
    }
}

impl ProcessImage {
    /// Returns the process in `tree` that has been created for this image.
    fn target<'a>(&self, tree: &'a mut ProcessTree) -> Target<'a> {
        tree.target(restored(self.pid()))
    }

    /// Lets the process open or execute `/proc/self/exe`, which is that of the job's first process
    /// so far. An empty file stands in if this host lacks the executable.
    fn restore_executable(&self, process: &mut Target<'_>, channel: &Channel) -> Result<()> {
        let file = File::open(&self.executable.path)
            .or_else(|_| memfd_create("missing", MemfdFlags::CLOEXEC).map(File::from))
            .context("open an executable")?;
        let mut batch = Batch::default();
        let number = channel.pass(process, &mut batch, file.as_fd())?;
        let call = self
            .resources
            .memory_layout
            .set_executable(&mut batch, number);
        batch.try_call(libc::SYS_close, &[number]);
        process.run(&mut batch)?;
        process.state.executable.has_wrong_link = batch.result(call).is_err();
        Ok(())
    }
}
