//! What a reader should take home, in sentences. Each is computed: what the figures do not show is not said.

use super::Sources;
use super::deaths::{best_intervals, recovery};
use super::designs::ranking;
use super::machines::{dominoes, scaling};
use super::page::{list, ms, percent, phrase};
use crate::questions::{Runs, Study, TIME, ranked};
use crate::statistics::Estimate;

/// The first paragraphs.
pub(super) fn findings(sources: &Sources<'_, '_>) -> Vec<String> {
    let deaths = [
        sources.deaths.and_then(deaths),
        sources.interval.and_then(interval),
        dominoes(sources.estimated),
    ];
    let deaths: Vec<String> = deaths.into_iter().flatten().collect();
    let found = [
        sources.checkpoints.and_then(cheapest),
        sources.designs.and_then(fastest),
        scaling(sources.estimated),
        Some(deaths.join(" ")).filter(|text| !text.is_empty()),
    ];
    let mut found: Vec<String> = found.into_iter().flatten().collect();
    if found.is_empty() {
        found.push("Too few runs have succeeded to say anything.".to_owned());
    }
    found
}

fn cost(overhead: Estimate) -> String {
    match overhead.surely_against(1.0) {
        Some(std::cmp::Ordering::Greater) => phrase(overhead, percent),
        _ => format!("{}, which may be nothing", phrase(overhead, percent)),
    }
}

/// The strategies of these runs, from the cheapest to the dearest.
fn strategies<'o>(runs: &Runs<'_, 'o>) -> Vec<(&'o str, Estimate)> {
    ranked(
        runs.strategies()
            .into_iter()
            .map(|it| (it, runs.strategy(it).overhead())),
    )
}

/// Which checkpoints cost least on which model. They are compared at one interval, or the longest would always win.
fn cheapest(study: &Study<'_>) -> Option<String> {
    let (runs, every) = study.checkpointed().most_frequent();
    let mut sentences = Vec::new();
    let mut winners = Vec::new();
    for model in runs.models() {
        let runs = runs.model(model);
        let strategies = strategies(&runs);
        let Some((&(best, least), others)) = strategies.split_first() else {
            continue;
        };
        winners.push(((model, best), Some(least)));
        let is_dearer = |strategy| {
            let longer = runs
                .strategy(strategy)
                .against(|it| it.strategy = best)
                .ratio(TIME);
            longer.is_some_and(|it| it.surely_against(1.0).is_some())
        };
        let (dearer, alike): (Vec<_>, Vec<_>) = others.iter().partition(|(it, _)| is_dearer(it));
        let told = |all: Vec<&(&str, Estimate)>, verdict| {
            let all: Vec<_> = all
                .iter()
                .map(|(name, it)| format!("{name} ({})", percent(it.median)))
                .collect();
            (!all.is_empty()).then(|| format!("; {} {verdict}", list(&all)))
        };
        let others = [
            told(alike, "may cost the same"),
            told(dearer, "surely more"),
        ];
        let others: String = others.into_iter().flatten().collect();
        sentences.push(format!(
            "On {model} memory {best} costs {}{others}.",
            percent(least.median)
        ));
    }
    let ((model, strategy), least) = *ranked(winners).first()?;
    Some(format!(
        "Taken each {every}, {strategy} checkpoints on {model} memory cost least: running time changes by {}. {}",
        cost(least),
        sentences.join(" ")
    ))
}

/// How much longer programs take on each model than on their best.
fn fastest(study: &Study<'_>) -> Option<String> {
    let (runs, stations) = study.plain().largest();
    let programs = runs.programs();
    let rankings: Vec<_> = programs
        .iter()
        .filter_map(|it| ranking(&runs.program(it)))
        .collect();
    let parts = runs.models().into_iter().filter_map(|model| {
        let wins = rankings.iter().filter(|(best, _)| *best == model).count();
        let others = rankings.iter().flat_map(|(_, others)| others);
        let longer = others.filter(|(other, _)| *other == model).map(|(_, it)| it.median);
        Some(match longer.reduce(f64::max) {
            Some(most) if wins == 0 => format!("{model} memory takes up to {most:.1} times as long as the best"),
            Some(most) => format!("{model} memory is fastest for {wins} and takes up to {most:.1} times as long for the others"),
            None if wins > 0 => format!("{model} memory is fastest for all"),
            None => return None,
        })
    });
    let parts: Vec<String> = parts.collect();
    let count = rankings.len();
    (parts.len() > 1).then(|| {
        format!(
            "Of {count} programs on {stations} stations, {}.",
            parts.join("; ")
        )
    })
}

/// What the death of a station costs.
fn deaths(study: &Study<'_>) -> Option<String> {
    let runs = study.with_a_death();
    let cases = runs.values(|it| (it.model.as_str(), it.strategy.as_str()));
    let lost = ranked(
        cases
            .into_iter()
            .map(|it| (it, runs.model(it.0).strategy(it.1).work_lost())),
    );
    let told = |((model, strategy), lost): &((&str, &str), Estimate)| {
        let strategy = if *strategy == "none" { "no" } else { strategy };
        format!(
            "{model} memory with {strategy} checkpoints, {}",
            phrase(*lost, ms)
        )
    };
    Some(format!(
        "A killed station is replaced in {}. The least work is lost on {}; the most on {}.",
        phrase(recovery(&runs)?, ms),
        told(lost.first()?),
        told(lost.last()?)
    ))
}

/// Whether the formulas for the best interval hold.
fn interval(study: &Study<'_>) -> Option<String> {
    let all = best_intervals(study);
    let best = all.first()?;
    let [young, daly] = best.by_formulas(best.between)?.map(ms);
    Some(format!(
        "With a death each {} s, {} is fastest with a checkpoint each {}, where running time changes by {}; Young's formula says {young} and Daly's {daly}.",
        best.between,
        best.program,
        ms(best.measured),
        phrase(best.overhead, percent)
    ))
}
