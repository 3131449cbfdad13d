//! The report, a self-contained HTML page. Most submodules write the sections for one topic.

mod checkpoints;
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
use crate::journal::Outcome;
use crate::plan::Plan;
use crate::simulation::Simulation;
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
}

/// Writes the section on one topic from a study's runs.
type Section = fn(&mut Page, &Study<'_>);

/// Renders the HTML report for the runs completed so far. `machine` is the machine that ran them,
/// or `None` if that is unknown.
#[must_use]
pub fn render_report(
    plan: &Plan,
    outcomes: &[Outcome],
    simulations: &[Simulation],
    machine: Option<&Machine>,
) -> String {
    let mut studies: Vec<Study<'_>> = Vec::new();
    for planned in &plan.studies {
        if studies.iter().all(|study| study.name != planned.name) {
            studies.push(Study::new(&planned.name, outcomes));
        }
    }
    let first = |has_data: fn(&Study<'_>) -> bool| studies.iter().find(|it| has_data(it));
    let sources = Sources {
        designs: first(|it| !it.baseline().is_empty()),
        granularity: first(|it| !designs::with_block_sizes(it).is_empty()),
        checkpoints: first(|it| !it.checkpointed().is_empty()),
        failures: first(|it| !it.with_single_failure().is_empty()),
        interval: first(|it| !it.with_periodic_failures().is_empty()),
        simulations,
    };
    let mut page = Page::default();
    page.summary(&findings::findings(&sources));
    write_method(&mut page, plan, outcomes, machine);
    let sections: [(_, Section); 5] = [
        (sources.checkpoints, checkpoints::write),
        (sources.failures, failures::write_single_failure),
        (sources.interval, failures::write_periodic_failures),
        (sources.designs, designs::write),
        (sources.granularity, designs::write_granularity),
    ];
    for (study, write) in sections {
        study.into_iter().for_each(|study| write(&mut page, study));
    }
    scaling::write(&mut page, simulations, &studies);
    if let Some(study) = sources.designs {
        designs::write_recommendations(&mut page, study, sources.checkpoints);
    }

    published::write(&mut page, &sources);
    write_threats(&mut page, outcomes, machine);
    write_data(&mut page, outcomes);
    page.finish(&plan.title)
}

fn write_method(page: &mut Page, plan: &Plan, outcomes: &[Outcome], machine: Option<&Machine>) {
    page.heading("Method");
    let (configurations, rounds, runs) = (plan.round(0).len(), plan.repetitions, outcomes.len());
    page.paragraph(&format!(
        "Each of {configurations} configurations is run {rounds} times, with a page server and \
         its stations as real processes; {runs} runs were completed. Each round runs all \
         configurations in a new random order that keeps those of one program close together, and \
         runs are only compared within a round. Results are medians over the rounds, with \
         confidence intervals of at least 95 % (the minimum and maximum if there are fewer than 6 \
         rounds). A run is valid only if its result matches that of a single thread."
    ));
    let rows = plan.studies.iter().map(|study| {
        let programs = study
            .programs
            .iter()
            .map(|it| format!("{} {}", it.name, it.arguments));
        let programs: Vec<String> = programs.map(|it| it.trim_end().to_owned()).collect();
        let stations: Vec<String> = study.stations.iter().map(u32::to_string).collect();
        let lists = [
            &programs,
            &study.models,
            &stations,
            &study.checkpoints,
            &study.intervals,
        ];
        html::row(&[&study.name], lists.map(|it| it.join(", ")))
    });
    page.table(
        &[
            "study",
            "programs",
            "model",
            "stations",
            "checkpoints",
            "interval",
        ],
        rows,
    );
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
    page.paragraph(&format!(
        "All processes share one machine{}, with no network between them. The \
         page server competes with the workers for CPU time, so checkpoints cost more than with a \
         dedicated server, and snooping saves no network bandwidth. The programs were written for \
         this comparison and are modeled on well-known benchmarks. Runs and checkpoint intervals \
         are short; a long run with infrequent checkpoints has less overhead. A checkpoint starts \
         only after the previous one has completed, so slow checkpoints are less frequent than \
         their nominal interval. Resident memory counts a page twice if a station maps it twice. \
         Confidence intervals are not corrected for multiple comparisons, so about one in twenty \
         misses the true median.",
        processors.unwrap_or_default()
    ));
    let failed: Vec<_> = outcomes.iter().filter(|it| it.error.is_some()).collect();
    if failed.is_empty() {
        return page.paragraph("No runs failed.");
    }
    page.paragraph(&format!(
        "{} runs failed and are excluded from the results above:",
        failed.len()
    ));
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
