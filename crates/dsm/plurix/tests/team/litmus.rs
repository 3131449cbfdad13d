//! Litmus tests for sequential consistency. Each test has an outcome that the model forbids
//! (Lamport 1979). Test names follow Alglave, Maranget and Tautschnig, *Herding cats*, 2014.
//!
//! In round `r` every store writes `r`, so a load returns either `r` or an older, smaller value.

use plurix::Cluster;
use plurix::team::{Consistency, Phase, Program, Setup, TeamOptions};

use super::{WORDS_PER_PAGE, outputs, program, region};

/// A memory access to the variable with the given index. Each variable is on a separate page.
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

const ROUNDS: u64 = 3000;

/// Runs `litmus`, and returns for each load the number of rounds in which it saw the new value.
/// With `use_copies`, it accesses variables with `write_from` and `read_into` instead of cells.
fn run_litmus(litmus: &Litmus, use_copies: bool) -> impl Program<Output = [u64; 4]> {
    let setup = |it: &mut Setup<'_, '_>| region(it, 2 * WORDS_PER_PAGE, Consistency::Sequential);
    program(setup, move |worker, data, _| {
        let mut new = [0; 4];
        for round in 1..=ROUNDS {
            let mut found = [0; 2];
            let mut slots = found.chunks_mut(1);
            let mut next_slot = || slots.next().expect("at most two loads per worker");
            for &op in litmus.workers[worker.index()] {
                let (Store(page) | Load(page)) = op;
                let at = page * WORDS_PER_PAGE;
                match op {
                    Store(_) if use_copies => worker.write_from(data, at, &[round])?,
                    Store(_) => worker.cell(data, at)?.store(round),
                    Load(_) if use_copies => worker.read_into(data, at, next_slot())?,
                    Load(_) => next_slot()[0] = worker.cell(data, at)?.load(),
                }
            }
            let mut loads = Vec::new();
            for (ops, found) in litmus.workers.iter().zip(worker.gather(found)?) {
                let count = ops.iter().filter(|op| matches!(op, Load(_))).count();
                loads.extend(found[..count].iter().map(|found| *found == round));
            }
            assert_ne!(loads, litmus.forbidden, "{} in round {round}", litmus.name);
            for (sum, is_new) in new.iter_mut().zip(loads) {
                *sum += u64::from(is_new);
            }
        }
        Ok(Phase::Done(new))
    })
}

#[test]
#[ignore = "slow"]
fn slow_forbidden_litmus_outcomes_never_occur() {
    let cluster = Cluster::local(0).unwrap();
    let cases = LITMUS_TESTS.iter().flat_map(|it| [(it, false), (it, true)]);
    for (number, (litmus, use_copies)) in cases.enumerate() {
        let stations = litmus.workers.len() as u16;
        let options = TeamOptions::new(&format!("litmus-{number}")).stations(stations);
        let found = outputs(cluster.address(), &options, &run_litmus(litmus, use_copies));
        let name = litmus.name;
        let new = found[0];
        eprintln!("{name}: {new:?} of {ROUNDS} loads found the new value");
    }
}
