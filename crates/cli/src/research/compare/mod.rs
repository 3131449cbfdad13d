//! `plurix compare`: benchmarks programs under each consistency model and checkpoint strategy, and
//! writes a report.

mod measure;
mod simulate;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use plurix_compare::{HOSTS, Journal, Machine, Plan, Simulation, render_report, validate};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::runner::{Interrupted, Runner};
use crate::progress_bar::with_progress;
use crate::units::format_date;
use crate::{Exit, output};
use measure::Measurer;

const EXAMPLES: &str = "\
Examples:
  plurix compare quick --out report
      Takes two minutes; report/report.html shows the checkpoint overhead of each model
  plurix compare paper --out report
      Takes about 70 minutes; if interrupted, the same command resumes
  plurix compare paper --out report --hosts a,b,c,d
      Use real hosts instead of emulated networks
  plurix compare my.toml --out report --repetitions 10
      Run a custom plan; 'plurix compare quick --show' prints a template";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Benchmark plan: quick, paper, or the path of a TOML file.
    #[arg(default_value = "quick")]
    plan: String,
    /// Output directory for the report and raw data. Must be empty or hold results of the same
    /// plan.
    #[arg(long, value_name = "DIR", default_value = "report")]
    out: PathBuf,
    /// Number of repetitions of each run. Overrides the plan.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    repetitions: Option<u32>,
    /// Time for repeating runs whose confidence intervals are too wide. Overrides the plan.
    #[arg(long, value_name = "N")]
    extra_minutes: Option<u32>,
    /// Run on these hosts instead of the plan's networks, with one station per entry.
    /// Studies with failures or snooping stay on this machine.
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Remote shell, called as `COMMAND HOST ARGS...` [default: ssh in batch mode].
    #[arg(long, value_name = "COMMAND", requires = "hosts")]
    ssh: Option<String>,
    /// Print the plan and exit.
    #[arg(long)]
    show: bool,
    /// Print the final summary as JSON.
    #[arg(long)]
    json: bool,
}

/// Executes the runs of the plan that `--out` lacks, and writes the report, even if interrupted.
pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let name = &options.plan;
    let mut text = match Plan::built_in(name) {
        Some(text) => text.to_owned(),
        None => fs::read_to_string(name).with_context(|| {
            format!("cannot read plan '{name}': expected quick or paper, or a file")
        })?,
    };
    if options.show {
        output::print_line(text.trim_end());
        return Ok(Exit::Done);
    }
    let mut plan: Plan = text.parse()?;
    plan.repetitions = options.repetitions.unwrap_or(plan.repetitions);
    plan.extra_minutes = options.extra_minutes.map_or(plan.extra_minutes, f64::from);
    if !options.hosts.is_empty() {
        use_hosts(&mut plan, options.hosts.len())?;
        text += &format!("\n# Run with --hosts {}\n", options.hosts.join(","));
    }
    let out = &options.out;
    fs::create_dir_all(out).with_context(|| format!("cannot create {}", out.display()))?;
    let mut journal = open_journal(out, &text)?;
    let machine = measuring_machine(out, &plan, &journal)?;
    let is_complete = match run_plan(options, &plan, &mut journal) {
        Err(error) if error.is::<Interrupted>() => false,
        result => result.map(|()| true)?,
    };
    let page = write_results(out, &plan, &journal, machine.as_ref())?;
    print_summary(options, &journal, &page, is_complete)?;
    if !is_complete {
        output::eprint_line("interrupted; run the same command to resume");
        return Ok(Exit::Interrupted);
    }
    if let Some(run) = journal.unresolved_failure() {
        let command = &run.command;
        let error = run.error.as_deref().unwrap_or_default();
        bail!("'{command}' has failed: {error}; repeat the comparison to retry the failed runs");
    }
    Ok(Exit::Done)
}

/// Prints the numbers of runs and failures, and the path of the report's `page`.
fn print_summary(
    options: &Options,
    journal: &Journal,
    page: &Path,
    is_complete: bool,
) -> anyhow::Result<Exit> {
    let runs = journal.outcomes().len();
    let errors = journal.outcomes().iter().filter(|it| it.error.is_some());
    let failed = errors.count();
    let summary = json!({
        "report": page,
        "runs": runs,
        "failed": failed,
        "is_complete": is_complete,
    });
    output::print_result(options.json, &summary, |_| {
        let page = page.display();
        output::print_line(format_args!(
            "{runs} runs, {failed} failed; the report is in {page}"
        ));
    })
}

/// Moves the plan to `count` real hosts, and reports the parts of it that cannot use them.
fn use_hosts(plan: &mut Plan, count: usize) -> anyhow::Result<()> {
    let original = plan.clone();
    plan.use_hosts(count)?;
    for (before, after) in original.studies.iter().zip(&plan.studies) {
        let name = &after.name;
        if after.networks != [HOSTS] {
            output::eprint_line(format_args!(
                "study '{name}' runs on this machine, because it has failures or snooping"
            ));
        } else if after.stations != before.stations {
            output::eprint_line(format_args!(
                "study '{name}' omits its runs with more than {count} stations"
            ));
        }
    }
    Ok(())
}

