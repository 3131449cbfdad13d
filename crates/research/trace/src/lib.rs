//! Traces: their file format, recording and resizing.
//!
//! A trace captures the memory accesses and synchronization of a program's workers. It can be
//! replayed without the program, under any consistency model and checkpoint policy, and on a
//! different number of stations.
//!
//! ```text
//!   program ── run on local threads ──► Trace ──► file ──► replay, simulation or estimate
//! ```
//!
//! `format.rs` implements the file format, which is documented in docs/file-format.md. `resize.rs`
//! adapts a trace to a different number of workers.

mod format;
mod resize;

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use plurix::team::{Event, Program, run_on_threads, run_traced};

pub use format::{InvalidTrace, Trace};

/// Size of a cache line in bytes.
pub const CACHE_LINE_BYTES: usize = 64;
/// Size of a page in bytes, which is the granularity of a native recording.
pub const PAGE_BYTES: usize = 4096;

/// A trace and the cost of recording it.
#[derive(Debug)]
pub struct Recorded {
    /// The recorded trace.
    pub trace: Trace,
    /// The program's run time without tracing.
    pub untraced_time: Duration,
    /// The program's run time with tracing.
    pub traced_time: Duration,
    /// Whether the trace covers the whole parallel part of the run.
    pub is_complete: bool,
}

/// Runs `program` on `workers` threads twice, first without tracing and then with it.
pub fn record<P: Program>(workers: u16, program: &P) -> plurix::Result<Recorded> {
    let begin = Instant::now();
    run_on_threads(workers, program)?;
    let untraced_time = begin.elapsed();
    let events: Vec<Mutex<Vec<Event>>> = (0..workers).map(|_| Mutex::default()).collect();
    let record_event = |worker: usize, event| {
        // The lock is uncontended, because each worker has its own buffer.
        let events = events[worker].lock();
        events.unwrap_or_else(PoisonError::into_inner).push(event);
    };
    let begin = Instant::now();
    let (bytes, _) = run_traced(workers, program, &record_event)?;
    let traced_time = begin.elapsed();
    let events = events.into_iter().map(|events| {
        let mut events = events.into_inner().unwrap_or_else(PoisonError::into_inner);
        // Replace the barrier that follows the last phase by an end-of-phase event.
        events.pop_if(|last| *last == Event::Barrier);
        events.push(Event::EndPhase);
        events
    });
    let trace = Trace {
        bytes,
        is_page_granular: false,
        workers: events.collect(),
    };
    Ok(Recorded {
        is_complete: true,
        trace,
        untraced_time,
        traced_time,
    })
}
