//! Stations that keep a log: their workers stay where they are when another one is lost, and only its successor computes again.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use plurix::team::{
    Consistency, LineOptions, Program, Region, Report, Setup, TeamOptions, Turn, Worker,
};
use plurix::{Cluster, ErrorKind, Interrupt, Options, Result, Station};

use super::each;

const PHASES: u64 = 6;
const MODELS: [Consistency; 3] = [
    Consistency::Weak,
    Consistency::Sequential,
    Consistency::TotalStoreOrder,
];
/// Nobody raises it.
const NEVER: u32 = 1;

/// Runs all stations of a team. Another one takes the place of one that its program interrupts, unless workers spread.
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
    let succeed = || {
        loop {
            match live() {
                Err(error) if !matches!(error.kind(), ErrorKind::Interrupted) => panic!("{error}"),
                Err(_) if !options.spread => {}
                ran => return ran.ok(),
            }
        }
    };
    each(options, succeed).into_iter().flatten().collect()
}

/// The station of this worker is lost.
fn die(worker: &mut Worker<'_>, death: &Interrupt) -> Result<()> {
    death.interrupt();
    worker.wait_raised(NEVER, 1)
}

fn logging(name: &str, stations: u16, model: Consistency) -> TeamOptions {
    let mut options = TeamOptions::new(name).stations(stations);
    (options.logging, options.consistency) = (Some(1 << 20), Some(model));
    options
}

/// What the stations of a [`Couple`] tell each other, and the test.
#[derive(Default)]
struct Cues {
    is_half_done: AtomicBool,
    is_lost: AtomicBool,
    has_successor: AtomicBool,
    computed: [AtomicU64; 2],
}

/// Two workers add to their halves of an array in each phase, which meet in a page. One is lost while the other is half way through
/// its own, with a lock and a slice in its hands.
struct Couple<'a> {
    cues: &'a Cues,
    death: Interrupt,
    victim: usize,
}

impl Couple<'_> {
    const LEN: usize = 5000;
    const FATAL: u64 = PHASES - 2;
}

fn wait_for(cue: &AtomicBool) {
    while !cue.load(Ordering::Acquire) {
        std::thread::sleep(Duration::from_millis(1));
    }
}

impl Program for Couple<'_> {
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
    ) -> Result<Turn<Vec<u64>>> {
        let (cues, index) = (self.cues, worker.index());
        if phase == PHASES {
            return Ok(Turn::Done(worker.read(*data, 0..Self::LEN)?.to_vec()));
        }
        cues.computed[index].fetch_add(1, Ordering::Relaxed);
        let is_victim = index == self.victim;
        if is_victim && cues.is_lost.load(Ordering::Acquire) {
            cues.has_successor.store(true, Ordering::Release);
        }
        let mut worker = worker.lock(index as u32)?;
        let mut own = worker.write(*data, worker.part(Self::LEN))?;
        let (first, second) = own.split_at_mut(Self::LEN / 4);
        first.iter_mut().for_each(|number| *number += phase + 1);
        if phase == Self::FATAL && !is_victim {
            cues.is_half_done.store(true, Ordering::Release);
            wait_for(&cues.has_successor);
        }
        second.iter_mut().for_each(|number| *number += phase + 1);
        drop(own);
        if phase == Self::FATAL && is_victim && !cues.is_lost.swap(true, Ordering::AcqRel) {
            wait_for(&cues.is_half_done);
            die(&mut worker, &self.death)?;
        }
        Ok(Turn::Next)
    }
}

#[test]
fn who_lives_goes_on_in_the_middle_of_its_phase() {
    for (model, victim) in MODELS.into_iter().flat_map(|it| [(it, 0), (it, 1)]) {
        let cues = Cues::default();
        let reports = run_with_successor(&logging("couple", 2, model), |death| Couple {
            cues: &cues,
            death,
            victim,
        });
        for report in &reports {
            let sums = vec![(1..=PHASES).sum::<u64>(); Couple::LEN];
            assert!(report.outputs == [sums], "{model}");
        }
        let kept: u64 = reports.iter().map(|report| report.kept_phases).sum();
        assert_eq!(kept, Couple::FATAL, "{model}");
        let computed = cues.computed.map(AtomicU64::into_inner);
        assert_eq!(computed[1 - victim], PHASES, "{model}");
        assert_eq!(computed[victim], PHASES + Couple::FATAL + 1, "{model}");
    }
}

