//! Records what the threads of an ordinary program do, which knows nothing of Plurix.
//!
//! The program is run with a small library before all others (`c/recorder.c`), which notices by page faults what each
//! thread touches. It is compiled when it is needed: whoever has a program in C has a compiler.
//!
//! A trace knows phases, which all workers begin and end together. What happens before the first thread begins, between the
//! end of the last one and the beginning of the next, and behind the last one, is a phase in which one worker alone does
//! something.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io, mem};

use plurix::team::Event;

use super::{Recorded, Trace};

const RECORDER: &str = include_str!("../../c/recorder.c");

/// What the library writes: these kinds, each with two numbers.
mod kinds {
    pub(super) const READ: u64 = 1;
    pub(super) const WRITE: u64 = 2;
    pub(super) const BARRIER: u64 = 3;
    pub(super) const LOCK: u64 = 4;
    pub(super) const UNLOCK: u64 = 5;
    pub(super) const WORK: u64 = 6;
    pub(super) const SPAWN: u64 = 7;
    pub(super) const JOIN: u64 = 8;
    pub(super) const END: u64 = 9;
}

/// Why a program cannot be recorded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NativeError {
    /// There is no C compiler, or it fails.
    #[error("cc is needed to record a program, and does not work here: {0}")]
    Compiler(String),
    /// It cannot be started.
    #[error("cannot start {name}")]
    Start {
        /// Its name.
        name: String,
        /// Why.
        source: io::Error,
    },
    /// It has failed.
    #[error("the program has failed ({0}), so there is nothing to record")]
    Failed(ExitStatus),
    /// What it does is written to a directory, which does not work.
    #[error("cannot keep what the program does: {0}")]
    Io(#[from] io::Error),
    /// It has no shared memory.
    #[error(
        "the program has no threads that share mapped memory: what they share must be mapped with MAP_SHARED"
    )]
    NoSharedMemory,
    /// Some of its barriers are not for all.
    #[error(
        "the program has a barrier for {count} of {workers} threads; a trace knows those of all alone"
    )]
    PartialBarrier {
        /// How many meet there.
        count: u64,
        /// How many there are.
        workers: usize,
    },
}

/// Runs a program and its arguments twice: recorded, and then alone, when nobody sees what it prints. What is needed for that is
/// put into an empty `directory`.
///
/// # Errors
/// [`NativeError`] says what to change.
pub fn record_native(program: &[OsString], directory: &Path) -> Result<Recorded, NativeError> {
    let library = directory.join("recorder.so");
    compile(directory, &library)?;
    let files = directory.join("threads");
    fs::create_dir(&files)?;
    let traced_time = run(program, |command| {
        command
            .env("LD_PRELOAD", &library)
            .env("PLURIX_RECORD", &files)
    })?;
    let untraced_time = run(program, |command| {
        command.stdout(Stdio::null()).stderr(Stdio::null())
    })?;
    let threads = read_all(&files)?;
    Ok(Recorded {
        trace: merge(&threads)?,
        untraced_time,
        traced_time,
    })
}

fn compile(directory: &Path, library: &Path) -> Result<(), NativeError> {
    let source = directory.join("recorder.c");
    fs::write(&source, RECORDER)?;
    let compiled = Command::new("cc")
        .args(["-O2", "-shared", "-fPIC", "-o"])
        .args([library, &source])
        .args(["-ldl", "-lpthread"])
        .output()
        .map_err(|error| NativeError::Compiler(error.to_string()))?;
    match compiled.status.success() {
        true => Ok(()),
        false => {
            let stderr = String::from_utf8_lossy(&compiled.stderr);
            let first = stderr.lines().next().unwrap_or("it says nothing");
            Err(NativeError::Compiler(first.to_owned()))
        }
    }
}

/// Returns how long it took.
fn run(
    program: &[OsString],
    prepare: impl FnOnce(&mut Command) -> &mut Command,
) -> Result<Duration, NativeError> {
    let (name, arguments) = program.split_first().expect("a program has a name");
    let begin = Instant::now();
    let finished = prepare(Command::new(name).args(arguments)).status();
    let status = finished.map_err(|source| NativeError::Start {
        name: name.to_string_lossy().into_owned(),
        source,
    })?;
    match status.success() {
        true => Ok(begin.elapsed()),
        false => Err(NativeError::Failed(status)),
    }
}

