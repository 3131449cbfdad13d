//! What happens before `main`: the process finds out which program and seat it is of, joins the cluster, maps the
//! program's memory and becomes a station of its team. The linker has `__wrap_main` called in the place of `main`.

#![allow(unsafe_code)]

use std::env::{var, var_os};
use std::ffi::{CString, c_char, c_int};
use std::path::Path;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use plurix::error::SessionRefusal;
use plurix::net::{Address, Credentials, Secret};
use plurix::team::{Addresses, LineOptions, TeamOptions};
use plurix::{CheckpointStrategy, Departure, ErrorKind, Incarnation, Options, Result, Station};
use plurix_programs::{GLOBALS, MEMORY, ProgramError, environment, find, register};
use rustix::process::{Signal, getppid, set_parent_process_death_signal};
use rustix::thread::set_name;

use crate::life::{Arguments, Guest};
use crate::{console, crash, ending, memory};

/// Its processes have stations of numbers that nobody else has, so that each drops its predecessor at once.
const STATIONS: u32 = 1 << 30;
/// A second one, by which the program ends.
const LAST_STATIONS: u32 = 1 << 31;
const PATIENCE: Duration = Duration::from_secs(60);
const TEAM_PATIENCE: Duration = Duration::from_secs(600);
/// Between two attempts to join.
const PAUSE: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// The station is told why the process cannot join after this time.
const REPORT_AFTER: Duration = Duration::from_secs(1);

/// What this process was told.
#[derive(Debug, Clone)]
struct Place {
    address: Address,
    credentials: Credentials,
    program: u64,
    seat: u32,
}

static PLACE: OnceLock<Place> = OnceLock::new();
/// How the station leaves that is busy with the team.
static DEPARTURE: OnceLock<Departure> = OnceLock::new();
static INCARNATION: OnceLock<Incarnation> = OnceLock::new();
/// The heap's first page that the program has.
static FIRST_PAGE: OnceLock<u64> = OnceLock::new();

