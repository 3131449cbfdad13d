//! What happens before `main`: the process finds out which program and seat it is of, joins the cluster, maps the
//! program's memory and becomes a station of its team. The linker has `__wrap_main` called in the place of `main`.

#![allow(unsafe_code)]

use std::env::{var, var_os};
use std::ffi::{CString, c_char, c_int};
use std::path::Path;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use plurix::error::SessionRejection;
use plurix::net::{Address, Credentials, Secret};
use plurix::team::{CheckpointPolicy, FixedAddresses, TeamOptions};
use plurix::{CheckpointStrategy, ErrorKind, Incarnation, LeaveHandle, Options, Result, Station};
use plurix_programs::{GLOBALS_BASE, JobError, MEMORY_BASE, environment, find, register};
use rustix::process::{Signal, getppid, set_parent_process_death_signal};
use rustix::thread::set_name;

use crate::worker::{Arguments, CProgram};
use crate::{crash, exit, memory, stdio};

/// Its processes have stations of numbers that nobody else has, so that each drops its predecessor at once.
const WORKER_STATION_BASE: u32 = 1 << 30;
/// A second one, by which the program ends.
const EXIT_STATION_BASE: u32 = 1 << 31;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const TEAM_JOIN_TIMEOUT: Duration = Duration::from_secs(600);
/// Between two attempts to join.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(1);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(50);
/// The station is told why the process cannot join after this time.
const REPORT_AFTER: Duration = Duration::from_secs(1);

/// What this process was told.
#[derive(Debug, Clone)]
struct Assignment {
    address: Address,
    credentials: Credentials,
    job: u64,
    slot: u32,
}

static ASSIGNMENT: OnceLock<Assignment> = OnceLock::new();
/// How the station leaves that is busy with the team.
static DEPARTURE: OnceLock<LeaveHandle> = OnceLock::new();
static INCARNATION: OnceLock<Incarnation> = OnceLock::new();
/// The heap's first page that the program has.
static FIRST_PAGE: OnceLock<u64> = OnceLock::new();

#[unsafe(no_mangle)]
extern "C" fn __wrap_main(argc: c_int, argv: *const *const c_char) -> c_int {
    disable_aslr(argv);
    let Some(assignment) = read_assignment() else {
        let name = std::env::args_os().next();
        let name = name.map_or_else(
            || "./program".into(),
            |name| name.to_string_lossy().into_owned(),
        );
        eprintln!(
            "{name} runs on a cluster of Plurix, which keeps its memory. Start it like this:\n  plurix run {name} \
             --stations 2"
        );
        return 2;
    };
    let arguments = Arguments { argc, argv };
    match run(assignment, arguments) {
        Ok(()) => exit::exit_process(plurix_programs::EXIT_RESTART),
        Err(JobError::Heap(error)) => exit::exit_process(exit::report(&error)),
        Err(error) => exit::fatal(&error.to_string()),
    }
}

/// The C library has `errno`, tables of characters and other things at addresses that compilers keep on the stack. They are the
/// same in each process if the kernel does not choose them at random, which it is told once for all that follows. Where that is
/// forbidden, as in some containers, the program runs all the same, but must not have such an address when it goes back to a
/// recovery line.
fn disable_aslr(argv: *const *const c_char) {
    const QUERY: libc::c_ulong = 0xffff_ffff;
    // SAFETY: only asks.
    let current = || unsafe { libc::personality(QUERY) };
    let is_settled = |persona: c_int| persona < 0 || persona & libc::ADDR_NO_RANDOMIZE != 0;
    let before = current();
    if is_settled(before) {
        // The kernel calls the process as what was executed.
        let name = std::env::args_os().next().unwrap_or_default();
        let name = name
            .to_string_lossy()
            .rsplit('/')
            .next()
            .and_then(|name| CString::new(name).ok());
        let _ = set_name(&name.unwrap_or_default());
        return;
    }
    // SAFETY: it changes where memory is found that is asked for from here on.
    unsafe { libc::personality((before | libc::ADDR_NO_RANDOMIZE) as libc::c_ulong) };
    if is_settled(current()) {
        // SAFETY: nobody changes it meanwhile.
        let environment = unsafe { libc::environ };
        // SAFETY: texts and environment are as the C library has them; if it returns, nothing has changed.
        unsafe { libc::execve(c"/proc/self/exe".as_ptr(), argv, environment.cast()) };
    }
}

