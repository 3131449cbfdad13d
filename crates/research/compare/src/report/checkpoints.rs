//! The failure-free cost of checkpoints: overhead by interval, and memory use.

use super::html::{Page, cell, ms, number, percent, row, timed_cell};
use super::plot::{Curve, Group, Plot};
use crate::analysis::{PartialMetric, Runs, Study};
use crate::statistics::Estimate;

pub(super) fn write(page: &mut Page, study: &Study<'_>) {
    let (runs, stations) = study.checkpointed().largest();
    if runs.is_empty() {
        return;
    }
    let heading = format!("Failure-free overhead of checkpoints on {stations} stations");
    page.heading(&heading);
    page.paragraph(
        "Running time with checkpoints, relative to the same run without them in the same round \
         (geometric mean over the programs). Blocking checkpoints pause all workers until the data \
         is on disk. Nonblocking checkpoints use copy-on-write instead. The log strategy builds \
         checkpoints from the write-ahead log. Logging and snooping are also nonblocking: with \
         logging, stations log their writes since the last checkpoint, and with snooping, the page \
         server captures the pages that stations send each other. Distributed checkpoints go to \
         page servers on the stations' hosts. Each model is compared with its own baseline: \
         transactions already pay at commit for the data that the other models send only at a \
         checkpoint. The pause is the time that the runtime saw one checkpoint take from the \
         workers. It excludes competition for CPUs and links, and is not measured for executables \
         or for nonblocking checkpoints of a transactional heap.",
    );
    plot_overheads(page, &runs);
    let intervals = runs.intervals();
    let mut header = vec!["model", "checkpoints"];
    header.extend(intervals.iter().map(|(interval, _)| interval));
    header.push("pause per checkpoint");
    let cells = |runs: &Runs<'_, '_>| {
        let mut cells = overhead_cells(runs, &intervals);
        cells.push(cell(runs.checkpoint_cost(), ms));
        cells
    };
    page.table(&header, rows(&runs, cells));
    let (frequent, interval) = runs.most_frequent();
    page.paragraph(&format!(
        "Overhead by program, with a checkpoint every {interval}:"
    ));
    write_overhead_by_program(page, &frequent);
    write_memory_usage(page, &frequent, interval);
}

/// Returns one table cell for each of `intervals`, with the overhead of the runs at that interval.
pub(super) fn overhead_cells(runs: &Runs<'_, '_>, intervals: &[(&str, f64)]) -> Vec<String> {
    let cell = |(interval, _): &(&str, f64)| overhead_cell(&runs.interval(interval));
    intervals.iter().map(cell).collect()
}

fn overhead_cell(runs: &Runs<'_, '_>) -> String {
    timed_cell(runs, runs.overhead(), percent)
}

/// Writes a table with one row for each model and strategy, and one column for each program.
fn write_overhead_by_program(page: &mut Page, runs: &Runs<'_, '_>) {
    let programs = runs.programs();
    let rows = rows(runs, |runs| {
        let cell = |program: &&str| overhead_cell(&runs.program(program));
        programs.iter().map(cell).collect()
    });
    page.table(&[&["model", "checkpoints"], &programs[..]].concat(), rows);
}

/// Returns one table row for each combination of model and strategy in `runs`.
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

/// Returns one plot group per model, with an estimate for each strategy.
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

/// Returns the overhead as a function of the checkpoint interval in milliseconds. Skips intervals
/// that are given as sizes.
pub(super) fn curve(runs: &Runs<'_, '_>) -> Curve {
    let intervals = runs.intervals().into_iter().filter(|it| it.1 > 0.0);
    let point = |(interval, seconds): (&str, f64)| {
        Some((1e3 * seconds, runs.interval(interval).overhead()?))
    };
    intervals.filter_map(point).collect()
}

fn plot_overheads(page: &mut Page, runs: &Runs<'_, '_>) {
    let strategies = runs.strategies();
    let plot = |title| Plot::logarithmic(title, "relative running time", &strategies);
    if curve(runs).len() < 2 {
        let (runs, interval) = runs.most_frequent();
        let title = format!("checkpoint every {interval}");
        return page.figure([plot(&title).dots(&groups(&runs, |it| it.overhead()))]);
    }
    let curves = |model: &&str| -> Vec<Curve> {
        let runs = runs.model(model);
        let curves = strategies.iter().map(|it| curve(&runs.strategy(it)));
        curves.collect()
    };
    let models = runs.models();
    let curves: Vec<_> = models.iter().map(curves).collect();
    let plots = models.iter().zip(&curves);
    page.figure(plots.map(|(model, own)| plot(model).curves("interval, ms", own, &curves)));
}

fn write_memory_usage(page: &mut Page, runs: &Runs<'_, '_>, interval: &str) {
    let runs = &runs.filter(|it| it.station_memory_bytes.is_some());
    if runs.is_empty() {
        return;
    }
    page.heading("Memory and disk usage of checkpoints");
    page.paragraph(&format!(
        "With a checkpoint every {interval}: the increase in peak resident memory of the largest \
         station and of the page server, and the checkpoint data that the page server wrote (means \
         over the programs, in MB). Without checkpoints, the write-ahead log of a transactional \
         heap grows without bound, and counts as resident memory while it is mapped."
    ));
    let station: PartialMetric = |it| Some(it.station_memory_bytes.unwrap_or(0) as f64 / 1e6);
    let server: PartialMetric = |it| Some(it.server_memory_bytes.unwrap_or(0) as f64 / 1e6);
    let increase = |runs: &Runs<'_, '_>, metric| runs.paired_with_baseline().difference(metric);
    let strategies = runs.strategies();
    let plot = |title, metric| {
        let groups = groups(runs, |runs| increase(runs, metric));
        Plot::linear(title, "additional MB", &strategies).dots(&groups)
    };
    page.figure([plot("station", station), plot("page server", server)]);
    page.table(
        &["model", "checkpoints", "station", "page server", "written"],
        rows(runs, |runs| {
            let written = runs.metric(|it| it.checkpoint_bytes as f64 / 1e6);
            let estimates = [increase(runs, station), increase(runs, server), written];
            estimates.map(|it| cell(it, number)).to_vec()
        }),
    );
}
