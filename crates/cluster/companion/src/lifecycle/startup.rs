//! The stages from a job in the heap to a running program.
//!
//! The *bundle* has the job's executable, its libraries and its settings. The *root* is the job's
//! working directory, from which the undo log finds the program's files. A `Launch` collects what
//! the program's first process starts with.
//!
//! The *heap* is the cluster's shared storage, a *station* is a compute node, and the *companion*
//! is this process. Output is *published* once it is in the heap. A checkpoint has an *image* (the
//! processes' state without their pages), an *index* of the saved pages, and a *map* that locates
//! them in the checkpoint *store*. A `Source` reads the pages through that map.

use std::ffi::OsString;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::panic::resume_unwind;
use std::sync::{Arc, Mutex};
use std::thread::{self, Scope, ScopedJoinHandle};

use plurix::checkpoint::CheckpointStore;
use plurix::{Station, Transfer};
use plurix_checkpointer::distributed::{Home, HomeOptions};
use plurix_checkpointer::{
    Digests, Error, Files, History, Host as _, Launch, Loader, Namespaces, PageSource, ProcessTree,
    ReadAhead, Result, Root, roll_back_files,
};
use plurix_jobs::Job;
use plurix_jobs::unmodified::{Program, UnmodifiedState, tag};

use super::launch;
use crate::bundle::Bundle;
use crate::checkpoint::{Checkpoint, CheckpointThread, Checkpointer, Source, State};
use crate::failure::{Stage, fail, spawn};
use crate::file_settings::FileSettings;
use crate::job_heap::JobHeap;
use crate::shared_state::Shared;
use crate::streams::output_queue::Output;
use crate::tracer_host::JobHost;
use crate::tracer_thread::TracerThread;
use crate::{blocked_signals, client, host_error, lock, node_connections, streams};

/// A job as a new companion has found it.
pub(super) struct Startup {
    pub(super) job: Job,
    state: UnmodifiedState,
    pub(super) host: JobHost,
    store: CheckpointStore,
    /// The checkpoint to restore, or `None` if the program starts from its beginning.
    pub(super) latest: Option<Checkpoint>,
}

impl Startup {
    /// Loads what is needed to start or restore job `job_number`: its record, the manifest of its
    /// executable and libraries, its latest checkpoint without the pages, and its unpublished
    /// output. Also announces a coming restore in the cluster's status.
    pub(super) fn load(
        mut station: Station,
        job_number: u64,
        state: UnmodifiedState,
        program: &Program,
    ) -> Result<Self> {
        let job = plurix_jobs::poll(&mut station, job_number).map_err(host_error)?;
        // `team` is the id under which the job's checkpoints are stored.
        let mut store = CheckpointStore::open(&mut station, state.team, job.checkpoint_policy)
            .map_err(host_error)?;
        let bundle = Bundle::open(&mut station, program.bundle)?;
        let heap = JobHeap::new(station, job_number, store.failure_timeout());

        let latest = Checkpoint::load_latest(&mut store, &state)?;
        announce_restore(&mut store, latest.as_ref());

        // Continue the checkpoint's output, without repeating what was published after it.
        let options = bundle.manifest.options;
        let saved_output = match &latest {
            Some(checkpoint) => checkpoint.state.output.clone(),
            None => Output::default(),
        };
        let mut output = saved_output.skip_published(&heap)?;
        if options.holds_output && job.checkpoint_policy.is_some() {
            // `--hold-output`: publish output only once a checkpoint contains it.
            output.hold();
        }
        let shared = Arc::new(Shared::new(heap, output, options)?);
        Ok(Self {
            job,
            state,
            host: JobHost { shared, bundle },
            store,
            latest,
        })
    }

