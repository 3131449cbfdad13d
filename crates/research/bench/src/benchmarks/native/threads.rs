//! An OpenMP program whose two threads run on two stations.

use anyhow::{Context as _, Result};

use super::Workload;
use crate::echo::EchoBaseline;
use crate::measurement::{Measurement, Target};
use crate::message_sizes::MessageSizes;
use crate::process::{Affinity, Transport, WaitMode};
use crate::timing::Plan;

/// Measures the operations that `threads.c` describes.
pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let workload = Workload::compile_source(include_str!("threads.c"), "-fopenmp")?;
    let measure = |options| {
        let mut run = workload.start(options, plan.scale.choose("1", "50", "100"))?;
        let result = run.next("result").context("the workload failed")?;
        run.finish().map(|_| result)
    };
    let mut rounds: [Vec<(f64, f64)>; 4] = Default::default();
    for _ in 0..plan.scale.choose(1, 3, 7) {
        let (values, mut baselines) = (
            measure(Some("--stations 2 --always-distribute"))?,
            measure(None)?,
        );
        baselines[..2].fill(round_trip(&workload, plan)?);
        for (rounds, round) in rounds.iter_mut().zip(values.into_iter().zip(baselines)) {
            rounds.push(round);
        }
    }
    let raw = "raw round trip, Unix socket";
    let kinds = [
        (
            "region",
            "empty OpenMP region",
            "µs",
            raw,
            Target::RatioAtMost(3.0),
        ),
        ("barrier", "OpenMP barrier", "µs", raw, Target::None),
        (
            "mutex",
            "uncontended lock and unlock",
            "ns",
            "native",
            Target::RatioAtMost(2.0),
        ),
        (
            "stencil",
            "sweep of a stencil over 128 MiB",
            "ms",
            "native",
            Target::RatioAtMost(1.25),
        ),
    ];
    let results =
        kinds
            .into_iter()
            .zip(rounds)
            .map(|((name, text, unit, baseline, target), rounds)| {
                let (name, text) = (
                    format!("native-threads-{name}"),
                    format!("{text}, 2 stations"),
                );
                Measurement::with_baseline(name, text, unit, baseline, &rounds).target(target)
            });
    Ok(results.collect())
}

/// Returns the median time of a small request and its reply, in microseconds.
fn round_trip(workload: &Workload, plan: &Plan) -> Result<f64> {
    let sizes = MessageSizes {
        request: 64,
        reply: 64,
    };
    let directory = tempfile::tempdir_in(&workload.directory)?;
    let mut echo = EchoBaseline::start(
        directory.path(),
        Transport::Unix,
        WaitMode::Spinning,
        sizes,
        Affinity::Any,
    )?;
    Ok(echo.measure_raw(plan)?.p50())
}
