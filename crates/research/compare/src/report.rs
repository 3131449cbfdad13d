//! The report, a self-contained HTML page with a chart and a table of the cells of each study.

use crate::cells::{Cell, Verdict, metric_names};
use crate::journal::Outcome;
use crate::plan::Plan;
use crate::statistics::Estimate;

const STYLE: &str = include_str!("report.css");

/// The metrics that a chart can show, with their captions. A study's chart shows the first one that
/// any of its cells has.
const CHARTS: [(&str, &str); 4] = [
    ("recovery_ms", "Time to recover from a failure, in ms"),
    ("overhead", "Running time relative to no checkpoints"),
    ("work_s", "Running time, in seconds"),
    ("bytes_sent", "Bytes sent"),
];

const METHOD: &str = "Each round runs all configurations in a new random order, and runs are only \
    compared within a round. A run is valid only if its result is correct. Results are medians, \
    with confidence intervals of at least 95 % (the minimum and maximum if there are fewer than \
    six runs). The intervals are corrected neither for multiple comparisons nor for the repetition \
    of imprecise results. Only conclusive times support a claim. Except on real hosts, the \
    stations and page servers share one machine, and an emulated network adds no latency. The file \
    runs.csv has one row per run, with the command that reproduces it.";

/// The machine and build that the measurements were taken on.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct Machine {
    /// One-line description of the processor, memory and operating system.
    pub hardware: String,
    /// Number of processors.
    pub processors: usize,
    /// The Plurix version and build profile.
    pub version: String,
    /// The date on which the measurements started, formatted for display.
    pub date: String,
}

/// Renders the HTML report for the runs completed so far. `machine` is the machine that ran them,
/// or `None` if that is unknown.
#[must_use]
pub fn render_report(plan: &Plan, outcomes: &[Outcome], machine: Option<&Machine>) -> String {
    let machine = match machine {
        Some(it) => format!(
            "Machine: {}. Plurix {}, {}.",
            it.hardware, it.version, it.date
        ),
        None => "The machine that took the measurements is unknown.".to_owned(),
    };
    let mut body = element("h1", &plan.title) + &element("p", &machine) + &element("p", METHOD);
    for study in plan.cells(outcomes).chunk_by(|a, b| a.study == b.study) {
        body += &element("h2", &study[0].study);
        body += &chart(study).unwrap_or_default();
        body += &cell_table(study);
    }
    body += &failed_runs(outcomes);
    let title = element("title", &plan.title);
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width\">\n\
         {title}<style>\n{STYLE}</style>\n{body}</html>\n"
    )
}

/// Returns a dot plot of the medians and their confidence intervals, on an axis that starts at
/// zero. Returns `None` if nothing was measured.
fn chart(cells: &[Cell]) -> Option<String> {
    CHARTS.into_iter().find_map(|(metric, caption)| {
        let estimates = || {
            cells
                .iter()
                .filter_map(|it| Some((it, it.metrics.get(metric)?)))
        };
        let max = estimates().map(|(_, it)| it.high).max_by(f64::total_cmp)?;
        let rows = estimates().map(|(cell, it)| {
            let percent = |value| 100.0 * value / max.max(f64::MIN_POSITIVE);
            let [median, low, high] = [it.median, it.low, it.high].map(percent);
            let marker = format!(
                "<td><svg><line x1=\"{low:.1}%\" x2=\"{high:.1}%\" y1=\"50%\" y2=\"50%\"/>\
                 <circle cx=\"{median:.1}%\" cy=\"50%\" r=\"4\"/></svg></td>"
            );
            element("td", label(cell)) + &marker + &element("td", &number(it.median))
        });
        let axis = format!("{caption} (0 to {})", number(max));
        Some(table(&["configuration", &axis, "median"], rows))
    })
}

/// Returns a table with a row for each cell, and a column for each metric that any cell has.
fn cell_table(cells: &[Cell]) -> String {
    let is_used = |name: &&str| {
        let mut estimates = cells.iter().filter_map(|it| it.metrics.get(name));
        estimates.any(|it| it.high > 0.0)
    };
    let metrics: Vec<_> = metric_names().filter(is_used).collect();
    let rows = cells.iter().map(|cell| {
        let leading = [label(cell), &cell.runs.to_string(), describe(cell.verdict)];
        let leading = leading.map(|text| element("td", text));
        let estimates = metrics.iter().map(|it| estimate(cell.metrics.get(it)));
        leading.into_iter().chain(estimates).collect()
    });
    let header = [&["configuration", "runs", "verdict"], &metrics[..]].concat();
    table(&header, rows)
}

fn failed_runs(outcomes: &[Outcome]) -> String {
    let row = |run: &Outcome| {
        let fields = [
            &run.round.to_string(),
            &run.configuration,
            run.error.as_ref()?,
        ];
        Some(fields.map(|text| element("td", text)).concat())
    };
    let rows: Vec<_> = outcomes.iter().filter_map(row).collect();
    let summary = format!("{} of {} runs failed", rows.len(), outcomes.len());
    if rows.is_empty() {
        return element("p", &summary);
    }
    element("h2", &summary) + &table(&["round", "configuration", "error"], rows)
}

