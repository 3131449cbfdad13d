//! Process startup. The linker substitutes `__wrap_main` for `main`. It reads the job and worker
//! slot from the environment, joins the cluster, maps the job's memory, and runs the team.

#![allow(unsafe_code)]

use std::env::var;
use std::ffi::{CString, c_char, c_int};
use std::ops::Range;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use plurix::error::SessionRejection;
use plurix::net::{Address, Credentials};
use plurix::team::job::WorkerEnvironment;
use plurix::team::{FixedAddresses, TeamOptions};
use plurix::{ErrorKind, Incarnation, LeaveHandle, Options, Result, Station};
use plurix_jobs::{GLOBALS_BASE, JobError, MEMORY_BASE, environment, find, register};
use rustix::process::{Signal, getppid, set_parent_process_death_signal};
use rustix::thread::set_name;

use crate::worker::{Arguments, CProgram};
use crate::{crash, exit, memory, stdio};

/// First station number of worker sessions. Each slot has a fixed number, so a restarted worker
/// immediately replaces its predecessor's session.
const WORKER_STATION_BASE: u32 = 1 << 30;
/// First station number of the second session, which a worker opens to record the end of the job.
const EXIT_STATION_BASE: u32 = 1 << 31;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const TEAM_JOIN_TIMEOUT: Duration = Duration::from_secs(600);
/// Minimum delay between attempts to join the cluster.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(1);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(50);
/// Time after which failures to join are reported to the launcher.
const REPORT_AFTER: Duration = Duration::from_secs(1);

/// The cluster, job and worker slot that the launcher assigned to this process.
#[derive(Debug, Clone)]
struct Assignment {
    address: Address,
    credentials: Credentials,
    job: u64,
    slot: u32,
}

static ASSIGNMENT: OnceLock<Assignment> = OnceLock::new();
/// Handle for closing the worker's session while the team is using its station.
static DEPARTURE: OnceLock<LeaveHandle> = OnceLock::new();
static INCARNATION: OnceLock<Incarnation> = OnceLock::new();
/// The number of the heap page at which the job's memory starts.
static FIRST_PAGE: OnceLock<u64> = OnceLock::new();

#[unsafe(no_mangle)]
extern "C" fn __wrap_main(argc: c_int, argv: *const *const c_char) -> c_int {
    disable_aslr(argv);
    let Some(assignment) = read_assignment() else {
        let name = std::env::args_os().next().unwrap_or("./program".into());
        let name = name.to_string_lossy();
        eprintln!(
            "{name} is linked with Plurix and must run on a cluster. Start it with:\n  \
             plurix run --stations 2 {name}"
        );
        return 2;
    };
    let arguments = Arguments { argc, argv };
    match run(assignment, arguments) {
        Ok(()) => exit::exit_process(plurix_jobs::EXIT_RESTART),
        Err(JobError::Heap(error)) => exit::exit_process(exit::report(&error)),
        Err(error) => exit::fatal(&error.to_string()),
    }
}

/// Disables address space layout randomization (ASLR) and re-executes the process.
///
/// Compilers keep addresses inside the C library, such as those of `errno` and the character
/// tables, on the stack. A restored stack is only valid if these are the same in every process.
/// Where ASLR cannot be disabled, as in some containers, the program still runs, but must not hold
/// such an address across a rollback.
fn disable_aslr(argv: *const *const c_char) {
    const QUERY: libc::c_ulong = 0xffff_ffff;
    // SAFETY: this argument only queries the current value.
    let current = || unsafe { libc::personality(QUERY) };
    let is_settled = |persona: c_int| persona < 0 || persona & libc::ADDR_NO_RANDOMIZE != 0;
    let before = current();
    if is_settled(before) {
        // After the re-execution, the kernel names the process `exe`. Restore its name.
        let name = std::env::args_os().next().unwrap_or_default();
        let name = name.to_string_lossy();
        let name = CString::new(name.rsplit('/').next().unwrap_or_default());
        let _ = set_name(&name.unwrap_or_default());
        return;
    }
    // SAFETY: the flag only affects the placement of future mappings.
    unsafe { libc::personality((before | libc::ADDR_NO_RANDOMIZE) as libc::c_ulong) };
    if is_settled(current()) {
        // SAFETY: no other thread modifies `environ`.
        let environment = unsafe { libc::environ };
        // SAFETY: `argv` and `environ` are the C library's null-terminated arrays. If `execve`
        // returns, it has had no effect.
        unsafe { libc::execve(c"/proc/self/exe".as_ptr(), argv, environment.cast()) };
    }
}

fn read_assignment() -> Option<&'static Assignment> {
    let join = var(environment::JOIN).ok()?;
    let credentials = or_fatal(WorkerEnvironment::credentials());
    let assignment = Assignment {
        address: or_fatal(join.parse()),
        credentials,
        job: var(environment::JOB).ok()?.parse().ok()?,
        slot: var(environment::SLOT).ok()?.parse().ok()?,
    };
    Some(ASSIGNMENT.get_or_init(|| assignment))
}

fn or_fatal<T>(result: Result<T, impl std::fmt::Display>) -> T {
    result.unwrap_or_else(|error| exit::fatal(&error.to_string()))
}

