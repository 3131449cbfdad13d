//! What the workers of a team do to memory and to each other: for whoever wants to have the same done again, without the
//! program.

use std::cell::Cell;

use rustix::time::{ClockId, clock_gettime};

use super::threads::run_with_sink;
use super::{Program, TeamError};
use crate::error::Result;

/// One thing that a worker does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Event {
    /// It is lent memory to be read: so many bytes from this one on.
    Read(u64, u64),
    /// It is lent memory to be changed.
    Write(u64, u64),
    /// It loads or stores a word in which workers may race.
    RacyAccess(u64),
    /// It meets all others at a barrier within a phase.
    Barrier,
    /// It meets them behind a phase.
    EndPhase,
    /// It takes a lock,
    Lock(u32),
    /// and gives it back.
    Unlock(u32),
    /// It raises a flag to a value,
    SetFlag(u32, u64),
    /// or waits until one is as high.
    WaitFlag(u32, u64),
    /// It adds to a counter.
    FetchAdd(u32, u64),
    /// It has had a processor for so many microseconds since it last met others, had to do with a lock or a flag, or began.
    Compute(u64),
}

/// Who is told what each worker does.
pub type TraceSink<'t> = &'t (dyn Fn(usize, Event) + Sync);

/// Runs the program by so many threads of this process, as [`run_on_threads`](super::run_on_threads), and tells what each of
/// them does. All regions lie in one piece of memory, of which the length in bytes is returned, with what each worker
/// returns.
///
/// # Errors
/// As [`run_on_threads`](super::run_on_threads).
pub fn run_traced<P: Program>(
    workers: u16,
    program: &P,
    sink: TraceSink<'_>,
) -> Result<(u64, Vec<P::Output>)> {
    if workers == 0 {
        return Err(TeamError::InvalidSize.into());
    }
    let timed_sink = |worker, event| {
        let is_nonblocking = matches!(
            event,
            Event::Read(..) | Event::Write(..) | Event::RacyAccess(_) | Event::FetchAdd(..)
        );
        if let Some(work) = (!is_nonblocking)
            .then(take_cpu_time)
            .filter(|work| *work > 0)
        {
            sink(worker, Event::Compute(work));
        }
        sink(worker, event);
    };
    run_with_sink(workers, program, Some(&timed_sink))
}

/// What this thread has done since its last event was to wait for others, or to wake them. With a thousand threads on a few
/// processors that is more than their work.
pub(super) fn discard_cpu_time() {
    take_cpu_time();
}

/// Microseconds that this thread has had a processor for since it asked last.
fn take_cpu_time() -> u64 {
    thread_local! {
        static REPORTED_MICROS: Cell<u64> = const { Cell::new(0) };
    }
    let total = clock_gettime(ClockId::ThreadCPUTime);
    let total = total.tv_sec as u64 * 1_000_000 + total.tv_nsec as u64 / 1000;
    total - REPORTED_MICROS.replace(total)
}
