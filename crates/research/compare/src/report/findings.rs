//! The summary of findings. Every sentence is generated from the measurements.

use super::Sources;
use super::designs::ranking;
use super::failures::best_intervals;
use super::html::{inline_estimate, list, ms, percent};
use super::scaling::{best_speed_ups, domino_effect};
use crate::analysis::{Study, ranked};
use crate::statistics::Estimate;

/// Returns the paragraphs of the summary.
pub(super) fn findings(sources: &Sources<'_, '_>) -> Vec<String> {
    let failures = [
        sources.failures.and_then(failure_cost),
        sources.interval.and_then(optimal_interval),
        domino_effect(sources.simulations),
    ];
    let failures: Vec<String> = failures.into_iter().flatten().collect();
    let found = [
        sources.checkpoints.and_then(cheapest_checkpoints),
        sources.designs.and_then(fastest_models),
        best_speed_ups(sources.simulations, sources.validations),
        Some(failures.join(" ")).filter(|text| !text.is_empty()),
    ];
    let mut found: Vec<String> = found.into_iter().flatten().collect();
    if found.is_empty() {
        found.push("Too few runs have succeeded to draw conclusions.".to_owned());
    }
    found
}

fn describe_overhead(overhead: Estimate) -> String {
    let text = inline_estimate(overhead, percent);
    match overhead.significant_cmp(1.0) {
        Some(std::cmp::Ordering::Greater) => text,
        _ => format!("{text}, which is not a significant increase"),
    }
}

/// Describes the cheapest checkpoint strategy for each model. Strategies are compared at one
/// interval, because otherwise the longest interval would always win.
fn cheapest_checkpoints(study: &Study<'_>) -> Option<String> {
    let (runs, interval) = study.checkpointed().largest().0.most_frequent();
    let mut sentences = Vec::new();
    let mut winners = Vec::new();
    for model in runs.models() {
        let runs = runs.model(model);
        let strategies = runs.ranked_strategies();
        let Some((&(best, lowest), others)) = strategies.split_first() else {
            continue;
        };
        winners.push(((model, best), Some(lowest)));
        let is_costlier = |strategy| {
            let runs = runs.strategy(strategy);
            let slowdown = runs.time_relative_to(|it| it.strategy = best);
            slowdown.is_some_and(|it| it.significant_cmp(1.0).is_some())
        };
        let (costlier, comparable): (Vec<_>, Vec<_>) =
            others.iter().partition(|(it, _)| is_costlier(it));
        let describe = |all: Vec<&(&str, Estimate)>, verdict| {
            let describe =
                |(name, it): &(&str, Estimate)| format!("{name} ({})", percent(it.median));
            let all: Vec<_> = all.into_iter().map(describe).collect();
            (!all.is_empty()).then(|| format!("; {} {verdict}", list(&all)))
        };
        let others = [
            describe(comparable, "cost about the same"),
            describe(costlier, "cost significantly more"),
        ];
        let others: String = others.into_iter().flatten().collect();
        sentences.push(format!(
            "On {model} memory, {best} checkpoints cost {}{others}.",
            percent(lowest.median)
        ));
    }
    let ((model, strategy), lowest) = *ranked(winners).first()?;
    Some(format!(
        "At an interval of {interval}, {strategy} checkpoints on {model} memory are the cheapest, \
         with an overhead of {}. {}",
        describe_overhead(lowest),
        sentences.join(" ")
    ))
}

/// Describes how much slower each model is than the fastest model for each program.
fn fastest_models(study: &Study<'_>) -> Option<String> {
    let (runs, stations) = study.baseline().largest();
    let programs = runs.programs();
    let rank = |program: &&str| ranking(&runs.program(program));
    let rankings: Vec<_> = programs.iter().filter_map(rank).collect();
    let parts = runs.models().into_iter().filter_map(|model| {
        let wins = rankings.iter().filter(|(best, _)| *best == model).count();
        let others = rankings.iter().flat_map(|(_, others)| others);
        let own = others.filter(|(other, _)| *other == model);
        Some(match own.map(|(_, it)| it.median).max_by(f64::total_cmp) {
            Some(worst) if wins == 0 => {
                format!("{model} memory takes up to {worst:.1} times as long as the best")
            }
            Some(worst) => format!(
                "{model} memory is fastest for {wins} and takes up to \
                {worst:.1} times as long for the others"
            ),
            None if wins > 0 => format!("{model} memory is fastest for all"),
            None => return None,
        })
    });
    let parts: Vec<String> = parts.collect();
    let count = rankings.len();
    let text = parts.join("; ");
    (parts.len() > 1).then(|| format!("Of {count} programs on {stations} stations, {text}."))
}

/// Describes the cost of a station failure.
fn failure_cost(study: &Study<'_>) -> Option<String> {
    let (runs, _) = study.with_single_failure().largest();
    let cases = runs.values(|it| (it.model.as_str(), it.strategy.as_str()));
    let time = |(model, strategy)| runs.model(model).strategy(strategy).recovery_time();
    let times = ranked(cases.into_iter().map(|case| (case, time(case))));
    let describe = |((model, strategy), time): &((&str, &str), Estimate)| {
        let time = inline_estimate(*time, ms);
        format!("{time} on {model} memory with {strategy} checkpoints")
    };
    Some(format!(
        "After a station is killed, the time until the team makes new progress ranges from {} to {}.",
        describe(times.first()?),
        describe(times.last()?)
    ))
}

/// Compares the best measured checkpoint interval with the predictions of Young and Daly.
fn optimal_interval(study: &Study<'_>) -> Option<String> {
    let all = best_intervals(study);
    let best = all.first()?;
    let [young, daly] = best.predicted(best.mtbf)?.map(ms);
    Some(format!(
        "With a failure every {} s, {} is fastest with a checkpoint every {}, at an overhead of \
         {}; Young's formula predicts {young} and Daly's {daly}.",
        best.mtbf,
        best.program,
        ms(best.measured),
        inline_estimate(best.overhead, percent)
    ))
}
