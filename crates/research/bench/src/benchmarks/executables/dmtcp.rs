//! Plurix against DMTCP, whose programs must be in `PATH`.
//!
//! Both systems take the same number of checkpoints. Each job runs under `probe.c`, in an empty
//! directory `work`, and its result is compared with that of a native run.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::usage::{Usage, values_of};
use super::{EXIT_STOPPED, Workload, time_of_day};
use crate::measurement::{Measurement, Target, format_number, median, pair_rounds};
use crate::page::SKIPPED;
use crate::timing::{Plan, repeat, seconds_of};

/// The time between a checkpoint of DMTCP and the kill of its job.
const KILL_DELAY: Duration = Duration::from_millis(300);
/// A resumed job is killed after this time. DMTCP can hang if it fails to restart one process.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);
/// The native run time of a job that is resumed, in seconds.
const RESUMED_JOB_S: f64 = 4.0;

/// A program that both systems run.
struct Job {
    name: &'static str,
    description: &'static str,
    /// A shell command, whose work is proportional to `$N`.
    script: &'static str,
    /// A value of `$N` with which the command takes about two seconds.
    sample: u32,
    /// A shell command that prints the result.
    result: &'static str,
    /// The required run time and the goal, as multiples of DMTCP's.
    limits: [f64; 2],
}

const MEMORY_LIMITS: [f64; 2] = [1.05, 0.8];
/// Plurix also logs changes to files, which DMTCP does not roll back.
const FILE_LIMITS: [f64; 2] = [1.2, 1.0];

pub(crate) fn xz(plan: &Plan) -> Result<Vec<Measurement>> {
    let job = Job {
        name: "xz",
        description: "`xz` compresses the output of `seq`",
        script: "seq $N | xz >out",
        sample: 600_000,
        result: "cksum out",
        limits: MEMORY_LIMITS,
    };
    compare(plan, &job)
}

pub(crate) fn sparse(plan: &Plan) -> Result<Vec<Measurement>> {
    let job = Job {
        name: "sparse",
        description: "a loop changes 1 % of 1 GiB",
        script: "../workload 1024 1 1 $N >out 2>/dev/null",
        sample: 4000,
        result: "cat out",
        limits: MEMORY_LIMITS,
    };
    compare(plan, &job)
}

pub(crate) fn dense(plan: &Plan) -> Result<Vec<Measurement>> {
    let job = Job {
        name: "dense",
        description: "a loop changes all of 1 GiB",
        script: "../workload 1024 100 1 $N >out 2>/dev/null",
        sample: 25,
        result: "cat out",
        limits: MEMORY_LIMITS,
    };
    compare(plan, &job)
}

pub(crate) fn append(plan: &Plan) -> Result<Vec<Measurement>> {
    let job = Job {
        name: "append",
        description: "Python appends and flushes lines",
        script: r#"python3 -c "f = open('out', 'a')
for i in range($N): print(i, file=f, flush=True)""#,
        sample: 1_000_000,
        result: "cksum out",
        limits: FILE_LIMITS,
    };
    compare(plan, &job)
}

pub(crate) fn sqlite(plan: &Plan) -> Result<Vec<Measurement>> {
    let job = Job {
        name: "sqlite",
        description: "SQLite transactions without syncs",
        script: r#"python3 -c "import sqlite3
run = sqlite3.connect('db', isolation_level=None).execute
run('pragma synchronous=off'); run('create table t(x)')
for i in range($N): run('insert into t values (?)', [i])""#,
        sample: 20_000,
        result: r#"python3 -c "import sqlite3
print(*sqlite3.connect('db').execute('select count(*), sum(x) from t'))""#,
        limits: FILE_LIMITS,
    };
    compare(plan, &job)
}