fn read_assignment() -> Option<&'static Assignment> {
    let join = var(environment::JOIN).ok()?;
    let mut credentials = match var_os(environment::KEYS) {
        Some(keys) => or_fatal(Credentials::from_dir(Path::new(&keys))),
        None => Credentials::default(),
    };
    if let Some(secret) = var_os(environment::SECRET) {
        credentials.secret = Some(or_fatal(Secret::from_file(Path::new(&secret))));
    }
    credentials.insecure_plain = var(environment::PLAIN).is_ok();
    let assignment = Assignment {
        address: or_fatal(join.parse()),
        credentials,
        job: var(environment::JOB).ok()?.parse().ok()?,
        slot: var(environment::SLOT).ok()?.parse().ok()?,
    };
    Some(ASSIGNMENT.get_or_init(|| assignment))
}

fn or_fatal<T>(result: std::result::Result<T, impl std::fmt::Display>) -> T {
    result.unwrap_or_else(|error| exit::fatal(&error.to_string()))
}

fn run(assignment: &Assignment, arguments: Arguments) -> std::result::Result<(), JobError> {
    exit_with_launcher();
    if let Err(error) = stdio::redirect() {
        exit::fatal(&format!("cannot keep what the program prints: {error}"));
    }
    crash::install_handlers();
    exit::install_exit_hook();
    // Whoever is gone is noticed by the end of his connection.
    // SAFETY: from now on such a write returns an error.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
    let mut station = join(assignment, WORKER_STATION_BASE)?;
    DEPARTURE.get_or_init(|| station.leave_handle());
    INCARNATION.get_or_init(|| station.incarnation());
    if !register(&mut station, assignment.job, assignment.slot as usize)? {
        exit::exit_process(0);
    }
    let job = find(&mut station, assignment.job)?;
    let slot = assignment.slot as usize;
    let Some(heap) = job.ensure_memory(&mut station, slot)? else {
        return Ok(());
    };
    let layout = job.layout;
    FIRST_PAGE.get_or_init(|| heap.offset() / 4096);
    let globals = memory::globals();
    if globals.start < GLOBALS_BASE || globals.end > MEMORY_BASE {
        exit::fatal(
            "the program was linked without plurix.ld; use `pkg-config --cflags --libs plurix`",
        );
    }
    let c_program = CProgram {
        slot: (assignment.job, slot),
        layout,
        memory: heap,
        models: job.models,
        globals: nonzero_pages(&globals),
        arguments,
    };
    let heap_range = |addresses: std::ops::Range<usize>| {
        let begin = heap.offset() + (addresses.start - GLOBALS_BASE) as u64;
        begin..begin + addresses.len() as u64
    };
    let mut ranges = vec![heap_range(MEMORY_BASE..layout.shared_arena().end)];
    if !globals.is_empty() {
        ranges.insert(0, heap_range(globals));
    }
    // SAFETY: the first part are the program's variables, which were copied above, and which nobody but the program's
    // thread touches from here on; behind `MEMORY_BASE` a process has nothing unless it was told to.
    let addresses = unsafe { FixedAddresses::new(GLOBALS_BASE, heap.offset(), ranges) };
    memory::set_layout(layout);
    let mut team = TeamOptions::new(&job.team_name()).stations(layout.workers as u16);
    team.addresses = Some(addresses);
    team.on_failure = Some(exit::on_team_failure);
    team.share_host_memory = !job.no_shared_memory;
    team.join_timeout = TEAM_JOIN_TIMEOUT;
    team.progress = Some(job.progress);
    // The job fixes the executable and its input, and its launcher announces a resume.
    team.fingerprint = Some(0);
    team.announce_resume = false;
    team.checkpoints = job.checkpoint_policy.map(|(interval, is_blocking)| {
        CheckpointPolicy::every(interval).strategy(match is_blocking {
            true => CheckpointStrategy::Blocking,
            false => CheckpointStrategy::NonBlocking,
        })
    });
    station.run_team(&team, &c_program)?;
    Ok(())
}

