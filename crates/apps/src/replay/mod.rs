//! Records what the workers of a program do to memory and to each other, and does the same again without the program: on
//! any model, with any checkpoints, on more or fewer stations.
//!
//! ```text
//!   program ── by threads of one process ──► Trace ──► a file ──► Replay, a program for teams
//! ```
//!
//! `format.rs` has the file, which is documented in docs/file-format.md. Programs that know nothing of Plurix are recorded by
//! their page faults: `native.rs`. `resize.rs` makes a trace one of more or fewer workers.

mod app;
mod command;
mod format;
mod native;
mod player;
mod resize;

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use plurix::team::{Event, Program, run_on_threads, run_traced};

use crate::app::AppError;
pub(crate) use app::new;
pub use app::{Options, Replay};
pub use command::RecordCommand;
pub use format::Trace;
pub use native::{NativeError, record_native};

/// A trace, and what it took to record it.
#[derive(Debug)]
pub struct Recorded {
    /// What was done.
    pub trace: Trace,
    /// How long the program takes by itself,
    pub untraced_time: Duration,
    /// and how long it took while it was recorded.
    pub traced_time: Duration,
}

/// Runs the program by so many threads, once alone and once recorded.
pub(crate) fn record<P: Program>(workers: u16, program: &P) -> Result<Recorded, AppError> {
    let begin = Instant::now();
    run_on_threads(workers, program)?;
    let untraced_time = begin.elapsed();
    let events: Vec<Mutex<Vec<Event>>> = (0..workers).map(|_| Mutex::default()).collect();
    let record_event = |worker: usize, event| {
        // Nobody else has it until the program has ended.
        let mut events = events[worker]
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        events.push(event);
    };
    let begin = Instant::now();
    let (bytes, _) = run_traced(workers, program, &record_event)?;
    let traced_time = begin.elapsed();
    let events = events.into_iter().map(|events| {
        let mut events = events.into_inner().unwrap_or_else(PoisonError::into_inner);
        // The last barrier is behind the last phase.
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
        trace,
        untraced_time,
        traced_time,
    })
}
