//! The cost of a single failure, and the optimal checkpoint interval under periodic failures.

use std::iter::once;

use super::checkpoints::{curve, groups, overhead_cells, rows};
use super::html::{Page, cell, inline_estimate, ms, number, percent, row, timed_cell};
use super::plot::Plot;
use crate::analysis::{Study, ranked};
use crate::journal::Outcome;
use crate::statistics::{Estimate, daly, young};

/// The failure rates for which the optimal interval is predicted: a label, and the mean time
/// between failures in hours.
const HOURS_BETWEEN_FAILURES: [(&str, f64); 3] = [
    ("one failure per hour", 1.0),
    ("one failure per day", 24.0),
    ("one failure per month", 720.0),
];

/// The name of a stage of recovery, and its duration in milliseconds.
type Stage = (&'static str, fn(&Outcome) -> Option<f64>);

const STAGES: [Stage; 4] = [
    ("detection", |it| it.detection_ms),
    ("restart", |it| it.restart_ms),
    ("restore", |it| it.restore_ms),
    ("recomputation", |it| it.recomputation_ms),
];

pub(super) fn write_single_failure(page: &mut Page, study: &Study<'_>) {
    let (runs, stations) = study.with_single_failure().largest();
    if runs.is_empty() {
        return;
    }
    page.heading(&format!("Cost of a station failure on {stations} stations"));
    page.paragraph(
        "The first station is killed halfway through a run, and the runtime times each stage of \
         the recovery. Detection lasts until the exit of the process is noticed; a silent failure \
         would take the failure timeout instead. Restart lasts until the replacement is part of a \
         complete team. Restore is the time that it needs to start its workers and that they wait \
         for saved pages. Recomputation is the remaining time until the interrupted phase is \
         complete; it is not measured in invalidate mode. The last column is the running time \
         relative to a run without checkpoints or failures. Other times are in milliseconds.",
    );
    let strategies = runs.strategies();
    page.figure(runs.programs().into_iter().map(|program| {
        let runs = runs.program(program);
        let groups = groups(&runs, |it| it.measured(Outcome::recovery_ms));
        Plot::logarithmic(program, "ms until new progress", &strategies).dots(&groups)
    }));
    let mut all = Vec::new();
    for (program, interval) in runs.values(|it| (it.program.as_str(), it.interval.as_str())) {
        all.extend(rows(&runs.program(program).interval(interval), |runs| {
            let stages = STAGES.map(|(_, stage)| cell(runs.measured(stage), number));
            let total = timed_cell(runs, runs.measured(Outcome::recovery_ms), number);
            let totals = [total, cell(runs.overhead(), percent)];
            row(&[program, interval], stages.into_iter().chain(totals))
        }));
    }
    let mut header = vec!["model", "checkpoints", "program", "interval"];
    header.extend(STAGES.map(|it| it.0));
    header.extend(["total", "running time"]);
    page.table(&header, all);
}

/// The checkpoint interval that performed best under periodic failures, and the inputs for
/// predicting it.
pub(super) struct BestInterval<'o> {
    pub(super) model: &'o str,
    pub(super) strategy: &'o str,
    pub(super) program: &'o str,
    /// Time between failures, in seconds.
    pub(super) mtbf: f64,
    /// Cost of one checkpoint, in seconds.
    pub(super) cost: Estimate,
    /// The best measured interval, in seconds.
    pub(super) measured: f64,
    /// The relative running time with the best interval.
    pub(super) overhead: Estimate,
}

impl BestInterval<'_> {
    /// Returns the optimal intervals according to Young and Daly, in seconds, or `None` if the
    /// measured checkpoint cost is not positive.
    pub(super) fn predicted(&self, mtbf: f64) -> Option<[f64; 2]> {
        let cost = self.cost.median;
        (cost > 0.0).then(|| [young(cost, mtbf), daly(cost, mtbf)])
    }
}

/// Finds the best interval for each program, model and strategy that was run with periodic
/// failures.
pub(super) fn best_intervals<'o>(study: &Study<'o>) -> Vec<BestInterval<'o>> {
    let runs = study.with_periodic_failures();
    let runs = runs.filter(|it| it.interval_s > 0.0);
    let cases = runs.values(|it| (it.program.as_str(), it.model.as_str(), it.strategy.as_str()));
    let best = |(program, model, strategy)| {
        let runs = runs.program(program).model(model).strategy(strategy);
        let intervals = runs.intervals().into_iter();
        let overheads =
            intervals.map(|(interval, seconds)| (seconds, runs.interval(interval).overhead()));
        let (measured, overhead) = *ranked(overheads).first()?;
        let failure_free = study.failure_free().program(program).model(model);
        Some(BestInterval {
            model,
            strategy,
            program,
            mtbf: runs.metric(|it| it.failure_period_s)?.median,
            cost: failure_free.strategy(strategy).checkpoint_cost()?,
            measured,
            overhead,
        })
    };
    cases.into_iter().filter_map(best).collect()
}

pub(super) fn write_periodic_failures(page: &mut Page, study: &Study<'_>) {
    let all = best_intervals(study);
    if all.is_empty() {
        return;
    }
    page.heading("Optimal checkpoint interval");
    page.paragraph(
        "Frequent checkpoints add overhead, and infrequent ones lose more work per failure. Young \
         (1974) and Daly (2006) predict the optimal interval from the checkpoint cost and the \
         failure rate. Here it is also measured by killing stations periodically, at the same \
         times in all runs of a round.",
    );
    for best in &all {
        write_best(page, study, best);
    }
}

fn write_best(page: &mut Page, study: &Study<'_>, best: &BestInterval<'_>) {
    let (program, model, strategy, mtbf) = (best.program, best.model, best.strategy, best.mtbf);
    let both = [study.failure_free(), study.with_periodic_failures()];
    let both = both.map(|runs| runs.program(program).model(model).strategy(strategy));
    let periodic_label = format!("a failure every {mtbf} s");
    let title = format!("{program}, {model} memory, {strategy}");
    let series = ["no failures", &periodic_label];
    let plot = Plot::logarithmic(&title, "relative running time", &series);
    page.figure([plot.curves("interval, ms", &both.each_ref().map(curve), &[])]);
    let intervals = both[1].intervals();
    let mut header = vec![""];
    header.extend(intervals.iter().map(|(interval, _)| interval));
    let rows = series.iter().zip(&both);
    let rows = rows.map(|(name, runs)| row(&[name], overhead_cells(runs, &intervals)));
    page.table(&header, rows);
    page.paragraph(&format!(
        "One checkpoint pauses the workers for {}. Optimal intervals, in seconds:",
        inline_estimate(best.cost, ms)
    ));
    let rates = HOURS_BETWEEN_FAILURES.map(|(name, hours)| (name, 3600.0 * hours, None));
    let observed = (periodic_label.as_str(), mtbf, Some(best.measured));
    let rows = once(observed).chain(rates).map(|(name, mtbf, measured)| {
        let formulas = best.predicted(mtbf);
        let all = [measured, formulas.map(|it| it[0]), formulas.map(|it| it[1])];
        row(&[name], all.map(|it| it.map_or("–".to_owned(), number)))
    });
    page.table(&["", "measured", "Young", "Daly"], rows);
}
