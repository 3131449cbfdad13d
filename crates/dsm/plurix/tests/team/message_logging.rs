//! Tests of message logging: when a station fails, only its replacement re-executes, and the
//! surviving workers do not roll back.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use plurix::team::{
    CheckpointPolicy, Consistency, Phase, Program, Region, Setup, TeamOptions, Worker,
};
use plurix::{Cluster, Interrupt, Result};

use super::{UNSET_FLAG, fail_station, program, run_with_replacement};

const PHASES: u64 = 6;
const MODELS: [Consistency; 2] = [Consistency::Weak, Consistency::Sequential];

fn logging_team(name: &str, stations: u16, model: Consistency) -> TeamOptions {
    let mut options = TeamOptions::new(name).stations(stations);
    (options.message_logging, options.consistency) = (Some(1 << 20), Some(model));
    options
}

/// Out-of-band state that the stations of [`halves`] share with each other and with the test.
#[derive(Default)]
struct Signals {
    is_half_done: AtomicBool,
    has_failed: AtomicBool,
    has_replacement: AtomicBool,
    phases_executed: [AtomicU64; 2],
}

const ARRAY_LEN: usize = 5000;
const FAILURE_PHASE: u64 = PHASES - 2;

fn wait_for(signal: &AtomicBool) {
    while !signal.load(Ordering::Acquire) {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// In each phase, two workers add to their halves of an array, which share a page at the boundary.
/// One worker fails while the other is halfway through its half and holds a lock and a borrowed
/// slice.
fn halves(signals: &Signals, station: Interrupt, victim: usize) -> impl Program<Output = Vec<u64>> {
    let setup = |setup: &mut Setup<'_, '_>| setup.region::<u64>(ARRAY_LEN);
    program(setup, move |worker, data, phase| {
        let index = worker.index();
        if phase == PHASES {
            return Ok(Phase::Done(worker.read(data, 0..ARRAY_LEN)?.to_vec()));
        }
        signals.phases_executed[index].fetch_add(1, Ordering::Relaxed);
        let is_victim = index == victim;
        if is_victim && signals.has_failed.load(Ordering::Acquire) {
            signals.has_replacement.store(true, Ordering::Release);
        }
        let mut worker = worker.lock(index as u32)?;
        let mut own = worker.write(data, worker.chunk(ARRAY_LEN))?;
        let (first, second) = own.split_at_mut(ARRAY_LEN / 4);
        first.iter_mut().for_each(|number| *number += phase + 1);
        if phase == FAILURE_PHASE && !is_victim {
            signals.is_half_done.store(true, Ordering::Release);
            wait_for(&signals.has_replacement);
        }
        second.iter_mut().for_each(|number| *number += phase + 1);
        drop(own);
        if phase == FAILURE_PHASE && is_victim && !signals.has_failed.swap(true, Ordering::AcqRel) {
            wait_for(&signals.is_half_done);
            fail_station(&mut worker, &station)?;
        }
        Ok(Phase::Continue)
    })
}

#[test]
fn survivor_continues_mid_phase() {
    let cases = MODELS.into_iter().flat_map(|it| [(it, 0), (it, 1)]);
    for (model, victim) in cases {
        let (cluster, signals) = (Cluster::local(0).unwrap(), Signals::default());
        let options = logging_team("couple", 2, model);
        let program = |interrupt| halves(&signals, interrupt, victim);
        let reports = run_with_replacement(&cluster, &options, program);
        for report in &reports {
            let sums = vec![(1..=PHASES).sum::<u64>(); ARRAY_LEN];
            assert!(report.outputs == [sums], "{model}");
        }
        let preserved: u64 = reports.iter().map(|report| report.preserved_phases).sum();
        assert_eq!(preserved, FAILURE_PHASE, "{model}");
        let phases_executed = signals.phases_executed.map(AtomicU64::into_inner);
        assert_eq!(phases_executed[1 - victim], PHASES, "{model}");
        let with_replay = PHASES + FAILURE_PHASE + 1;
        assert_eq!(phases_executed[victim], with_replay, "{model}");
    }
}

/// The faults and behavior of one [`HashChain`] run.
#[derive(Clone, Copy, Default)]
struct Scenario {
    /// Pairs of worker index and ticket count. The worker's station fails when the worker has drawn
    /// that many tickets, counted across incarnations.
    failures: &'static [(usize, u64)],
    /// Whether workers acquire different locks after a failure, which makes the replay diverge.
    diverges_on_replay: bool,
    /// The phase in which workers perform an unsynchronized access.
    racy_phase: Option<u64>,
}

/// What the test records about a [`HashChain`] run, across all incarnations.
#[derive(Default)]
struct Observer {
    has_failed: AtomicBool,
    tickets_drawn: [AtomicU64; HashChain::WORKERS],
    /// Number of times that each `(phase, worker)` was started.
    phase_starts: Mutex<BTreeMap<(u64, usize), usize>>,
    /// For each ticket, the chain index and the value written in its latest execution.
    writes: Mutex<BTreeMap<u64, (usize, u64)>>,
}

/// Workers draw tickets from a counter and hash them into lock-protected values, so the result
/// depends on the order of lock acquisitions.
struct HashChain<'a> {
    observer: &'a Observer,
    interrupt: Interrupt,
    scenario: Scenario,
}

impl HashChain<'_> {
    const WORKERS: usize = 6;
    const CHAINS: usize = 3;
    /// Distance between the values, which puts each on a separate page.
    const STRIDE: usize = 512;
    /// Number of tickets that a worker draws in each half of a phase.
    const TICKETS: u64 = 10;

    fn mixed(number: u64, ticket: u64) -> u64 {
        (number ^ ticket).wrapping_mul(0x9e37_79b9_7f4a_7c15) + 1
    }

    fn mix(&self, worker: &mut Worker<'_>, data: Region<u64>) -> Result<()> {
        let (observer, scenario) = (self.observer, self.scenario);
        let diverges = scenario.diverges_on_replay && observer.has_failed.load(Ordering::Relaxed);
        for _ in 0..Self::TICKETS {
            let ticket = worker.fetch_add(0, 1)?;
            let chain = (ticket as usize + usize::from(diverges)) % Self::CHAINS;
            let (mut worker, at) = (worker.lock(chain as u32)?, chain * Self::STRIDE);
            let mut number = worker.write(data, at..at + 1)?;
            number[0] = Self::mixed(number[0], ticket);
            let write = (chain, number[0]);
            drop(number);
            let drawn = observer.tickets_drawn[worker.index()].fetch_add(1, Ordering::Relaxed);
            if scenario.failures.contains(&(worker.index(), drawn)) {
                observer.has_failed.store(true, Ordering::Relaxed);
                fail_station(&mut worker, &self.interrupt)?;
            }
            // This wait is already satisfied. It only returns an error if this worker is being
            // rolled back, which keeps invalid values from being recorded.
            worker.wait_flag(UNSET_FLAG, 0)?;
            observer.writes.lock().unwrap().insert(ticket, write);
        }
        Ok(())
    }
}