/// Returns the name of a cell's configuration without that of its study.
fn label(cell: &Cell) -> &str {
    let study = format!(", study {}", cell.study);
    cell.configuration.trim_end_matches(&study)
}

fn describe(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Conclusive => "conclusive",
        Verdict::Inconclusive => "inconclusive",
        Verdict::TooShort => "too short, or too few checkpoints",
        Verdict::Oversubscribed => "more stations than CPUs",
        Verdict::Failed => "failed",
    }
}

/// Formats a table cell with the median, and the confidence interval below it.
fn estimate(estimate: Option<&Estimate>) -> String {
    estimate.map_or(element("td", "–"), |it| {
        let [median, low, high] = [it.median, it.low, it.high].map(number);
        format!("<td>{median}<small>{low} to {high}</small></td>")
    })
}

/// Formats a number with more decimal places the smaller it is.
fn number(value: f64) -> String {
    let decimals = [100.0, 10.0, 2.0].iter().filter(|it| value < **it).count();
    let decimals = if value.fract() == 0.0 { 0 } else { decimals };
    format!("{value:.decimals$}")
}

/// Returns a table whose `rows` each consist of `td` elements.
fn table(header: &[&str], rows: impl IntoIterator<Item = String>) -> String {
    let header = header.iter().map(|name| element("th", name)).collect();
    let rows: Vec<String> = std::iter::once(header).chain(rows).collect();
    let rows = rows.join("</tr>\n<tr>");
    format!("<div class=\"wide\"><table>\n<tr>{rows}</tr>\n</table></div>\n")
}

/// Returns an HTML element that contains the plain `text`.
fn element(tag: &str, text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    format!("<{tag}>{text}</{tag}>")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::configuration::{Configuration, Faults};

    const PLAN: &str = r#"
        title = "Synthetic"
        repetitions = 6

        [[study]]
        name = "designs"
        programs = [{ name = "jacobi" }]
        models = ["weak"]
        stations = [2, 4]

        [[study]]
        name = "failures"
        programs = [{ name = "jacobi" }]
        models = ["weak"]
        stations = [2]
        checkpoints = ["blocking"]
        intervals = ["1s"]
        single_failure = true
    "#;

    /// Fabricates a run on a machine that slows down from round to round. Checkpoints add a quarter
    /// to the running time, and a recovery takes 165 ms.
    fn outcome(round: u32, configuration: &Configuration, checksum: &str) -> Outcome {
        let checkpoints = if configuration.checkpoints.is_some() {
            5
        } else {
            0
        };
        let recovery = json!({
            "detection_ms": 1.0, "restart_ms": 4.0, "restore_ms": 10.0, "recomputation_ms": 150.0
        });
        let result = json!({
            "work_s": (20 + checkpoints) * (round + 1),
            "facts": {
                "checkpoints": checkpoints,
                "checkpoint_seconds": 0.4,
                "wire_bytes": 7000,
                "checksum": checksum,
            },
            "failures": vec![recovery; usize::from(configuration.faults == Faults::Single)],
        });
        let mut outcome = Outcome::new(round, (configuration, &configuration.program), 1.0);
        outcome.is_oversubscribed = configuration.is_oversubscribed(2);
        outcome.with_result(Ok(result), Some("right"))
    }

    #[test]
    fn report_shows_each_study_and_the_failed_runs() {
        let plan: Plan = PLAN.parse().unwrap();
        let mut outcomes = Vec::new();
        for round in 0..plan.repetitions {
            outcomes.extend(
                plan.round(round)
                    .iter()
                    .map(|it| outcome(round, it, "right")),
            );
        }
        let wrong = outcome(9, &plan.round(0)[0], "wrong");
        let crashed = wrong.clone().with_result(Err("a <crash>".to_owned()), None);
        outcomes.extend([wrong, crashed]);
        let page = render_report(&plan, &outcomes, None);
        for expected in [
            "measurements is unknown",
            "<h2>designs</h2>",
            "Running time, in seconds (0 to 120)",
            "<line x1=\"16.7%\" x2=\"100.0%\"",
            "2 stations, local</td><td>6</td><td>inconclusive</td><td>70<small>20 to 120</small>",
            "<td>more stations than CPUs</td><td>–</td><td>7000<small>",
            "<h2>failures</h2>",
            "Time to recover from a failure, in ms (0 to 165)",
            "<td>conclusive</td><td>1.250<small>1.250 to 1.250</small>",
            "<td>80<small>80 to 80</small>",
            "2 of 32 runs failed",
            "a wrong result",
            "a &lt;crash>",
        ] {
            assert!(page.contains(expected), "{expected}: {page}");
        }
        assert!(render_report(&plan, &[], None).contains("0 of 0 runs failed"));
    }
}