fn compare(plan: &Plan, job: &Job) -> Result<Vec<Measurement>> {
    if Command::new("dmtcp_launch")
        .arg("--version")
        .output()
        .is_err()
    {
        eprintln!("{SKIPPED}dmtcp_launch is not in PATH");
        return Ok(Vec::new());
    }
    let workload = Workload::compile()?;
    workload.compile_as("probe", include_str!("probe.c"), "-Wall")?;
    // The first run is discarded, because it may find neither files nor memory ready.
    Instance::new(&workload, job, job.sample / 10)?;
    let units_per_second =
        f64::from(job.sample) / Instance::new(&workload, job, job.sample)?.native;
    let lasting = |seconds| Instance::new(&workload, job, (units_per_second * seconds) as u32);
    let rounds = plan.required_pairs;
    Ok(vec![
        compare_run_times(&lasting(plan.scale.choose(1.0, 12.0, 30.0))?, rounds)?,
        compare_resumes(&lasting(RESUMED_JOB_S)?, plan.pairs_for(RESUMED_JOB_S))?,
    ])
}

fn compare_run_times(instance: &Instance<'_>, rounds: usize) -> Result<Measurement> {
    let (mut usages, mut dmtcp_times, mut gaps) = (Vec::new(), Vec::new(), Vec::new());
    let longest_gap = |log: &str| values_of("gap ", log).into_iter().fold(0.0, f64::max);
    for _ in 0..rounds {
        instance.reset()?;
        let (usage, log) = Usage::measure(&mut instance.under_plurix("4s"))?;
        instance.check()?;
        let (time, dmtcp_log) = instance.run_under_dmtcp(usage.checkpoints)?;
        usages.push(usage);
        dmtcp_times.push(time);
        gaps.push([&log, &dmtcp_log].map(|it| longest_gap(it)));
    }
    let Job { name, limits, .. } = instance.job;
    let gap_ms = |system: usize| format_number(1e3 * median(gaps.iter().map(|it| it[system])));
    let description = format!(
        "run time, {}, {} s natively; {}; the longest pause is {} ms",
        instance.job.description,
        format_number(instance.native),
        Usage::describe(&usages),
        gap_ms(0),
    );
    let baseline = format!("DMTCP, whose longest pause is {} ms", gap_ms(1));
    let times = Vec::from_iter(usages.iter().map(|it| it.wall));
    let (name, rounds) = (
        format!("dmtcp-run-{name}"),
        pair_rounds(&times, &dmtcp_times),
    );
    Ok(
        Measurement::with_baseline(name, description, "s", baseline, &rounds)
            .requirement(Target::RatioAtMost(limits[0]))
            .goal(Target::RatioAtMost(limits[1])),
    )
}

fn compare_resumes(instance: &Instance<'_>, rounds: usize) -> Result<Measurement> {
    let results = repeat(rounds, || {
        Ok((instance.resume_plurix()?, instance.resume_dmtcp()?))
    })?;
    let (name, job) = (
        format!("dmtcp-resume-{}", instance.job.name),
        instance.job.description,
    );
    let is_correct = |(_, dmtcp): &&(f64, Resumed)| dmtcp.is_correct;
    let correct = results.iter().filter(is_correct).count();
    let description = format!(
        "time to resume, {job}; DMTCP's result is correct in {correct} of {rounds} runs, and \
         Plurix's in all"
    );
    let pairs = results
        .iter()
        .filter_map(|(plurix, dmtcp)| Some((*plurix, dmtcp.delay_ms?)));
    let pairs = Vec::from_iter(pairs);
    if pairs.is_empty() {
        let delays = results.iter().map(|(plurix, _)| *plurix).collect();
        return Ok(Measurement::new(name, description, "ms", delays));
    }
    Ok(
        Measurement::with_baseline(name, description, "ms", "DMTCP", &pairs)
            .requirement(Target::RatioAtMost(1.0))
            .goal(Target::RatioAtMost(0.25)),
    )
}