/// Executes the missing runs and simulations.
fn run_plan(options: &Options, plan: &Plan, journal: &mut Journal) -> anyhow::Result<()> {
    let runner = Runner::start()?;
    let mut measurer = Measurer::new(&runner, options, plan)?;
    with_progress("comparing", |progress| measurer.run_all(journal, progress))?;
    with_progress("simulating", |progress| {
        simulate::simulate_all(&runner, plan, &options.out, progress)
    })
}

/// Writes the report and the exported data. Returns the path of the report.
fn write_results(
    out: &Path,
    plan: &Plan,
    journal: &Journal,
    machine: Option<&Machine>,
) -> anyhow::Result<PathBuf> {
    let simulations: Vec<Simulation> = load_json(&out.join("estimates.json"))?;
    let outcomes = journal.outcomes();
    let page = out.join("report.html");
    output::write_file(&page, render_report(plan, outcomes, machine))?;
    journal.write_csv(&out.join("runs.csv"))?;
    let results = json!({
        "machine": machine,
        "cells": plan.cells(outcomes),
        "validations": validate(&simulations, outcomes),
    });
    save_json(&out.join("results.json"), &results)?;
    Ok(page)
}

/// Opens the journal of the plan `text` in `out`. Fails if `out` has results of another plan, which
/// are not comparable. A plan that has failed before its first measurement is replaced.
fn open_journal(out: &Path, text: &str) -> anyhow::Result<Journal> {
    let file = out.join("plan.toml");
    let runs = out.join("runs.jsonl");
    let dir = out.display();
    ensure!(
        runs.exists() || fs::read_dir(out)?.next().is_none(),
        "{dir} is not empty and holds no comparison; choose another --out"
    );
    let journal = Journal::open(&runs)?;
    if !fs::read_to_string(&file).is_ok_and(|it| it == text) {
        ensure!(
            journal.outcomes().is_empty() && !out.join("sizes.json").exists(),
            "{dir} holds results of a different plan or other hosts; choose another --out or remove it"
        );
        let _ = fs::remove_file(out.join(measure::CHECKSUMS));
        output::write_file(file, text)?;
    }
    Ok(journal)
}

/// Returns the description of the machine that took the measurements in `out`, which is saved when
/// the comparison starts. Returns `None` if none was saved, or if the comparison has been resumed
/// with other hardware or another build.
fn measuring_machine(
    out: &Path,
    plan: &Plan,
    journal: &Journal,
) -> anyhow::Result<Option<Machine>> {
    let file = out.join("machine.json");
    let current = describe_machine();
    if journal.outcomes().is_empty() {
        output::write_file(&file, serde_json::to_vec_pretty(&current)?)?;
    }
    let bytes = fs::read(&file).unwrap_or_default();
    let Ok(saved) = serde_json::from_slice::<Machine>(&bytes) else {
        return Ok(None);
    };
    let is_pending = |round| {
        let configs = plan.due(round, journal.outcomes());
        configs.iter().any(|it| journal.find(round, it).is_none())
    };
    let is_same = saved.hardware == current.hardware && saved.version == current.version;
    if !is_same && (0..plan.repetitions).any(is_pending) {
        fs::remove_file(&file)?;
        return Ok(None);
    }
    Ok(Some(saved))
}

/// Describes this machine and this build for the report.
fn describe_machine() -> Machine {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpus.lines().find_map(|it| it.strip_prefix("model name"));
    let model = model.map_or("unknown", |name| name.trim_start_matches(['\t', ' ', ':']));
    let system = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let cores = processors();
    Machine {
        hardware: format!("{cores} × {model}, Linux {}", system.trim()),
        processors: cores,
        version: if cfg!(debug_assertions) {
            format!("{}, built with assertions", env!("CARGO_PKG_VERSION"))
        } else {
            env!("CARGO_PKG_VERSION").to_owned()
        },
        date: format_date(UNIX_EPOCH.elapsed().unwrap_or_default()),
    }
}

fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Reads a JSON file of the output directory. A missing file yields the default value.
fn load_json<T: DeserializeOwned + Default>(file: &Path) -> anyhow::Result<T> {
    let Ok(bytes) = fs::read(file) else {
        return Ok(T::default());
    };
    let value = serde_json::from_slice(&bytes);
    value.with_context(|| format!("cannot parse {}; remove it", file.display()))
}

/// Replaces a JSON file atomically, in case this process is killed.
fn save_json(file: &Path, value: &impl Serialize) -> anyhow::Result<()> {
    let new = file.with_extension("new");
    output::write_file(&new, serde_json::to_vec_pretty(value)?)?;
    Ok(fs::rename(&new, file)?)
}
