//! [`launch`]: the one call that turns a Rust program into a fault-tolerant job.
//!
//! ```text
//!   main ── launch ──► team thread: phase, phase, … last phase ──► worker 0 serves reads
//!             ▲                                                       │
//!             └────────────── Finished, in the process of worker 0 ◄──┘
//! ```
//!
//! The team never leaves its last phase: its memory stays where it is until the job ends. So the
//! result costs no extra checkpoint, and a failure while `main` prints it is an ordinary failure,
//! after which the team rolls back and `main` gets the result again.

mod adapter;
mod job_output;
mod process;

use std::fmt::{self, Debug};
use std::num::NonZero;
use std::ops::Range;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

use super::{Consistency, Program, Region, TeamError, Worker, job, run_on_threads};
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::Result;
use crate::plain::Plain;
use crate::threading::spawn_named;
use adapter::{Adapter, Request};
use process::Process;
pub use process::warn;

/// Sets the number of threads of a program that is run directly.
const WORKERS: &str = "PLURIX_WORKERS";

/// Runs `program` on a team and returns its result. Call it once, from `main`.
///
/// - Started with `plurix run` or `plurix cluster submit`, the executable runs as one process per
///   worker, takes checkpoints, and survives the failure of any process or host. The call returns
///   only in the process of worker 0, and the exit code of that process is the job's.
/// - Started directly, it runs on one thread per CPU, or on `PLURIX_WORKERS` threads, without
///   checkpoints.
///
/// ```
/// use plurix::Result;
/// use plurix::team::{Phase, Program, Region, Setup, Worker};
///
/// #[derive(Debug)]
/// struct Squares(usize);
///
/// impl Program for Squares {
///     type Data = Region<u64>;
///     type Output = ();
///
///     fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
///         setup.region(self.0)
///     }
///
///     fn phase(&self, worker: &mut Worker<'_>, data: &Region<u64>, _: u64) -> Result<Phase<()>> {
///         let range = worker.chunk(self.0);
///         for (square, n) in worker.write(*data, range.clone())?.iter_mut().zip(range) {
///             *square = (n * n) as u64;
///         }
///         Ok(Phase::Done(()))
///     }
/// }
///
/// let done = plurix::team::launch(Squares(4))?;
/// assert_eq!(done.read(done.data)?, [0, 1, 4, 9]);
/// # Ok::<_, plurix::Error>(())
/// ```
///
/// # Code that runs more than once
/// In a job, the code before the call runs in every process, and again whenever a process is
/// restarted. It must build the same `program` each time, which is checked by comparing the `Debug`
/// output, and it must not create or truncate files. The code after the call runs again if its
/// process fails before it exits. Standard output and standard error are forwarded once
/// regardless: before the call, in phases, and after the call.
///
/// # Errors
/// A phase's error is returned in the process that ran the phase. [`TeamError::InputMismatch`] if
/// the processes built different programs. [`TeamError::Launch`] for a second call in a job, or an
/// invalid environment. Failures of processes, hosts and connections are not returned: they restart
/// the process.
///
/// # Panics
/// If a phase panics.
pub fn launch<P>(program: P) -> Result<Finished<P>>
where
    P: Program + Debug + Send + 'static,
{
    // Keeps the marker in the executable, where `plurix run` searches for it.
    std::hint::black_box(&job::MARKER);
    let process = Process::start()?;
    let program = Arc::new(program);
    let (finished, result) = channel();
    let adapter = Adapter::new(Arc::clone(&program), process, finished);
    let run = move || match process {
        Some(process) => Err(adapter.run_in(process)),
        None => run_on_threads(thread_count()?, &adapter).map(drop),
    };
    let thread = spawn_named("plurix-launch", run)?;
    let Ok((output, data, requests)) = result.recv() else {
        let ended = thread.join().unwrap_or_else(|panic| resume_unwind(panic));
        return Err(ended.expect_err("a team that succeeds has sent its result"));
    };
    Ok(Finished {
        output,
        data,
        program,
        requests,
        process,
    })
}

fn thread_count() -> Result<u16> {
    let Some(text) = std::env::var_os(WORKERS) else {
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        return Ok(u16::try_from(cpus).unwrap_or(u16::MAX));
    };
    let count = text.to_str().and_then(|text| text.parse().ok());
    count.filter(|count| *count > 0).ok_or_else(|| {
        let reason = format!("invalid {WORKERS} {text:?}: expected a number from 1 to 65535");
        TeamError::Launch(reason).into()
    })
}

/// The result of [`launch`]: the output of worker 0, and access to the final contents of all
/// regions.
pub struct Finished<P: Program> {
    /// What worker 0 returned from its last phase. Use [`Worker::reduce`] to combine the results
    /// of all workers.
    pub output: P::Output,
    /// What [`Program::setup`] returned.
    pub data: P::Data,
    /// The program that was launched.
    pub program: Arc<P>,
    requests: Sender<Request>,
    process: Option<&'static Process>,
}

impl<P: Program> Finished<P> {
    /// Copies the final contents of `region`.
    ///
    /// # Errors
    /// As [`read_range`](Self::read_range).
    pub fn read<T: Plain>(&self, region: Region<T>) -> Result<Vec<T>> {
        self.read_range(region, 0..region.len())
    }

    /// Copies part of the final contents of `region`.
    ///
    /// # Errors
    /// [`ErrorKind::OutOfRegion`] if `range` is not within the region.
    pub fn read_range<T: Plain>(&self, region: Region<T>, range: Range<usize>) -> Result<Vec<T>> {
        let (offset, count) = region.locate(&range)?;
        let values = match self.process {
            Some(process) if process.is_transactional() => process.read_heap(offset, count),
            _ => {
                // All workers have finished, so a transactional region needs no atomic section.
                let region = Region::at(region.offset(), region.len(), Consistency::Weak);
                let (reply, values) = channel();
                let read = move |worker: &Worker<'_>| {
                    let mut values = vec![T::new_zeroed(); count];
                    let read = worker.read_into(region, range.start, &mut values);
                    // Sending cannot fail, because `read_range` blocks until it has the reply.
                    let _ = reply.send(read.map(|()| values));
                };
                // If worker 0 has exited, sending fails and drops `reply`, so `recv` fails too.
                let _ = self.requests.send(Box::new(read));
                let gone = |_| Err(TeamError::WorkerFailed.into());
                values.recv().unwrap_or_else(gone)
            }
        };
        match self.process {
            Some(process) => process.check(values),
            None => values,
        }
    }
}

impl<P: Program<Output: Debug> + Debug> Debug for Finished<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Finished")
            .field("output", &self.output)
            .field("program", &self.program)
            .finish_non_exhaustive()
    }
}
