//! The report: one page that needs nothing else. Each file beside this one writes the sections on one question.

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

/// Where it was measured.
#[derive(Debug, Clone)]
pub struct Machine {
    /// Processor, memory and system, in a line.
    pub hardware: String,
    /// How many processors it has.
    pub processors: usize,
    /// The version of Plurix, and how it was built.
    pub version: String,
    /// When, as people write it.
    pub date: String,
}

/// For each question, the first study that can answer it: findings, advice and the comparison with others rest on that.
struct Sources<'s, 'o> {
    designs: Option<&'s Study<'o>>,
    granularity: Option<&'s Study<'o>>,
    checkpoints: Option<&'s Study<'o>>,
    failures: Option<&'s Study<'o>>,
    interval: Option<&'s Study<'o>>,
    simulations: &'s [Simulation],
}

/// Writes what a study says of one question.
type Section = fn(&mut Page, &Study<'_>);

/// Writes the report of what was run so far.
#[must_use]
pub fn render_report(
    plan: &Plan,
    outcomes: &[Outcome],
    simulations: &[Simulation],
    machine: &Machine,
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

fn write_method(page: &mut Page, plan: &Plan, outcomes: &[Outcome], machine: &Machine) {
    page.heading("Method");
    let (configurations, rounds, runs) = (plan.round(0).len(), plan.rounds, outcomes.len());
    page.paragraph(&format!(
        "Each of {configurations} combinations is run {rounds} times, as real processes: a page server and its stations. {runs} runs were \
         made. Every round has all combinations in a random order of its own, with those of one program near each other, and runs \
         are compared within their round alone. Given are medians over the rounds, and between which values the true median lies \
         with a probability of 95 % at least (of fewer than 6 rounds: the least and the greatest value). A run counts if it has \
         found what one thread finds."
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
            "memory",
            "stations",
            "checkpoints",
            "each",
        ],
        rows,
    );
    let Machine {
        hardware,
        version,
        date,
        ..
    } = machine;
    page.paragraph(&format!("Machine: {hardware}. Plurix {version}, {date}."));
}

fn write_threats(page: &mut Page, outcomes: &[Outcome], machine: &Machine) {
    page.heading("Threats to validity");
    page.paragraph(&format!(
        "All processes share one machine with {} processors, and no network is between them. The page server takes its processor \
         time from the workers, so checkpoints cost more than with a machine of its own; and a snooper saves no wire. The programs \
         were written for this comparison, after well-known ones. Runs and intervals are short; a long run with rare checkpoints \
         pays less. A checkpoint begins only when the one before has ended, so slow ones are rarer than their interval says. \
         Resident memory counts a page twice where a station has mapped it twice. Each confidence interval holds by itself: of many, one in \
         twenty misses the truth.",
        machine.processors
    ));
    let failed: Vec<_> = outcomes.iter().filter(|it| it.error.is_some()).collect();
    if failed.is_empty() {
        return page.paragraph("No run has failed.");
    }
    page.paragraph(&format!(
        "{} runs have failed, and count for nothing above:",
        failed.len()
    ));
    let rows = failed.iter().map(|it| {
        let error = it.error.clone().unwrap_or_default();
        vec![it.round.to_string(), it.configuration.clone(), error]
    });
    page.table(&["round", "what", "why"], rows);
}

fn write_data(page: &mut Page, outcomes: &[Outcome]) {
    page.heading("Data");
    page.paragraph(
        "runs.csv beside this report has a row for each run, with the command that repeats it.",
    );
    let first = outcomes.iter().filter(|it| it.round == 0);
    let mut commands: Vec<&str> = first.map(|it| it.command.as_str()).collect();
    commands.sort_unstable();
    page.listing("The commands of the first round", &commands.join("\n"));
}
