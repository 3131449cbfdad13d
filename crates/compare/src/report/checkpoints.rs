//! What checkpoints cost while nothing fails: time against their interval, memory, and what a snooper saves.

use super::html::{Page, cell, ms, number, percent, row};
use super::plot::{Curve, Group, Plot};
use crate::analysis::{Metric, Runs, Study};
use crate::statistics::Estimate;

pub(super) fn write(page: &mut Page, study: &Study<'_>) {
    let runs = study.checkpointed();
    if runs.is_empty() {
        return;
    }
    page.heading("What do checkpoints cost while nothing fails?");
    page.paragraph(
        "Running time with checkpoints, against the same without any in the same round; of several programs the geometric mean. \
         With blocking ones everybody waits until they are on disk. With nonblocking ones nobody does, and pages are copied \
         before they change. Log folds the commit log into pages. Logging and snooping are nonblocking, too: stations keep what \
         they have stored since, or the page server hears the pages that they send each other. Each memory is held \
         against itself: transactions have paid with their commits for what the others send only now.",
    );
    plot_overheads(page, &runs);
    let intervals = runs.intervals();
    let mut header = vec!["memory", "checkpoints"];
    header.extend(intervals.iter().map(|(interval, _)| interval));
    header.push("one costs");
    page.table(
        &header,
        rows(&runs, |runs| {
            let overheads = intervals
                .iter()
                .map(|(interval, _)| runs.interval(interval).overhead());
            let overheads = overheads.map(|it| cell(it, percent));
            overheads
                .chain([cell(runs.checkpoint_cost(), ms)])
                .collect()
        }),
    );
    let (frequent, interval) = runs.most_frequent();
    page.paragraph(&format!(
        "Program by program, with a checkpoint each {interval}:"
    ));
    let programs = frequent.programs();
    page.table(
        &[&["memory", "checkpoints"], &programs[..]].concat(),
        rows(&frequent, |runs| {
            let overheads = programs.iter().map(|it| runs.program(it).overhead());
            overheads.map(|it| cell(it, percent)).collect()
        }),
    );
    write_snooping(page, &runs);
    write_memory_usage(page, &frequent, interval);
}

/// A row for each model and strategy that was run.
pub(super) fn rows(
    runs: &Runs<'_, '_>,
    cells: impl Fn(&Runs<'_, '_>) -> Vec<String>,
) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for model in runs.models() {
        let runs = runs.model(model);
        for strategy in runs.strategies() {
            rows.push(row(&[model, strategy], cells(&runs.strategy(strategy))));
        }
    }
    rows
}

/// A group for each model, with an estimate for each strategy.
pub(super) fn groups(
    runs: &Runs<'_, '_>,
    estimate: impl Fn(&Runs<'_, '_>) -> Option<Estimate>,
) -> Vec<Group> {
    let group = |model: &str| {
        let strategies = runs.strategies().into_iter();
        let estimates = strategies.map(|it| estimate(&runs.model(model).strategy(it)));
        (model.to_owned(), estimates.collect())
    };
    runs.models().into_iter().map(group).collect()
}

/// Estimates at the intervals that are times, in milliseconds.
pub(super) fn curve(runs: &Runs<'_, '_>) -> Curve {
    let intervals = runs
        .intervals()
        .into_iter()
        .filter(|(_, seconds)| *seconds > 0.0);
    let point = |(interval, seconds): (&str, f64)| {
        Some((1e3 * seconds, runs.interval(interval).overhead()?))
    };
    intervals.filter_map(point).collect()
}

fn plot_overheads(page: &mut Page, runs: &Runs<'_, '_>) {
    let strategies = runs.strategies();
    let plot = |title| Plot {
        title,
        axis: "times as long",
        is_logarithmic: true,
        series: &strategies,
    };
    if curve(runs).len() < 2 {
        let (runs, interval) = runs.most_frequent();
        let title = format!("a checkpoint each {interval}");
        return page.figure([plot(&title).dots(&groups(&runs, |it| it.overhead()))]);
    }
    let curves = |model: &&str| -> Vec<Curve> {
        let runs = runs.model(model);
        strategies
            .iter()
            .map(|it| curve(&runs.strategy(it)))
            .collect()
    };
    let models = runs.models();
    let curves: Vec<_> = models.iter().map(curves).collect();
    let all: Vec<Estimate> = curves
        .iter()
        .flatten()
        .flatten()
        .map(|(_, it)| *it)
        .collect();
    let plots = models.iter().zip(&curves);
    page.figure(plots.map(|(model, curves)| plot(model).curves("interval, ms", curves, &all)));
}

fn write_snooping(page: &mut Page, runs: &Runs<'_, '_>) {
    let runs = runs
        .strategy("snooping")
        .filter(|it| it.checkpoint_pages > 0);
    if runs.is_empty() {
        return;
    }
    page.paragraph(
        "The part of the pages in recovery lines that the snooping page server had heard, and did not ask for, in percent. It \
         hears only what another station reads.",
    );
    let share: Metric = |it| 100.0 * it.snooped_pages as f64 / it.checkpoint_pages as f64;
    let programs = runs.programs();
    page.table(
        &[&["memory", "checkpoints"], &programs[..]].concat(),
        rows(&runs, |runs| {
            let shares = programs.iter().map(|it| runs.program(it).metric(share));
            shares.map(|it| cell(it, number)).collect()
        }),
    );
}

fn write_memory_usage(page: &mut Page, runs: &Runs<'_, '_>, interval: &str) {
    page.heading("How much memory and disk do they take?");
    page.paragraph(&format!(
        "With a checkpoint each {interval}: how much more resident memory the largest station and the page server had at most than \
         without any, and what the page server wrote for its checkpoints; means over the programs, in MB. Without checkpoints \
         the log of a transactional heap grows for ever, and counts as memory while it is mapped."
    ));
    let station: Metric = |it| it.station_memory_bytes as f64 / 1e6;
    let server: Metric = |it| it.server_memory_bytes as f64 / 1e6;
    let increase = |runs: &Runs<'_, '_>, metric| runs.paired_with_baseline().difference(metric);
    let strategies = runs.strategies();
    page.figure(
        [("station", station), ("page server", server)].map(|(title, metric)| {
            let plot = Plot {
                title,
                axis: "MB more",
                is_logarithmic: false,
                series: &strategies,
            };
            plot.dots(&groups(runs, |runs| increase(runs, metric)))
        }),
    );
    page.table(
        &["memory", "checkpoints", "station", "page server", "written"],
        rows(runs, |runs| {
            let written = runs.metric(|it| it.checkpoint_bytes as f64 / 1e6);
            let estimates = [increase(runs, station), increase(runs, server), written];
            estimates.map(|it| cell(it, number)).to_vec()
        }),
    );
}
