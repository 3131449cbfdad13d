//! Runs a team program on local threads with ordinary memory. This is the baseline for benchmarks,
//! and an easy way to test a program.

pub(super) mod changes;
pub(super) mod trace;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Mutex;

use plurix_memory::{Mechanism, View};
use plurix_wire::PAGE_BYTES;

use super::region::any_region_is;
use super::run::type_erasure::{ErasedProgram, OutputHandle, TypedProgram};
use super::run::worker_threads::{run_phases, values_or_root_cause};
use super::statistics::wait_time::{WaitClock, WaitTimes};
use super::worker::{Memory, ThreadBackend, ThreadSync};
use super::{Consistency, Program, Setup, TeamError, Worker};
use crate::error::{ErrorKind, Result};
use crate::threading::join_scoped;
use trace::{Event, TraceSink};

/// Runs `program` on `workers` threads of this process, without a cluster. Returns the output of
/// each worker.
///
/// ```
/// use plurix::Result;
/// use plurix::team::{Phase, Program, Region, Setup, Worker};
///
/// /// Counts its workers.
/// struct Count;
///
/// impl Program for Count {
///     type Data = Region<u64>;
///     type Output = u64;
///
///     fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
///         setup.region(1)
///     }
///
///     fn phase(&self, worker: &mut Worker<'_>, sum: &Region<u64>, n: u64) -> Result<Phase<u64>> {
///         if n == 0 {
///             worker.atomically(0, |worker| Ok(worker.write(*sum, 0..1)?[0] += 1))?;
///             return Ok(Phase::Continue);
///         }
///         Ok(Phase::Done(worker.read(*sum, 0..1)?[0]))
///     }
/// }
///
/// assert_eq!(plurix::team::run_on_threads(3, &Count)?, [3, 3, 3]);
/// # Ok::<_, plurix::Error>(())
/// ```
///
/// # Errors
/// The first error that a worker returns.
pub fn run_on_threads<P: Program>(workers: u16, program: &P) -> Result<Vec<P::Output>> {
    run_with_sink(workers, program, None).map(|(_, outputs)| outputs)
}

/// Runs `program`, and passes each worker's events to `sink` if there is one. Returns the memory
/// size in bytes and the workers' outputs.
pub(super) fn run_with_sink<P: Program>(
    workers: u16,
    program: &P,
    sink: Option<TraceSink<'_>>,
) -> Result<(u64, Vec<P::Output>)> {
    if workers == 0 {
        return Err(TeamError::InvalidSize.into());
    }
    let workers = usize::from(workers);
    let mut setup = Setup::without_heap(workers);
    let typed = TypedProgram::new(program);
    typed.set_up(&mut setup, "")?;
    let results = run_erased(&setup, &typed, sink)?;
    Ok((setup.bytes(), typed.take(&results)))
}

fn run_erased(
    setup: &Setup<'_, '_>,
    program: &dyn ErasedProgram,
    sink: Option<TraceSink<'_>>,
) -> Result<Vec<OutputHandle>> {
    let workers = setup.workers;
    let view = View::reserve(setup.bytes(), Some(Mechanism::Emulated));
    // An emulated view is ordinary memory, so no page faults need to be handled.
    let handle = view.map_err(ErrorKind::system)?.handle();
    let (sync, waits) = (ThreadSync::new(workers), WaitTimes::new(workers));
    let serialize_sections = any_region_is(&setup.regions, Consistency::Transactional);
    if let Some(sink) = sink {
        for region in &setup.regions {
            let block_bytes = region.to_protocol().block_pages * PAGE_BYTES as u32;
            let offset = region.range().first.offset();
            sink(0, Event::Region(offset, region.bytes(), block_bytes));
        }
    }
    let run_worker = |worker, waits: WaitClock<'_>| {
        let memory = ThreadBackend {
            view: handle.clone(),
            sync: &sync,
            worker,
            waits,
            serialize_sections,
            sink,
            changes: Mutex::default(),
        };
        let mut worker = Worker::new(worker, workers, waits, Memory::Threads(memory));
        let result = catch_unwind(AssertUnwindSafe(|| {
            run_phases(program, &mut worker, 0, &|_| ())
        }));
        if !matches!(result, Ok(Ok(_))) {
            sync.fail();
        }
        result.unwrap_or_else(|panic| resume_unwind(panic))
    };
    let run_worker = &run_worker;
    let results: Vec<Result<OutputHandle>> = std::thread::scope(|scope| {
        let clocks = (0..workers).zip(waits.clocks());
        let threads: Vec<_> = clocks
            .map(|(worker, waits)| scope.spawn(move || run_worker(worker, waits)))
            .collect();
        threads.into_iter().map(join_scoped).collect()
    });
    values_or_root_cause(results)
}