    /// Creates the *home*, the state with which this station runs the program's threads on the
    /// job's other stations. Returns `None` if the job has only one station, or, after a warning,
    /// if this host cannot distribute threads.
    pub(super) fn create_home(&mut self, program: &Program) -> Result<Option<Home>> {
        if self.job.workers == 1 {
            return Ok(None);
        }
        let job_options = self.host.bundle.manifest.options;
        let options = HomeOptions {
            // The home is the worker in slot 0.
            name: node_connections::slot_name(0),
            team_size: program.environment.iter().find_map(openmp_team_size),
            modified_pages: Arc::clone(&self.host.shared.modified_pages),
            is_profiling: job_options.is_profiling,
            always_distributes: job_options.always_distributes,
            invalidation: job_options.invalidation,
        };
        let image = self.latest.as_ref().map(|latest| &latest.state.image);
        match Home::new(options, image) {
            Ok(home) => Ok(Some(home)),
            Err(Error::Incompatible(reason)) => {
                let warning = format!("the program runs on one station: {reason}");
                self.host.warn(warning);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Creates the program's standard streams, and the file for its executable. Also returns the
    /// companion's ends of the output streams, which must stay open.
    pub(super) fn prepare_launch(
        &mut self,
        program: Program,
        home: Option<&Home>,
    ) -> Result<(Launch, [OwnedFd; 2])> {
        let saved = self.latest.as_ref().map(|latest| &latest.state);
        launch::prepare(
            &self.host.shared,
            &mut self.host.bundle,
            program,
            saved,
            home,
        )
    }

    /// Fetches the program's executable, and rolls its files back. Then restores the program from
    /// the latest checkpoint, or starts it if there is none. A restored program may run before all
    /// its pages have arrived; the returned loader then fetches the rest.
    pub(super) fn start_program(
        &mut self,
        namespaces: Namespaces,
        launch: &mut Launch,
    ) -> Result<(ProcessTree, Option<Loader>)> {
        self.check_resource_limits()?;

        // The following steps can block on files, in which case the watchdog warns the user.
        let shared = Arc::clone(&self.host.shared);
        spawn("plurix-watchdog", move || shared.watchdog.run(&shared.heap))?;
        self.host.shared.watchdog.start_wait();

        // With the job's id and the end of its undo log, the rollback can detect a heap that is
        // older than the files, and so lacks undo records.
        let history = client::history(&self.job, &self.state);
        let (tree, loader) = if let Some(Checkpoint { map, state }) = &mut self.latest {
            let State { image, index, .. } = &*state;
            let mut code_digests = Digests::from(map.digests.hasher());
            let store = &mut self.store;
            let source = Mutex::new(ReadAhead::new(Source { store, map }));
            let restored = thread::scope(|scope| {
                let read = || lock(&source).fill(&image.pages_loaded_first(index));
                let reading = spawn_scoped(scope, "plurix-read", read)?;
                let checkpoint = Some((&*state, &source as _));
                let files = prepare_files(&mut self.host, launch, history, checkpoint)?;
                let compare = || index.find_identical_code(&mut code_digests);
                let comparing = spawn_scoped(scope, "plurix-compare", compare)?;
                // Reading starts threads, which could take the ids of the restored processes.
                join(reading);

                // Re-create the processes from the image, with the saved pages from the store.
                let (pages, code) = (&mut *lock(&source), || join(comparing));
                image.restore(namespaces, launch, files, index, pages, code)
            })?;
            drop(source);
            map.digests.merge(code_digests);
            restored
        } else {
            let files = prepare_files(&mut self.host, launch, history, None)?;
            (self.start_from_beginning(namespaces, launch, files)?, None)
        };
        for warning in tree.warnings() {
            self.host.warn(warning);
        }
        self.host.shared.watchdog.end_wait();
        Ok((tree, loader))
    }

    /// Before a restore, warns about saved resource limits that this host does not allow.
    fn check_resource_limits(&mut self) -> Result<()> {
        if let Some(checkpoint) = &self.latest {
            for warning in checkpoint.state.image.check_limits()? {
                self.host.warn(warning);
            }
        }
        Ok(())
    }

    /// Opens the files that a new program inherits, and starts its first process.
    fn start_from_beginning(
        &mut self,
        namespaces: Namespaces,
        launch: &mut Launch,
        files: Files,
    ) -> Result<ProcessTree> {
        self.open_input(launch, files.root())?;
        let inherited = &self.host.bundle.manifest.descriptors;
        launch.descriptors = inherited.open(&launch.streams)?;
        let tree = ProcessTree::start(namespaces, launch, files)?;
        // Close this process's copies, so that the program's locks on these files end when it
        // closes them.
        launch.descriptors.clear();
        Ok(tree)
    }

    /// If a program that starts from its beginning has a named file as standard input, opens it in
    /// the working directory `root`, and adds it to `launch`. Warns if a stored copy replaces it.
    fn open_input(&mut self, launch: &mut Launch, root: &Root) -> Result<()> {
        let input = &self.host.bundle.manifest.input;
        let execution = match self.state.starts {
            0 => launch::Execution::First,
            _ => launch::Execution::Restart,
        };
        if let Some(warning) = launch::open_input(launch, input, root, execution)? {
            self.host.warn(warning);
        }
        Ok(())
    }

    /// Completes the restore of a program that is larger than this host. Otherwise does nothing.
    pub(super) fn load_excess_pages_on_nodes(&mut self, tree: &mut ProcessTree) -> Result<()> {
        let Some(Checkpoint { map, .. }) = &mut self.latest else {
            return Ok(());
        };
        let store = &mut self.store;
        tree.load_on_nodes(&mut self.host, &mut Source { store, map })
    }

    /// Counts this start of the program in the heap. Unless it is the first, also brings the next
    /// checkpoint forward, and reports the recovery in the job's output.
    pub(super) fn record_start(&mut self) -> Result<()> {
        let heap = &self.host.shared.heap;
        heap.update(|_, job| {
            job.starts += 1;
            Ok(())
        })?;
        // `self.state` was read before the increment.
        let is_first_start = self.state.starts == 0;
        if is_first_start {
            return Ok(());
        }

        // The program has been interrupted before, so schedule the next checkpoint early.
        self.store.on_restart();
        // The text must suit a deliberate stop as well as a failure.
        let text = match &self.latest {
            Some(Checkpoint { state, .. }) => {
                format!("restored the program from checkpoint {}", state.number)
            }
            None => "restarted the program, which had no checkpoint yet".to_owned(),
        };
        heap.notify(tag::RECOVERY, &text)
    }

    /// Starts the threads that take the running program's checkpoints, move its input and output,
    /// and watch its signals. The checkpoint thread first runs `loader`, which fetches the pages
    /// that a restored program still lacks. Returns the state that the calling thread needs for
    /// tracing.
    ///
    /// `recorder` writes the undo log of the program's files, and takes part in each checkpoint.
    pub(super) fn spawn_threads(
        self,
        tracer: &TracerThread,
        recorder: Arc<plurix_undo::Recorder>,
        loader: Option<Loader>,
    ) -> Result<JobHost> {
        let options = self.host.bundle.manifest.options;
        let checkpointer = Checkpointer::new(
            Arc::clone(&self.host.shared),
            tracer.clone(),
            recorder,
            self.store,
            &self.job,
            self.latest,
        );
        let mut thread = CheckpointThread::new(checkpointer, &self.job, options);
        spawn("plurix-checkpoint", move || {
            if let Some(loader) = loader {
                load_pages_or_exit(&mut thread, loader);
            }
            thread.run()
        })?;

        let shared = Arc::clone(&self.host.shared);
        let stream_tracer = tracer.clone();
        spawn("plurix-streams", move || {
            streams::run(&shared, &stream_tracer, options)
        })?;
        blocked_signals::watch(tracer.clone())?;
        Ok(self.host)
    }
}

/// Undoes the program's changes to files since `checkpoint`, or since the start of the job if that
/// is `None`. Completes `launch` with the executable, and with the files on standard output and
/// standard error. Returns the state with which further changes are recorded.
fn prepare_files(
    host: &mut JobHost,
    launch: &mut Launch,
    history: History,
    checkpoint: Option<(&State, &Mutex<dyn PageSource + '_>)>,
) -> Result<Files> {
    let heap = &host.shared.heap;
    (host.bundle).fetch_executable(&mut heap.station(), &launch.executable)?;
    let (settings, outputs) = open_outputs(heap)?;
    let root = open_root(host)?
        .with_outputs(outputs)?
        .with_history(history);

    let undo_log = Arc::clone(&host.shared);
    let image = checkpoint.map(|(state, pages)| (&state.image, pages));
    let files = roll_back_files(root, undo_log, &settings.policy, image, &launch.environment)?;

    let saved = checkpoint.map(|(state, _)| state);
    launch::pass_outputs(launch, &settings, files.root(), saved).map_err(host_error)?;
    Ok(files)
}

/// Runs `work` on a new thread with this `name`.
fn spawn_scoped<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    name: &str,
    work: impl FnOnce() -> T + Send + 'scope,
) -> Result<ScopedJoinHandle<'scope, T>> {
    let builder = thread::Builder::new().name(name.to_owned());
    builder.spawn_scoped(scope, work).map_err(host_error)
}

/// Waits for the result of `thread`.
fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

/// Shows in the cluster's status that `checkpoint` is about to be restored, or, with `None`, that
/// no transfer is in progress.
fn announce_restore(store: &mut CheckpointStore, checkpoint: Option<&Checkpoint>) {
    let transfer = checkpoint.map(|checkpoint| Transfer {
        is_restore: true,
        bytes: 0,
        expected_bytes: checkpoint.state.index.pages.len(),
    });
    store.report(|status| status.transfer = transfer);
}

/// Fetches the pages that a restored program still lacks. A failure exits this process, because
/// returning an error would drop `loader`, and the missing pages would then read as zeros.
fn load_pages_or_exit(thread: &mut CheckpointThread, mut loader: Loader) {
    match thread.load_pages(&mut loader) {
        // `Gone` means that the program has exited, which the tracer thread handles.
        Ok(()) | Err(Error::Gone) => {}
        Err(error) => fail(&error, Stage::Running),
    }
}

/// If `variable` is `OMP_NUM_THREADS=…`, returns the size that it gives to the outermost team.
fn openmp_team_size<T: std::str::FromStr>(variable: &OsString) -> Option<T> {
    let sizes = variable.to_str()?.strip_prefix("OMP_NUM_THREADS=")?;
    sizes.split(',').next()?.trim().parse().ok()
}

/// Opens the files to which the job's standard output and standard error are redirected, and
/// returns them with the job's file settings. If this host cannot open one, the stored settings are
/// changed so that the stream passes through the heap from now on.
fn open_outputs(heap: &JobHeap) -> Result<(FileSettings, [Option<File>; 2])> {
    let mut settings = heap.transaction(|tx, state| FileSettings::load(tx, state))?;
    let files = settings
        .outputs
        .each_ref()
        .map(|output| output.as_ref()?.open());
    for (index, file) in files.iter().enumerate() {
        let is_redirected = settings.outputs[index].is_some();
        if is_redirected && file.is_none() {
            settings.abandon_output(index);
            heap.update(|tx, state| settings.store(tx, state))?;
        }
    }
    Ok((settings, files))
}

/// Opens the job's working directory. If that fails, warns and substitutes a deleted directory, so
/// that a program that uses no relative paths can still run on this host.
fn open_root(host: &mut JobHost) -> Result<Root> {
    let heap = &host.shared.heap;
    let (path, inode_at_resume) =
        heap.transaction(|tx, state| Ok((state.directory(tx)?, state.directory_inode)))?;
    let inode_at_submission = host.bundle.manifest.directory_inode;
    // The inodes show whether `path` is the original directory, a copy in which the user has
    // resumed the job, or an unrelated directory.
    Root::open(&path, [inode_at_submission, inode_at_resume]).or_else(|error| {
        host.warn(format!(
            "cannot open the working directory {} on this host, so relative paths will fail: \
             {error}",
            path.display()
        ));
        Ok(Root::deleted()?)
    })
}
