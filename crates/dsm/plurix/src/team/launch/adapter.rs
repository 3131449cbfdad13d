//! Wraps the user's program: publishes its output after each phase, and holds the team in its last
//! phase while `main` uses the result.

use std::fmt::Debug;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};

use super::process::Process;
use crate::error::{Error, Result};
use crate::team::{Phase, Program, Registry, Setup, TeamError, Worker};
use crate::threading::MutexExt as _;

/// A read that `main` asks worker 0 to perform.
pub(super) type Request = Box<dyn FnOnce(&Worker<'_>) + Send>;

/// The values that worker 0 sends to `main`.
type Outcome<P> = (
    <P as Program>::Output,
    <P as Program>::Data,
    Sender<Request>,
);

/// Contributed to the final barrier, to distinguish it from the program's own barriers.
const FINISHED: u64 = u64::from_le_bytes(*b"finished");

pub(super) struct Adapter<P: Program> {
    program: Arc<P>,
    /// `None` if the workers are threads of this process.
    process: Option<&'static Process>,
    /// The result of worker 0, if it runs in this process and has finished.
    result: Mutex<Option<(P::Output, P::Data)>>,
    main: Sender<Outcome<P>>,
}

impl<P: Program + Debug + Send> Adapter<P> {
    pub(super) fn new(
        program: Arc<P>,
        process: Option<&'static Process>,
        main: Sender<Outcome<P>>,
    ) -> Self {
        Self {
            program,
            process,
            result: Mutex::new(None),
            main,
        }
    }

    /// Runs this process's worker. Returns only with an error of the program.
    pub(super) fn run_in(&self, process: &Process) -> Error {
        let team = process.team_options().fingerprint_of(&self.program);
        // Only a transactional team reaches this callback. Its regions are in the heap, so `main`
        // can read them without any worker, and this thread parks until the process exits.
        let ended = process.station().run_team_and_finish(&team, self, |_, _| {
            drop(self.send_result());
            loop {
                std::thread::park();
            }
        });
        let error = process.check(ended).expect_err("the team never ends");
        match error.team() {
            Some(TeamError::FingerprintMismatch(_)) => TeamError::InputMismatch.into(),
            _ => error,
        }
    }

    /// Sends the result to `main`, if this process has it. Returns the requests that `main` makes.
    fn send_result(&self) -> Receiver<Request> {
        let (requests, received) = channel();
        let mut result = self.result.lock_unpoisoned();
        if let Some((output, data)) = result.take() {
            // Sending cannot fail, because `main` is blocked in `launch` until it has the result.
            let _ = self.main.send((output, data, requests));
        }
        received
    }

    /// Waits until all workers have finished, and then lets worker 0 execute the region reads that
    /// `main` requests.
    fn finish(&self, worker: &mut Worker<'_>) -> Result<()> {
        // Release devices now, because `main` may exit while a driver is still cleaning up.
        worker.register(Registry::new())?;
        let (slot, incarnation) = self.process.map_or((0, 0), Process::identity);
        let all = worker.gather([FINISHED, slot, incarnation])?;
        if all.iter().any(|[word, ..]| *word != FINISHED) {
            return Err(TeamError::CollectiveMismatch.into());
        }
        if let Some(process) = self.process {
            // Run a second barrier, so that worker 0 cannot exit before the other processes have
            // called `tolerate_failures`. Its exit would otherwise make them restart.
            if worker.index() > 0 {
                process.tolerate_failures();
                // An error can be ignored: either worker 0 gets it too and restarts the job, or
                // worker 0 has already passed the barrier.
                let _ = worker.barrier();
                let [_, slot, incarnation] = all[0];
                process.restart_with(slot as usize, incarnation);
            }
            process.check(worker.barrier())?;
            process.tolerate_failures();
        }
        if worker.index() == 0 {
            self.send_result().iter().for_each(|read| read(worker));
            while self.process.is_some() {
                std::thread::park();
            }
        }
        Ok(())
    }
}

impl<P: Program + Debug + Send> Program for Adapter<P> {
    type Data = P::Data;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<P::Data> {
        let data = self.program.setup(setup);
        match self.process {
            Some(process) => process.end_setup(data),
            None => data,
        }
    }

    fn restore(&self, worker: &Worker<'_>, data: &P::Data) -> Result<Registry> {
        let registry = self.program.restore(worker, data);
        match self.process {
            Some(process) => process.check(registry),
            None => registry,
        }
    }

    fn phase(&self, worker: &mut Worker<'_>, data: &P::Data, phase: u64) -> Result<Phase<()>> {
        let mut outcome = self.program.phase(worker, data, phase);
        if let Some(process) = self.process {
            outcome = process.end_phase(1 + worker.index(), phase, outcome);
        }
        let Phase::Done(output) = outcome? else {
            return Ok(Phase::Continue);
        };
        if worker.index() == 0 {
            *self.result.lock_unpoisoned() = Some((output, *data));
        }
        if !self.process.is_some_and(Process::is_transactional) {
            self.finish(worker)?;
        }
        Ok(Phase::Done(()))
    }
}
