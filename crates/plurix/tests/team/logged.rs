//! Stations that keep what their workers have stored: who lives stores it again, and only the successor computes.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use plurix::team::{Consistency, Program, Region, Report, Setup, TeamOptions, Turn, Worker};
use plurix::{Cluster, ErrorKind, Interrupt, Options, Result, Station};

use super::each;

const PHASES: u64 = 6;
/// Nobody raises it.
const NEVER: u32 = 1;

/// Each worker computes its number from the other's. A station is lost in the last phase, when the other one has ended it.
struct Couple<'a> {
    is_lost: &'a AtomicBool,
    death: Interrupt,
    computed: &'a AtomicU64,
}

impl Program for Couple<'_> {
    type Data = Region<u64>;
    type Output = u64;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
        setup.region(4)
    }

    fn phase(&self, worker: &mut Worker<'_>, data: &Region<u64>, phase: u64) -> Result<Turn<u64>> {
        let (old, new) = (phase as usize % 2, (phase as usize + 1) % 2);
        let (own, other) = (worker.index(), 1 - worker.index());
        let from = worker.read(*data, 2 * old + other..2 * old + other + 1)?[0];
        worker.write(*data, 2 * new + own..2 * new + own + 1)?[0] = 3 * from + phase + own as u64;
        self.computed.fetch_add(1, Ordering::Relaxed);
        if phase + 1 < PHASES {
            return Ok(Turn::Next);
        }
        if own == 1 && !self.is_lost.swap(true, Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(50));
            self.death.interrupt();
            worker.wait_raised(NEVER, 1)?;
        }
        Ok(Turn::Done(3 * from + phase + own as u64))
    }
}

/// Runs all stations of a team; another one takes the place of one that its program interrupts.
fn run_with_successor<P: Program>(
    options: &TeamOptions,
    program: impl Fn(Interrupt) -> P + Sync,
) -> Vec<Report<P::Output>> {
    let cluster = Cluster::local(0).unwrap();
    let address = cluster.address();
    let live = || {
        let mut station = Station::join(address, Options::default())?;
        let program = program(station.interrupt_handle());
        station.run_team(options, &program)
    };
    each(options, || match live() {
        Err(error) if matches!(error.kind(), ErrorKind::Interrupted) => live().unwrap(),
        ran => ran.unwrap(),
    })
}

#[test]
fn only_the_successor_computes_again_and_all_end_the_last_phase() {
    let mut options = TeamOptions::new("logged").stations(2);
    options.logging = Some(1 << 20);
    let (is_lost, computed) = (AtomicBool::new(false), AtomicU64::new(0));
    let reports = run_with_successor(&options, |death| Couple {
        is_lost: &is_lost,
        death,
        computed: &computed,
    });
    let climb = |[one, other]: [u64; 2], phase| [3 * other + phase, 3 * one + phase + 1];
    let expected = (0..PHASES).fold([0; 2], climb);
    for report in &reports {
        assert_eq!(report.outputs, [expected[usize::from(report.rank)]]);
    }
    let kept: u64 = reports.iter().map(|report| report.kept_phases).sum();
    assert_eq!(kept, PHASES - 1);
    // All phases of both, then again those of the lost one, and the last one of the other.
    assert_eq!(computed.into_inner(), 2 * PHASES + PHASES + 1);
}

/// What the stations of a [`Chain`] tell the test.
#[derive(Default)]
struct Witness {
    is_lost: AtomicBool,
    /// By phase and worker, for each time that it was computed: a digest of all that it found.
    found: Mutex<BTreeMap<(u64, usize), Vec<u64>>>,
}

/// Workers draw tickets from a counter, and mix them into numbers under locks: each order gives other numbers. The station of one of
/// them is lost in the last phase.
struct Chain<'a> {
    witness: &'a Witness,
    death: Interrupt,
    victim: usize,
    /// Behind the loss they take other locks.
    is_fickle: bool,
}

impl Chain<'_> {
    const LINKS: usize = 3;
    /// Numbers lie in pages of their own.
    const APART: usize = 512;

    fn mix(&self, worker: &mut Worker<'_>, data: Region<u64>) -> Result<u64> {
        let shift = usize::from(self.is_fickle && self.witness.is_lost.load(Ordering::Relaxed));
        let mut digest = 0_u64;
        for _ in 0..20 {
            let ticket = worker.fetch_add(0, 1)?;
            let link = (ticket as usize + shift) % Self::LINKS;
            let found = worker.atomically(link as u32, |worker| {
                let mut number = worker.write(data, link * Self::APART..link * Self::APART + 1)?;
                number[0] = number[0].wrapping_mul(31).wrapping_add(ticket);
                Ok(number[0])
            })?;
            digest = digest.wrapping_mul(31).wrapping_add(found);
        }
        Ok(digest)
    }
}

impl Program for Chain<'_> {
    type Data = Region<u64>;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
        setup.region(Self::LINKS * Self::APART)
    }

    fn phase(&self, worker: &mut Worker<'_>, data: &Region<u64>, phase: u64) -> Result<Turn<()>> {
        if phase == PHASES {
            if worker.index() == self.victim && !self.witness.is_lost.swap(true, Ordering::Relaxed)
            {
                // All have passed the barrier before.
                std::thread::sleep(Duration::from_millis(50));
                self.death.interrupt();
                worker.wait_raised(NEVER, 1)?;
            }
            return Ok(Turn::Done(()));
        }
        let first = self.mix(worker, *data)?;
        worker.barrier()?;
        match worker.index() {
            0 => worker.raise(NEVER + 1, phase + 1)?,
            _ => worker.wait_raised(NEVER + 1, phase + 1)?,
        }
        let digest = first ^ self.mix(worker, *data)?;
        let mut found = self.witness.found.lock().unwrap();
        found
            .entry((phase, worker.index()))
            .or_default()
            .push(digest);
        Ok(Turn::Next)
    }
}

/// Three stations with two workers each; returns what each found, each time.
fn chain(model: Consistency, victim: usize, is_fickle: bool) -> BTreeMap<(u64, usize), Vec<u64>> {
    let mut options = TeamOptions::new("chain").stations(3).workers(2);
    (options.logging, options.consistency) = (Some(1 << 20), Some(model));
    let witness = Witness::default();
    run_with_successor(&options, |death| Chain {
        witness: &witness,
        death,
        victim,
        is_fickle,
    });
    witness.found.into_inner().unwrap()
}

#[test]
fn successors_have_locks_and_counters_in_the_order_of_their_predecessors() {
    // The first one is at the station that has coordinated all that.
    for (model, victim) in [(Consistency::Weak, 0), (Consistency::Sequential, 5)] {
        for ((phase, worker), found) in chain(model, victim, false) {
            let times = if worker / 2 == victim / 2 { 2 } else { 1 };
            assert_eq!(
                found,
                vec![found[0]; times],
                "{model}: worker {worker} in phase {phase}"
            );
        }
    }
}

#[test]
fn all_compute_again_if_a_successor_does_something_else() {
    for ((phase, worker), found) in chain(Consistency::Weak, 3, true) {
        assert_eq!(found.len(), 2, "worker {worker} in phase {phase}");
    }
}