/// What happens to a [`Chain`].
#[derive(Clone, Copy, Default)]
struct Story {
    /// Workers whose stations are lost, each when it has drawn so many tickets in all its lives.
    deaths: &'static [(usize, u64)],
    /// Behind a loss they take other locks.
    is_fickle: bool,
    /// They race in this phase.
    race: Option<u64>,
}

/// What the stations of a [`Chain`] tell the test.
#[derive(Default)]
struct Witness {
    is_lost: AtomicBool,
    drawn: [AtomicU64; Chain::WORKERS],
    /// How often each worker has begun each phase.
    begun: Mutex<BTreeMap<(u64, usize), usize>>,
    /// For each ticket, which lock its worker took and what it left there, the last time.
    left: Mutex<BTreeMap<u64, (usize, u64)>>,
}

/// Workers draw tickets from a counter, and mix them into numbers under locks: each order gives other numbers.
struct Chain<'a> {
    witness: &'a Witness,
    death: Interrupt,
    story: Story,
}

impl Chain<'_> {
    const WORKERS: usize = 6;
    const LINKS: usize = 3;
    /// Numbers lie in pages of their own.
    const APART: usize = 512;
    /// Tickets of a worker in each half of a phase.
    const TICKETS: u64 = 10;

    fn mixed(number: u64, ticket: u64) -> u64 {
        (number ^ ticket).wrapping_mul(0x9e37_79b9_7f4a_7c15) + 1
    }

    fn mix(&self, worker: &mut Worker<'_>, data: Region<u64>) -> Result<()> {
        let Self { witness, story, .. } = self;
        let shift = usize::from(story.is_fickle && witness.is_lost.load(Ordering::Relaxed));
        for _ in 0..Self::TICKETS {
            let ticket = worker.fetch_add(0, 1)?;
            let link = (ticket as usize + shift) % Self::LINKS;
            let mut worker = worker.lock(link as u32)?;
            let mut number = worker.write(data, link * Self::APART..link * Self::APART + 1)?;
            number[0] = Self::mixed(number[0], ticket);
            let left = (link, number[0]);
            drop(number);
            let drawn = witness.drawn[worker.index()].fetch_add(1, Ordering::Relaxed);
            if story.deaths.contains(&(worker.index(), drawn)) {
                witness.is_lost.store(true, Ordering::Relaxed);
                die(&mut worker, &self.death)?;
            }
            // Fails if this worker has been sent away, and what it has found is rubbish.
            worker.wait_raised(NEVER, 0)?;
            witness.left.lock().unwrap().insert(ticket, left);
        }
        Ok(())
    }
}

impl Program for Chain<'_> {
    type Data = Region<u64>;
    type Output = [u64; Chain::LINKS];

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
        setup.region(Self::LINKS * Self::APART)
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        data: &Region<u64>,
        phase: u64,
    ) -> Result<Turn<Self::Output>> {
        if phase == PHASES {
            let all = worker.read(*data, 0..data.len())?;
            return Ok(Turn::Done(std::array::from_fn(|link| {
                all[link * Self::APART]
            })));
        }
        *self
            .witness
            .begun
            .lock()
            .unwrap()
            .entry((phase, worker.index()))
            .or_default() += 1;
        if self.story.race == Some(phase) {
            worker.refresh(*data, 0..1)?;
        }
        self.mix(worker, *data)?;
        worker.barrier()?;
        match worker.index() {
            0 => worker.raise(NEVER + 1, phase + 1)?,
            _ => worker.wait_raised(NEVER + 1, phase + 1)?,
        }
        self.mix(worker, *data).map(|()| Turn::Next)
    }
}