#[unsafe(no_mangle)]
extern "C" fn __wrap_main(count: c_int, texts: *const *const c_char) -> c_int {
    begin_at_known_addresses(texts);
    let Some(place) = read_place() else {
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
    let arguments = Arguments { count, texts };
    match run(place, arguments) {
        Ok(()) => ending::leave(plurix_programs::LOST),
        Err(ProgramError::Heap(error)) => ending::leave(ending::report(&error)),
        Err(error) => ending::give_up(&error.to_string()),
    }
}

/// The C library has `errno`, tables of characters and other things at addresses that compilers keep on the stack. They are the
/// same in each process if the kernel does not choose them at random, which it is told once for all that follows. Where that is
/// forbidden, as in some containers, the program runs all the same, but must not have such an address when it goes back to a
/// recovery line.
fn begin_at_known_addresses(texts: *const *const c_char) {
    const ASK: libc::c_ulong = 0xffff_ffff;
    // SAFETY: only asks.
    let now = || unsafe { libc::personality(ASK) };
    let is_known = |persona: c_int| persona < 0 || persona & libc::ADDR_NO_RANDOMIZE != 0;
    let before = now();
    if is_known(before) {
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
    if is_known(now()) {
        // SAFETY: nobody changes it meanwhile.
        let environment = unsafe { libc::environ };
        // SAFETY: texts and environment are as the C library has them; if it returns, nothing has changed.
        unsafe { libc::execve(c"/proc/self/exe".as_ptr(), texts, environment.cast()) };
    }
}

fn read_place() -> Option<&'static Place> {
    let join = var(environment::JOIN).ok()?;
    let mut credentials = match var_os(environment::KEYS) {
        Some(keys) => or_give_up(Credentials::from_dir(Path::new(&keys))),
        None => Credentials::default(),
    };
    if let Some(secret) = var_os(environment::SECRET) {
        credentials.secret = Some(or_give_up(Secret::from_file(Path::new(&secret))));
    }
    credentials.insecure_plain = var(environment::PLAIN).is_ok();
    let place = Place {
        address: or_give_up(join.parse()),
        credentials,
        program: var(environment::PROGRAM).ok()?.parse().ok()?,
        seat: var(environment::SEAT).ok()?.parse().ok()?,
    };
    Some(PLACE.get_or_init(|| place))
}

fn or_give_up<T>(result: std::result::Result<T, impl std::fmt::Display>) -> T {
    result.unwrap_or_else(|error| ending::give_up(&error.to_string()))
}

fn run(place: &Place, arguments: Arguments) -> std::result::Result<(), ProgramError> {
    end_with_host();
    if let Err(error) = console::begin() {
        ending::give_up(&format!("cannot keep what the program prints: {error}"));
    }
    crash::watch();
    ending::watch_exit();
    // Whoever is gone is noticed by the end of his connection.
    // SAFETY: from now on such a write returns an error.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
    let mut station = join(place, STATIONS)?;
    DEPARTURE.get_or_init(|| station.departure());
    INCARNATION.get_or_init(|| station.incarnation());
    if !register(&mut station, place.program, place.seat as usize)? {
        ending::leave(0);
    }
    let program = find(&mut station, place.program)?;
    let seat = place.seat as usize;
    let Some(heap) = program.ensure_memory(&mut station, seat)? else {
        return Ok(());
    };
    let layout = program.layout;
    FIRST_PAGE.get_or_init(|| heap.offset() / 4096);
    let variables = memory::variables();
    if variables.start < GLOBALS || variables.end > MEMORY {
        ending::give_up(
            "the program was linked without plurix.ld; use `pkg-config --cflags --libs plurix`",
        );
    }
    let guest = Guest {
        slot: (place.program, seat),
        layout,
        memory: heap,
        models: program.models,
        variables: pages_in_use(&variables),
        arguments,
    };
    let part = |addresses: std::ops::Range<usize>| {
        let begin = heap.offset() + (addresses.start - GLOBALS) as u64;
        begin..begin + addresses.len() as u64
    };
    let mut parts = vec![part(MEMORY..layout.shared().end)];
    if !variables.is_empty() {
        parts.insert(0, part(variables));
    }
    // SAFETY: the first part are the program's variables, which were copied above, and which nobody but the program's
    // thread touches from here on; behind `MEMORY` a process has nothing unless it was told to.
    let addresses = unsafe { Addresses::new(GLOBALS, heap.offset(), parts) };
    memory::set_layout(layout);
    let mut team = TeamOptions::new(&program.team()).stations(layout.seats as u16);
    team.addresses = Some(addresses);
    team.on_failure = Some(ending::hear_failure);
    team.common_memory = !program.is_apart;
    team.patience = TEAM_PATIENCE;
    team.progress = Some(program.progress);
    // The job fixes the executable and its input, and its launcher announces a resume.
    team.fingerprint = Some(0);
    team.announce_resume = false;
    team.lines = program.lines_every.map(|(every, blocks)| {
        LineOptions::every(every).strategy(match blocks {
            true => CheckpointStrategy::Blocking,
            false => CheckpointStrategy::NonBlocking,
        })
    });
    station.run_team(&team, &guest)?;
    Ok(())
}

/// The process ends with the one that has started it, whatever ends that.
fn end_with_host() {
    let parent = var(environment::PARENT)
        .ok()
        .and_then(|parent| parent.parse().ok());
    let asked = set_parent_process_death_signal(Some(Signal::KILL));
    let now = getppid().map(|parent| parent.as_raw_nonzero().get());
    if asked.is_err() || now != parent {
        ending::leave(plurix_programs::LOST);
    }
}

/// Joins with the number of this seat among those from `first` on; its predecessor may take a moment to be gone.
fn join(place: &Place, first: u32) -> Result<Station> {
    let mut options = Options::default();
    options.observer = true;
    options.station = Some(first + (place.program as u32 % (1 << 23)) * 64 + place.seat);
    options.credentials = place.credentials.clone();
    options.patience = PATIENCE;
    let (begun, mut reported) = (Instant::now(), String::new());
    loop {
        let joined = Station::join(&place.address, options.clone());
        match &joined {
            Err(error) if begun.elapsed() < PATIENCE && passes(error) => {
                let reason = format!("{error}\n");
                if begun.elapsed() >= REPORT_AFTER && reason != reported {
                    console::tell_host(&reason);
                    reported = reason;
                }
                std::thread::sleep((begun.elapsed() / 16).clamp(PAUSE, PAUSE_MAX));
            }
            _ => return joined,
        }
    }
}

fn passes(error: &plurix::Error) -> bool {
    match error.kind() {
        ErrorKind::Connect(error) => error.is_passing(),
        ErrorKind::Refused(refusal) => matches!(refusal, SessionRefusal::StationTaken(_)),
        _ => false,
    }
}

/// Joins once more, with the number of the program: for the end, when the first station is busy with the team.
pub(crate) fn join_again() -> Result<(Station, u64)> {
    let place = PLACE.get().expect("a program that runs was told its place");
    Ok((join(place, LAST_STATIONS)?, place.program))
}

/// The incarnation in which this worker joined the cluster, once it has.
pub(crate) fn incarnation() -> Option<Incarnation> {
    INCARNATION.get().copied()
}

/// The station leaves that is busy with the team.
pub(crate) fn leave() {
    DEPARTURE.get().into_iter().for_each(Departure::leave);
}

/// Where the program finds a page of the heap.
pub(crate) fn address_of(page: u64) -> usize {
    let first = FIRST_PAGE.get().copied().unwrap_or(0);
    GLOBALS.wrapping_add((page.wrapping_sub(first) as usize).wrapping_mul(4096))
}

/// Copies of those pages of the program's variables that have anything. Those that were never touched are not touched
/// now: there may be hundreds of megabytes of them.
fn pages_in_use(variables: &std::ops::Range<usize>) -> Vec<(usize, Box<[u8; 4096]>)> {
    let touched = touched_pages(variables);
    let mut pages = Vec::new();
    for (index, address) in variables.clone().step_by(4096).enumerate() {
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
fn touched_pages(variables: &std::ops::Range<usize>) -> Option<Vec<bool>> {
    use std::os::unix::fs::FileExt;
    let map = std::fs::File::open("/proc/self/pagemap").ok()?;
    let mut entries = vec![0; variables.len() / 4096 * 8];
    map.read_exact_at(&mut entries, (variables.start / 4096 * 8) as u64)
        .ok()?;
    // Initialised ones may not have been touched, and are in the file: up to here.
    let initialised = memory::initialised_end();
    let addresses = variables.clone().step_by(4096);
    let entries = entries.chunks_exact(8).map(|entry| entry[7] & 0xc0 != 0);
    Some(
        entries
            .zip(addresses)
            .map(|(is_there, address)| is_there || address < initialised)
            .collect(),
    )
}