impl Program for HashChain<'_> {
    type Data = Region<u64>;
    type Output = [u64; HashChain::CHAINS];

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
        setup.region(Self::CHAINS * Self::STRIDE)
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        data: &Region<u64>,
        phase: u64,
    ) -> Result<Phase<Self::Output>> {
        if phase == PHASES {
            let all = worker.read(*data, 0..data.len())?;
            let ends = std::array::from_fn(|chain| all[chain * Self::STRIDE]);
            return Ok(Phase::Done(ends));
        }
        let mut starts = self.observer.phase_starts.lock().unwrap();
        *starts.entry((phase, worker.index())).or_default() += 1;
        drop(starts);
        if self.scenario.racy_phase == Some(phase) {
            worker.refresh(*data, 0..1)?;
        }
        self.mix(worker, *data)?;
        worker.barrier()?;
        match worker.index() {
            0 => worker.set_flag(UNSET_FLAG + 1, phase + 1)?,
            _ => worker.wait_flag(UNSET_FLAG + 1, phase + 1)?,
        }
        self.mix(worker, *data).map(|()| Phase::Continue)
    }
}

/// Runs [`HashChain`] on three stations with two workers each, and checks that the writes under
/// each lock form a single chain that ends in the final value. Returns how often each
/// `(phase, worker)` was started.
fn run_hash_chain(options: TeamOptions, scenario: Scenario) -> BTreeMap<(u64, usize), usize> {
    let (cluster, observer) = (Cluster::local(0).unwrap(), Observer::default());
    let reports = run_with_replacement(&cluster, &options.workers(2), |interrupt| HashChain {
        observer: &observer,
        interrupt,
        scenario,
    });
    assert!(observer.has_failed.into_inner());
    let mut writes = observer.writes.into_inner().unwrap();
    let tickets = PHASES * 2 * HashChain::TICKETS * HashChain::WORKERS as u64;
    assert!(writes.keys().copied().eq(0..tickets));
    let numbers = std::array::from_fn(|chain_index| {
        let mut number = 0;
        loop {
            let follows =
                |ticket: &u64, it: &mut _| *it == (chain_index, HashChain::mixed(number, *ticket));
            let next = writes.extract_if(.., follows).next();
            match next {
                Some((_, (_, next))) => number = next,
                None => return number,
            }
        }
    });
    assert!(writes.is_empty(), "writes outside all chains: {writes:?}");
    let mut outputs = reports.iter().flat_map(|report| &report.outputs);
    assert!(outputs.all(|output| *output == numbers));
    observer.phase_starts.into_inner().unwrap()
}

