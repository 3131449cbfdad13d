//! The worker process of an unmodified job. It starts or restores the program, and ends the job
//! when the program exits.
//!
//! The worker never recovers by itself. After any failure it exits, which kills the program, and a
//! station starts a new worker.

mod host;
mod startup;

use std::io::Write as _;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use plurix::platform::{IDLE_PERIOD, until_tick};
use plurix::team::job::{EXIT_RETRY, WorkerEnvironment};
use plurix::{Options, Station, Transaction};
use plurix_checkpointer::distributed::{Home, Link, preload_library};
use plurix_checkpointer::{Error, Exit, Host, Namespaces, ProcessTree, Result, Root};
use plurix_jobs::unmodified::{Program, UnmodifiedState};
use plurix_jobs::{JobExit, RETAINED_BYTES};

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::process::{Resource, Signal, getrlimit, setrlimit};
use tracing::debug;

use self::host::JobHost;
use self::startup::Startup;
use crate::file_settings::FileSettings;
use crate::heap::Heap;
use crate::input::{Feeder, PIPE_DELAY};
use crate::output::{self, Output};
use crate::watchdog::Watchdog;
use crate::{WorkerError, fallback, host_error, launch, lock, peers, profile};

/// Maximum delay of output, and of input while it is flowing.
const STREAM_PERIOD: Duration = Duration::from_millis(20);
/// Time after the latest input at which it no longer counts as flowing.
const INPUT_IDLE_AFTER: Duration = Duration::from_millis(500);
/// Time, beyond the failure timeout, for the previous worker to notice its replacement and exit.
const PREDECESSOR_GRACE: Duration = Duration::from_secs(30);
/// The program's writes wait while this many bytes are not published, or not printed.
const BACKLOG_BYTES: u64 = 16 << 20;
/// The limit for unprinted bytes that are in files. It covers several time slices of bulk output.
const SPOOLED_BACKLOG_BYTES: u64 = 48 << 20;
/// Size of the worker's cache of heap pages.
const CACHE_BYTES: u64 = 4 << 20;
/// Added to an exit code in [`UnmodifiedState::exit`].
const EXITED: u64 = 256;

/// The state that the worker's threads share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) heap: Heap,
    /// Whether the job outlasts a power failure.
    is_resumable: bool,
    pub(crate) output: Mutex<Output>,
    pub(crate) input: Mutex<Option<Feeder>>,
    /// Number of modified pages that are in the caches of the stations, and not in the process.
    pub(crate) modified_pages: Arc<AtomicU64>,
    /// Set if the program waits for disk space that backups occupy.
    pub(crate) needs_space: AtomicBool,
    /// Time spent on saving the old contents of files that the schedule does not know yet.
    pub(crate) saving_time: Mutex<Duration>,
    watchdog: Watchdog,
    /// Held while output is being published.
    publisher: Mutex<()>,
    /// Set while `plurix run` is far behind with printing.
    is_backlogged: AtomicBool,
    /// Set while the stream thread must be woken for new output.
    are_streams_idle: AtomicBool,
    /// Wakes the stream thread.
    wake_streams: Waker,
}

impl Shared {
    /// Returns whether a checkpoint should be taken early, in order to release output.
    pub(crate) fn has_much_held_output(&self) -> bool {
        let output = lock(&self.output);
        output.is_held() && output.queued() >= BACKLOG_BYTES / 2
    }

    fn publish(&self) -> Result<()> {
        let _publisher = lock(&self.publisher);
        if output::publish(&self.output, &self.heap)? {
            self.wake_streams.wake();
        }
        Ok(())
    }
}

/// Makes a descriptor readable until it is reset.
#[derive(Debug)]
pub(crate) struct Waker(OwnedFd);

impl Waker {
    pub(crate) fn new() -> Result<Self> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        eventfd(0, flags).map(Self).map_err(host_error)
    }

    pub(crate) fn wake(&self) {
        // The write fails only if a wake-up is already pending.
        let _ = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
    }

    pub(crate) fn reset(&self) {
        // The read fails if no wake-up is pending.
        let _ = rustix::io::read(&self.0, &mut [0; 8]);
    }
}

impl AsFd for Waker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

type Call = Box<dyn FnOnce(&mut ProcessTree, &mut dyn Host) + Send>;

/// Runs functions on the main thread, which alone can control the program.
#[derive(Debug, Clone)]
pub(crate) struct MainThread(Sender<Call>, Arc<Waker>);

impl MainThread {
    /// Makes the main thread look for new connections.
    pub(crate) fn wake(&self) {
        self.1.wake();
    }

