//! Comparison with published results. Each verdict is computed from the measurements.

use std::cmp::Ordering;

use super::Sources;
use super::designs::{block_size_slowdown, with_block_sizes};
use super::html::{Page, inline_estimate, list, ms, percent, row};
use crate::analysis::Study;
use crate::statistics::Estimate;

const ZHOU: &str = "Zhou, Iftode, Singh, Li et al., PPoPP 1997";
const ELNOZAHY: &str = "Elnozahy, Johnson, Zwaenepoel, SRDS 1992";
const KONGMUNVATTANA: &str = "Kongmunvattana, Tzeng, ICPP 1999";
/// The checkpoint interval used by Elnozahy et al., in seconds.
const TWO_MINUTES: f64 = 120.0;
/// The highest overhead that Elnozahy et al. measured, as a fraction of the running time.
const HIGHEST_COST: f64 = 0.058;

/// One published result, compared with the measurements of this report.
struct Comparison {
    source: &'static str,
    /// The published result.
    found: &'static str,
    /// The corresponding measurements of this report.
    here: String,
    verdict: &'static str,
    /// How the two experimental setups differ.
    difference: &'static str,
}

/// Judges whether `estimates` reproduce a published result in which they were below `value`.
fn verdict(estimates: &[(&str, Estimate)], value: f64) -> &'static str {
    let count = |side| {
        let sides = estimates.iter().map(|(_, it)| it.significant_cmp(value));
        sides.filter(|it| *it == Some(side)).count()
    };
    match (count(Ordering::Less), count(Ordering::Greater)) {
        (0, 0) => "inconclusive",
        (0, _) => "not reproduced",
        (below, _) if 2 * below > estimates.len() => "reproduced",
        _ => "partly reproduced",
    }
}

/// Formats named estimates as a list for running text. Returns `None` if there are none.
fn describe(estimates: &[(&str, Estimate)], format_value: fn(f64) -> String) -> Option<String> {
    let part = |(name, it): &(_, _)| format!("{name} {}", inline_estimate(*it, format_value));
    let parts: Vec<_> = estimates.iter().map(part).collect();
    (!parts.is_empty()).then(|| list(&parts))
}

/// Computes an estimate for each name, and skips names without one.
fn estimates_by_name<'o>(
    names: Vec<&'o str>,
    estimate: impl Fn(&'o str) -> Option<Estimate>,
) -> Vec<(&'o str, Estimate)> {
    let named = |name| Some((name, estimate(name)?));
    names.into_iter().filter_map(named).collect()
}

pub(super) fn write(page: &mut Page, sources: &Sources<'_, '_>) {
    let all = [
        sources.designs.and_then(models),
        sources.granularity.and_then(granularity),
        sources.checkpoints.and_then(strategies),
        sources.checkpoints.and_then(costs),
        sources.checkpoints.and_then(logging_overhead),
        sources.failures.and_then(logging_recovery),
    ];
    let row = |it: Comparison| {
        let texts = [it.source, it.found, &it.here, it.verdict, it.difference];
        row(&texts, [])
    };
    let rows: Vec<_> = all.into_iter().flatten().map(row).collect();
    if !rows.is_empty() {
        page.heading("Comparison with published results");
        let header = [
            "source",
            "published result",
            "this report",
            "verdict",
            "differences in setup",
        ];
        page.table(&header, rows);
    }
}

fn models(study: &Study<'_>) -> Option<Comparison> {
    let runs = study.baseline().largest().0.model("weak");
    let ratios = estimates_by_name(runs.programs(), |it| {
        runs.program(it)
            .time_relative_to(|it| it.model = "sequential")
    });
    let times = describe(&ratios, percent)?;
    Some(Comparison {
        source: ZHOU,
        found: "At page granularity, home-based relaxed consistency is faster than sequential \
                consistency for most programs.",
        here: format!("Running time on weak memory, relative to sequential: {times}."),
        verdict: verdict(&ratios, 1.0),
        difference: "They used 16 networked machines. The number of stations and the network \
                     here are listed under Method.",
    })
}

