//! Tests of message logging: when a station fails, only its replacement re-executes, and the
//! surviving workers do not roll back.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use plurix::team::{
    CheckpointPolicy, Consistency, Phase, Program, Region, Report, Setup, TeamOptions, Worker,
};
use plurix::{Cluster, ErrorKind, Interrupt, Options, Result, Station};

use super::on_each_station;

const PHASES: u64 = 6;
const MODELS: [Consistency; 3] = [
    Consistency::Weak,
    Consistency::Sequential,
    Consistency::TotalStoreOrder,
];
/// A flag that is never set.
const UNSET_FLAG: u32 = 1;

/// Runs all stations of a team. A station that its program interrupts is replaced.
fn run_with_replacement<P: Program>(
    options: &TeamOptions,
    program: impl Fn(Interrupt) -> P + Sync,
) -> Vec<Report<P::Output>> {
    let cluster = Cluster::local(0).unwrap();
    let address = cluster.address();
    let run_station = || {
        let mut station = Station::join(address, Options::default())?;
        let program = program(station.interrupt_handle());
        station.run_team(options, &program)
    };
    let run_until_done = || {
        loop {
            match run_station() {
                Err(error) if !matches!(error.kind(), ErrorKind::Interrupted) => panic!("{error}"),
                Err(_) => {}
                Ok(report) => return report,
            }
        }
    };
    on_each_station(options, run_until_done)
}

/// Simulates a failure of this worker's station.
fn fail_station(worker: &mut Worker<'_>, interrupt: &Interrupt) -> Result<()> {
    interrupt.interrupt();
    worker.wait_flag(UNSET_FLAG, 1)
}

fn logging_team(name: &str, stations: u16, model: Consistency) -> TeamOptions {
    let mut options = TeamOptions::new(name).stations(stations);
    (options.message_logging, options.consistency) = (Some(1 << 20), Some(model));
    options
}

/// Out-of-band state that the stations of [`ArrayHalves`] share with each other and with the test.
#[derive(Default)]
struct Signals {
    is_half_done: AtomicBool,
    has_failed: AtomicBool,
    has_replacement: AtomicBool,
    phases_executed: [AtomicU64; 2],
}

/// In each phase, two workers add to their halves of an array, which share a page at the boundary.
/// One worker fails while the other is halfway through its half and holds a lock and a borrowed
/// slice.
struct ArrayHalves<'a> {
    signals: &'a Signals,
    interrupt: Interrupt,
    victim: usize,
}

impl ArrayHalves<'_> {
    const LEN: usize = 5000;
    const FAILURE_PHASE: u64 = PHASES - 2;
}

fn wait_for(signal: &AtomicBool) {
    while !signal.load(Ordering::Acquire) {
        std::thread::sleep(Duration::from_millis(1));
    }
}

impl Program for ArrayHalves<'_> {
    type Data = Region<u64>;
    type Output = Vec<u64>;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
        setup.region(Self::LEN)
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        data: &Region<u64>,
        phase: u64,
    ) -> Result<Phase<Vec<u64>>> {
        let (signals, index) = (self.signals, worker.index());
        if phase == PHASES {
            return Ok(Phase::Done(worker.read(*data, 0..Self::LEN)?.to_vec()));
        }
        signals.phases_executed[index].fetch_add(1, Ordering::Relaxed);
        let is_victim = index == self.victim;
        if is_victim && signals.has_failed.load(Ordering::Acquire) {
            signals.has_replacement.store(true, Ordering::Release);
        }
        let mut worker = worker.lock(index as u32)?;
        let mut own = worker.write(*data, worker.chunk(Self::LEN))?;
        let (first, second) = own.split_at_mut(Self::LEN / 4);
        first.iter_mut().for_each(|number| *number += phase + 1);
        if phase == Self::FAILURE_PHASE && !is_victim {
            signals.is_half_done.store(true, Ordering::Release);
            wait_for(&signals.has_replacement);
        }
        second.iter_mut().for_each(|number| *number += phase + 1);
        drop(own);
        if phase == Self::FAILURE_PHASE
            && is_victim
            && !signals.has_failed.swap(true, Ordering::AcqRel)
        {
            wait_for(&signals.is_half_done);
            fail_station(&mut worker, &self.interrupt)?;
        }
        Ok(Phase::Continue)
    }
}