    /// Runs `function` and returns its result, or [`Error::Gone`] once the program has ended.
    pub(crate) fn call<T: Send + 'static>(
        &self,
        function: impl FnOnce(&mut ProcessTree, &mut dyn Host) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (sender, result) = channel();
        let call: Call = Box::new(move |process, host| drop(sender.send(function(process, host))));
        self.0.send(call).map_err(|_| Error::Gone)?;
        self.1.wake();
        result.recv().unwrap_or(Err(Error::Gone))
    }
}

/// Runs the worker of the job that the [environment](plurix::team::job::environment) names, and
/// exits. The process must have only one thread.
pub fn run_worker() -> ! {
    let mut is_running = false;
    plurix::report_stop_signals();
    // The keys may be links into `/proc`, which the namespaces replace.
    let environment = WorkerEnvironment::read()
        .map_err(|error| host_error(WorkerError::Environment(error.to_string())));
    let result = environment.and_then(|it| {
        let namespaces = plurix_checkpointer::enter_namespaces(it.parent)?;
        run(it, namespaces, &mut is_running)
    });
    match result {
        Ok(()) => std::process::exit(0),
        Err(error) => fail(&error, is_running),
    }
}

/// Reports `error` to the station, and exits with the code that selects the station's reaction.
fn fail(error: &Error, is_running: bool) -> ! {
    // `eprintln!` would panic, and end only this thread, if the station has closed the pipe.
    let _ = writeln!(std::io::stderr(), "{error}");
    std::process::exit(crate::error::exit_code(error, is_running))
}

/// Joins the cluster as the job's worker. Returns `None` if the job has ended.
fn join(environment: WorkerEnvironment, namespaces: &Namespaces) -> Result<Option<(Station, u64)>> {
    let mut options = Options::default();
    (options.observer, options.cache_bytes) = (true, CACHE_BYTES);
    // The program occupies the cores, and a thread that sleeps gets one sooner than one that
    // yields.
    (options.spin, options.service_period) = (Duration::ZERO, IDLE_PERIOD);
    options.credentials = environment.credentials;
    // A full log must not cost the work since the checkpoint.
    options.log_full_timeout = Duration::MAX;
    let (job, slot) = (environment.job, environment.slot);
    let mut station = Station::join(&environment.address, options).map_err(host_error)?;
    let registered = plurix_jobs::register_process(&mut station, job, slot, namespaces.outer_pid);
    let Some(previous) = registered.map_err(host_error)? else {
        return Ok(None);
    };
    if slot == 0 {
        let timeout = station.failure_timeout() + PREDECESSOR_GRACE;
        plurix_jobs::await_predecessor(&mut station, previous, timeout).map_err(host_error)?;
    }
    Ok(Some((station, job)))
}

fn run(
    environment: WorkerEnvironment,
    namespaces: Namespaces,
    is_running: &mut bool,
) -> Result<()> {
    let start = Instant::now();
    // The worker opens every unnamed file of the program.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).map_err(host_error)?;
    let slot = environment.slot;
    let Some((mut station, number)) = join(environment, &namespaces)? else {
        return Ok(());
    };
    // Pages pass through buffers that would otherwise be mapped and unmapped each time.
    plurix::retain_freed_memory();
    if slot > 0 {
        let Err(error) = peers::run_threads(station, &namespaces, (number, slot));
        return Err(error);
    }
    let take_over = |_: &mut Transaction<'_>, state: &mut UnmodifiedState| {
        state.output.fence();
        Ok(*state)
    };
    let state = station.transaction(|tx| UnmodifiedState::update(tx, number, take_over));
    let state = state.map_err(host_error)?;
    if state.exit != 0 {
        crate::clean_up(&mut station, number).map_err(host_error)?;
        return end_job(&mut station, number, state.exit);
    }
    let program = UnmodifiedState::program(&mut station, number).map_err(host_error)?;
    let program = program.ok_or(Error::Gone)?;
    let startup = Startup::load(station, number, state, &program)?;
    run_program(startup, program, namespaces, || {
        *is_running = true;
        debug!(target: "plurix::jobs", elapsed = ?start.elapsed(), "the program is running");
    })
}