fn run(assignment: &Assignment, arguments: Arguments) -> Result<(), JobError> {
    exit_with_launcher();
    if let Err(error) = stdio::redirect() {
        exit::fatal(&format!("cannot capture the program's output: {error}"));
    }
    crash::install_handlers();
    exit::install_exit_hook();
    // A failed peer is detected by the error on its connection, not by a signal.
    // SAFETY: ignoring `SIGPIPE` only makes such writes return an error.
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
    let heap_range = |addresses: Range<usize>| {
        let begin = heap.offset() + (addresses.start - GLOBALS_BASE) as u64;
        begin..begin + addresses.len() as u64
    };
    let mut ranges = vec![heap_range(MEMORY_BASE..layout.shared_arena().end)];
    if !globals.is_empty() {
        ranges.insert(0, heap_range(globals));
    }
    // SAFETY: the first range holds the global variables, which were copied above and which only
    // the program's thread accesses from now on. Above `MEMORY_BASE`, a process has no mappings
    // unless it requests them.
    let addresses = unsafe { FixedAddresses::new(GLOBALS_BASE, heap.offset(), ranges) };
    memory::set_layout(layout);
    let mut team = TeamOptions::new(&job.team_name()).stations(layout.workers as u16);
    team.addresses = Some(addresses);
    // The launcher reads each worker's output and its length from the heap.
    let output = (0..layout.workers).flat_map(|slot| {
        let length = layout.slot(slot).start;
        [length..length + size_of::<u64>(), layout.output(slot)]
    });
    team.published = output.map(heap_range).collect();
    team.on_failure = Some(exit::on_team_failure);
    team.share_host_memory = !job.no_shared_memory;
    team.join_timeout = TEAM_JOIN_TIMEOUT;
    team.progress = Some(job.progress);
    // The fingerprint detects a checkpoint of a different program or input. A constant suffices,
    // because a job's executable and input never change. The team does not announce that it resumes
    // from a checkpoint, because the launcher does.
    team.fingerprint = Some(0);
    team.announce_resume = false;
    team.checkpoints = job.checkpoint_policy;
    station.run_team(&team, &c_program)?;
    Ok(())
}

/// Makes the kernel kill this process when its launcher exits for any reason.
fn exit_with_launcher() {
    let parent = var(environment::PARENT).unwrap_or_default().parse().ok();
    let result = set_parent_process_death_signal(Some(Signal::KILL));
    let actual_parent = getppid().map(|parent| parent.as_raw_nonzero().get());
    if result.is_err() || actual_parent != parent {
        exit::exit_process(plurix_jobs::EXIT_RESTART);
    }
}

/// Joins the cluster with this slot's station number, counted from `station_base`. Retries while
/// the previous session with that number is being closed.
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
                let delay = started.elapsed() / 16;
                std::thread::sleep(delay.clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX));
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

/// Opens a second session, because the team is using the first, and returns it with the job number.
/// Used to update the job's record before exiting.
pub(crate) fn join_for_exit() -> Result<(Station, u64)> {
    let assignment = ASSIGNMENT
        .get()
        .expect("the assignment is read before the program runs");
    Ok((join(assignment, EXIT_STATION_BASE)?, assignment.job))
}

/// Returns the incarnation of this worker's session, or `None` before it has joined the cluster.
pub(crate) fn incarnation() -> Option<Incarnation> {
    INCARNATION.get().copied()
}

/// Closes the session that the team is using.
pub(crate) fn leave_cluster() {
    DEPARTURE.get().into_iter().for_each(LeaveHandle::leave);
}

/// Returns the address at which heap page `page` appears in the program.
pub(crate) fn address_of(page: u64) -> usize {
    let first_page = FIRST_PAGE.get().copied().unwrap_or(0);
    GLOBALS_BASE.wrapping_add((page.wrapping_sub(first_page) as usize).wrapping_mul(4096))
}

/// Copies the non-zero pages of the global variables. Pages that were never accessed are skipped,
/// because they can amount to hundreds of megabytes.
fn nonzero_pages(globals: &Range<usize>) -> Vec<(usize, Box<[u8; 4096]>)> {
    let touched = touched_pages(globals);
    let mut pages = Vec::new();
    for (index, address) in globals.clone().step_by(4096).enumerate() {
        if touched.as_ref().is_some_and(|touched| !touched[index]) {
            continue;
        }
        let page = std::ptr::with_exposed_provenance::<[u8; 4096]>(address);
        // SAFETY: the page belongs to the program's global variables, and no other thread uses
        // them.
        let bytes = Box::new(unsafe { page.read() });
        if bytes.iter().any(|byte| *byte != 0) {
            pages.push((address, bytes));
        }
    }
    pages
}

/// Returns for each page whether it is resident, swapped out, or loaded from the executable.
/// Returns `None` if `/proc/self/pagemap` is unavailable.
fn touched_pages(globals: &Range<usize>) -> Option<Vec<bool>> {
    use std::os::unix::fs::FileExt;
    let map = std::fs::File::open("/proc/self/pagemap").ok()?;
    let mut entries = vec![0; globals.len() / 4096 * 8];
    map.read_exact_at(&mut entries, (globals.start / 4096 * 8) as u64)
        .ok()?;
    // Initialized variables have contents even if they were never accessed.
    let initialized_end = memory::initialized_end();
    let addresses = globals.clone().step_by(4096);
    let entries = entries.chunks_exact(8).map(|entry| entry[7] & 0xc0 != 0);
    let is_touched = |(is_resident, address)| is_resident || address < initialized_end;
    Some(entries.zip(addresses).map(is_touched).collect())
}
