//! Tests of external state: it is saved for checkpoints, and restored on all stations.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use plurix::team::{
    CheckpointPolicy, Consistency, DeferredWrite, ExternalState, Phase, Program, Region, Registry,
    Setup, TeamError, TeamOptions, Worker, run_on_threads,
};
use plurix::{CheckpointStrategy, Cluster, Interrupt, Result};

use super::{
    await_checkpoint, every_phase, fail_station, no_regions, program, run_with_replacement,
};

const FAILURE_PHASE: u64 = 5;
const LAST_PHASE: u64 = 8;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// The station of worker 1 fails.
    Station,
    /// Worker 1 loses its state during a phase.
    LostInPhase,
    /// Worker 1 loses its state while it is saved.
    LostInSave,
    /// As `LostInPhase`, after worker 1 has failed to save its state twice.
    CanceledCheckpoints,
}

/// Counts the phases that a worker has run.
struct Counter {
    value: u64,
    saved: Region<u64>,
    /// The fault that this worker injects, unless it has already happened.
    fault: Option<Fault>,
}

fn lost() -> plurix::Error {
    TeamError::ExternalStateLost(Arc::new(std::io::Error::other("injected reset"))).into()
}

impl ExternalState for Counter {
    fn save(&mut self, worker: &Worker<'_>) -> Result<()> {
        let fault = self.fault.filter(|_| self.value >= FAILURE_PHASE - 1);
        if fault == Some(Fault::CanceledCheckpoints) {
            worker.write_from(self.saved, worker.index(), &[u64::MAX / 2])?;
            return Err(worker.abort("injected error"));
        }
        if fault == Some(Fault::LostInSave) && self.value > FAILURE_PHASE {
            return Err(lost());
        }
        worker.write_from(self.saved, worker.index(), &[self.value])
    }
}

struct Count<'a> {
    fault: Fault,
    has_started: &'a AtomicBool,
    interrupt: Option<Interrupt>,
}

impl Program for Count<'_> {
    type Data = Region<u64>;
    type Output = u64;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
        setup.region(setup.workers())
    }

    fn restore(&self, worker: &Worker<'_>, &saved: &Region<u64>) -> Result<Registry> {
        let index = worker.index();
        let value = worker.read(saved, index..index + 1)?[0];
        let injects = index == 1 && !self.has_started.swap(true, Ordering::Relaxed);
        let fault = injects.then_some(self.fault);
        Ok(Registry::new().with(Counter {
            value,
            saved,
            fault,
        }))
    }

    fn phase(&self, worker: &mut Worker<'_>, _: &Region<u64>, phase: u64) -> Result<Phase<u64>> {
        let mut counter = worker.external::<Counter>()?;
        assert_team_error!(worker.external::<Counter>(), ExternalStateBorrowed(_));
        counter.value += 1;
        let (value, fault) = (counter.value, counter.fault);
        drop(counter);
        // After this barrier, the state of the survivors is ahead of the checkpoint.
        worker.barrier()?;
        match fault.filter(|_| phase == FAILURE_PHASE) {
            Some(Fault::Station) => fail_station(worker, self.interrupt.as_ref().unwrap())?,
            Some(Fault::LostInPhase | Fault::CanceledCheckpoints) => return Err(lost()),
            Some(Fault::LostInSave) | None => {}
        }
        if phase == LAST_PHASE {
            return Ok(Phase::Done(value));
        }
        Ok(Phase::Continue)
    }
}

fn count(fault: Fault, has_started: &AtomicBool, interrupt: Option<Interrupt>) -> Count<'_> {
    Count {
        fault,
        has_started,
        interrupt,
    }
}