/// Starts or restores the program, calls `on_started`, and follows the program until it ends.
fn run_program(
    mut startup: Startup,
    program: Program,
    namespaces: Namespaces,
    on_started: impl FnOnce(),
) -> Result<()> {
    let (shared, workers) = (Arc::clone(&startup.host.shared), startup.job.workers);
    let (sender, calls) = channel();
    let main = MainThread(sender, Arc::new(Waker::new()?));
    let saved = startup.latest.as_ref().map(|(_, state)| state);
    let home = match workers {
        1 => None,
        _ => startup::create_home(&mut startup.host, &program, saved)?,
    };
    let connect = |home: &Home| peers::connect(&shared, &main, home.offer(), workers);
    let links = home.as_ref().map_or_else(|| Ok(channel().1), connect)?;
    let bundle = &mut startup.host.bundle;
    let (mut launch, _other_ends) =
        launch::prepare(&shared, bundle, program, saved, home.as_ref())?;
    let mut connected = match home.is_some() && saved.is_none() {
        true => peers::wait_for_all(&shared, &links, workers)?,
        false => Vec::new(),
    };
    if home.is_some() {
        let environment = &mut launch.environment;
        preload_library(environment)?;
        if !(environment.iter()).any(|it| it.as_encoded_bytes().starts_with(b"OMP_NUM_THREADS=")) {
            environment.push(format!("OMP_NUM_THREADS={}", Link::total_cpus(&connected)).into());
        }
    }
    let (mut process, loader) = startup.start_program(namespaces, &mut launch)?;
    if process.has_unloaded_pages() {
        connected = peers::wait_for_all(&shared, &links, workers)?;
    }
    home.into_iter().for_each(|it| process.set_home(it));
    connected.into_iter().for_each(|it| process.attach(it));
    startup.load_on_nodes(&mut process)?;
    on_started();
    startup.record_start()?;
    let restored = startup.latest.is_some().then(Instant::now);
    let mut host = startup.spawn_threads(&main, Arc::clone(&process.files().recorder), loader)?;
    let exit = follow(&mut process, &mut host, &main.1, calls, &links)?;
    let suspicion = if !matches!(exit, Exit::Code(0) | Exit::Killed(_))
        && (process.files().recorder.was_short_of_space() || fallback::is_disk_full(&shared.heap)?)
    {
        Some("while its disk was short of space")
    } else {
        let is_suspect = restored.is_some_and(|at| fallback::is_suspect(exit, at));
        is_suspect.then_some("after it was restored from a checkpoint")
    };
    finish(&mut process, &mut host, exit, suspicion)
}

/// Starts a thread whose failure ends the worker.
pub(crate) fn spawn(name: &str, body: impl FnOnce() -> Result<()> + Send + 'static) -> Result<()> {
    let run = || match std::panic::catch_unwind(std::panic::AssertUnwindSafe(body)) {
        // The main thread handles the end of the program.
        Ok(Ok(()) | Err(Error::Gone)) => {}
        Ok(Err(error)) => fail(&error, true),
        Err(_) => std::process::exit(EXIT_RETRY),
    };
    let builder = std::thread::Builder::new().name(name.to_owned());
    builder.spawn(run).map(drop).map_err(host_error)
}

/// Handles the program's events and the calls of other threads until the program ends.
fn follow(
    process: &mut ProcessTree,
    host: &mut JobHost,
    waker: &Waker,
    calls: Receiver<Call>,
    links: &Receiver<Option<Link>>,
) -> Result<Exit> {
    loop {
        if let Some(exit) = process.run(host, waker.as_fd())? {
            return Ok(exit);
        }
        waker.reset();
        links.try_iter().flatten().for_each(|it| process.attach(it));
        calls.try_iter().for_each(|call| call(process, host));
    }
}

/// Moves output, input and signals between the program and the heap.
fn run_streams(shared: &Shared, main: &MainThread, is_attached: bool) -> Result<()> {
    let heap = &shared.heap;
    let (mut fetched, mut busy_until) = (0, Instant::now());
    let (mut input_end, mut input_at) = (0, Instant::now());
    loop {
        shared.wake_streams.reset();
        let has_output = !lock(&shared.output).is_published();
        shared.publish()?;
        let full_pipe = (lock(&shared.input).as_mut()).map_or(Ok(None), |it| it.feed(heap))?;
        let state = heap.state()?;
        let unprinted = state.output.end - state.output_printed;
        let limit = [BACKLOG_BYTES, SPOOLED_BACKLOG_BYTES][usize::from(state.output.is_spooling())];
        let is_backlogged = is_attached && unprinted >= limit;
        shared.is_backlogged.store(is_backlogged, Ordering::Relaxed);
        if !is_attached && unprinted > RETAINED_BYTES {
            return Err(host_error(WorkerError::TooMuchOutput));
        }
        if state.signals != [0, 0] {
            let counts = heap.update(|_, state| Ok(std::mem::take(&mut state.signals)))?;
            let signals =
                std::iter::zip([Signal::USR1, Signal::USR2], counts).filter(|it| it.1 > 0);
            main.call(|process, _| {
                signals.for_each(|it| process.signal(it.0.as_raw()));
                Ok(())
            })?;
        }
        // Commits do not wake this thread, so it polls more often while data is flowing.
        let progress = state.input.end + state.output_printed;
        if std::mem::replace(&mut fetched, progress) != progress {
            busy_until = Instant::now() + STREAM_PERIOD;
        }
        if std::mem::replace(&mut input_end, state.input.end) != input_end {
            input_at = Instant::now();
        }
        let period = if Instant::now() < busy_until {
            STREAM_PERIOD / 10
        } else if has_output || is_backlogged || input_at.elapsed() < INPUT_IDLE_AFTER {
            STREAM_PERIOD
        } else {
            IDLE_PERIOD
        };
        (shared.are_streams_idle).store(period == IDLE_PERIOD, Ordering::Relaxed);
        let timeout = Timespec::try_from(until_tick(period)).expect("the period is short");
        if full_pipe.is_some() {
            std::thread::sleep(PIPE_DELAY);
        }
        let mut fds = vec![PollFd::new(&shared.wake_streams.0, PollFlags::IN)];
        fds.extend(full_pipe.iter().map(|it| PollFd::new(it, PollFlags::OUT)));
        // The result is irrelevant, because the loop checks all conditions again.
        let _ = poll(&mut fds, Some(&timeout));
    }
}

