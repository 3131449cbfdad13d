//! Records the memory accesses and synchronization operations of a program's workers, so that they
//! can be replayed without the program.

use std::cell::Cell;

use rustix::time::{ClockId, clock_gettime};

use super::run_with_sink;
use crate::error::Result;
use crate::team::Program;

/// A traced operation of a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Event {
    /// A shared borrow of memory: offset and length in bytes.
    Read(u64, u64),
    /// A mutable borrow of memory: offset and length in bytes.
    Write(u64, u64),
    /// A load or store of the cell at this offset, which may race with other workers.
    RacyAccess(u64),
    /// A barrier within a phase.
    Barrier,
    /// The barrier at the end of a phase.
    EndPhase,
    /// Acquisition of the lock with this number.
    Lock(u32),
    /// Release of the lock with this number.
    Unlock(u32),
    /// An update of a flag: flag number and new value.
    SetFlag(u32, u64),
    /// A wait for a flag: flag number and minimum value.
    WaitFlag(u32, u64),
    /// An addition to a counter: counter number and increment.
    FetchAdd(u32, u64),
    /// CPU time in microseconds since the worker's last barrier, lock or flag operation, or since
    /// it started.
    Compute(u64),
}

/// A callback that receives each traced event with the index of its worker.
pub type TraceSink<'t> = &'t (dyn Fn(usize, Event) + Sync);

/// Like [`run_on_threads`](crate::team::run_on_threads), but passes every worker's operations to
/// `sink`. All regions are in one contiguous block of memory. Returns the size of that block in
/// bytes and the output of each worker.
///
/// # Errors
/// As [`run_on_threads`](crate::team::run_on_threads).
pub fn run_traced<P: Program>(
    workers: u16,
    program: &P,
    sink: TraceSink<'_>,
) -> Result<(u64, Vec<P::Output>)> {
    let timed_sink = |worker, event| {
        use Event::{FetchAdd, RacyAccess, Read, Write};
        let is_nonblocking = matches!(event, Read(..) | Write(..) | RacyAccess(_) | FetchAdd(..));
        let work = if is_nonblocking { 0 } else { take_cpu_time() };
        if work > 0 {
            sink(worker, Event::Compute(work));
        }
        sink(worker, event);
    };
    run_with_sink(workers, program, Some(&timed_sink))
}

/// Returns this thread's CPU time since the previous call, in microseconds.
pub(crate) fn take_cpu_time() -> u64 {
    thread_local! {
        static REPORTED_MICROS: Cell<u64> = const { Cell::new(0) };
    }
    let total = clock_gettime(ClockId::ThreadCPUTime);
    let total = total.tv_sec as u64 * 1_000_000 + total.tv_nsec as u64 / 1000;
    total - REPORTED_MICROS.replace(total)
}