/// The process ends with the one that has started it, whatever ends that.
fn exit_with_launcher() {
    let parent = var(environment::PARENT)
        .ok()
        .and_then(|parent| parent.parse().ok());
    let result = set_parent_process_death_signal(Some(Signal::KILL));
    let actual_parent = getppid().map(|parent| parent.as_raw_nonzero().get());
    if result.is_err() || actual_parent != parent {
        exit::exit_process(plurix_programs::EXIT_RESTART);
    }
}

/// Joins with the number of this seat among those from `first` on; its predecessor may take a moment to be gone.
fn join(assignment: &Assignment, station_base: u32) -> Result<Station> {
    let mut options = Options::default();
    options.observer = true;
    options.station =
        Some(station_base + (assignment.job as u32 % (1 << 23)) * 64 + assignment.slot);
    options.credentials = assignment.credentials.clone();
    options.connect_timeout = CONNECT_TIMEOUT;
    let (started, mut reported) = (Instant::now(), String::new());
    loop {
        let joined = Station::join(&assignment.address, options.clone());
        match &joined {
            Err(error) if started.elapsed() < CONNECT_TIMEOUT && is_transient(error) => {
                let reason = format!("{error}\n");
                if started.elapsed() >= REPORT_AFTER && reason != reported {
                    stdio::notify_launcher(&reason);
                    reported = reason;
                }
                std::thread::sleep(
                    (started.elapsed() / 16).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX),
                );
            }
            _ => return joined,
        }
    }
}

fn is_transient(error: &plurix::Error) -> bool {
    match error.kind() {
        ErrorKind::Connect(error) => error.is_transient(),
        ErrorKind::Refused(refusal) => matches!(refusal, SessionRejection::StationTaken(_)),
        _ => false,
    }
}

/// Joins once more, with the number of the program: for the end, when the first station is busy with the team.
pub(crate) fn join_for_exit() -> Result<(Station, u64)> {
    let assignment = ASSIGNMENT
        .get()
        .expect("a program that runs was told its place");
    Ok((join(assignment, EXIT_STATION_BASE)?, assignment.job))
}

/// The incarnation in which this worker joined the cluster, once it has.
pub(crate) fn incarnation() -> Option<Incarnation> {
    INCARNATION.get().copied()
}

/// The station leaves that is busy with the team.
pub(crate) fn leave_cluster() {
    DEPARTURE.get().into_iter().for_each(LeaveHandle::leave);
}

/// Where the program finds a page of the heap.
pub(crate) fn address_of(page: u64) -> usize {
    let first_page = FIRST_PAGE.get().copied().unwrap_or(0);
    GLOBALS_BASE.wrapping_add((page.wrapping_sub(first_page) as usize).wrapping_mul(4096))
}

/// Copies of those pages of the program's variables that have anything. Those that were never touched are not touched
/// now: there may be hundreds of megabytes of them.
fn nonzero_pages(globals: &std::ops::Range<usize>) -> Vec<(usize, Box<[u8; 4096]>)> {
    let touched = touched_pages(globals);
    let mut pages = Vec::new();
    for (index, address) in globals.clone().step_by(4096).enumerate() {
        if touched.as_ref().is_some_and(|touched| !touched[index]) {
            continue;
        }
        let page = std::ptr::with_exposed_provenance::<[u8; 4096]>(address);
        // SAFETY: the page belongs to the program's variables, and no other thread runs.
        let bytes = Box::new(unsafe { page.read() });
        if bytes.iter().any(|byte| *byte != 0) {
            pages.push((address, bytes));
        }
    }
    pages
}

/// Which pages have memory, or come from the program's file; `None` if the kernel does not tell.
fn touched_pages(globals: &std::ops::Range<usize>) -> Option<Vec<bool>> {
    use std::os::unix::fs::FileExt;
    let map = std::fs::File::open("/proc/self/pagemap").ok()?;
    let mut entries = vec![0; globals.len() / 4096 * 8];
    map.read_exact_at(&mut entries, (globals.start / 4096 * 8) as u64)
        .ok()?;
    // Initialised ones may not have been touched, and are in the file: up to here.
    let initialized_end = memory::initialized_end();
    let addresses = globals.clone().step_by(4096);
    let entries = entries.chunks_exact(8).map(|entry| entry[7] & 0xc0 != 0);
    Some(
        entries
            .zip(addresses)
            .map(|(is_resident, address)| is_resident || address < initialized_end)
            .collect(),
    )
}
