//! The entry point of the companion process. It joins the cluster, starts or restores the program,
//! and ends the job when the program exits.
//!
//! A job has one companion in each of its worker slots. The one in slot 0, the *home*, has the
//! program's processes. The others are *nodes*, which only run some of its threads.
//!
//! A *station* is a member of the cluster. The *heap* is the cluster's transactional shared memory,
//! which has the job's state and outlasts the job's workers.

mod launch;
mod program_exit;
mod startup;

use std::ffi::OsString;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use plurix::platform::IDLE_PERIOD;
use plurix::team::job::WorkerEnvironment;
use plurix::{Options, Station};
use plurix_checkpointer::distributed::{Home, Link, preload_library};
use plurix_checkpointer::{Error, Isolation, Namespaces, ProcessTree, Result};
use plurix_jobs::unmodified::{FIRST_EXECUTION_OPTION, Program, UnmodifiedState};
use rustix::process::{Resource, getrlimit, setrlimit};
use tracing::debug;

use self::startup::Startup;
use crate::failure::{Stage, exit_on_panic, fail};
use crate::tracer_thread::TracerThread;
use crate::{CompanionError, host_error, node_connections};

/// Time, beyond the failure timeout, for the previous companion to notice its replacement and exit.
const PREDECESSOR_GRACE: Duration = Duration::from_secs(30);
/// Size of the companion's cache of heap pages.
const CACHE_BYTES: u64 = 2 << 20;
/// Maximum number of heap pages per request. Reading ahead can exceed the cache's size by twice as
/// many, and that memory and the buffers for their messages then remain allocated.
const READ_AHEAD_PAGES: u32 = 64;

/// Runs the companion of the job that the [environment](plurix::team::job::environment) names, and
/// exits. The process must have only one thread.
pub fn run_companion() -> ! {
    exit_on_panic();
    // This must precede the first thread, which entering the namespaces may start.
    plurix::use_one_arena();
    plurix::report_stop_signals();
    let mut stage = Stage::Starting;
    match run(&mut stage) {
        Ok(()) => std::process::exit(0),
        Err(error) => fail(&error, stage),
    }
}

/// The body of a *companion*, the worker process of a job that runs an unmodified executable.
/// Enters the job's namespaces, and joins the cluster. In worker slot 0, the *home*, it then runs
/// the program. In other slots, the *nodes*, it runs threads on the home's behalf.
///
/// Sets `stage` once the program runs, because that affects the exit code after an error.
fn run(stage: &mut Stage) -> Result<()> {
    // Read this first: the paths of the credentials may point into `/proc`, which the namespaces
    // replace.
    let environment = WorkerEnvironment::read()
        .map_err(|error| host_error(CompanionError::Environment(error.to_string())))?;
    let has_option = |option| std::env::args_os().any(|argument| argument == option);
    let isolation = if has_option(FIRST_EXECUTION_OPTION) {
        Isolation::Host
    } else {
        Isolation::Private
    };
    let namespaces = plurix_checkpointer::enter_namespaces(environment.parent, isolation)?;
    raise_descriptor_limit()?;
    if has_option(plurix_jobs::HELD_OPTION) {
        plurix_jobs::await_release();
    }
    let start = Instant::now();

    let job_number = environment.job;
    let slot = environment.slot;
    let Some(station) = join(environment, &namespaces)? else {
        // The job has already ended.
        return Ok(());
    };
    // Keep freed memory in the allocator, because the buffers for pages would otherwise be mapped
    // and unmapped for each batch.
    plurix::retain_freed_memory();
    if slot > 0 {
        // A node never ends successfully.
        let Err(error) = node_connections::run_node(station, &namespaces, job_number, slot);
        return Err(error);
    }
    run_home(station, job_number, namespaces, || {
        *stage = Stage::Running;
        debug!(target: "plurix::jobs", elapsed = ?start.elapsed(), "the program is running");
    })
}

/// Allows as many descriptors as possible, because the companion opens every unnamed file of the
/// program.
fn raise_descriptor_limit() -> Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).map_err(host_error)
}

/// Joins the cluster, and registers this process as the job's worker in its slot. The worker in
/// slot 0, which runs the program, also waits until its predecessor has left. Returns `None` if the
/// job has ended.
fn join(environment: WorkerEnvironment, namespaces: &Namespaces) -> Result<Option<Station>> {
    let mut options = Options::default();
    // An observer uses the heap, but gets none of the cluster's tasks.
    options.observer = true;
    options.cache_bytes = CACHE_BYTES;
    options.read_ahead = READ_AHEAD_PAGES;
    // Sleep instead of spinning. The program occupies the cores, and the scheduler prefers a thread
    // that wakes up to one that has yielded.
    options.spin = Duration::ZERO;
    options.service_period = IDLE_PERIOD;
    options.credentials = environment.credentials;
    // Wait indefinitely if the page server's log is full, because failing would lose the work since
    // the last checkpoint.
    options.log_full_timeout = Duration::MAX;
    let mut station = Station::join(&environment.address, options).map_err(host_error)?;

    let slot = environment.slot;
    let registered =
        plurix_jobs::register_process(&mut station, environment.job, slot, namespaces.outer_pid);
    let Some(predecessor) = registered.map_err(host_error)? else {
        return Ok(None);
    };
    if slot == 0 {
        // The previous worker may change the program's files until it notices its replacement.
        let timeout = station.failure_timeout() + PREDECESSOR_GRACE;
        plurix_jobs::await_predecessor(&mut station, predecessor, timeout).map_err(host_error)?;
    }
    Ok(Some(station))
}

