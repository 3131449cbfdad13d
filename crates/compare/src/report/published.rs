//! What others have published, and whether the same order appears here. Each verdict is computed.

use std::cmp::Ordering;

use super::Sources;
use super::designs::{block_size_slowdown, with_block_sizes};
use super::html::{Page, inline_estimate, list, ms, percent};
use crate::analysis::{Study, TIME};
use crate::statistics::Estimate;

const ZHOU: &str = "Zhou, Iftode, Singh, Li and others, PPoPP 1997";
const ELNOZAHY: &str = "Elnozahy, Johnson, Zwaenepoel, SRDS 1992";
const KONGMUNVATTANA: &str = "Kongmunvattana, Tzeng, ICPP 1999";
/// The interval of Elnozahy and others, in seconds,
const TWO_MINUTES: f64 = 120.0;
/// and the highest cost that they found.
const HIGHEST_COST: f64 = 0.058;

/// One published result beside this one.
struct Comparison {
    source: &'static str,
    found: &'static str,
    here: String,
    verdict: &'static str,
    /// What is not alike.
    difference: &'static str,
}

/// From estimates that were below `value` there.
fn verdict(estimates: &[(&str, Estimate)], value: f64) -> &'static str {
    let count = |side| {
        let sides = estimates.iter().map(|(_, it)| it.significant_cmp(value));
        sides.filter(|it| *it == Some(side)).count()
    };
    match (count(Ordering::Less), count(Ordering::Greater)) {
        (0, 0) => "cannot be told",
        (0, _) => "does not reappear",
        (below, _) if 2 * below > estimates.len() => "reappears",
        _ => "reappears in part",
    }
}

/// Estimates with their names, in a sentence; none if there are none.
fn describe(estimates: &[(&str, Estimate)], format_value: fn(f64) -> String) -> Option<String> {
    let parts = estimates
        .iter()
        .map(|(name, it)| format!("{name} {}", inline_estimate(*it, format_value)));
    (!estimates.is_empty()).then(|| list(&parts.collect::<Vec<_>>()))
}

/// An estimate for each name that has one.
fn estimates_by_name<'o>(
    names: Vec<&'o str>,
    estimate: impl Fn(&'o str) -> Option<Estimate>,
) -> Vec<(&'o str, Estimate)> {
    names
        .into_iter()
        .filter_map(|name| Some((name, estimate(name)?)))
        .collect()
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
        [it.source, it.found, &it.here, it.verdict, it.difference]
            .map(str::to_owned)
            .to_vec()
    };
    let rows: Vec<_> = all.into_iter().flatten().map(row).collect();
    if !rows.is_empty() {
        page.heading("Does it agree with what others have found?");
        page.table(
            &[
                "source",
                "found there",
                "here",
                "the order",
                "what is not alike",
            ],
            rows,
        );
    }
}

fn models(study: &Study<'_>) -> Option<Comparison> {
    let runs = study.baseline().largest().0.model("weak");
    let ratios = estimates_by_name(runs.programs(), |it| {
        runs.program(it)
            .paired_with(|it| it.model = "sequential")
            .ratio(TIME)
    });
    Some(Comparison {
        source: ZHOU,
        found: "Where pages are the unit, relaxed consistency with homes is faster than sequential for most programs.",
        here: format!(
            "Time on weak memory, against sequential: {}.",
            describe(&ratios, percent)?
        ),
        verdict: verdict(&ratios, 1.0),
        difference: "They had 16 machines and a network; here pages go through the memory of one machine, so that one more \
                     transfer costs little.",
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
        coarse
            .model("weak")
            .program(program)
            .paired_with(|it| it.model = "sequential")
            .ratio(TIME)
    });
    Some(Comparison {
        source: ZHOU,
        found: "Sequential consistency needs a fine grain; relaxed consistency bears a coarse one, and is faster there.",
        here: format!(
            "From {smallest} to {largest} KiB time changes on {}. With {largest} KiB, weak against sequential: {}.",
            describe(&slowdowns, percent)?,
            describe(&ratios, percent)?
        ),
        verdict: verdict(&ratios, 1.0),
        difference: "Their grains went from 64 bytes to a page, and these begin with a page. Few stations share few pages falsely.",
    })
}

fn strategies(study: &Study<'_>) -> Option<Comparison> {
    let (runs, interval) = study.checkpointed().strategy("nonblocking").most_frequent();
    let ratios = estimates_by_name(runs.models(), |it| {
        runs.model(it)
            .paired_with(|it| it.strategy = "blocking")
            .ratio(TIME)
    });
    Some(Comparison {
        source: ELNOZAHY,
        found: "Checkpoints that copy pages when they are written cost less than those for which all wait.",
        here: format!(
            "Time with nonblocking ones each {interval}, against blocking: {}.",
            describe(&ratios, percent)?
        ),
        verdict: verdict(&ratios, 1.0),
        difference: "Their disks were behind a network, and their file server had a processor of its own. Here the page server \
                     takes its time from the workers, whether they wait for it or not.",
    })
}

fn costs(study: &Study<'_>) -> Option<Comparison> {
    let runs = study.checkpointed().strategy("nonblocking");
    let share = |model| {
        Some(
            runs.model(model)
                .checkpoint_cost()?
                .map(|it| it / TWO_MINUTES),
        )
    };
    let shares = estimates_by_name(runs.models(), share);
    Some(Comparison {
        source: ELNOZAHY,
        found: "With one checkpoint each two minutes no program ran more than 5.8 % longer.",
        here: format!(
            "From what one costs follow: {}.",
            describe(&shares, |it| format!("{:.3}\u{a0}%", 100.0 * it))?
        ),
        verdict: verdict(&shares, HIGHEST_COST),
        difference: "It is computed for two minutes, not measured over them; more pages would change in that time.",
    })
}

fn logging_overhead(study: &Study<'_>) -> Option<Comparison> {
    let runs = study.checkpointed().strategy("logging");
    let ratios = estimates_by_name(runs.programs(), |it| {
        runs.program(it)
            .paired_with(|it| it.strategy = "nonblocking")
            .ratio(TIME)
    });
    Some(Comparison {
        source: KONGMUNVATTANA,
        found: "In memory with homes, logs cost 6 % at most while nothing fails.",
        here: format!(
            "Time with logs, against the same checkpoints without: {}.",
            describe(&ratios, percent)?
        ),
        verdict: verdict(&ratios, 1.06),
        difference: "They logged what passed between stations. Here each keeps all that its workers store, which is dear for a \
                     program that does little else.",
    })
}

fn logging_recovery(study: &Study<'_>) -> Option<Comparison> {
    let runs = study.with_single_failure().strategy("logging");
    let with = runs.work_lost()?;
    let without = study
        .with_single_failure()
        .strategy("nonblocking")
        .filter(|it| runs.models().contains(&it.model.as_str()));
    let without = without.work_lost()?;
    Some(Comparison {
        source: KONGMUNVATTANA,
        found: "Recovery from logs is 55 % to 84 % faster than to compute again.",
        here: format!(
            "A death loses {} with logs, and {} without.",
            inline_estimate(with, ms),
            inline_estimate(without, ms)
        ),
        verdict: verdict(&[("", with)], without.median),
        difference: "There a station that recovered had no network to wait for. Here messages are cheap, and the successor \
                     computes for as long as all would; logs save time only where stations share processors.",
    })
}