#[test]
fn all_workers_resume_with_the_state_of_the_checkpoint() {
    for (fault, stations, first_phase) in [
        (Fault::Station, 2, FAILURE_PHASE),
        (Fault::LostInPhase, 1, FAILURE_PHASE),
        (Fault::LostInPhase, 3, FAILURE_PHASE),
        (Fault::LostInSave, 2, FAILURE_PHASE),
        (Fault::CanceledCheckpoints, 2, FAILURE_PHASE - 2),
    ] {
        let (cluster, has_started) = (Cluster::local(0).unwrap(), AtomicBool::new(false));
        let mut options = TeamOptions::new("external").stations(stations).workers(2);
        options.checkpoints = Some(every_phase(CheckpointStrategy::Blocking));
        let program = |interrupt| count(fault, &has_started, Some(interrupt));
        for report in run_with_replacement(&cluster, &options, program) {
            assert_eq!(report.outputs, [LAST_PHASE + 1; 2], "{fault:?}");
            assert_eq!(report.first_phase, first_phase, "{fault:?}");
        }
    }
}

#[test]
fn unsupported_uses_are_rejected() {
    let (cluster, has_started) = (Cluster::local(0).unwrap(), AtomicBool::new(false));
    let count = count(Fault::LostInPhase, &has_started, None);
    let (mut logged, mut transactional) = (TeamOptions::new("log"), TeamOptions::new("tx"));
    logged.message_logging = Some(1 << 20);
    transactional.consistency = Some(Consistency::Transactional);
    for options in [logged, transactional] {
        let result = cluster.join().unwrap().run_team(&options, &count);
        assert_team_error!(result, IncompatibleOptions(_));
    }
    assert_team_error!(run_on_threads(2, &count), ExternalStateLost(_));
    let unregistered = program(no_regions, |worker, _, _| {
        Ok(Phase::Done(worker.external::<Counter>()?.value))
    });
    assert_team_error!(run_on_threads(1, &unregistered), ExternalStateMissing(_));
}

/// Holds a deferred write of the phase count, which the next phase completes.
struct Lagging {
    saved: Region<u8>,
    phases: u8,
    write: Option<DeferredWrite>,
}

impl ExternalState for Lagging {
    fn save(&mut self, worker: &Worker<'_>) -> Result<()> {
        assert!(worker.defer_write(self.saved, 1..4096)?.is_none());
        self.write = worker.defer_write(self.saved, 0..self.saved.len())?;
        assert!(self.write.is_some());
        Ok(())
    }
}

/// Drops a deferred write once, in [`FAILURE_PHASE`].
struct CountLagging(AtomicBool);

impl Program for CountLagging {
    type Data = Region<u8>;
    type Output = u8;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u8>> {
        setup.region(1 << 20)
    }

    fn restore(&self, worker: &Worker<'_>, &saved: &Region<u8>) -> Result<Registry> {
        let bytes = worker.read(saved, 0..saved.len())?;
        let (phases, write) = (bytes[0], None);
        assert!(bytes.iter().all(|byte| *byte == phases));
        Ok(Registry::new().with(Lagging {
            saved,
            phases,
            write,
        }))
    }

    fn phase(&self, worker: &mut Worker<'_>, saved: &Region<u8>, phase: u64) -> Result<Phase<u8>> {
        let mut state = worker.external::<Lagging>()?;
        if let Some(mut write) = state.write.take() {
            let bytes = vec![state.phases; saved.len()];
            write.write(0, &bytes[..5])?;
            if phase == FAILURE_PHASE && !self.0.swap(true, Ordering::Relaxed) {
                return Ok(Phase::Continue);
            }
            assert!(write.write(1, &bytes).is_err());
            write.write(5, &bytes[5..])?;
            write.finish();
        }
        await_checkpoint(worker);
        state.phases += 1;
        Ok(match phase {
            LAST_PHASE => Phase::Done(state.phases),
            _ => Phase::Continue,
        })
    }
}

#[test]
fn a_checkpoint_commits_only_with_its_deferred_writes() {
    let (cluster, mut options) = (Cluster::local(0).unwrap(), TeamOptions::new("deferred"));
    options.checkpoints = Some(CheckpointPolicy::every(Duration::ZERO));
    let program = CountLagging(AtomicBool::new(false));
    let mut station = cluster.join().unwrap();
    let report = station.run_team(&options, &program).unwrap();
    assert_eq!(report.outputs, [LAST_PHASE as u8 + 1]);
    assert_eq!(report.first_phase, FAILURE_PHASE - 1);
}
