//! Comparison of the consistency models without checkpoints: running time, speed-up, traffic,
//! memory use and block size, and a recommendation for each program.

use super::html::{Page, cell, number, percent, row, timed_cell};
use super::plot::{Group, Plot};
use crate::analysis::{Runs, Study, TIME, ranked};
use crate::journal::Outcome;
use crate::statistics::Estimate;

/// Computes an estimate from the runs of one program under one model.
type Measure = fn(&Runs<'_, '_>) -> Option<Estimate>;

/// Number of leading [`MEASURES`] that depend on the running time.
const TIME_MEASURES: usize = 2;

/// The plotted measures, each with its title, its unit, and whether its axis is logarithmic.
const MEASURES: [(&str, &str, bool, Measure); 5] = [
    ("running time", "seconds", true, |it| it.metric(TIME)),
    ("speed-up", "relative to one station", false, speed_up),
    ("bytes sent", "MB", true, |it| {
        it.measured(|it| Some(it.bytes_sent? as f64 / 1e6))
    }),
    ("messages", "thousands", true, |it| {
        it.measured(|it| Some(it.messages? as f64 / 1e3))
    }),
    ("memory per station", "MB", false, |it| {
        it.measured(|it| Some(it.station_memory_bytes? as f64 / 1e6))
    }),
];

/// Estimates the speed-up of `runs` over a single station.
fn speed_up(runs: &Runs<'_, '_>) -> Option<Estimate> {
    let teams = runs.filter(|it| it.stations > 1);
    let pairs = teams.paired_with(|it| it.stations = 1);
    pairs.ratio(|it| 1.0 / it.work_s)
}

/// Returns the table cells of one configuration. Oversubscribed runs have counts but no times.
fn cells(runs: &Runs<'_, '_>) -> Vec<String> {
    let timed = runs.filter(|it| !it.is_oversubscribed);
    let measure_cell = |(index, (.., measure)): (usize, &(_, _, _, Measure))| match index {
        TIME_MEASURES.. => cell(measure(runs), number),
        _ if timed.is_empty() => "oversubscribed".to_owned(),
        _ => timed_cell(&timed, measure(&timed), number),
    };
    MEASURES.iter().enumerate().map(measure_cell).collect()
}

pub(super) fn write(page: &mut Page, study: &Study<'_>) {
    let (runs, stations) = study.baseline().largest();
    page.heading("Comparison of consistency models");
    page.paragraph(&format!(
        "The same programs and problem sizes on {stations} stations, without checkpoints. The \
         transactional model is that of Plurix, the sequential model that of Kerrighed, and the \
         weak model that of Mome. Invalidate is the transactional model in which committed data \
         stays on the station that wrote it."
    ));
    let models = runs.models();
    page.figure(MEASURES.map(|(title, axis, is_logarithmic, measure)| {
        let group = |program: &str| -> Group {
            let estimate = |model: &&str| measure(&runs.program(program).model(model));
            (program.to_owned(), models.iter().map(estimate).collect())
        };
        let groups: Vec<Group> = runs.programs().into_iter().map(group).collect();
        match is_logarithmic {
            true => Plot::logarithmic(title, axis, &models).dots(&groups),
            false => Plot::linear(title, axis, &models).dots(&groups),
        }
    }));
    let names = MEASURES.map(|(title, unit, ..)| format!("{title}, {unit}"));
    let mut header = vec!["program", "model", "stations"];
    header.extend(names.iter().map(String::as_str));
    let mut rows = Vec::new();
    for program in runs.programs() {
        for model in &models {
            let runs = study.counted().program(program).model(model);
            // Single-station runs are only the reference for the speed-up, so they get no row
            // unless the study has no larger teams.
            for count in runs.values(|it| it.stations) {
                let cells = cells(&runs.stations(count));
                let row = row(&[program, model, &count.to_string()], cells);
                rows.extend((count > 1 || stations == 1).then_some(row));
            }
        }
    }
    page.table(&header, rows);
}

/// Estimates the running time of `runs` relative to the block size `smallest`.
pub(super) fn block_size_slowdown(runs: &Runs<'_, '_>, smallest: u32) -> Option<Estimate> {
    runs.time_relative_to(|it| it.block_size_kib = smallest)
}

