//! What the workers of a team do to memory and to each other: for whoever wants to have the same done again, without the
//! program.

use std::cell::Cell;

use rustix::time::{ClockId, clock_gettime};

use super::threads::run_told;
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
    Race(u64),
    /// It meets all others at a barrier within a phase.
    Meet,
    /// It meets them behind a phase.
    EndPhase,
    /// It takes a lock,
    Lock(u32),
    /// and gives it back.
    Unlock(u32),
    /// It raises a flag to a value,
    Raise(u32, u64),
    /// or waits until one is as high.
    Await(u32, u64),
    /// It adds to a counter.
    Count(u32, u64),
    /// It has had a processor for so many microseconds since it last met others, had to do with a lock or a flag, or began.
    Work(u64),
}

/// Who is told what each worker does.
pub type Teller<'t> = &'t (dyn Fn(usize, Event) + Sync);

/// Runs the program by so many threads of this process, as [`run_by_threads`](super::run_by_threads), and tells what each of
/// them does. All regions lie in one piece of memory, of which the length in bytes is returned, with what each worker
/// returns.
///
/// # Errors
/// As [`run_by_threads`](super::run_by_threads).
pub fn run_traced<P: Program>(
    workers: u16,
    program: &P,
    tell: Teller<'_>,
) -> Result<(u64, Vec<P::Output>)> {
    if workers == 0 {
        return Err(TeamError::Size.into());
    }
    let tell_work_first = |worker, event| {
        let is_by_itself = matches!(
            event,
            Event::Read(..) | Event::Write(..) | Event::Race(_) | Event::Count(..)
        );
        if let Some(work) = (!is_by_itself).then(new_work).filter(|work| *work > 0) {
            tell(worker, Event::Work(work));
        }
        tell(worker, event);
    };
    run_told(workers, program, Some(&tell_work_first))
}

/// What this thread has done since its last event was to wait for others, or to wake them. With a thousand threads on a few
/// processors that is more than their work.
pub(super) fn forget_work() {
    new_work();
}

/// Microseconds that this thread has had a processor for since it asked last.
fn new_work() -> u64 {
    thread_local! {
        static TOLD: Cell<u64> = const { Cell::new(0) };
    }
    let all = clock_gettime(ClockId::ThreadCPUTime);
    let all = all.tv_sec as u64 * 1_000_000 + all.tv_nsec as u64 / 1000;
    all - TOLD.replace(all)
}
