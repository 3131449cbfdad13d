//! The report, a self-contained HTML page. Most submodules write the sections for one topic.

mod checkpoints;
mod crossovers;
mod designs;
mod failures;
mod findings;
mod html;
mod plot;
mod published;
mod scaling;
#[cfg(test)]
mod tests;

use crate::analysis::Study;
use crate::cells::{Cell, Verdict};
use crate::configuration::{HOSTS, LOCAL};
use crate::journal::Outcome;
use crate::plan::Plan;
use crate::simulation::{Simulation, Validation, validate};
use html::Page;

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

/// For each topic, the first study that has data on it. The findings, the recommendations and the
/// comparison with published results use these studies.
struct Sources<'s, 'o> {
    designs: Option<&'s Study<'o>>,
    granularity: Option<&'s Study<'o>>,
    checkpoints: Option<&'s Study<'o>>,
    failures: Option<&'s Study<'o>>,
    interval: Option<&'s Study<'o>>,
    simulations: &'s [Simulation],
    validations: &'s [Validation],
}

/// Renders the HTML report for the runs completed so far. `machine` is the machine that ran them,
/// or `None` if that is unknown.
#[must_use]
pub fn render_report(
    plan: &Plan,
    outcomes: &[Outcome],
    simulations: &[Simulation],
    machine: Option<&Machine>,
) -> String {
    let cells = plan.cells(outcomes);
    let mut studies: Vec<Study<'_>> = Vec::new();
    for planned in &plan.studies {
        for network in &planned.networks {
            let key = (planned.name.as_str(), network.as_str());
            if studies.iter().all(|it| (it.name, it.network) != key) {
                studies.push(Study::new(key, outcomes, &cells));
            }
        }
    }
    let validations = validate(simulations, outcomes);
    let first = |has_data: fn(&Study<'_>) -> bool| studies.iter().find(|it| has_data(it));
    let sources = Sources {
        designs: first(|it| !it.baseline().is_empty()),
        granularity: first(|it| !designs::with_block_sizes(it).is_empty()),
        checkpoints: first(|it| !it.checkpointed().is_empty()),
        failures: first(|it| !it.with_single_failure().is_empty()),
        interval: first(|it| !it.with_periodic_failures().is_empty()),
        simulations,
        validations: &validations,
    };
    let mut page = Page::default();
    let mut summary = findings::findings(&sources);
    let doubtful = cells.iter().filter_map(doubt).count();
    summary.extend((doubtful > 0).then(|| {
        let all = cells.len();
        format!("Some of these findings may not hold: {doubtful} of {all} configurations are listed under \"Inconclusive results\".")
    }));
    page.summary(&summary);
    write_method(&mut page, plan, outcomes, machine);
    for study in &studies {
        page.subject = format!("{} ({})", study.name, study.network);
        write_study(&mut page, study, sources.designs);
    }
    page.subject.clear();
    crossovers::write_snooping(&mut page, &studies);
    crossovers::write_logging(&mut page, &studies);
    scaling::write(&mut page, simulations, &validations);
    if let Some(study) = sources.designs {
        designs::write_recommendations(&mut page, study, sources.checkpoints);
    }

    published::write(&mut page, &sources);
    write_precision(&mut page, &cells);
    write_threats(&mut page, outcomes, machine);
    write_data(&mut page, outcomes);
    page.finish(&plan.title)
}

/// Writes the sections that a study has data for. `designs` is the study that compares the models.
fn write_study(page: &mut Page, study: &Study<'_>, designs: Option<&Study<'_>>) {
    let has_checkpoints = !study.checkpointed().is_empty();
    if has_checkpoints && study.with_periodic_failures().is_empty() {
        checkpoints::write(page, study);
    }
    failures::write_single_failure(page, study);
    failures::write_periodic_failures(page, study);
    let compares_models = !has_checkpoints || designs.is_some_and(|it| it.name == study.name);
    if compares_models && !study.baseline().is_empty() {
        designs::write(page, study);
    }
    designs::write_granularity(page, study);
}

/// Returns why a cell's times support no claim, or `None` if they do or are not used.
fn doubt(cell: &Cell) -> Option<String> {
    Some(match (cell.verdict, cell.error) {
        (Verdict::Inconclusive, _) if cell.runs < 6 => "fewer than six runs".to_owned(),
        (Verdict::Inconclusive, Some(error)) => format!("uncertain by ±{:.1} %", 100.0 * error),
        (Verdict::Inconclusive, None) => "not measured".to_owned(),
        (Verdict::TooShort, _) => "too short, or too few checkpoints".to_owned(),
        (Verdict::Conclusive | Verdict::Oversubscribed | Verdict::Failed, _) => return None,
    })
}

/// Lists the configurations whose times support no claim.
fn write_precision(page: &mut Page, cells: &[Cell]) {
    let row = |it: &Cell| {
        let cells = [it.runs.to_string(), doubt(it)?];
        Some(html::row(&[&it.configuration], cells))
    };
    let rows: Vec<_> = cells.iter().filter_map(row).collect();
    page.heading("Inconclusive results");
    page.paragraph(&format!(
        "{} of {} configurations have fewer than six runs, a wider confidence interval than their \
         study allows, or runs that are too short. Results that depend on them are marked with †.",
        rows.len(),
        cells.len()
    ));
    if !rows.is_empty() {
        page.table(&["configuration", "runs", "reason"], rows);
    }
}

fn write_method(page: &mut Page, plan: &Plan, outcomes: &[Outcome], machine: Option<&Machine>) {
    page.heading("Method");
    let (configurations, rounds, runs) = (plan.round(0).len(), plan.repetitions, outcomes.len());
    page.paragraph(&format!(
        "The plan has {configurations} configurations and {rounds} rounds, with a page server and \
         its stations as real processes; {runs} runs were completed. Each round runs all \
         configurations in a new random order that keeps those of one program close together, and \
         runs are only compared within a round. Results are medians over the rounds, with \
         confidence intervals of at least 95 % (the minimum and maximum if there are fewer than 6 \
         rounds). Configurations with wide intervals are repeated for up to {} minutes. Those with \
         more stations than CPUs are oversubscribed: unless their study examines that, only their \
         counts are used. \
         A run is valid only if its result matches that of a single thread, or for an \
         executable, that of a run without Plurix.",
        plan.extra_minutes
    ));
    let rows = plan.studies.iter().map(|study| {
        let programs = study.programs.iter();
        let programs = programs.map(|it| format!("{} {}", it.name, it.arguments));
        let programs: Vec<String> = programs.map(|it| it.trim_end().to_owned()).collect();
        let stations: Vec<String> = study.stations.iter().map(u32::to_string).collect();
        let lists = [
            &programs,
            &study.models,
            &study.networks,
            &stations,
            &study.checkpoints,
            &study.intervals,
        ];
        html::row(&[&study.name], lists.map(|it| it.join(", ")))
    });
    let header = [
        "study",
        "programs",
        "model",
        "network",
        "stations",
        "checkpoints",
        "interval",
    ];
    page.table(&header, rows);
    let Some(machine) = machine else {
        page.paragraph("The machine that took the measurements is unknown.");
        return;
    };
    let (hardware, version, date) = (&machine.hardware, &machine.version, &machine.date);
    page.paragraph(&format!("Machine: {hardware}. Plurix {version}, {date}."));
}

fn write_threats(page: &mut Page, outcomes: &[Outcome], machine: Option<&Machine>) {
    page.heading("Threats to validity");
    let processors = machine.map(|it| format!(" with {} processors", it.processors));
    if outcomes.iter().any(|it| it.network != HOSTS) {
        page.paragraph(&format!(
            "Except in runs on real hosts, all processes share one machine{} and one disk. The \
             page servers compete with the workers for CPU time, so checkpoints cost more than \
             with a dedicated server.",
            processors.unwrap_or_default()
        ));
    }
    let is_emulated = |it: &Outcome| it.network != HOSTS && it.network != LOCAL;
    if outcomes.iter().any(is_emulated) {
        page.paragraph(
            "An emulated network limits the bandwidth, but adds no latency, lets short bursts pass \
             at full speed, and uses the workers' CPUs. Its traffic is not encrypted.",
        );
    }
    page.paragraph(
        "The programs were written for this comparison and are modeled on well-known benchmarks. \
         Checkpoint intervals are short; infrequent checkpoints have less overhead. A checkpoint \
         starts only after the previous one has completed, so slow checkpoints are less frequent \
         than their nominal interval. Resident memory counts a page twice if a station maps it \
         twice. Confidence intervals are corrected neither for multiple comparisons nor for the \
         repetition of imprecise results, so at least one in twenty misses the true median.",
    );
    let failed: Vec<_> = outcomes.iter().filter(|it| it.error.is_some()).collect();
    if failed.is_empty() {
        return page.paragraph("No runs failed.");
    }
    let count = failed.len();
    let introduction = format!("{count} runs failed and are excluded from the results above:");
    page.paragraph(&introduction);
    let rows = failed.iter().map(|it| {
        let error = it.error.clone().unwrap_or_default();
        vec![it.round.to_string(), it.configuration.clone(), error]
    });
    page.table(&["round", "configuration", "error"], rows);
}

fn write_data(page: &mut Page, outcomes: &[Outcome]) {
    page.heading("Data");
    page.paragraph(
        "The accompanying runs.csv has one row per run, with the command that reproduces it.",
    );
    let first = outcomes.iter().filter(|it| it.round == 0);
    let mut commands: Vec<&str> = first.map(|it| it.command.as_str()).collect();
    commands.sort_unstable();
    page.listing("Commands of the first round", &commands.join("\n"));
}