/// The outcome of a restart by DMTCP.
struct Resumed {
    /// The time until the job has run again, unless the restart has failed.
    delay_ms: Option<f64>,
    is_correct: bool,
}

/// A job of one size, with its native run time in seconds and its native result.
struct Instance<'a> {
    workload: &'a Workload,
    job: &'a Job,
    script: String,
    native: f64,
    expected: Vec<u8>,
}

impl<'a> Instance<'a> {
    fn new(workload: &'a Workload, job: &'a Job, size: u32) -> Result<Self> {
        let mut instance = Self {
            workload,
            job,
            script: job.script.replace("$N", &size.to_string()),
            native: 0.0,
            expected: Vec::new(),
        };
        instance.reset()?;
        instance.native = Usage::measure(&mut instance.command("env", &[]))?.0.wall;
        instance.expected = instance.result()?;
        Ok(instance)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.workload.directory.path().join(name)
    }

    /// Removes the files of the previous run, and waits until the disk is idle.
    fn reset(&self) -> Result<()> {
        for name in ["work", "state", "stopped"] {
            let _ = fs::remove_dir_all(self.path(name));
        }
        fs::create_dir(self.path("work"))?;
        rustix::fs::sync();
        Ok(())
    }

    /// Returns the command that makes `launcher` start the job.
    fn command(&self, launcher: impl AsRef<Path>, options: &[&str]) -> Command {
        let mut command = Command::new(launcher.as_ref());
        command
            .args(options)
            .args(["../probe", "sh", "-c", &self.script]);
        command.current_dir(self.path("work"));
        command
    }

    fn under_plurix(&self, interval: &str) -> Command {
        let options = [
            "run",
            "--dir",
            "../state",
            "--checkpoint-interval",
            interval,
        ];
        self.command(&self.workload.plurix, &options)
    }

