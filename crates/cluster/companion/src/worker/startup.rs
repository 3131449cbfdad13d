//! The stages from a job in the heap to a running program.

use std::fs::File;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use plurix::checkpoint::CheckpointStore;
use plurix::{Station, Transfer};
use plurix_checkpointer::distributed::{Home, HomeOptions};
use plurix_checkpointer::{
    Error, Host as _, Launch, Loader, Namespaces, ProcessTree, Result, Root, roll_back_files,
};
use plurix_jobs::Job;
use plurix_jobs::unmodified::{Program, UnmodifiedState, tag};

use super::{JobHost, MainThread, Shared, Waker, fail, run_streams, spawn};
use crate::bundle::Bundle;
use crate::checkpoint::{Checkpointer, State};
use crate::file_settings::FileSettings;
use crate::heap::Heap;
use crate::obstacles::Obstacles;
use crate::output::Output;
use crate::page_map::{PageMap, Source};
use crate::watchdog::Watchdog;
use crate::{fallback, host_error, launch, peers};

/// A job as a new worker has found it.
pub(super) struct Startup {
    pub(super) job: Job,
    pub(super) state: UnmodifiedState,
    pub(super) host: JobHost,
    store: CheckpointStore,
    /// The latest checkpoint, without the program's pages.
    pub(super) latest: Option<(PageMap, State)>,
}

impl Startup {
    /// Loads job `number` and its latest checkpoint.
    pub(super) fn load(
        mut station: Station,
        number: u64,
        state: UnmodifiedState,
        program: &Program,
    ) -> Result<Self> {
        let job = plurix_jobs::poll(&mut station, number).map_err(host_error)?;
        let mut store = CheckpointStore::open(&mut station, state.team, job.checkpoint_policy)
            .map_err(host_error)?;
        let bundle = Bundle::open(&mut station, program.bundle)?;
        let heap = Heap::new(station, number, store.failure_timeout());
        let latest = load_latest(&mut store, &state)?;
        let saved = latest.as_ref().map(|(_, state)| state);
        let transfer = saved.map(|it| Transfer {
            is_restore: true,
            bytes: 0,
            expected_bytes: it.index.pages.len(),
        });
        store.report(|it| it.transfer = transfer);
        let output = saved.map_or_else(Output::default, |it| it.output.clone());
        let holds_output = bundle.manifest.options.holds_output && job.checkpoint_policy.is_some();
        let shared = Arc::new(Shared {
            output: Mutex::new(output.resume(&heap, holds_output)?),
            heap,
            is_resumable: !bundle.manifest.options.is_temporary,
            input: Mutex::default(),
            modified_pages: Arc::default(),
            needs_space: AtomicBool::new(false),
            saving_time: Mutex::default(),
            watchdog: Watchdog::default(),
            publisher: Mutex::default(),
            is_backlogged: AtomicBool::new(false),
            are_streams_idle: AtomicBool::new(false),
            wake_streams: Waker::new()?,
        });
        Ok(Self {
            job,
            state,
            host: JobHost { shared, bundle },
            store,
            latest,
        })
    }

    /// Rolls the files back, and restores the program, or starts it if it has no checkpoint.
    pub(super) fn start_program(
        &mut self,
        namespaces: Namespaces,
        launch: &mut Launch,
    ) -> Result<(ProcessTree, Option<Loader>)> {
        let (map, saved) = match &mut self.latest {
            Some((map, state)) => (map, Some(&*state)),
            None => (&mut PageMap::default(), None),
        };
        let warnings = saved.map_or(Ok(Vec::new()), |it| it.image.check_limits())?;
        warnings.into_iter().for_each(|it| self.host.warn(it));
        let watched = Arc::clone(&self.host.shared);
        spawn("plurix-watchdog", move || {
            watched.watchdog.run(&watched.heap)
        })?;
        self.host.set_waiting(true);
        let (settings, outputs) = open_outputs(&self.host.shared.heap)?;
        let root = open_root(&mut self.host)?.with_outputs(outputs)?;
        let root = root.with_history(crate::client::history(&self.job, &self.state));
        let store = &mut self.store;
        let source = &mut Source { store, map };
        let checkpoint = saved.map(|it| (&it.image, &mut *source as _));
        let shared = Arc::clone(&self.host.shared);
        let files = roll_back_files(
            root,
            shared,
            &settings.policy,
            checkpoint,
            &launch.environment,
        )?;
        launch::pass_outputs(launch, &settings, files.root(), saved.is_none())
            .map_err(host_error)?;
        let started = match saved {
            None => {
                let (input, is_restart) = (&self.host.bundle.manifest.input, self.state.starts > 0);
                let warning = launch::open_input(launch, input, files.root(), is_restart)?;
                warning.into_iter().for_each(|it| self.host.warn(it));
                (ProcessTree::start(namespaces, launch, files)?, None)
            }
            Some(State { image, index, .. }) => {
                image.restore(namespaces, launch, files, index, source)?
            }
        };
        started.0.warnings().for_each(|it| self.host.warn(it));
        self.host.set_waiting(false);
        Ok(started)
    }

