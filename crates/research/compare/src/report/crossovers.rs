//! The conditions under which snooping and message logging pay.

use super::html::{Page, cell, ms, number, percent, row};
use crate::analysis::{Runs, Study};
use crate::statistics::Estimate;

/// The strategy that both options extend.
const REFERENCE: &str = "nonblocking";

/// Estimates the running time of `runs` relative to the same runs without their option.
fn slowdown(runs: &Runs<'_, '_>) -> Option<Estimate> {
    runs.time_relative_to(|it| it.strategy = REFERENCE)
}

/// Returns a table row for each configuration among `runs`.
fn rows(
    study: &Study<'_>,
    runs: &Runs<'_, '_>,
    cells: impl Fn(&Runs<'_, '_>) -> Vec<String>,
) -> Vec<Vec<String>> {
    let cases = runs.values(|it| (&*it.program, &*it.model, it.stations, &*it.interval));
    let case_row = |(program, model, stations, interval)| {
        let runs = runs.program(program).model(model);
        let cells = cells(&runs.stations(stations).interval(interval));
        let stations = stations.to_string();
        row(&[program, model, study.network, &stations, interval], cells)
    };
    cases.into_iter().map(case_row).collect()
}

fn table(page: &mut Page, columns: &[&str], rows: Vec<Vec<String>>) {
    let header = ["program", "model", "network", "stations", "interval"];
    page.table(&[&header, columns].concat(), rows);
}

pub(super) fn write_snooping(page: &mut Page, studies: &[Study<'_>]) {
    let cells = |runs: &Runs<'_, '_>| {
        let share = runs.metric(|it| it.snooped_pages as f64 / it.checkpoint_pages.max(1) as f64);
        let verdict = match slowdown(runs).and_then(|it| it.significant_cmp(1.0)) {
            Some(std::cmp::Ordering::Less) => "pays",
            Some(_) => "does not pay",
            None => "inconclusive",
        };
        let share = cell(share, |it| number(100.0 * it));
        vec![share, cell(slowdown(runs), percent), verdict.to_owned()]
    };
    let of = |it: &Study<'_>| rows(it, &it.checkpointed().strategy("snooping"), cells);
    let rows: Vec<_> = studies.iter().flat_map(of).collect();
    if !rows.is_empty() {
        page.heading("When snooping pays");
        page.paragraph(
            "The page server can snoop only pages that another station reads. That saves their \
             upload, but stations must hash every page that they exchange. On a switch, the \
             snooped pages also load the page server's link; on a shared link, they are free.",
        );
        let columns = [
            "pages snooped, %",
            "time relative to nonblocking",
            "verdict",
        ];
        table(page, &columns, rows);
    }
}

/// Describes the mean time between failures below which a saving per failure outweighs a slowdown.
fn break_even(saved_s: Option<Estimate>, slowdown: Option<Estimate>) -> String {
    use std::cmp::Ordering::{Greater, Less};
    let Some((saved_s, slowdown)) = saved_s.zip(slowdown) else {
        return "–".to_owned();
    };
    match (saved_s.significant_cmp(0.0), slowdown.significant_cmp(1.0)) {
        (Some(Greater), Some(Greater)) => {
            let mtbf = number(saved_s.median / (slowdown.median - 1.0));
            format!("with failures less than {mtbf}\u{a0}s apart")
        }
        (Some(Greater), _) => "saves time in a failure, at no significant cost".to_owned(),
        (Some(Less), _) => "never: recovery is slower".to_owned(),
        _ => "inconclusive".to_owned(),
    }
}

pub(super) fn write_logging(page: &mut Page, studies: &[Study<'_>]) {
    let cells = |runs: &Runs<'_, '_>| {
        let failure_free = runs.without_failures();
        let pairs = runs.paired_with(|it| it.strategy = REFERENCE);
        let saved_s = pairs.difference(|it| Some(-it.recovery_ms()? / 1e3));
        let share = failure_free.metric(|it| 100.0 * it.logging_s / it.work_s);
        let slowdown = slowdown(&failure_free);
        vec![
            cell(share, number),
            cell(slowdown, percent),
            cell(saved_s, ms),
            break_even(saved_s, slowdown),
        ]
    };
    let of = |it: &Study<'_>| rows(it, &it.with_single_failure().strategy("logging"), cells);
    let rows: Vec<_> = studies.iter().flat_map(of).collect();
    if !rows.is_empty() {
        page.heading("When message logging pays");
        page.paragraph(
            "With message logging, only the replacement station recomputes. That shortens a \
             recovery if the replacement would otherwise share a CPU with other stations.",
        );
        let columns = [
            "time in the log, %",
            "time relative to nonblocking",
            "saved per failure",
            "pays",
        ];
        table(page, &columns, rows);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn break_even_needs_a_significant_saving() {
        let exactly = |value| Estimate::of([value; 6]);
        assert!(break_even(exactly(0.5), exactly(1.02)).contains("25.0"));
        assert!(break_even(exactly(-0.5), exactly(1.02)).starts_with("never"));
        let unclear = Estimate::of([-0.1, 0.5, 0.5, 0.5, 0.5, 0.5]);
        assert_eq!(break_even(unclear, exactly(1.02)), "inconclusive");
    }
}