    /// Starts `command` in its own process group. Its messages are appended to the log.
    fn start(&self, command: &mut Command) -> Result<Child> {
        command.current_dir(self.path("work")).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.path("log"))?;
        Ok(command.stderr(log).spawn()?)
    }

    /// Returns the log without its first `length` bytes.
    fn log_since(&self, length: usize) -> String {
        let log = fs::read_to_string(self.path("log")).unwrap_or_default();
        log.get(length..).unwrap_or_default().to_owned()
    }

    fn result(&self) -> Result<Vec<u8>> {
        let mut command = Command::new("sh");
        command.args(["-c", self.job.result]);
        Ok(command.current_dir(self.path("work")).output()?.stdout)
    }

    fn check(&self) -> Result<()> {
        ensure!(
            self.result()? == self.expected,
            "{}: wrong result",
            self.job.name
        );
        Ok(())
    }

    fn start_dmtcp(&self) -> Result<(Coordinator, Child)> {
        self.reset()?;
        let coordinator = Coordinator::start(&self.path("state"))?;
        let options = [&coordinator.options()[..], &["--no-gzip"]].concat();
        let child = self.start(&mut self.command("dmtcp_launch", &options))?;
        Ok((coordinator, child))
    }

    /// Returns the run time with evenly spaced `checkpoints`, and the job's messages.
    fn run_under_dmtcp(&self, checkpoints: usize) -> Result<(f64, String)> {
        let logged = self.log_since(0).len();
        let (coordinator, mut child) = self.start_dmtcp()?;
        let time = seconds_of(|| {
            for _ in 0..checkpoints {
                sleep(Duration::from_secs_f64(
                    self.native / (checkpoints + 1) as f64,
                ));
                coordinator.command("--bcheckpoint")?;
            }
            ensure!(child.wait()?.success(), "the job has failed under DMTCP");
            Ok(())
        })?;
        self.check()?;
        Ok((time, self.log_since(logged)))
    }

    /// Runs `command`, which resumes the stopped job, to its end.
    fn resume(&self, command: &mut Command) -> Result<Resumed> {
        fs::create_dir(self.path("stopped"))?;
        let (logged, start) = (self.log_since(0).len(), time_of_day()?);
        let mut child = self.start(command)?;
        let deadline = Instant::now() + RESUME_TIMEOUT;
        while child.try_wait()?.is_none() {
            if Instant::now() > deadline {
                kill_process_group(Pid::from_child(&child), Signal::KILL)?;
                break;
            }
            sleep(Duration::from_millis(50));
        }
        let status = child.wait()?;
        let resumed_at = values_of("resumed ", &self.log_since(logged))
            .first()
            .copied();
        Ok(Resumed {
            delay_ms: resumed_at.map(|it| (it - start) * 1e3),
            is_correct: status.success() && self.check().is_ok(),
        })
    }

    /// Stops the job halfway, and returns the milliseconds until it runs again.
    fn resume_plurix(&self) -> Result<f64> {
        self.reset()?;
        let mut child = self.start(&mut self.under_plurix("1h"))?;
        sleep(Duration::from_secs_f64(self.native / 2.0));
        kill_process(Pid::from_child(&child), Signal::TERM)?;
        ensure!(
            child.wait()?.code() == Some(EXIT_STOPPED),
            "no final checkpoint"
        );
        let resumed =
            self.resume(Command::new(&self.workload.plurix).args(["resume", "../state"]))?;
        ensure!(
            resumed.is_correct,
            "{}: wrong result after a resume",
            self.job.name
        );
        resumed.delay_ms.context("the job was not resumed")
    }

    fn resume_dmtcp(&self) -> Result<Resumed> {
        let (coordinator, mut child) = self.start_dmtcp()?;
        sleep(Duration::from_secs_f64(self.native / 2.0));
        coordinator.command("--bcheckpoint")?;
        sleep(KILL_DELAY);
        kill_process_group(Pid::from_child(&child), Signal::KILL)?;
        child.wait()?;
        // The coordinator refuses a restart until the killed processes have disconnected.
        coordinator.await_no_peers()?;
        let mut restart = Command::new("dmtcp_restart");
        restart.args(coordinator.options());
        for entry in fs::read_dir(self.path("state"))? {
            let path = entry?.path();
            if path.extension().is_some_and(|it| it == "dmtcp") {
                restart.arg(path);
            }
        }
        self.resume(&mut restart)
    }
}

/// DMTCP's coordinator. It is started before any measurement.
struct Coordinator {
    process: Child,
    port: String,
}

impl Coordinator {
    fn start(directory: &Path) -> Result<Self> {
        fs::create_dir(directory)?;
        let port = TcpListener::bind("127.0.0.1:0")?
            .local_addr()?
            .port()
            .to_string();
        let mut command = Command::new("dmtcp_coordinator");
        command
            .args(["-q", "-q", "--coord-port", &port])
            .current_dir(directory);
        let process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()?;
        let coordinator = Self { process, port };
        coordinator.await_no_peers()?;
        Ok(coordinator)
    }

    /// Returns the options with which a job uses this coordinator.
    fn options(&self) -> [&str; 5] {
        [
            "--join-coordinator",
            "--coord-port",
            &self.port,
            "--ckptdir",
            "../state",
        ]
    }

    /// Runs `dmtcp_command` with `option`, and returns its output.
    fn command(&self, option: &str) -> Result<String> {
        let mut command = Command::new("dmtcp_command");
        let output = command
            .args(["--coord-port", &self.port, option])
            .output()?;
        ensure!(output.status.success(), "dmtcp_command {option} has failed");
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn await_no_peers(&self) -> Result<()> {
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(10) {
            if self
                .command("--status")
                .is_ok_and(|it| it.contains("NUM_PEERS=0"))
            {
                return Ok(());
            }
            sleep(Duration::from_millis(10));
        }
        bail!("DMTCP's coordinator is not ready")
    }
}

impl Drop for Coordinator {
    fn drop(&mut self) {
        // The process may have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
