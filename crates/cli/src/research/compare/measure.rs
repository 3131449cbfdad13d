//! The real runs of a comparison: their sizes, their reference results, and their order.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, anyhow, ensure};
use plurix_compare::{
    Configuration, Context, HOSTS, Journal, LOCAL, Outcome, Plan, Program, checksum_of,
};
use serde_json::Value;

use super::{Options, load_json, processors, save_json};
use crate::executable::find_program;
use crate::quoting::quote;
use crate::research::runner::{Runner, program_output};
use crate::units::parse_duration;

/// Timeout for each run. Longer than any program in a plan should take.
const RUN_TIMEOUT_ARG: &str = "--timeout=10min";
/// Programs are sized for this multiple of the minimum duration, because running times vary.
const SIZE_MARGIN: f64 = 1.12;
/// A size is extrapolated only from a run of at least this fraction of the desired duration.
const EXTRAPOLATION_MIN: f64 = 0.4;
/// Maximum number of runs that determine one size.
const CALIBRATIONS_MAX: usize = 12;
/// The variable through which an OpenMP program learns its number of threads.
const THREADS: &str = "OMP_NUM_THREADS";
/// The file in the output directory that has the checksums of the executables.
pub(super) const CHECKSUMS: &str = "programs/checksums.json";

/// Whether a built-in application checks its own result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verification {
    Required,
    Skipped,
}

/// Executes the runs of a plan.
pub(super) struct Measurer<'m> {
    runner: &'m Runner,
    options: &'m Options,
    plan: &'m Plan,
    /// The executable of each program that has one, by its path in the plan.
    executables: BTreeMap<&'m str, String>,
    /// The size of each program that has been calibrated, by the name of its baseline.
    sizes: BTreeMap<String, u64>,
}

impl<'m> Measurer<'m> {
    /// Builds the plan's executables, and checks that its networks can be emulated.
    pub(super) fn new(
        runner: &'m Runner,
        options: &'m Options,
        plan: &'m Plan,
    ) -> anyhow::Result<Self> {
        let mut executables = BTreeMap::new();
        for program in plan.studies.iter().flat_map(|it| &it.programs) {
            if let Some(path) = program.path.as_deref() {
                executables.insert(path, build(runner, program, path, &options.out)?);
            }
        }
        let networks = plan.studies.iter().flat_map(|it| &it.networks);
        for network in networks.filter(|it| *it != LOCAL && *it != HOSTS) {
            let link = network.parse().map_err(|reason| anyhow!("{reason}"))?;
            plurix_launcher::create_network(1, link)?;
        }
        let sizes = load_json(&options.out.join("sizes.json"))?;
        Ok(Self {
            runner,
            options,
            plan,
            executables,
            sizes,
        })
    }

    /// Executes the runs that are missing from the journal.
    pub(super) fn run_all(
        &mut self,
        journal: &mut Journal,
        progress: &mut dyn FnMut(u64, u64),
    ) -> anyhow::Result<()> {
        let plan = self.plan;
        let due = |round, journal: &Journal| plan.due(round, journal.outcomes());
        let planned = (0..plan.repetitions).map(|round| due(round, journal).len() as u64);
        let mut done = 0;
        let mut total = planned.sum();
        for round in 0.. {
            let configurations = due(round, journal);
            if round >= plan.repetitions {
                if configurations.is_empty() {
                    break;
                }
                total += configurations.len() as u64;
            }
            for configuration in &configurations {
                if journal.find(round, configuration).is_none() {
                    let outcome = self.run_once(journal, round, configuration)?;
                    journal.push(outcome)?;
                }
                done += 1;
                progress(done, total);
            }
        }
        Ok(())
    }

