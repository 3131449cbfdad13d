//! Litmus tests for sequential consistency. Each test has an outcome that the model forbids
//! (Lamport 1979). Test names follow Alglave, Maranget and Tautschnig, *Herding cats*, 2014.
//!
//! In round `r` every store writes `r`, so a load returns either `r` or an older, smaller value.

use plurix::team::{
    Consistency, Phase, Program, Region, RegionOptions, Setup, TeamOptions, Worker,
};
use plurix::{Cluster, Result};

use super::outputs;

/// Number of `u64` values per page. Each variable is on a separate page.
const WORDS_PER_PAGE: usize = 512;

/// A memory access to the variable with the given index.
#[derive(Debug, Clone, Copy)]
enum Op {
    Store(usize),
    Load(usize),
}

use Op::{Load, Store};

/// A litmus test: the accesses of each worker, and the forbidden outcome.
struct Litmus {
    name: &'static str,
    workers: &'static [&'static [Op]],
    /// For each load, in worker order, whether it sees the current round's store.
    forbidden: &'static [bool],
}

const LITMUS_TESTS: [Litmus; 4] = [
    Litmus {
        name: "store buffering",
        workers: &[&[Store(0), Load(1)], &[Store(1), Load(0)]],
        forbidden: &[false, false],
    },
    Litmus {
        name: "message passing",
        workers: &[&[Store(0), Store(1)], &[Load(1), Load(0)]],
        forbidden: &[true, false],
    },
    Litmus {
        name: "load buffering",
        workers: &[&[Load(0), Store(1)], &[Load(1), Store(0)]],
        forbidden: &[true, true],
    },
    Litmus {
        name: "independent reads of independent writes",
        workers: &[
            &[Store(0)],
            &[Store(1)],
            &[Load(0), Load(1)],
            &[Load(1), Load(0)],
        ],
        forbidden: &[true, false, true, false],
    },
];

struct LitmusRun {
    litmus: &'static Litmus,
    rounds: u64,
    /// Whether to access variables with `write_from` and `read_into` instead of cells.
    use_slice_copies: bool,
}

impl LitmusRun {
    fn store(&self, worker: &Worker<'_>, region: Region<u64>, at: usize, new: u64) -> Result<()> {
        if self.use_slice_copies {
            return worker.write_from(region, at, &[new]);
        }
        worker.cell(region, at)?.store(new);
        Ok(())
    }

    fn load(&self, worker: &Worker<'_>, region: Region<u64>, at: usize) -> Result<u64> {
        if !self.use_slice_copies {
            return Ok(worker.cell(region, at)?.load());
        }
        let mut found = [0];
        worker.read_into(region, at, &mut found)?;
        Ok(found[0])
    }
}

impl Program for LitmusRun {
    type Data = Region<u64>;
    /// For each load, the number of rounds in which it saw the new value.
    type Output = [u64; 4];

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
        let options = RegionOptions::default().consistency(Consistency::Sequential);
        setup.region_with(2 * WORDS_PER_PAGE, &options)
    }

    fn phase(&self, worker: &mut Worker<'_>, data: &Self::Data, _: u64) -> Result<Phase<[u64; 4]>> {
        let (own_ops, mut new) = (self.litmus.workers[worker.index()], [0; 4]);
        for round in 1..=self.rounds {
            let mut found = [0; 2];
            let mut slots = found.iter_mut();
            for op in own_ops {
                match *op {
                    Store(page) => self.store(worker, *data, page * WORDS_PER_PAGE, round)?,
                    Load(page) => {
                        let slot = slots.next().expect("at most two loads per worker");
                        *slot = self.load(worker, *data, page * WORDS_PER_PAGE)?;
                    }
                }
            }
            let mut loads = Vec::new();
            for (ops, found) in self.litmus.workers.iter().zip(worker.gather(found)?) {
                let count = ops.iter().filter(|op| matches!(op, Load(_))).count();
                loads.extend(found[..count].iter().map(|found| *found == round));
            }
            let is_allowed = loads != self.litmus.forbidden;
            assert!(is_allowed, "{} in round {round}", self.litmus.name);
            for (sum, is_new) in new.iter_mut().zip(loads) {
                *sum += u64::from(is_new);
            }
        }
        Ok(Phase::Done(new))
    }
}

#[test]
#[ignore = "slow"]
fn slow_forbidden_litmus_outcomes_never_occur() {
    let cluster = Cluster::local(0).unwrap();
    let cases = LITMUS_TESTS.iter().flat_map(|it| [(it, false), (it, true)]);
    for (number, (litmus, use_slice_copies)) in cases.enumerate() {
        let stations = litmus.workers.len() as u16;
        let options = TeamOptions::new(&format!("litmus-{number}")).stations(stations);
        let run = LitmusRun {
            litmus,
            rounds: 3000,
            use_slice_copies,
        };
        let found = outputs(cluster.address(), &options, &run);
        eprintln!(
            "{}: {:?} of 3000 loads found the new value",
            litmus.name, found[0]
        );
    }
}