fn granularity(study: &Study<'_>) -> Option<Comparison> {
    let runs = with_block_sizes(study);
    let [smallest, .., largest] = runs.values(|it| it.block_size_kib)[..] else {
        return None;
    };
    let coarse = runs.block_size(largest);
    let slowdowns = estimates_by_name(runs.models(), |it| {
        block_size_slowdown(&coarse.model(it), smallest)
    });
    let ratios = estimates_by_name(runs.programs(), |program| {
        let runs = coarse.model("weak").program(program);
        runs.time_relative_to(|it| it.model = "sequential")
    });
    Some(Comparison {
        source: ZHOU,
        found: "Sequential consistency needs a fine granularity. Relaxed consistency tolerates a \
                coarse one, and is faster there.",
        here: format!(
            "Change in running time from {smallest} to {largest} KiB blocks: {}. With {largest} \
             KiB, weak relative to sequential: {}.",
            describe(&slowdowns, percent)?,
            describe(&ratios, percent)?
        ),
        verdict: verdict(&ratios, 1.0),
        difference: "Their block sizes ranged from 64 bytes to one page, whereas these start at \
                     one page. With few stations there is little false sharing.",
    })
}

fn strategies(study: &Study<'_>) -> Option<Comparison> {
    let (runs, interval) = study.checkpointed().strategy("nonblocking").most_frequent();
    let ratios = estimates_by_name(runs.models(), |it| {
        runs.model(it)
            .time_relative_to(|it| it.strategy = "blocking")
    });
    Some(Comparison {
        source: ELNOZAHY,
        found: "Copy-on-write checkpoints cost less than blocking checkpoints.",
        here: format!(
            "Running time with nonblocking checkpoints every {interval}, relative to blocking: {}.",
            describe(&ratios, percent)?
        ),
        verdict: verdict(&ratios, 1.0),
        difference: "They wrote checkpoints over a network to a dedicated file server. On one \
                     machine, the page server competes with the workers for CPU time.",
    })
}

fn costs(study: &Study<'_>) -> Option<Comparison> {
    let runs = study.checkpointed().strategy("nonblocking");
    let share = |model| {
        let cost = runs.model(model).checkpoint_cost()?;
        Some(cost.map(|seconds| seconds / TWO_MINUTES))
    };
    let shares = estimates_by_name(runs.models(), share);
    let overheads = describe(&shares, |it| format!("{:.3}\u{a0}%", 100.0 * it))?;
    Some(Comparison {
        source: ELNOZAHY,
        found: "With a checkpoint every two minutes, the overhead was at most 5.8 %.",
        here: format!("Overhead extrapolated from the pause of one checkpoint: {overheads}."),
        verdict: verdict(&shares, HIGHEST_COST),
        difference: "The value is extrapolated to a two-minute interval, not measured. More pages \
                     would change in that time.",
    })
}

fn logging_overhead(study: &Study<'_>) -> Option<Comparison> {
    let runs = study.checkpointed().strategy("logging");
    let ratios = estimates_by_name(runs.programs(), |it| {
        runs.program(it)
            .time_relative_to(|it| it.strategy = "nonblocking")
    });
    let times = describe(&ratios, percent)?;
    Some(Comparison {
        source: KONGMUNVATTANA,
        found: "In home-based DSM, the failure-free overhead of logging is at most 6 %.",
        here: format!("Running time with message logging, relative to checkpoints alone: {times}."),
        verdict: verdict(&ratios, 1.06),
        difference: "They logged the data exchanged between nodes. Here each station logs those \
                     writes of its workers that leave the station.",
    })
}

fn logging_recovery(study: &Study<'_>) -> Option<Comparison> {
    let runs = study.with_single_failure().strategy("logging");
    let with = runs.recovery_time()?;
    let without = study.with_single_failure().strategy("nonblocking");
    let without = without.filter(|it| runs.models().contains(&it.model.as_str()));
    let without = without.recovery_time()?;
    Some(Comparison {
        source: KONGMUNVATTANA,
        found: "Log-based recovery is 55 % to 84 % faster than re-execution.",
        here: format!(
            "A recovery takes {} with message logging, and {} without.",
            inline_estimate(with, ms),
            inline_estimate(without, ms)
        ),
        verdict: verdict(&[("", with)], without.median),
        difference: "Their recovering node saved the time spent waiting for the network. Here \
                     the replacement fetches its pages from the survivors again.",
    })
}
