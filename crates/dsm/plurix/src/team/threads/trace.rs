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
    /// A region: offset, length and block size in bytes. Worker 0 starts with all regions.
    Region(u64, u64, u32),
    /// A request to fetch memory in the background: offset and length in bytes.
    Prefetch(u64, u64),
    /// The previous read or write obtains all of its pages before it accesses any.
    Prefault,
    /// The next write replaces its bytes without reading them. A transaction commits all of them.
    Overwrite,
    /// What the worker has changed in one page since its last barrier, lock or flag operation.
    /// Protocols send only changed bytes, which may be few of the mutably borrowed ones.
    Changed {
        /// The offset of the page divided by the page size.
        page: u32,
        /// Bit `i` is set if cache line `i` of the page has changed.
        cache_lines: u64,
        /// Size of the changes in a commit: their bytes, plus a header for each run of bytes.
        bytes: u16,
    },
}

impl Event {
    /// Returns whether the event is a barrier, lock or flag operation.
    #[must_use]
    pub fn is_sync(self) -> bool {
        use Event::{Barrier, EndPhase, Lock, SetFlag, Unlock, WaitFlag};
        matches!(
            self,
            Barrier | EndPhase | Lock(_) | Unlock(_) | SetFlag(..) | WaitFlag(..)
        )
    }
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
    let timed_sink = |worker, event: Event| {
        let work = if event.is_sync() { take_cpu_time() } else { 0 };
        if work > 0 {
            sink(worker, Event::Compute(work));
        }
        sink(worker, event);
    };
    run_with_sink(workers, program, Some(&timed_sink))
}

thread_local! {
    /// The CPU time of this thread that has been reported or excluded, in nanoseconds.
    static REPORTED_NANOS: Cell<u64> = const { Cell::new(0) };
}

fn cpu_nanos() -> u64 {
    let total = clock_gettime(ClockId::ThreadCPUTime);
    total.tv_sec as u64 * 1_000_000_000 + total.tv_nsec as u64
}

/// Returns this thread's CPU time since the previous call, in microseconds.
pub(crate) fn take_cpu_time() -> u64 {
    let total = cpu_nanos();
    total / 1000 - REPORTED_NANOS.replace(total) / 1000
}

/// Runs `action`, and excludes its CPU time from the trace.
pub(crate) fn untimed<R>(action: impl FnOnce() -> R) -> R {
    let start = cpu_nanos();
    let result = action();
    REPORTED_NANOS.set(REPORTED_NANOS.get() + cpu_nanos() - start);
    result
}
