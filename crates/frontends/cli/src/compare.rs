//! `plurix compare`: benchmarks programs under each consistency model and checkpoint strategy, and
//! writes a report.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use clap::Args;
use plurix_compare::{
    Configuration, Journal, Machine, Outcome, Plan, Simulation, Study, render_report,
};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::checkpoint::{calendar, with_progress};
use crate::units::parse_duration;
use crate::{Exit, output, signals};

const EXAMPLES: &str = "\
Examples:
  plurix compare quick --out report
      Takes a few minutes; report/report.html shows the checkpoint overhead of each model
  plurix compare paper --out report
      Takes about 40 minutes; if interrupted, the same command resumes
  plurix compare my.toml --out report --repetitions 10
      Run a custom plan; 'plurix compare quick --show' prints a template";

/// Browsers that can render the report as a PDF in headless mode.
const BROWSERS: [&str; 4] = ["chromium", "chromium-browser", "google-chrome", "chrome"];
const BROWSER_ARGS: &str = "--headless --disable-gpu --disable-background-networking \
                            --disable-component-update --no-first-run --no-pdf-header-footer";
/// Timeout for each run. Longer than any program in a plan should take.
const RUN_TIMEOUT_ARG: &str = "--timeout=10min";
/// Number of checkpoints (and, below, of failures) in each estimate that is computed from a trace.
/// The report's text repeats both numbers.
const CHECKPOINTS: u32 = 20;
const FAILURES: u32 = 100;
/// Network parameters that model stations on one machine: the raw round-trip time of a Unix socket
/// (docs/benchmarks.md) and its approximate bandwidth.
const LOCAL_NETWORK_ARGS: [&str; 2] = ["--round-trip=3us", "--bandwidth=2GiB"];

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
    /// Print the plan and exit.
    #[arg(long)]
    show: bool,
    /// Print the final summary as JSON.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let name = &options.plan;
    let text = match Plan::built_in(name) {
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
    let out = &options.out;
    fs::create_dir_all(out).with_context(|| format!("cannot create {}", out.display()))?;
    save_or_check_plan(out, &text)?;
    let mut journal = Journal::open(&out.join("runs.jsonl"))?;
    let machine = measuring_machine(out, &plan, &journal)?;
    let runner = Runner::start()?;
    let is_complete = with_progress("comparing", |progress| {
        runner.run_all(&plan, &mut journal, progress)
    })?;
    let estimated = match is_complete {
        true => with_progress("estimating", |progress| {
            runner.estimate_all(&plan, out, progress)
        })?,
        false => Vec::new(),
    };
    let is_complete = is_complete && !runner.is_stopped.load(Ordering::Acquire);
    let page = out.join("report.html");
    let report = render_report(&plan, journal.outcomes(), &estimated, machine.as_ref());
    fs::write(&page, report)?;
    journal.write_csv(&out.join("runs.csv"))?;
    #[cfg(feature = "parquet")]
    journal.write_parquet(&out.join("runs.parquet"))?;
    let pdf = render_pdf(&page)?;
    let runs = journal.outcomes().len();
    let errors = journal.outcomes().iter().filter(|it| it.error.is_some());
    let failed = errors.count();
    let summary = json!({
        "report": page,
        "pdf": pdf,
        "runs": runs,
        "failed": failed,
        "is_complete": is_complete,
    });
    output::print_result(options.json, &summary, |_| {
        let page = page.display();
        output::print_line(format_args!(
            "{runs} runs, {failed} failed; the report is in {page}"
        ));
        if pdf.is_none() {
            output::eprint_line("skipped report.pdf: rendering it requires Chromium or Chrome");
        }
    })?;
    if !is_complete {
        output::eprint_line("interrupted; run the same command to resume");
        return Ok(Exit::Interrupted);
    }
    Ok(Exit::Done)
}

/// Renders the HTML report as a PDF with a headless browser. Returns the PDF's path, or `None` if
/// no browser succeeded.
fn render_pdf(page: &Path) -> anyhow::Result<Option<PathBuf>> {
    let pdf = page.with_extension("pdf");
    let (page, target) = (std::path::absolute(page)?, std::path::absolute(&pdf)?);
    let profile = tempfile::tempdir()?;
    // Chromium refuses to start as root unless its sandbox is disabled.
    let root = geteuid().is_root().then_some("--no-sandbox");
    for browser in BROWSERS {
        let printed = Command::new(browser)
            .args(BROWSER_ARGS.split_whitespace())
            .args(root)
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .arg(format!("--print-to-pdf={}", target.display()))
            .arg(format!("file://{}", page.display()))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
        if printed.is_ok_and(|status| status.success()) && pdf.exists() {
            return Ok(Some(pdf));
        }
    }
    Ok(None)
}

/// Saves the plan in `out`, or checks that it matches the saved one. Results of different plans are
/// not comparable.
fn save_or_check_plan(out: &Path, text: &str) -> anyhow::Result<()> {
    let (file, dir) = (out.join("plan.toml"), out.display());
    if let Ok(existing) = fs::read_to_string(&file) {
        ensure!(
            existing == text,
            "{dir} holds results of a different plan; choose another --out or remove it"
        );
        return Ok(());
    }
    ensure!(
        fs::read_dir(out)?.next().is_none(),
        "{dir} is not empty and holds no comparison; choose another --out"
    );
    Ok(fs::write(file, text)?)
}

