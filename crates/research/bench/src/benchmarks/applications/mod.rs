//! Installed applications with two threads, on two hosts with one core each.
//!
//! Each application is compared with a native run on two cores, and with a run of one thread on one
//! core. One further run loses a host. Every run of Plurix must give the native result. The
//! programs must be in `PATH`, and those that are missing are skipped.

pub(crate) mod catalog;
mod hosts;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use tempfile::TempDir;

use crate::measurement::{Measurement, Rounds, Target, median};
use crate::page::SKIPPED;
use crate::plurix_cli::find_executable;
use crate::timing::{Plan, repeat, seconds_of};
use hosts::{Hosts, STATIONS};

/// The files that the applications' scripts may use.
const SOURCES: [(&str, &str); 2] = [
    ("inputs.py", include_str!("inputs.py")),
    ("sparse.c", include_str!("sparse.c")),
];
/// The text with which `plurix run` reports that it has kept the work before a failure.
const RESTORED: &str = "restored the program from checkpoint";
/// The size of the input that measures the machine's speed, relative to the final one.
const CALIBRATION_SHARE: f64 = 0.25;

/// A program with its input. All commands are shell scripts.
struct Application {
    name: &'static str,
    description: &'static str,
    /// Succeeds if the program is installed.
    probe: &'static str,
    /// Creates an input of size `$N`, in the parent of the directory in which `script` runs.
    prepare: &'static str,
    /// Runs the program with `$THREADS` threads. Its standard output goes to the file `output`.
    script: &'static str,
    /// The value of `$N` with which two threads take about a second on a typical machine.
    units_per_second: f64,
    /// Prints what must be the same as after a native run.
    result: &'static str,
    required_speed: Target,
}

impl Application {
    fn measure(&self, plan: &Plan) -> Result<Vec<Measurement>> {
        let mut probe = Command::new("sh");
        if !probe.args(["-c", self.probe]).output()?.status.success() {
            eprintln!("{SKIPPED}{} needs `{}` to succeed", self.name, self.probe);
            return Ok(Vec::new());
        }
        let instance = match plan.scale.choose(None, Some(15.0), Some(52.0)) {
            Some(seconds) => Instance::calibrate(self, seconds)?,
            None => Instance::prepare(self, self.units_per_second)?,
        };
        let rounds = repeat(plan.pairs.min(3), || instance.run_round())?;
        let expected = &rounds[0].result;
        let distributed = median(rounds.iter().map(|it| it.distributed));
        instance.lose_host(Duration::from_secs_f64(distributed / 3.0), expected)?;

        // With runs per second instead of times, the ratio to the baseline is the speed.
        let speeds = rounds
            .iter()
            .map(|it| (60.0 / it.distributed, 60.0 / it.native));
        let times = rounds.iter().map(|it| (it.distributed, it.one_core));
        let compare = |suffix, unit, baseline, rounds: Rounds| {
            let name = format!("application-{}{suffix}", self.name);
            Measurement::with_baseline(name, self.description, unit, baseline, &rounds)
        };
        Ok(vec![
            compare("", "runs/min", "two native threads", speeds.collect())
                .requirement(self.required_speed)
                .goal(Target::RatioAtLeast(0.9)),
            compare("-one-host", "s", "one native thread", times.collect())
                .requirement(Target::RatioAtMost(1.1))
                .goal(Target::RatioAtMost(1.02)),
        ])
    }
}

/// The times of an application's three kinds of runs, in seconds.
struct Round {
    native: f64,
    distributed: f64,
    one_core: f64,
    result: Vec<u8>,
}

/// An application whose input has been prepared.
struct Instance<'a> {
    application: &'a Application,
    /// The value of `$N`.
    units: u64,
    directory: TempDir,
    hosts: Hosts,
    plurix: PathBuf,
}

impl<'a> Instance<'a> {
    /// Creates an input with which two native threads take about `seconds` on this machine. Its
    /// size is extrapolated from a shorter run.
    fn calibrate(application: &'a Application, seconds: f64) -> Result<Self> {
        let units = application.units_per_second * seconds * CALIBRATION_SHARE;
        let sample = Self::prepare(application, units)?;
        let units = sample.units as f64 * seconds / sample.run_natively(STATIONS)?.0;
        // The sample's hosts have the same addresses as the new ones.
        drop(sample);
        Self::prepare(application, units)
    }