#[test]
fn survivor_continues_mid_phase() {
    for (model, victim) in MODELS.into_iter().flat_map(|it| [(it, 0), (it, 1)]) {
        let signals = Signals::default();
        let reports =
            run_with_replacement(&logging_team("couple", 2, model), |interrupt| ArrayHalves {
                signals: &signals,
                interrupt,
                victim,
            });
        for report in &reports {
            let sums = vec![(1..=PHASES).sum::<u64>(); ArrayHalves::LEN];
            assert!(report.outputs == [sums], "{model}");
        }
        let preserved: u64 = reports.iter().map(|report| report.preserved_phases).sum();
        assert_eq!(preserved, ArrayHalves::FAILURE_PHASE, "{model}");
        let phases_executed = signals.phases_executed.map(AtomicU64::into_inner);
        assert_eq!(phases_executed[1 - victim], PHASES, "{model}");
        assert_eq!(
            phases_executed[victim],
            PHASES + ArrayHalves::FAILURE_PHASE + 1,
            "{model}"
        );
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
        let Self {
            observer, scenario, ..
        } = self;
        let shift =
            usize::from(scenario.diverges_on_replay && observer.has_failed.load(Ordering::Relaxed));
        for _ in 0..Self::TICKETS {
            let ticket = worker.fetch_add(0, 1)?;
            let chain_index = (ticket as usize + shift) % Self::CHAINS;
            let mut worker = worker.lock(chain_index as u32)?;
            let mut number = worker.write(
                data,
                chain_index * Self::STRIDE..chain_index * Self::STRIDE + 1,
            )?;
            number[0] = Self::mixed(number[0], ticket);
            let write = (chain_index, number[0]);
            drop(number);
            let tickets_drawn =
                observer.tickets_drawn[worker.index()].fetch_add(1, Ordering::Relaxed);
            if scenario.failures.contains(&(worker.index(), tickets_drawn)) {
                observer.has_failed.store(true, Ordering::Relaxed);
                fail_station(&mut worker, &self.interrupt)?;
            }
            // Fails if this worker is being rolled back, so that invalid values are not recorded.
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
            return Ok(Phase::Done(std::array::from_fn(|chain_index| {
                all[chain_index * Self::STRIDE]
            })));
        }
        *self
            .observer
            .phase_starts
            .lock()
            .unwrap()
            .entry((phase, worker.index()))
            .or_default() += 1;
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
    let observer = Observer::default();
    let reports = run_with_replacement(&options.workers(2), |interrupt| HashChain {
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
    assert!(
        writes.is_empty(),
        "writes that belong to no chain: {writes:?}"
    );
    let mut outputs = reports.iter().flat_map(|report| &report.outputs);
    assert!(outputs.all(|output| *output == numbers));
    observer.phase_starts.into_inner().unwrap()
}

/// A ticket count that a worker reaches in the second half of phase 3.
const LATE_TICKET: u64 = 7 * HashChain::TICKETS + 3;

/// Returns a scenario with only the given failures.
fn failures(failures: &'static [(usize, u64)]) -> Scenario {
    Scenario {
        failures,
        ..Scenario::default()
    }
}

#[test]
fn replacement_replays_lock_and_counter_order() {
    // The first case fails the coordinator's station.
    for (model, scenario) in MODELS.into_iter().zip([
        &[(0, LATE_TICKET)],
        &[(5, LATE_TICKET)],
        &[(1, LATE_TICKET)],
    ]) {
        for ((phase, worker), times) in
            run_hash_chain(logging_team("chain", 3, model), failures(scenario))
        {
            let is_reexecuted = worker / 2 == scenario[0].0 / 2 && phase <= 3;
            assert_eq!(
                times,
                1 + usize::from(is_reexecuted),
                "{model}: worker {worker} in phase {phase}"
            );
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
    for (model, interval) in
        MODELS
            .into_iter()
            .zip([None, Some(Duration::ZERO), Some(Duration::from_millis(5))])
    {
        let mut options = logging_team("chain", 3, model);
        options.checkpoints = interval.map(CheckpointPolicy::every);
        let phase_starts = run_hash_chain(options, scenario);
        let mut of_last_station = phase_starts.iter().filter(|((_, worker), _)| *worker >= 4);
        assert!(
            of_last_station.all(|(_, times)| *times == 1),
            "{model}: {phase_starts:?}"
        );
    }
}

#[test]
fn divergent_replay_rolls_back_all_workers() {
    let scenario = Scenario {
        diverges_on_replay: true,
        ..failures(&[(3, LATE_TICKET)])
    };
    for ((phase, worker), times) in
        run_hash_chain(logging_team("chain", 3, Consistency::Weak), scenario)
    {
        assert_eq!(times > 1, phase <= 3, "worker {worker} in phase {phase}");
    }
}

#[test]
fn all_workers_roll_back_to_a_racy_phase() {
    let scenario = Scenario {
        racy_phase: Some(2),
        ..failures(&[(0, LATE_TICKET)])
    };
    for ((phase, worker), times) in
        run_hash_chain(logging_team("chain", 3, Consistency::Weak), scenario)
    {
        let is_reexecuted = phase <= 3 && (phase >= 2 || worker < 2);
        assert_eq!(times > 1, is_reexecuted, "worker {worker} in phase {phase}");
    }
}

#[test]
fn log_overflow_causes_reexecution_but_correct_results() {
    let mut options = logging_team("chain", 3, Consistency::Sequential);
    options.message_logging = Some(20_000);
    let phase_starts = run_hash_chain(options, failures(&[(0, LATE_TICKET)]));
    assert_eq!([phase_starts[&(0, 5)], phase_starts[&(3, 5)]], [1, 2]);
}