    /// Runs and verifies one `configuration`, as its repetition number `round`.
    fn run_once(
        &mut self,
        journal: &Journal,
        round: u32,
        configuration: &Configuration,
    ) -> anyhow::Result<Outcome> {
        let program = configuration.sized_program(self.size(configuration)?);
        let stations = configuration.stations;
        let expected = self.expected_checksum(journal, &program, stations)?;
        let checkpoints = configuration.checkpoints.as_ref();
        let interval = checkpoints.and_then(|it| parse_duration(&it.interval).ok());
        let interval_s = interval.unwrap_or_default().as_secs_f64();
        let mut outcome = Outcome::new(round, (configuration, &program), interval_s);
        let failure_free = journal.find(round, &configuration.without_failures());
        let context = Context {
            round,
            failure_free_s: failure_free.map_or(0.0, |it| it.work_s),
            ..Context::default()
        };
        let verification = if expected.is_none() {
            Verification::Required
        } else {
            Verification::Skipped
        };
        let start = Instant::now();
        let (command, mut result) = self.execute(configuration, &program, context, verification)?;
        outcome.command = command;
        outcome.wall_s = start.elapsed().as_secs_f64();
        outcome.is_oversubscribed = configuration.is_oversubscribed(processors());
        if program.path.is_some()
            && let Ok(summary) = &mut result
        {
            let output = program_output(summary)?;
            summary["facts"]["checksum"] = checksum_of(&output).into();
            if let Some(check) = &program.check {
                match self.check(check, &output)? {
                    Ok(_) => summary["verified"] = true.into(),
                    Err(why) => result = Err(format!("the check '{check}' has failed: {why}")),
                }
            }
        }
        Ok(outcome.with_result(result, expected.as_deref()))
    }

    /// Returns the checksum that the output of `program` must have: that of an earlier run, or of a
    /// run without Plurix. Returns `None` if the program is verified in another way.
    fn expected_checksum(
        &self,
        journal: &Journal,
        program: &Program,
        stations: u32,
    ) -> anyhow::Result<Option<String>> {
        if program.check.is_some() {
            return Ok(None);
        }
        if let Some(checksum) = journal.checksum(program, stations) {
            return Ok(Some(checksum.to_owned()));
        }
        let Some(path) = self.executable(program) else {
            return Ok(None);
        };
        self.native_checksum(path, program, stations).map(Some)
    }

    /// Runs a program's `check` on its `output`, which remains in a file for inspection.
    fn check(&self, check: &str, output: &[u8]) -> anyhow::Result<Result<Vec<u8>, String>> {
        let path = self.options.out.join("programs/output");
        fs::write(&path, output).with_context(|| format!("cannot write {}", path.display()))?;
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec <\"$1\"\n{check}"), "sh"]);
        self.runner.run(shell.arg(path))
    }

    fn executable(&self, program: &Program) -> Option<&str> {
        Some(&self.executables[program.path.as_deref()?])
    }

    /// Runs `plurix demo`. Returns its command line and its result.
    fn execute(
        &self,
        configuration: &Configuration,
        program: &Program,
        context: Context<'_>,
        verification: Verification,
    ) -> anyhow::Result<(String, Result<Value, String>)> {
        let executable = self.executable(program);
        let mut command = self.runner.plurix();
        let mut options = vec![RUN_TIMEOUT_ARG.to_owned()];
        let mut line = Vec::new();
        if executable.is_some() {
            command.env(THREADS, configuration.stations.to_string());
            line.push(format!("{THREADS}={}", configuration.stations));
        } else if verification == Verification::Skipped {
            options.push("--no-verify".to_owned());
        }
        if configuration.network == HOSTS {
            options.extend(self.options.ssh.iter().map(|ssh| format!("--ssh={ssh}")));
        }
        let context = Context {
            seed: self.plan.seed,
            executable,
            hosts: &self.options.hosts,
            options: &options,
            ..context
        };
        let arguments = configuration.arguments(program, context);
        let result = self.runner.json(command.args(&arguments))?;
        line.push("plurix".to_owned());
        line.extend(arguments.iter().map(|it| quote(it.as_ref())));
        Ok((line.join(" "), result))
    }

    /// Returns the checksum of an executable's output when it runs without Plurix.
    fn native_checksum(
        &self,
        path: &str,
        program: &Program,
        threads: u32,
    ) -> anyhow::Result<String> {
        let mut command = Command::new(path);
        command.args(program.words());
        let output = self.runner.run(command.env(THREADS, threads.to_string()))?;
        let output = output.map_err(|reason| anyhow!("{path} fails without Plurix: {reason}"))?;
        Ok(checksum_of(&output))
    }

    /// Returns the size of a configuration's program, which it shares with its baseline.
    fn size(&mut self, configuration: &Configuration) -> anyhow::Result<u64> {
        let (Some(initial), Some(seconds)) =
            (configuration.program.size, configuration.min_seconds)
        else {
            return Ok(0);
        };
        let baseline = configuration.baseline();
        let name = baseline.name();
        if !self.sizes.contains_key(&name) {
            let time = |size| {
                let program = baseline.sized_program(size);
                let (command, result) = self.execute(
                    &baseline,
                    &program,
                    Context::default(),
                    Verification::Skipped,
                )?;
                let result =
                    result.map_err(|reason| anyhow!("'{command}' has failed: {reason}"))?;
                result["work_s"].as_f64().context("a run reported no time")
            };
            let size = calibrate(initial, SIZE_MARGIN * seconds, time);
            let size = size.with_context(|| format!("cannot find a size for {name}"))?;
            self.sizes.insert(name.clone(), size);
            save_json(&self.options.out.join("sizes.json"), &self.sizes)?;
        }
        Ok(self.sizes[&name])
    }
}