/// Returns the description of the machine that took the measurements in `out`, which is saved when
/// the comparison starts. Returns `None` if none was saved, or if the comparison has been resumed
/// with other hardware or another build.
fn measuring_machine(
    out: &Path,
    plan: &Plan,
    journal: &Journal,
) -> anyhow::Result<Option<Machine>> {
    let (file, current) = (out.join("machine.json"), describe_machine());
    if journal.outcomes().is_empty() {
        fs::write(&file, serde_json::to_vec_pretty(&current)?)?;
    }
    let bytes = fs::read(&file).unwrap_or_default();
    let Ok(saved) = serde_json::from_slice::<Machine>(&bytes) else {
        return Ok(None);
    };
    let is_pending = |round| {
        let configs = plan.round(round);
        configs.iter().any(|it| journal.find(round, it).is_none())
    };
    let is_same = saved.hardware == current.hardware && saved.version == current.version;
    if !is_same && (0..plan.repetitions).any(is_pending) {
        fs::remove_file(&file)?;
        return Ok(None);
    }
    Ok(Some(saved))
}

fn describe_machine() -> Machine {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpus.lines().find_map(|it| it.strip_prefix("model name"));
    let model = model.map_or("unknown", |name| name.trim_start_matches(['\t', ' ', ':']));
    let system = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    Machine {
        hardware: format!("{cores} × {model}, Linux {}", system.trim()),
        processors: cores,
        version: match cfg!(debug_assertions) {
            true => format!("{}, built with assertions", env!("CARGO_PKG_VERSION")),
            false => env!("CARGO_PKG_VERSION").to_owned(),
        },
        date: calendar::format_date(now.unwrap_or_default()),
    }
}

/// Runs `plurix` subprocesses one at a time, until SIGINT or SIGTERM.
struct Runner {
    plurix: PathBuf,
    is_stopped: Arc<AtomicBool>,
    /// Process id of the current subprocess, or 0.
    child_pid: Arc<AtomicI32>,
}

impl Runner {
    fn start() -> anyhow::Result<Self> {
        let is_stopped = Arc::<AtomicBool>::default();
        let child_pid = Arc::<AtomicI32>::default();
        let (stop, pid) = (Arc::clone(&is_stopped), Arc::clone(&child_pid));
        signals::on_stop(move || {
            stop.store(true, Ordering::SeqCst);
            terminate_child(&pid);
        })?;
        Ok(Self {
            plurix: std::env::current_exe()?,
            is_stopped,
            child_pid,
        })
    }

    /// Executes the runs that are missing from the journal. Returns `false` if interrupted.
    fn run_all(
        &self,
        plan: &Plan,
        journal: &mut Journal,
        progress: &mut dyn FnMut(u64, u64),
    ) -> anyhow::Result<bool> {
        let total = u64::from(plan.repetitions) * plan.round(0).len() as u64;
        let mut done = 0;
        for round in 0..plan.repetitions {
            for config in &plan.round(round) {
                if journal.find(round, config).is_none() {
                    let outcome = self.run_once(plan, journal, round, config)?;
                    if self.is_stopped.load(Ordering::Acquire) {
                        return Ok(false);
                    }
                    journal.push(outcome)?;
                }
                done += 1;
                progress(done, total);
            }
        }
        Ok(true)
    }

    fn run_once(
        &self,
        plan: &Plan,
        journal: &Journal,
        round: u32,
        config: &Configuration,
    ) -> anyhow::Result<Outcome> {
        let failure_free = journal.find(round, &config.without_failures());
        let mut arguments =
            config.arguments(failure_free.map_or(0.0, |it| it.work_s), plan.seed, round);
        let expected = journal.checksum(&config.program);
        arguments.extend(expected.map(|_| "--no-verify".to_owned()));
        let checkpoints = config.checkpoints.as_ref();
        let interval = checkpoints.and_then(|it| parse_duration(&it.interval).ok());
        let interval_s = interval.unwrap_or_default().as_secs_f64();
        let outcome = Outcome::new(round, config, interval_s, &arguments);
        let words = arguments.iter().map(String::as_str);
        let result = self.run(words.chain([RUN_TIMEOUT_ARG]))?;
        Ok(outcome.with_result(result, expected))
    }