    /// Creates an input of size `units`, rounded up.
    fn prepare(application: &'a Application, units: f64) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        for (name, text) in SOURCES {
            fs::write(directory.path().join(name), text)?;
        }
        let instance = Self {
            application,
            units: units.ceil() as u64,
            hosts: Hosts::new(directory.path())?,
            plurix: fs::canonicalize(find_executable()?)?,
            directory,
        };
        instance.output_of(application.prepare, instance.directory.path())?;
        Ok(instance)
    }

    fn work_directory(&self) -> PathBuf {
        self.directory.path().join("work")
    }

    fn log(&self) -> PathBuf {
        self.directory.path().join("log")
    }

    /// Runs an auxiliary `script` in `directory`, and returns its standard output.
    fn output_of(&self, script: &str, directory: &Path) -> Result<Vec<u8>> {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).env("N", self.units.to_string());
        let output = shell.current_dir(directory).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "`{script}` failed: {errors}");
        Ok(output.stdout)
    }

    /// Starts the application in an empty directory, as the last arguments of `wrapper`.
    fn start(&self, wrapper: &mut Command, threads: usize) -> Result<Child> {
        self.output_of("rm -rf work job && mkdir work", self.directory.path())?;
        let work = self.work_directory();
        wrapper.args(["sh", "-c", self.application.script]);
        wrapper.env("N", self.units.to_string());
        wrapper.envs(["THREADS", "OMP_NUM_THREADS"].map(|name| (name, threads.to_string())));
        wrapper.stdin(Stdio::null());
        wrapper.stdout(File::create(work.join("output"))?);
        wrapper.stderr(File::create(self.log())?);
        Ok(wrapper.current_dir(work).spawn()?)
    }

    /// Waits for a run, and returns its remaining time in seconds, and its result.
    fn finish(&self, mut run: Child) -> Result<(f64, Vec<u8>)> {
        let seconds = seconds_of(|| {
            let status = run.wait()?;
            let (name, log) = (self.application.name, fs::read_to_string(self.log())?);
            ensure!(status.success(), "{name} failed with {status}: {log}");
            Ok(())
        })?;
        let result = self.output_of(self.application.result, &self.work_directory())?;
        Ok((seconds, result))
    }

    fn run_natively(&self, threads: usize) -> Result<(f64, Vec<u8>)> {
        let mut taskset = Command::new("taskset");
        taskset.args(["-c", &format!("0-{}", threads - 1)]);
        self.finish(self.start(&mut taskset, threads)?)
    }

    /// Runs Plurix between its two baselines, because the speed of the machine may drift.
    fn run_round(&self) -> Result<Round> {
        let (native, expected) = self.run_natively(STATIONS)?;
        let mut plurix = self.hosts.command(&self.plurix, STATIONS);
        let (distributed, result) = self.finish(self.start(&mut plurix, STATIONS)?)?;
        let name = self.application.name;
        ensure!(result == expected, "{name} differs from its native result");
        Ok(Round {
            native,
            distributed,
            one_core: self.run_natively(1)?.0,
            result,
        })
    }

    /// Takes a checkpoint after `delay`, and then powers off a host that runs threads. Checks that
    /// the job continues from that checkpoint on the spare host, with the `expected` result.
    fn lose_host(&self, delay: Duration, expected: &[u8]) -> Result<()> {
        let mut plurix = self.hosts.command(&self.plurix, STATIONS + 1);
        let run = self.start(&mut plurix, STATIONS)?;
        sleep(delay);
        let checkpoint = format!("'{}' checkpoint job", self.plurix.display());
        let has_checkpoint = self.output_of(&checkpoint, self.directory.path());
        self.hosts.power_off(0)?;
        let (_, result) = self.finish(run)?;
        has_checkpoint?;

        let (name, log) = (self.application.name, fs::read_to_string(self.log())?);
        ensure!(log.contains(RESTORED), "{name} was not restored: {log}");
        ensure!(result == expected, "{name} differs after a host loss");
        Ok(())
    }
}
