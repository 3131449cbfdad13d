//! Records a trace of an unmodified multithreaded program that is not linked with Plurix.
//!
//! The program runs with a small preloaded library (`c/recorder.c`) that detects each thread's
//! accesses through page faults. The library is compiled on demand, on the assumption that users
//! with a C program have a C compiler.
//!
//! A trace consists of phases that all workers start and end together. Each serial section of the
//! program (before the first thread is created, between parallel sections, and after the last join)
//! becomes a phase in which only one worker is active.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io, mem};

use plurix::team::Event;

use crate::{Recorded, Trace};

const RECORDER: &str = include_str!("../c/recorder.c");

/// The record types that the preloaded library writes. Each record has two operands.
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

/// An error from recording an unmodified program.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NativeError {
    /// The C compiler is missing or failed.
    #[error("cannot compile the recorder library with cc: {0}")]
    Compiler(String),
    /// The program could not be started.
    #[error("cannot start {name}")]
    Start {
        /// The program's name.
        name: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The program exited unsuccessfully.
    #[error("the program failed ({0}); no trace was recorded")]
    Failed(ExitStatus),
    /// The recorder's temporary files could not be written or read.
    #[error("cannot access the recorder's temporary files: {0}")]
    Io(#[from] io::Error),
    /// The program created no threads or no shared mapping.
    #[error("the program has no threads that share mapped memory; map shared data with MAP_SHARED")]
    NoSharedMemory,
    /// The program uses a barrier that does not include all workers.
    #[error(
        "the program uses a barrier for {count} of {workers} threads; traces support only \
         barriers across all threads"
    )]
    PartialBarrier {
        /// Number of threads that the barrier includes.
        count: u64,
        /// Total number of workers.
        workers: usize,
    },
}

/// Runs the command line `program` twice: first with tracing, then without tracing and with its
/// output discarded. Temporary files are created in `directory`, which must be empty.
///
/// # Errors
/// [`NativeError`] if the program cannot be run or its behavior cannot be represented as a trace.
pub fn record_native(program: &[OsString], directory: &Path) -> Result<Recorded, NativeError> {
    let library = directory.join("recorder.so");
    compile(directory, &library)?;
    let files = directory.join("threads");
    fs::create_dir(&files)?;
    let environment = [("LD_PRELOAD", &library), ("PLURIX_RECORD", &files)];
    let traced_time = run(program, |command| command.envs(environment))?;
    let untraced_time = run(program, |it| it.stdout(Stdio::null()).stderr(Stdio::null()))?;
    Ok(Recorded {
        trace: merge(&read_all(&files)?)?,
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
    if compiled.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&compiled.stderr);
    let first = stderr.lines().next().unwrap_or("no error message");
    Err(NativeError::Compiler(first.to_owned()))
}

/// Runs the program to completion and returns the elapsed time.
fn run(
    program: &[OsString],
    prepare: impl FnOnce(&mut Command) -> &mut Command,
) -> Result<Duration, NativeError> {
    let (name, arguments) = (&program[0], &program[1..]);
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

/// Reads the records of each thread, starting with the main thread.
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

/// A maximal serial or parallel section of the program.
#[derive(Default)]
struct Segment {
    /// The main thread's events in this segment.
    main_events: Vec<Event>,
    /// The threads that ran concurrently with the main thread. Empty for a serial section.
    children: Vec<usize>,
}

/// Combines the per-thread records into a trace.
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
    // The main thread is not a separate worker if it only waits for its children.
    let is_access_or_sync = |event: &Event| !matches!(event, Event::Compute(_));
    let main_participates = parallel().any(|it| it.main_events.iter().any(is_access_or_sync));
    let first_child = usize::from(main_participates);
    let workers = first_child + max_children;
    let is_partial = |it: &&Record| it[0] == kinds::BARRIER && it[1] != workers as u64;
    if let Some(&[_, count, _]) = threads.iter().flatten().find(is_partial) {
        return Err(NativeError::PartialBarrier { count, workers });
    }
    let mut workers = vec![Vec::new(); workers];
    for segment in segments {
        if segment.children.is_empty() || main_participates {
            workers[0].extend(segment.main_events);
        }
        for (worker, thread) in workers[first_child..].iter_mut().zip(segment.children) {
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

/// Splits the main thread's records into serial and parallel segments.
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
        // A recorded barrier always includes all workers, so convert it to the end of a phase,
        // which can be replayed under every consistency model.
        kinds::BARRIER => Event::EndPhase,
        kinds::LOCK => Event::Lock(first as u32),
        kinds::UNLOCK => Event::Unlock(first as u32),
        kinds::WORK if first > 0 => Event::Compute(first),
        _ => return None,
    })
}
