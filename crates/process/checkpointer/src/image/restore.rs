//! The steps that turn an [`Image`] into running processes.
//!
//! A restore executes the program again, stops it before its first instruction, and empties its
//! address space. That process forks the [others](super::tree). All of them then get their memory
//! and threads, their descriptors, and their remaining [resources](super::resource).
//!
//! The *job* is the tree of processes that is checkpointed. The *companion* is the process that
//! runs this code, and its *tracer* supervises the job with `ptrace`. A `Target` is one stopped
//! process together with the tracer's state, and a `Batch` is a list of system calls that such a
//! process is made to execute. A *channel* is a socket that passes files to a process. An *unnamed*
//! file is a deleted file or a memfd. A *family* is the set of processes forked from one `execve`.

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{MemfdFlags, memfd_create};

use super::address_space::MemoryRestorer;
use super::limits::RestoreLimits;
use super::open_files::Opener;
use super::open_files::unnamed::find_allocated;
use super::{
    Channel, Image, Mapping, ProcessImage, Resource as _, clear_address_space, mapping_attributes,
};
use crate::error::{Context as _, Result};
use crate::files::Files;
use crate::memory::{IdenticalCode, Loader, PageIndex, PageSource};
use crate::sys::namespaces::Namespaces;
use crate::tracer::translation::{self, restored as restored_id};
use crate::tracer::{Batch, Launch, ProcessTree, Skeleton, Start, Target, set_limits};

const RESTORE_UNNAMED: &str = "restore an unnamed file";