/// Three stations with two workers each. Checks that what all have left under locks is one chain, which ends in what is in memory.
/// Returns how often each worker has begun each phase.
fn chain(options: TeamOptions, story: Story) -> BTreeMap<(u64, usize), usize> {
    let witness = Witness::default();
    let reports = run_with_successor(&options.workers(2), |death| Chain {
        witness: &witness,
        death,
        story,
    });
    assert!(witness.is_lost.into_inner());
    let mut left = witness.left.into_inner().unwrap();
    let tickets = PHASES * 2 * Chain::TICKETS * Chain::WORKERS as u64;
    assert!(left.keys().copied().eq(0..tickets));
    let numbers = std::array::from_fn(|link| {
        let mut number = 0;
        loop {
            let follows = |ticket: &u64, it: &mut _| *it == (link, Chain::mixed(number, *ticket));
            let next = left.extract_if(.., follows).next();
            match next {
                Some((_, (_, next))) => number = next,
                None => return number,
            }
        }
    });
    assert!(left.is_empty(), "{left:?} follow nothing");
    let mut outputs = reports.iter().flat_map(|report| &report.outputs);
    assert!(outputs.all(|output| *output == numbers));
    witness.begun.into_inner().unwrap()
}

/// In the second half of the fourth phase.
const LATE: u64 = 7 * Chain::TICKETS + 3;

/// A story in which nothing happens but deaths.
fn deaths(deaths: &'static [(usize, u64)]) -> Story {
    Story {
        deaths,
        ..Story::default()
    }
}

#[test]
fn successors_have_locks_and_counters_in_the_order_of_their_predecessors() {
    // The first one is at the station that has coordinated all that.
    for (model, story) in MODELS
        .into_iter()
        .zip([&[(0, LATE)], &[(5, LATE)], &[(1, LATE)]])
    {
        for ((phase, worker), times) in chain(logging("chain", 3, model), deaths(story)) {
            let is_again = worker / 2 == story[0].0 / 2 && phase <= 3;
            assert_eq!(
                times,
                1 + usize::from(is_again),
                "{model}: worker {worker} in phase {phase}"
            );
        }
    }
}

#[test]
fn workers_stay_while_others_and_their_successors_are_lost_and_lines_are_taken() {
    let story = deaths(&[(0, 25), (0, 31), (2, LATE), (0, 2 * LATE - 30)]);
    for (model, every) in
        MODELS
            .into_iter()
            .zip([None, Some(Duration::ZERO), Some(Duration::from_millis(5))])
    {
        let mut options = logging("chain", 3, model);
        options.lines = every.map(LineOptions::every);
        let begun = chain(options, story);
        let mut of_last = begun.iter().filter(|((_, worker), _)| *worker >= 4);
        assert!(of_last.all(|(_, times)| *times == 1), "{model}: {begun:?}");
    }
}

#[test]
fn all_compute_again_if_a_successor_does_something_else() {
    let story = Story {
        is_fickle: true,
        ..deaths(&[(3, LATE)])
    };
    for ((phase, worker), times) in chain(logging("chain", 3, Consistency::Weak), story) {
        assert_eq!(times > 1, phase <= 3, "worker {worker} in phase {phase}");
    }
}

#[test]
fn all_go_back_to_a_phase_in_which_they_have_raced() {
    let story = Story {
        race: Some(2),
        ..deaths(&[(0, LATE)])
    };
    for ((phase, worker), times) in chain(logging("chain", 3, Consistency::Weak), story) {
        let is_again = phase <= 3 && (phase >= 2 || worker < 2);
        assert_eq!(times > 1, is_again, "worker {worker} in phase {phase}");
    }
}

#[test]
fn a_log_that_is_too_small_loses_nothing_but_time() {
    let mut options = logging("chain", 3, Consistency::Sequential);
    options.logging = Some(20_000);
    let begun = chain(options, deaths(&[(0, LATE)]));
    assert_eq!([begun[&(0, 5)], begun[&(3, 5)]], [1, 2]);
}

#[test]
fn workers_that_spread_keep_the_phases_that_have_ended_at_their_station() {
    let mut options = logging("chain", 3, Consistency::Weak);
    options.spread = true;
    let begun = chain(options, deaths(&[(2, LATE)]));
    for ((phase, worker), times) in begun {
        let is_again = phase == 3 || phase < 3 && worker / 2 == 1;
        assert_eq!(times > 1, is_again, "worker {worker} in phase {phase}");
    }
}
