//! Tests that programs with data races observe a single global order on sequential regions.

use plurix::team::{Consistency, Phase, Region, Setup, Worker};
use plurix::{Cluster, Result};

use super::{WORDS_PER_PAGE, outputs, program, region, team, variants};

const SUM: usize = 0;
/// Indexes of the variables of workers 0 and 1, on separate pages.
const DEKKER_FLAGS: [usize; 2] = [WORDS_PER_PAGE, 2 * WORDS_PER_PAGE];
const START_FLAG: usize = 3 * WORDS_PER_PAGE;

const ADDITIONS: u64 = 300;
const ROUNDS: u64 = 100;

fn setup(setup: &mut Setup<'_, '_>) -> Result<[Region<u64>; 2]> {
    let sequential = region(setup, 4 * WORDS_PER_PAGE, Consistency::Sequential)?;
    Ok([sequential, setup.region(1)?])
}

/// Workers access cells without locks or barriers.
fn race(worker: &mut Worker<'_>, [region, weak]: [Region<u64>; 2], _: u64) -> Result<Phase<u64>> {
    assert_eq!(weak.consistency(), Consistency::Weak);
    assert_team_error!(worker.cell(weak, 0), CellsUnsupported(_));
    // All workers increment one cell, and the last worker spins until it sees every increment.
    let sum = worker.cell(region, SUM)?;
    for _ in 0..ADDITIONS {
        sum.fetch_add(1);
    }
    if worker.index() + 1 == worker.count() {
        while sum.load() < ADDITIONS * worker.count() as u64 {
            std::thread::yield_now();
        }
        worker.cell(region, START_FLAG)?.store(1);
    }
    while worker.cell(region, START_FLAG)?.load() == 0 {
        std::thread::yield_now();
    }
    drop(sum);
    for round in 1..=ROUNDS {
        // At least one worker must see the other's store, as Dekker's algorithm requires.
        let mut observed = 0;
        if let Some(own) = DEKKER_FLAGS.get(worker.index()) {
            let other = DEKKER_FLAGS[1 - worker.index()];
            worker.cell(region, *own)?.store(round);
            observed = worker.cell(region, other)?.load();
        }
        let was_seen = worker.gather(observed)?.contains(&round);
        assert!(was_seen || worker.count() == 1, "no store seen in {round}");
    }
    Ok(Phase::Done(worker.read(region, SUM..SUM + 1)?[0]))
}

#[test]
fn racy_accesses_are_sequentially_consistent() {
    let cluster = Cluster::local(0).unwrap();
    for variant in variants() {
        let options = team("racing", variant);
        let workers = u64::from(options.stations * options.workers);
        for sum in outputs(cluster.address(), &options, &program(setup, race)) {
            assert_eq!(sum, ADDITIONS * workers, "{variant:?}");
        }
    }
}
