//! An OpenMP program whose two threads run on two stations.

use anyhow::{Context as _, Result};

use super::Workload;
use crate::echo::Echo;
use crate::measurement::{Measurement, Rounds, Target};
use crate::message_sizes::MessageSizes;
use crate::timing::Plan;
use crate::transport::{Transport, WaitMode};

/// Measures the operations that `threads.c` describes.
pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let workload = Workload::compile_source(include_str!("threads.c"), "-fopenmp")?;
    let measure = |options| {
        let mut run = workload.start(options, plan.scale.choose("1", "50", "100"))?;
        let result = run.next("result").context("the workload failed")?;
        run.finish().map(|_| result)
    };
    let mut rounds: [Rounds; 4] = Default::default();
    for _ in 0..plan.scale.choose(1, 3, 7) {
        let values = measure(Some("--stations 2 --always-distribute"))?;
        let mut baselines = measure(None)?;
        baselines[..2].fill(round_trip(plan)?);
        for (rounds, round) in rounds.iter_mut().zip(values.into_iter().zip(baselines)) {
            rounds.push(round);
        }
    }
    let raw = "raw round trip, Unix socket";
    let result = |name, what, unit, baseline, rounds: Rounds| {
        let name = format!("executable-threads-{name}");
        let description = format!("{what}, 2 stations");
        Measurement::with_baseline(name, description, unit, baseline, &rounds)
    };
    let [region, barrier, mutex, stencil] = rounds;
    let locking = "uncontended lock and unlock";
    let sweep = "sweep of a stencil over 128 MiB";
    Ok(vec![
        result("region", "empty OpenMP region", "µs", raw, region).goal(Target::RatioAtMost(3.0)),
        result("barrier", "OpenMP barrier", "µs", raw, barrier),
        result("mutex", locking, "ns", "native", mutex).goal(Target::RatioAtMost(2.0)),
        result("stencil", sweep, "ms", "native", stencil).goal(Target::RatioAtMost(1.25)),
    ])
}

/// Returns the median time of a small request and its reply, in microseconds.
fn round_trip(plan: &Plan) -> Result<f64> {
    let sizes = MessageSizes {
        request: 64,
        reply: 64,
    };
    Echo::start(Transport::Unix, WaitMode::Spinning, sizes)?.round_trip_us(plan)
}