impl Image {
    /// Re-creates the job's processes from this image, and resumes them unless they need more
    /// memory than `launch.room`.
    ///
    /// `pages` lists the stored pages, and `source` provides their contents, except for the files
    /// that `find_code` returns. That function is called once the first process exists, so the
    /// search can run meanwhile. `files` must have been rolled back to this image.
    ///
    /// If a loader is returned, some pages are still missing, and the caller must run the loader
    /// for the program to continue.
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
        find_code: impl FnOnce() -> IdenticalCode,
    ) -> Result<(ProcessTree, Option<Loader>)> {
        self.assert_consistent();
        self.assert_covered_by(pages);

        // Create the first process, and the objects that belong to the whole job: deleted files and
        // memfds, System V objects, pseudo-terminals, and the file systems of containers.
        let mut unnamed = self.allocate_unnamed(&files)?;
        let (mut tree, socket) = self.spawn_empty_root(namespaces, launch, files)?;
        let code = find_code();
        let identical_paths = code.paths();
        self.system_v.restore()?;
        let masters = self.terminals.restore()?;
        let unused_ids = self.hierarchy.unused_ids();
        let mut containers = self
            .containers
            .prepare(&mut tree, unused_ids, &mut unnamed)?;
        unnamed.sort_by_key(|(index, _)| *index);

        // `MemoryRestorer::new` loads the pages that several processes share, so that the forks of
        // the first process inherit them. Pages beyond `launch.room` are left to other hosts.
        let first = &mut tree.target(tree.id());
        let mut memory = MemoryRestorer::new(self, pages, source, &unnamed, code, first)?;
        memory.choose_unloaded_pages(launch.room);

        // Fork the other processes, and give each its own memory and threads.
        self.hierarchy
            .restore(&mut tree, &self.terminals, &containers, &self.ids)?;
        containers.enter(&mut tree)?;
        // This is the tracer's record of the signals that can end the job, with the new ids.
        tree.stop_signals = self.stop_signals.restored();
        let (channels, loader) =
            self.restore_memory_and_threads(&mut tree, launch, memory, &socket)?;
        for image in &self.processes {
            let executable = &mut image.target(&mut tree).state.executable;
            // The job has its own copy of its first program.
            executable.has_unverified_link =
                executable.path != launch.path && !identical_paths.contains(&executable.path);
        }
        // Repeat `IPC_RMID` only now, because it would destroy a segment that is not yet attached.
        self.system_v.remove_marked()?;

        let mut opener = Opener::new(&self.open_files, &launch.streams, &unnamed, masters);
        self.restore_descriptors(&mut tree, channels, &mut opener)?;
        // Only now, because the modes and seals of unnamed files could have forbidden opening them.
        self.restore_unnamed_metadata(&unnamed)?;
        containers.finish()?;
        // These are the program's unfinished `readdir` listings.
        tree.file_calls.listings.restore(&self.listings)?;
        for image in &self.processes {
            image.resources.restore(&mut image.target(&mut tree))?;
        }

        // Close the companion's own descriptors before inotify watches and signal-driven I/O are
        // enabled, so that the program gets no events for that. `finish` closes those of `opener`.
        let notifications = opener.finish();
        drop(unnamed);
        notifications.enable(&self.open_files, &mut self.processes[0].target(&mut tree))?;

        self.restrict_and_resume(&mut tree, launch, loader.as_ref())?;
        Ok((tree, loader))
    }

    /// Asserts that the index `pages` is consistent, and assigns a place in the checkpoint to all
    /// memory of this image: to each process, to the pages that it shares with its family, and to
    /// each mapped object (code or shared memory). This is invariant 7 of the [image](super).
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

    /// Gives the files from [`Self::allocate_unnamed`] their saved metadata.
    fn restore_unnamed_metadata(&self, unnamed: &[(usize, File)]) -> Result<()> {
        for (index, saved) in self.open_files.unnamed() {
            let file = find_allocated(unnamed, index);
            saved.restore_metadata(file).context(RESTORE_UNNAMED)?;
        }
        Ok(())
    }

    /// Creates the job's first process as an empty shell, from which the others are forked. It is
    /// stopped and has none of the program's memory. Its only descriptor, number 0, is the peer of
    /// the returned socket, through which it later receives its files.
    fn spawn_empty_root(
        &self,
        namespaces: Namespaces,
        launch: &Launch,
        files: Files,
    ) -> Result<(ProcessTree, Arc<UnixDatagram>)> {
        let (socket, peer) = UnixDatagram::pair().context("create a socket")?;
        let directory = File::open("/").context("open /")?;
        // `has_fixed_layout` starts the process without address space randomization.
        let RestoreLimits {
            limits,
            has_fixed_layout,
        } = self.limits_while_restoring(&launch.limits)?;
        // The working directory, the umask and the limits are placeholders until later steps.
        // The process should get the id by which the program knew it, which `visible` returns.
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
        self.restore_tracer_records(&mut tree);
        unmap_program(&mut tree.target(tree.id()))?;
        Ok((tree, socket.into()))
    }

    /// Gives the new `tree` what the tracer knew about the job as a whole at the checkpoint.
    fn restore_tracer_records(&self, tree: &mut ProcessTree) {
        // If the first process had exited before the checkpoint, this is how it ended.
        if let Some(exit) = self.exit {
            tree.ending.on_exit(exit);
        }
        tree.identity = self.identity.clone();

        // The tracer numbers address spaces with the counter `last_space`. A saved `family` is such
        // a number, so advance the counter, or a later `execve` could get the same one.
        let families = self.processes.iter().map(|it| it.executable.family);
        tree.processes.last_space += families.max().unwrap_or(0);
    }

    /// Gives each new, empty process its mappings, pages and threads.
    ///
    /// Every process has inherited the peer of `socket`, through which it receives files. Returns
    /// that channel for each process, in the order of `self.processes`. Also returns the loader of
    /// the pages that are loaded while the program runs, if there are any.
    fn restore_memory_and_threads<'a>(
        &'a self,
        tree: &mut ProcessTree,
        launch: &Launch,
        mut memory: MemoryRestorer<'a>,
        socket: &Arc<UnixDatagram>,
    ) -> Result<(Vec<Channel>, Option<Loader>)> {
        let mut channels = Vec::new();
        for image in &self.processes {
            let process = &mut image.target(tree);
            // This is what the tracer had learned from the program's system calls.
            process.state.observed = image.observed.clone();
            // The channel moves to a descriptor number that the program does not use.
            let channel = Channel::new(process, Arc::clone(socket), image.descriptors.spare())?;
            memory.restore(image, process, &channel)?;
            // Every process has inherited `/proc/self/exe` from the job's first program.
            if image.executable.path != launch.path {
                image.restore_executable(process, &channel)?;
            }
            image.resources.threads.create(process, &self.ids)?;
            channels.push(channel);
        }

        let loader = memory.take_loader()?;
        // The next checkpoint needs to know where the pages are stored. The `unloaded` pages did
        // not fit on this host, and the caller loads them onto other hosts.
        let (page_index, unloaded) = memory.finish();
        tree.restored = page_index;
        tree.unloaded = unloaded;
        Ok((channels, loader))
    }

    /// Restores the descriptors of all processes. `channels` has the socket that passes files to
    /// each, in the order of `self.processes`. The job's sockets are created first, because
    /// descriptors refer to them, and filled last, because queued messages may carry open files.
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

    /// Finishes a restore. Applies the restrictions that could have made the earlier steps fail:
    /// the seccomp filter, locked memory and resource limits. Then resumes the job.
    ///
    /// If pages were left out because this host lacks the room, the job stays paused, so that the
    /// caller can first load them onto other hosts.
    fn restrict_and_resume(
        &self,
        tree: &mut ProcessTree,
        launch: &Launch,
        loader: Option<&Loader>,
    ) -> Result<()> {
        // From now on, the program sees its former process ids, even if the real ones differ.
        translation::activate(&self.ids);
        // This installs the seccomp filter.
        tree.finish_setup(launch, Start::Restored)?;
        for image in &self.processes {
            // This repeats the program's `mlockall(MCL_FUTURE)`, if any.
            mapping_attributes::restore_future_locks(&mut image.target(tree))?;
            set_limits(restored_id(image.pid()), &image.limits)?;
        }

        // The tracer must know whether pages are still being loaded in the background.
        tree.tasks.loading = loader.map(|it| Arc::clone(&it.memory));
        if tree.unloaded.is_none() {
            tree.resume()?;
        }
        Ok(())
    }
}