    /// Completes the restore of a program that is larger than this host.
    pub(super) fn load_on_nodes(&mut self, process: &mut ProcessTree) -> Result<()> {
        let (store, host) = (&mut self.store, &mut self.host);
        let mut source = self.latest.as_mut().map(|(map, _)| Source { store, map });
        (source.as_mut()).map_or(Ok(()), |it| process.load_on_nodes(host, it))
    }

    /// Counts the start, and tells the user if it is a recovery.
    pub(super) fn record_start(&mut self) -> Result<()> {
        let saved = self.latest.as_ref().map(|(_, state)| state);
        self.host.shared.heap.update(|_, it| {
            it.starts += 1;
            Ok(())
        })?;
        if self.state.starts > 0 {
            self.store.on_restart();
            let text = match saved.map_or(0, |it| it.number) {
                0 => "restarted the program, which had no checkpoint yet".to_owned(),
                count => format!("restored the program from checkpoint {count}"),
            };
            self.host.shared.heap.notify(tag::RECOVERY, &text)?;
        }
        Ok(())
    }

    /// Starts the threads that serve the program. Returns the state that the main thread keeps.
    pub(super) fn spawn_threads(
        self,
        main: &MainThread,
        recorder: Arc<plurix_undo::Recorder>,
        loader: Option<Loader>,
    ) -> Result<JobHost> {
        let shared = Arc::clone(&self.host.shared);
        let obstacles = Obstacles::new(self.host.bundle.manifest.options.requires_checkpoints);
        let mut checkpointer = Checkpointer::new(
            shared,
            main.clone(),
            recorder,
            self.store,
            &self.job,
            self.latest,
            obstacles,
        );
        let is_enabled = self.job.checkpoint_policy.is_some();
        spawn("plurix-checkpoint", move || {
            // A failure must end the process while the loader exists, or missing pages become zero.
            if let Some(mut loader) = loader
                && let Err(error) = checkpointer.load(&mut loader)
                && !matches!(error, Error::Gone)
            {
                fail(&error, true);
            }
            checkpointer.run(is_enabled)
        })?;
        let (streams, signals) = (Arc::clone(&self.host.shared), main.clone());
        let is_attached = self.host.bundle.manifest.options.is_attached;
        spawn("plurix-streams", move || {
            run_streams(&streams, &signals, is_attached)
        })?;
        crate::signals::watch_blocked(main.clone())?;
        Ok(self.host)
    }
}

/// Prepares to distribute the program's threads. Warns and returns `None` if this host cannot.
pub(super) fn create_home(
    host: &mut JobHost,
    program: &Program,
    saved: Option<&State>,
) -> Result<Option<Home>> {
    let team_size = program.environment.iter().find_map(|it| {
        let sizes = it.to_str()?.strip_prefix("OMP_NUM_THREADS=")?;
        sizes.split(',').next()?.trim().parse().ok()
    });
    let options = HomeOptions {
        name: peers::name(0),
        team_size,
        modified_pages: Arc::clone(&host.shared.modified_pages),
        is_profiling: host.bundle.manifest.options.is_profiling,
        always_distributes: host.bundle.manifest.options.always_distributes,
        invalidation: host.bundle.manifest.options.invalidation,
    };
    match Home::new(options, saved.map(|it| &it.image)) {
        Err(Error::Incompatible(reason)) => {
            host.warn(format!("the program runs on one station: {reason}"));
            Ok(None)
        }
        home => home.map(Some),
    }
}

/// Loads everything but the program's pages from the latest checkpoint, if there is one.
fn load_latest(
    store: &mut CheckpointStore,
    job: &UnmodifiedState,
) -> Result<Option<(PageMap, State)>> {
    let mut latest = None;
    if store.count() > 0 {
        let (map, state) = fallback::load(store, job)?;
        state.image.check_cpu()?;
        latest = Some((map, state));
    }
    let positions = latest.as_ref().map(|(_, it)| it.positions);
    let positions = positions.unwrap_or_default();
    if job.undo.start > positions.undo || job.input.start > positions.input {
        let text = "the job's latest checkpoints are lost, and its files and input cannot be \
                    rolled back to an earlier one; start over with a new --dir";
        return Err(Error::Incompatible(text.to_owned()));
    }
    Ok(latest)
}

/// Returns the job's settings and its output files. A stream whose file this worker cannot get
/// passes through the heap from now on.
fn open_outputs(heap: &Heap) -> Result<(FileSettings, [Option<File>; 2])> {
    let mut settings = heap.transaction(|tx, state| FileSettings::load(tx, state))?;
    let files = settings.outputs.each_ref().map(|it| it.as_ref()?.open());
    for (index, file) in files.iter().enumerate() {
        if file.is_none() && settings.outputs[index].is_some() {
            settings.abandon_output(index);
            heap.update(|tx, state| settings.store(tx, state))?;
        }
    }
    Ok((settings, files))
}

fn open_root(host: &mut JobHost) -> Result<Root> {
    let heap = &host.shared.heap;
    let (path, inode) =
        heap.transaction(|tx, state| Ok((state.directory(tx)?, state.directory_inode)))?;
    Root::open(&path, [host.bundle.manifest.directory_inode, inode]).or_else(|error| {
        host.warn(format!(
            "cannot open the working directory {} on this host, so relative paths will fail: \
             {error}",
            path.display()
        ));
        Ok(Root::deleted()?)
    })
}