fn chain_team(model: Consistency) -> TeamOptions {
    logging_team("chain", 3, model)
}

/// A ticket count that a worker reaches in the second half of phase 3.
const LATE_TICKET: u64 = 7 * HashChain::TICKETS + 3;

fn failures(failures: &'static [(usize, u64)]) -> Scenario {
    Scenario {
        failures,
        ..Scenario::default()
    }
}

#[test]
fn replacement_replays_lock_and_counter_order() {
    // Each scenario fails the station of one worker. Worker 0 runs on the coordinator's station.
    let scenarios = [
        &[(0, LATE_TICKET)],
        &[(5, LATE_TICKET)],
        &[(1, LATE_TICKET)],
    ];
    for (model, scenario) in MODELS.into_iter().cycle().zip(scenarios) {
        for ((phase, worker), times) in run_hash_chain(chain_team(model), failures(scenario)) {
            let is_reexecuted = worker / 2 == scenario[0].0 / 2 && phase <= 3;
            let expected = 1 + usize::from(is_reexecuted);
            assert_eq!(times, expected, "{model}: worker {worker} in phase {phase}");
        }
    }
}

#[test]
fn survivors_do_not_roll_back_under_repeated_failures() {
    let scenario = failures(&[
        (0, 25),
        (0, 31),
        (2, LATE_TICKET),
        (0, 2 * LATE_TICKET - 30),
    ]);
    let intervals = [None, Some(Duration::ZERO), Some(Duration::from_millis(5))];
    for (model, interval) in MODELS.into_iter().cycle().zip(intervals) {
        let mut options = chain_team(model);
        options.checkpoints = interval.map(CheckpointPolicy::every);
        for ((phase, worker), times) in run_hash_chain(options, scenario) {
            // Workers 4 and 5 run on the station that never fails.
            assert!(worker < 4 || times == 1, "{model}: phase {phase}");
        }
    }
}

#[test]
fn divergent_replay_rolls_back_all_workers() {
    let scenario = Scenario {
        diverges_on_replay: true,
        ..failures(&[(3, LATE_TICKET)])
    };
    for ((phase, worker), times) in run_hash_chain(chain_team(Consistency::Weak), scenario) {
        assert_eq!(times > 1, phase <= 3, "worker {worker} in phase {phase}");
    }
}

#[test]
fn all_workers_roll_back_to_a_racy_phase() {
    let scenario = Scenario {
        racy_phase: Some(2),
        ..failures(&[(0, LATE_TICKET)])
    };
    for ((phase, worker), times) in run_hash_chain(chain_team(Consistency::Weak), scenario) {
        let is_reexecuted = phase <= 3 && (phase >= 2 || worker < 2);
        assert_eq!(times > 1, is_reexecuted, "worker {worker} in phase {phase}");
    }
}

#[test]
fn log_overflow_causes_reexecution_but_correct_results() {
    let mut options = chain_team(Consistency::Sequential);
    options.message_logging = Some(20_000);
    let phase_starts = run_hash_chain(options, failures(&[(0, LATE_TICKET)]));
    assert_eq!([phase_starts[&(0, 5)], phase_starts[&(3, 5)]], [1, 2]);
}