/// Makes the job's new first `process` unmap the program that it has executed, which leaves room
/// for the saved mappings. Also resets its personality.
fn unmap_program(process: &mut Target<'_>) -> Result<()> {
    // These calls also move the vDSO out of the way, and `vdso.range` is set to its new place.
    let mut batch = clear_address_space(process.pid, &mut process.state.executable.vdso)?;
    // The tracer must not pause a thread in the vDSO, so it needs the new range too.
    process.state.vdso_code = process.state.executable.vdso.range.clone();
    // The process may have been started with `ADDR_NO_RANDOMIZE`. Clear that, so that programs
    // executed later get a randomized layout again.
    batch.try_call(libc::SYS_personality, &[0]);
    process.run(&mut batch)
}

impl ProcessImage {
    /// Returns the process in `tree` that has been created for this image.
    fn target<'a>(&self, tree: &'a mut ProcessTree) -> Target<'a> {
        tree.target(restored_id(self.pid()))
    }

    /// Points `/proc/self/exe` of `process` to the executable that it was running. So far, the link
    /// is that of the job's first process, from which `process` was forked. An empty file stands in
    /// if this host lacks the executable.
    fn restore_executable(&self, process: &mut Target<'_>, channel: &Channel) -> Result<()> {
        // A process in a container usually runs a file from there, but may have inherited its code.
        let path = Path::new(&self.executable.path);
        let own_root = PathBuf::from(format!("/proc/{}/root", process.pid));
        let file = File::open(own_root.join(path.strip_prefix("/").unwrap_or(path)))
            .or_else(|_| File::open(path))
            .or_else(|_| memfd_create("missing", MemfdFlags::CLOEXEC).map(File::from))
            .context("open an executable")?;

        // Pass the file to the process, which sets it with `prctl(PR_SET_MM)` and then closes it.
        let mut batch = Batch::default();
        let passed_fd = channel.pass(process, &mut batch, file.as_fd())?;
        let call = self
            .resources
            .memory_layout
            .set_executable(&mut batch, passed_fd);
        batch.try_call(libc::SYS_close, &[passed_fd]);
        process.run(&mut batch)?;
        // The call fails without namespaces, for example. The tracer then corrects the program's
        // accesses to the link instead.
        process.state.executable.has_wrong_link = batch.result(call).is_err();
        Ok(())
    }
}