/// Runs job `job_number` as its *home*, the worker that has the program's processes. Takes over
/// from the previous worker, if any, and runs the program to its end. Calls `on_started` once the
/// program has been started or restored.
///
/// If the program has already exited under the previous worker, only ends the job.
fn run_home(
    mut station: Station,
    job_number: u64,
    namespaces: Namespaces,
    on_started: impl FnOnce(),
) -> Result<()> {
    let state = fence_previous_worker(&mut station, job_number).map_err(host_error)?;

    // `exit` is encoded so that even the exit code 0 is nonzero.
    let has_exited = state.exit != 0;
    if has_exited {
        // The program has exited, but the previous worker failed before it could end the job.
        // Delete the backups that were kept for rolling back the program's files.
        crate::clean_up(&mut station, job_number).map_err(host_error)?;
        return program_exit::end_job(&mut station, job_number, state.exit);
    }

    let program = UnmodifiedState::program(&mut station, job_number).map_err(host_error)?;
    // `None` means that the job has ended meanwhile, and its executable has been freed.
    let program = program.ok_or(Error::Gone)?;
    let startup = Startup::load(station, job_number, state, &program)?;
    run_program(startup, program, namespaces, on_started)
}

/// Makes the job's output journal start new files for its large entries, because the previous
/// worker may still write to the old ones. Returns the job's state after this change.
fn fence_previous_worker(
    station: &mut Station,
    job_number: u64,
) -> plurix::Result<UnmodifiedState> {
    station.transaction(|tx| {
        UnmodifiedState::update(tx, job_number, |_, state| {
            state.output.fence();
            Ok(*state)
        })
    })
}

/// Starts or restores the program, calls `on_started`, and traces the program until it ends. On
/// success, the process exits in `program_exit::finish`.
///
/// If the job has several stations, this one is the *home* of the program's processes, and runs
/// some threads on the others, the *nodes*. A *link* is the connection to a node. A new program
/// waits for the nodes before it starts. A restored one waits only if it needs their memory.
fn run_program(
    mut startup: Startup,
    program: Program,
    namespaces: Namespaces,
    on_started: impl FnOnce(),
) -> Result<()> {
    let shared = Arc::clone(&startup.host.shared);
    let slots = startup.job.workers;
    let is_restore = startup.latest.is_some();
    // This thread will run `tracer_loop`. Other threads call into that loop through `tracer`.
    let (tracer, tracer_loop) = TracerThread::new()?;

    // Connect to the nodes in the background, and offer each to run threads. `home` is `None` if
    // the program's threads all stay on this station.
    let home = startup.create_home(&program)?;
    let new_links = match &home {
        Some(home) => node_connections::start_connecting(&shared, &tracer, home.offer(), slots)?,
        // A disconnected channel, which never yields a link.
        None => channel().1,
    };

    // `_output_ends` keeps the program's output pipes open until this function returns.
    let (mut launch, _output_ends) = startup.prepare_launch(program, home.as_ref())?;
    let wait_for_nodes = || node_connections::wait_for_all(&shared, &new_links, slots);

    let is_distributed = home.is_some();
    let mut links = Vec::new();
    if is_distributed && !is_restore {
        // A new program waits for the nodes, so that its number of threads can match their CPUs.
        links = wait_for_nodes()?;
    }
    if is_distributed {
        launch.resources = Link::resources(&links);
        configure_openmp(&mut launch.environment, launch.resources.cpus)?;
    }

    // Start or restore the processes. A `loader` fetches the pages that a restore has deferred.
    let (mut tree, loader) = startup.start_program(namespaces, &mut launch)?;
    if tree.has_unloaded_pages() {
        // The restored program does not fit into this host, so the nodes must load its other pages.
        // Only a restore gets here, so `links` is still empty.
        links = wait_for_nodes()?;
    }

    attach_nodes(&mut tree, home, links);
    startup.load_excess_pages_on_nodes(&mut tree)?;

    on_started();
    startup.record_start()?;

    // `finish` needs this time to judge whether the restore may have made the program fail.
    let restored_at = is_restore.then(Instant::now);
    // Start the helper threads, and trace the program. Through `host`, the tracer stores the
    // program's output and fetches its libraries.
    let undo_recorder = Arc::clone(&tree.files().recorder);
    let mut host = startup.spawn_threads(&tracer, undo_recorder, loader)?;
    let exit = tracer_loop.run(&mut tree, &mut host, &new_links)?;
    program_exit::finish(&mut tree, &host, exit, restored_at)
}

/// Lets `tree` run threads on the nodes that have connected so far. The tracer loop attaches those
/// that connect later.
fn attach_nodes(tree: &mut ProcessTree, home: Option<Home>, links: Vec<Link>) {
    if let Some(home) = home {
        tree.set_home(home);
    }
    for link in links {
        tree.attach(link);
    }
}

/// Adapts the program's `environment` to OpenMP threads that run on several stations.
fn configure_openmp(environment: &mut Vec<OsString>, cpus: usize) -> Result<()> {
    // Plurix's library makes OpenMP threads synchronize by messages instead of through memory.
    preload_library(environment)?;
    set_default_thread_count(environment, cpus);
    Ok(())
}

/// Makes OpenMP use the `cpus` of all stations, unless the user has chosen a number of threads.
/// That also overrides libraries that count physical cores, or read this host's CPU quota.
fn set_default_thread_count(environment: &mut Vec<OsString>, cpus: usize) {
    const PREFIX: &str = "OMP_NUM_THREADS=";
    let is_count = |variable: &OsString| variable.as_encoded_bytes().starts_with(PREFIX.as_bytes());
    if !environment.iter().any(is_count) {
        environment.push(format!("{PREFIX}{cpus}").into());
    }
}