/// Returns a size, at least `initial`, for which `time` is expected to reach `target_s`.
fn calibrate(
    initial: u64,
    target_s: f64,
    mut time: impl FnMut(u64) -> anyhow::Result<f64>,
) -> anyhow::Result<u64> {
    let mut size = initial as f64;
    let mut previous_size = 0.0;
    let mut previous_seconds = 0.0;
    for _ in 0..CALIBRATIONS_MAX {
        let seconds = time(size as u64)?;
        // The secant accounts for start-up costs. It is bounded, because the times are noisy.
        let slope = (seconds - previous_seconds) / (size - previous_size);
        let mean = seconds / size;
        let needed = size + (target_s - seconds) / slope.clamp(mean / 2.0, 2.0 * mean);
        let can_extrapolate = previous_size > 0.0 && seconds >= EXTRAPOLATION_MIN * target_s;
        if can_extrapolate || seconds >= target_s {
            return Ok((needed.ceil() as u64).max(initial));
        }
        previous_size = size;
        previous_seconds = seconds;
        size = (needed / 2.0).min(8.0 * size).max(1.5 * size).ceil();
    }
    Err(anyhow!("the running time does not grow with the size"))
}

/// Records the checksum of the program `path`, whose contents are in `file`, or compares it with
/// the recorded one. Results of different versions of a program are not comparable.
fn check_unchanged(path: &str, file: &Path, out: &Path) -> anyhow::Result<()> {
    let contents = fs::read(file).with_context(|| format!("cannot read {path}"))?;
    let checksum = crc32fast::hash(&contents);
    let list = out.join(CHECKSUMS);
    let mut known: BTreeMap<String, u32> = load_json(&list)?;
    ensure!(
        *known.entry(path.to_owned()).or_insert(checksum) == checksum,
        "{path} has changed since the comparison started; choose another --out"
    );
    save_json(&list, &known)
}

/// Returns the absolute path of a program's executable. A C file is compiled into `out`.
fn build(runner: &Runner, program: &Program, path: &str, out: &Path) -> anyhow::Result<String> {
    let text = |path: &Path| Ok(std::path::absolute(path)?.to_string_lossy().into_owned());
    let mut source = Path::new(path).to_owned();
    if !source.is_file() {
        source = find_program(path.as_ref());
    }
    let dir = out.join("programs");
    plurix::private::secure_dir(&dir)?;
    ensure!(
        source.is_file(),
        "cannot find {path}, the path of {} in the plan",
        program.name
    );
    if source.extension().is_none_or(|it| it != "c") {
        check_unchanged(path, &source, out)?;
        return text(&source);
    }
    let executable = dir.join(format!("{:08x}", crc32fast::hash(path.as_bytes())));
    let mut compile = Command::new("cc");
    compile.args(["-O2", "-fopenmp", "-o"]);
    let compiled = runner.run(compile.args([&executable, &source]).arg("-lm"))?;
    compiled.map_err(|reason| anyhow!("cannot compile {path} with 'cc -fopenmp': {reason}"))?;
    check_unchanged(path, &source, out)?;
    text(&executable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calibration_reaches_the_target_despite_start_up_costs() {
        for (start_up, unit) in [(0.0, 1e-4), (1.0, 0.01), (0.1, 2.0)] {
            let time = |size| start_up + unit * size as f64;
            let seconds = time(calibrate(2, 10.0, |size| Ok(time(size))).unwrap());
            let is_reached = (9.99..12.0).contains(&seconds);
            assert!(is_reached, "{start_up}, {unit}: {seconds}");
        }
        assert!(calibrate(2, 10.0, |_| Ok(0.5)).is_err());
    }
}