/// Selects the runs of a study that set a block size explicitly.
pub(super) fn with_block_sizes<'s, 'o>(study: &'s Study<'o>) -> Runs<'s, 'o> {
    let is_selected = |it: &Outcome| it.block_size_kib > 0 && it.interval.is_empty();
    study.failure_free().filter(is_selected).largest().0
}

pub(super) fn write_granularity(page: &mut Page, study: &Study<'_>) {
    let runs = with_block_sizes(study);
    let block_sizes = runs.values(|it| it.block_size_kib);
    let [smallest, ref larger @ ..] = block_sizes[..] else {
        return;
    };
    page.heading("Effect of the block size");
    page.paragraph(&format!(
        "A larger block fetches more data per page fault, but increases false sharing. Running \
         time relative to {smallest} KiB blocks:"
    ));
    let names: Vec<String> = larger.iter().map(|kib| format!("{kib} KiB")).collect();
    let series: Vec<&str> = names.iter().map(String::as_str).collect();
    let estimates = |runs: Runs<'_, '_>| -> Vec<Option<Estimate>> {
        let slowdown = |kib: &u32| block_size_slowdown(&runs.block_size(*kib), smallest);
        larger.iter().map(slowdown).collect()
    };
    page.figure(runs.models().into_iter().map(|title| {
        let group = |it: &str| (it.to_owned(), estimates(runs.model(title).program(it)));
        let groups: Vec<Group> = runs.programs().into_iter().map(group).collect();
        Plot::logarithmic(title, "relative running time", &series).dots(&groups)
    }));
    let cases = runs.values(|it| (it.program.as_str(), it.model.as_str()));
    let rows = cases.into_iter().map(|(program, model)| {
        let runs = runs.program(program).model(model);
        let base = cell(runs.block_size(smallest).metric(TIME), number);
        let slowdown = estimates(runs).into_iter().map(|it| cell(it, percent));
        row(&[program, model, &base], slowdown)
    });
    let base = format!("seconds with {smallest} KiB");
    page.table(&[&["program", "model", &base], &series[..]].concat(), rows);
}

/// Returns the fastest model for one program's runs, and the relative running time of each other
/// model.
pub(super) fn ranking<'o>(runs: &Runs<'_, 'o>) -> Option<(&'o str, Vec<(&'o str, Estimate)>)> {
    let models = runs.models();
    let (best, _) = *ranked(models.iter().map(|it| (*it, runs.model(it).metric(TIME)))).first()?;
    let slowdown = |model| runs.model(model).time_relative_to(|it| it.model = best);
    let others = models.into_iter().filter(|model| *model != best);
    Some((best, ranked(others.map(|model| (model, slowdown(model))))))
}

/// Writes the table that recommends a model for each program. `checkpoints` is a study with
/// checkpointed runs, if there is one.
pub(super) fn write_recommendations(
    page: &mut Page,
    study: &Study<'_>,
    checkpoints: Option<&Study<'_>>,
) {
    let (runs, _) = study.baseline().largest();
    page.heading("Choosing a consistency model");
    page.paragraph(
        "Find the program that most resembles yours. The cost of transactions depends on a \
         program's write rate, because all written data is sent to the page server. In return, a \
         failure does not roll back the other stations.",
    );
    let rows = runs.programs().into_iter().filter_map(|program| {
        let runs = runs.program(program);
        let (best, others) = ranking(&runs)?;
        let is_slower = |(_, it): &(_, Estimate)| it.significant_cmp(1.0).is_some();
        let (slower, comparable): (Vec<_>, Vec<_>) = others.into_iter().partition(is_slower);
        let describe = |models: Vec<(&str, Estimate)>| {
            let describe = |(model, it): &(_, Estimate)| format!("{model} {:.1}\u{a0}×", it.median);
            models.iter().map(describe).collect::<Vec<_>>().join(", ")
        };
        let cheapest = checkpoints.and_then(|study| {
            let (runs, _) = study.checkpointed().largest();
            let (runs, interval) = runs.program(program).model(best).most_frequent();
            let (strategy, cost) = *runs.ranked_strategies().first()?;
            let cost = percent(cost.median);
            Some(format!("{strategy}\n{cost} every {interval}"))
        });
        let cheapest = cheapest.unwrap_or("–".to_owned());
        let cells = [describe(comparable), describe(slower), cheapest];
        Some(row(&[program, best], cells))
    });
    let header = [
        "program",
        "fastest model",
        "inconclusive",
        "slower",
        "cheapest checkpoints",
    ];
    page.table(&header, rows);
}