    /// Records a trace of each program with the plan's worker counts, and estimates each checkpoint
    /// strategy from it. Results are cached in `estimates.json`.
    fn estimate_all(
        &self,
        plan: &Plan,
        out: &Path,
        progress: &mut dyn FnMut(u64, u64),
    ) -> anyhow::Result<Vec<Simulation>> {
        let file = out.join("estimates.json");
        let mut results: Vec<Simulation> = match fs::read(&file) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .with_context(|| format!("cannot parse {}; remove it", file.display()))?,
            Err(_) => Vec::new(),
        };
        let cases: Vec<_> = plan.studies.iter().flat_map(estimate_cases).collect();
        for (done, (case, arguments)) in cases.iter().enumerate() {
            progress(done as u64, cases.len() as u64);
            if results.iter().any(|it| it.is_same_case(case)) {
                continue;
            }
            let estimated = self.estimate(case, arguments)?;
            if self.is_stopped.load(Ordering::Acquire) {
                return Ok(results);
            }
            match estimated {
                Ok(estimated) => {
                    results.push(estimated);
                    // Replace the file atomically, in case this process is killed.
                    let new = file.with_extension("new");
                    fs::write(&new, serde_json::to_vec_pretty(&results)?)?;
                    fs::rename(&new, &file)?;
                }
                Err(reason) => output::eprint_line(format_args!(
                    "cannot estimate {} with {} stations: {reason}",
                    case.program, case.stations
                )),
            }
        }
        Ok(results)
    }

    /// Records, simulates and estimates one case. Each stage is a subprocess, so that a signal can
    /// stop it immediately.
    fn estimate(
        &self,
        case: &Simulation,
        arguments: &str,
    ) -> anyhow::Result<Result<Simulation, String>> {
        let directory = tempfile::tempdir()?;
        let trace = directory.path().join("trace");
        let out = format!("--out={}", trace.display());
        let count = format!("--workers={}", case.stations);
        let run_trace = |words: &[&str]| self.run([&["trace"], words, &["--json"]].concat());
        let mut record = vec!["record", &out, &case.program, &count];
        record.extend(arguments.split_whitespace());
        if let Err(reason) = run_trace(&record)? {
            return Ok(Err(reason));
        }
        let checkpoints = format!("--checkpoints={CHECKPOINTS}");
        let failures = format!("--failures={FAILURES}");
        let trace = trace.to_string_lossy();
        let mut simulate = vec!["simulate", &trace];
        if case.is_single_host {
            simulate.extend(LOCAL_NETWORK_ARGS);
        }
        let speeds = run_trace(&simulate)?;
        let estimates = run_trace(&["estimate", &trace, &checkpoints, &failures])?;
        Ok(json_field(speeds, "speeds").and_then(|speeds| {
            Ok(Simulation {
                speeds,
                estimates: json_field(estimates, "estimates")?,
                ..case.clone()
            })
        }))
    }

    /// Runs `plurix` with `arguments`. Returns its JSON output, or the last line of its stderr if
    /// it failed.
    fn run<'a>(
        &self,
        arguments: impl IntoIterator<Item = &'a str>,
    ) -> anyhow::Result<Result<Value, String>> {
        let child = Command::new(&self.plurix)
            .args(arguments)
            // Hide any Slurm allocation, so that `plurix run` uses only this machine.
            .env_remove("SLURM_JOB_ID")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot execute {}", self.plurix.display()))?;
        self.child_pid.store(child.id() as i32, Ordering::SeqCst);
        if self.is_stopped.load(Ordering::SeqCst) {
            // The signal handler may have run before the process id was stored.
            terminate_child(&self.child_pid);
        }
        let finished = child.wait_with_output();
        self.child_pid.store(0, Ordering::Release);
        let finished = finished.context("cannot wait for a run")?;
        let stderr = String::from_utf8_lossy(&finished.stderr);
        let last = stderr.lines().last();
        let last = last.unwrap_or("no error message").to_owned();
        if !finished.status.success() {
            return Ok(Err(last));
        }
        Ok(serde_json::from_slice(&finished.stdout).map_err(|_| last))
    }
}

/// Sends SIGTERM to the current subprocess, if any.
fn terminate_child(child_pid: &AtomicI32) {
    if let Some(process) = Pid::from_raw(child_pid.load(Ordering::SeqCst)) {
        // The process may already have exited.
        let _ = kill_process(process, Signal::TERM);
    }
}

/// Deserializes one field of a subprocess's JSON output.
fn json_field<T: DeserializeOwned>(
    printed: Result<Value, String>,
    name: &str,
) -> Result<T, String> {
    serde_json::from_value(printed?[name].take()).map_err(|error| error.to_string())
}

/// Returns the cases to estimate for a study, with empty results, and each program's arguments. The
/// station counts that are also measured are included, to validate the estimates.
fn estimate_cases(study: &Study) -> Vec<(Simulation, &str)> {
    if study.simulated_stations.is_empty() {
        return Vec::new();
    }
    let measured = study.stations.iter().filter(|count| **count > 1);
    let measured = measured.filter_map(|count| Some((u16::try_from(*count).ok()?, true)));
    let simulated = study.simulated_stations.iter().map(|count| (*count, false));
    let mut all = Vec::new();
    for (stations, is_single_host) in measured.chain(simulated) {
        all.extend(study.programs.iter().map(|program| {
            let estimated = Simulation {
                study: study.name.clone(),
                program: program.name.clone(),
                stations,
                is_single_host,
                speeds: Vec::new(),
                estimates: Vec::new(),
            };
            (estimated, program.arguments.as_str())
        }));
    }
    all
}
