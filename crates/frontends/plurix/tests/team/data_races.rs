//! Tests that programs with data races observe a single global order on sequential regions.

use plurix::Cluster;
use plurix::team::{Consistency, Phase, Program, Region, RegionOptions, Setup, TeamError, Worker};

use super::{outputs, team, variants};

/// Number of `u64` values per page.
const WORDS_PER_PAGE: usize = 512;
const SUM: usize = 0;
/// Indexes of the variables of workers 0 and 1, on separate pages.
const DEKKER_FLAGS: [usize; 2] = [WORDS_PER_PAGE, 2 * WORDS_PER_PAGE];
const START_FLAG: usize = 3 * WORDS_PER_PAGE;

/// Workers access cells without locks or barriers.
struct Racing {
    additions: u64,
    rounds: u64,
}

impl Program for Racing {
    type Data = [Region<u64>; 2];
    type Output = u64;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> plurix::Result<Self::Data> {
        let sequential = RegionOptions::default().consistency(Consistency::Sequential);
        Ok([
            setup.region_with(4 * WORDS_PER_PAGE, &sequential)?,
            setup.region(1)?,
        ])
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        [region, weak]: &Self::Data,
        _: u64,
    ) -> plurix::Result<Phase<u64>> {
        assert_eq!(weak.consistency(), Consistency::Weak);
        let error = super::team_error(worker.cell(*weak, 0));
        assert!(matches!(error, TeamError::CellsUnsupported(_)));
        // All workers increment one cell, and the last worker spins until it sees every increment.
        let sum = worker.cell(*region, SUM)?;
        for _ in 0..self.additions {
            sum.fetch_add(1);
        }
        if worker.index() + 1 == worker.count() {
            while sum.load() < self.additions * worker.count() as u64 {
                std::thread::yield_now();
            }
            worker.cell(*region, START_FLAG)?.store(1);
        }
        while worker.cell(*region, START_FLAG)?.load() == 0 {
            std::thread::yield_now();
        }
        drop(sum);
        for round in 1..=self.rounds {
            // At least one worker must see the other's store, as Dekker's algorithm requires.
            let mut observed = 0;
            if let Some(mine) = DEKKER_FLAGS.get(worker.index()) {
                worker.cell(*region, *mine)?.store(round);
                observed = worker
                    .cell(*region, DEKKER_FLAGS[1 - worker.index()])?
                    .load();
            }
            let observed = worker.gather(observed)?;
            if worker.count() > 1 {
                assert!(
                    observed.contains(&round),
                    "neither saw the other in round {round}"
                );
            }
        }
        Ok(Phase::Done(worker.read(*region, SUM..SUM + 1)?[0]))
    }
}

#[test]
fn racy_accesses_are_sequentially_consistent() {
    let cluster = Cluster::local(0).unwrap();
    for variant in variants() {
        let options = team("racing", variant);
        let program = Racing {
            additions: 300,
            rounds: 100,
        };
        let workers = u64::from(options.stations * options.workers);
        for sum in outputs(cluster.address(), &options, &program) {
            assert_eq!(sum, 300 * workers, "{variant:?}");
        }
    }
}