type Record = [u64; 3];

/// What each thread has done, the first one first.
fn read_all(files: &Path) -> io::Result<Vec<Vec<Record>>> {
    let mut threads = Vec::new();
    loop {
        let file = files.join(threads.len().to_string());
        let bytes = match fs::read(file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(threads),
            read => read?,
        };
        let (words, _) = bytes.as_chunks::<8>();
        let words: Vec<u64> = words.iter().map(|word| u64::from_ne_bytes(*word)).collect();
        threads.push(words.as_chunks().0.to_vec());
    }
}

/// What happens from one moment to the next at which the first thread begins, or ceases, to be alone.
#[derive(Default)]
struct Segment {
    /// What the first thread has done,
    main_events: Vec<Event>,
    /// and who ran beside it.
    children: Vec<usize>,
}

/// Makes a trace of what each thread has done.
fn merge(threads: &[Vec<Record>]) -> Result<Trace, NativeError> {
    let main_records = threads.first().map_or(&[][..], Vec::as_slice);
    let segments = segments(main_records);
    let parallel = || segments.iter().filter(|it| !it.children.is_empty());
    let max_children = parallel().map(|it| it.children.len()).max().unwrap_or(0);
    let bytes = main_records.last().filter(|last| last[0] == kinds::END);
    let bytes = bytes.map_or(0, |last| last[1]);
    if max_children == 0 || bytes == 0 {
        return Err(NativeError::NoSharedMemory);
    }
    // Who only waits for the others is none of them.
    let main_participates = parallel().any(|segment| {
        segment
            .main_events
            .iter()
            .any(|it| !matches!(it, Event::Compute(_)))
    });
    let count = max_children + usize::from(main_participates);
    let partial_barrier = threads
        .iter()
        .flatten()
        .find(|it| it[0] == kinds::BARRIER && it[1] != count as u64);
    if let Some(partial_barrier) = partial_barrier {
        return Err(NativeError::PartialBarrier {
            count: partial_barrier[1],
            workers: count,
        });
    }
    let mut workers = vec![Vec::new(); count];
    for Segment {
        main_events: first,
        children,
    } in segments
    {
        let is_serial = children.is_empty();
        if is_serial || main_participates {
            workers[0].extend(first);
        }
        for (worker, thread) in workers[usize::from(main_participates)..]
            .iter_mut()
            .zip(children)
        {
            let records = threads.get(thread).map_or(&[][..], Vec::as_slice);
            worker.extend(records.iter().filter_map(event));
        }
        workers.iter_mut().for_each(|it| it.push(Event::EndPhase));
    }
    Ok(Trace {
        bytes,
        is_page_granular: true,
        workers,
    })
}

/// What the first thread has done, alone and beside others.
fn segments(main_records: &[Record]) -> Vec<Segment> {
    let (mut finished, mut current) = (Vec::new(), Segment::default());
    let mut running = BTreeSet::new();
    for record in main_records {
        let [kind, thread, _] = *record;
        match kind {
            kinds::SPAWN => {
                if running.is_empty() {
                    finished.push(mem::take(&mut current));
                }
                running.insert(thread);
                current.children.push(thread as usize);
            }
            kinds::JOIN => {
                if running.remove(&thread) && running.is_empty() {
                    finished.push(mem::take(&mut current));
                }
            }
            _ => current.main_events.extend(event(record)),
        }
    }
    finished.push(current);
    finished.retain(|it| !it.main_events.is_empty() || !it.children.is_empty());
    finished
}

fn event(record: &Record) -> Option<Event> {
    let [kind, first, second] = *record;
    Some(match kind {
        kinds::READ => Event::Read(first, second),
        kinds::WRITE => Event::Write(first, second),
        // All meet there, so that it may as well be the end of a phase: that every model knows.
        kinds::BARRIER => Event::EndPhase,
        kinds::LOCK => Event::Lock(first as u32),
        kinds::UNLOCK => Event::Unlock(first as u32),
        kinds::WORK if first > 0 => Event::Compute(first),
        _ => return None,
    })
}