/// Stores the remaining output and the result of a program that has ended. If Plurix may have
/// caused a failure, `suspicion` names the circumstance, and the job remains resumable.
fn finish(
    process: &mut ProcessTree,
    host: &mut JobHost,
    exit: Exit,
    suspicion: Option<&str>,
) -> Result<()> {
    let exit = match exit {
        Exit::Code(code) => EXITED + code as u64,
        Exit::Signal(signal) => match host.bundle.manifest.cpu.missing_on_host() {
            Some(missing) if signal == Signal::ILL.as_raw() => {
                return Err(Error::Incompatible(format!(
                    "the program uses an instruction that this CPU lacks ({missing}); use a host \
                     with the CPU of the submitting host, or compile it without -march=native"
                )));
            }
            _ => signal as u64,
        },
        Exit::Killed(_) => return Err(Error::Gone),
    };
    let shared = Arc::clone(&host.shared);
    let mut unsynced = process.files().finish()?;
    let is_temporary = host.bundle.manifest.options.is_temporary;
    // A job that is recorded as finished does not run again after a power failure.
    if !is_temporary {
        unsynced.sync()?;
    }
    let _publisher = lock(&shared.publisher);
    // A program that has failed early need not have repeated all of its output.
    let finished = lock(&shared.output).finish();
    finished.or_else(|error| suspicion.map(drop).ok_or(error))?;
    while !lock(&shared.output).is_published() {
        output::publish(&shared.output, &shared.heap)?;
    }
    if host.bundle.manifest.options.is_profiling {
        profile::print(&process.take_profile(), &host.bundle, &shared.heap)?;
    }
    let (code, crash) = describe_exit(exit);
    if let Some(circumstance) = suspicion
        && fallback::on_suspect_exit(&shared.heap, code, crash, circumstance, is_temporary)?
    {
        std::process::exit(0);
    }
    retain_outputs(&shared.heap, process.files().root())?;
    shared.heap.update(|_, state| {
        state.exit = exit;
        Ok(())
    })?;
    // The backups are deleted next, so the program must not run again.
    if !is_temporary {
        shared.heap.sync()?;
    }
    process.files().clean_up_own();
    // The other threads stop at this lock, so that they do not mistake the end for a failure.
    let mut station = shared.heap.station();
    end_job(&mut station, shared.heap.number, exit)?;
    station.leave_handle().leave();
    std::process::exit(0)
}

/// Copies the output files of a job that has ended to its `--dir`.
fn retain_outputs(heap: &Heap, root: &Root) -> Result<()> {
    let settings = heap.transaction(|tx, state| FileSettings::load(tx, state))?;
    for (index, output) in settings.distinct_outputs() {
        if let Some((file, dir)) = root.output_file(index).zip(settings.job_directory()) {
            // A command that needs a missing copy reports that.
            let _ = output.retain(file, dir, index);
        }
    }
    Ok(())
}

/// Returns the exit code for a [`UnmodifiedState::exit`], and a description if it is a crash.
fn describe_exit(exit: u64) -> (i32, Option<String>) {
    if exit >= EXITED {
        return (exit as i32 - EXITED as i32, None);
    }
    let name = plurix_checkpointer::signal_name(exit as i32);
    let failure = format!("the program was terminated by signal {exit} ({name})");
    (128 + exit as i32, Some(failure))
}

/// Ends the job of a program whose `exit` is recorded in the heap.
fn end_job(station: &mut Station, number: u64, exit: u64) -> Result<()> {
    let (exit_code, failure) = describe_exit(exit);
    let exit = JobExit {
        observer: station.incarnation(),
        exit_code,
        failure: failure.as_deref(),
        output_tail: &[],
    };
    plurix_jobs::finish(station, number, &exit).map_err(host_error)?;
    Ok(())
}
