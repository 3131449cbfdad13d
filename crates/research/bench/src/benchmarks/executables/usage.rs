//! The time that a job takes, together with what Plurix contributes to it.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Seek as _};
use std::process::{Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::process_tree;
use crate::measurement::{format_number, median};
use crate::plurix_cli::find_executable;

/// Interval between two readings of the CPU times. What a process uses after the last is missed.
const SAMPLE_PERIOD: Duration = Duration::from_millis(200);

/// The figures of one run, in seconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    pub(super) wall: f64,
    /// The CPU time of Plurix's own processes.
    own_cpu: f64,
    /// The time for which checkpoints have stopped the program.
    stopped: f64,
    pub(super) checkpoints: usize,
}

impl Usage {
    /// Runs `command`, which may start Plurix, and also returns its standard error.
    pub(super) fn measure(command: &mut Command) -> Result<(Self, String)> {
        let mut errors = tempfile::tempfile()?;
        command.env("PLURIX_LOG", "plurix::jobs=debug");
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let start = Instant::now();
        let mut child = command.stderr(errors.try_clone()?).spawn()?;
        let root = child.id();
        let (running, ended) = channel::<()>();
        let sampler = std::thread::spawn(move || {
            let mut cpu_by_process = BTreeMap::new();
            while ended.recv_timeout(SAMPLE_PERIOD) == Err(RecvTimeoutError::Timeout) {
                cpu_by_process.extend(process_tree(root).into_iter().filter_map(cpu_if_plurix));
            }
            cpu_by_process.into_values().sum()
        });
        let status = child.wait()?;
        let wall = start.elapsed().as_secs_f64();
        drop(running);

        let mut log = String::new();
        errors.rewind()?;
        errors.read_to_string(&mut log)?;
        ensure!(status.success(), "the job has failed: {log}");
        let pauses_us = values_of("paused_us=", &log);
        let usage = Self {
            wall,
            own_cpu: sampler.join().expect("the sampler does not panic"),
            stopped: pauses_us.iter().sum::<f64>() / 1e6,
            checkpoints: values_of("checkpoint number=", &log).len(),
        };
        Ok((usage, log))
    }

    /// Describes the median contribution of Plurix to `runs`.
    pub(super) fn describe(runs: &[Self]) -> String {
        let typical = |field: fn(&Self) -> f64| median(runs.iter().map(field));
        format!(
            "{} checkpoints stop it for {} s, and Plurix uses {} s of CPU time",
            typical(|it| it.checkpoints as f64),
            format_number(typical(|it| it.stopped)),
            format_number(typical(|it| it.own_cpu)),
        )
    }
}

/// Returns the numbers that follow `label` in `log`.
pub(super) fn values_of(label: &str, log: &str) -> Vec<f64> {
    let value = |rest: &str| rest.split_whitespace().next()?.parse().ok();
    log.split(label).skip(1).filter_map(value).collect()
}

/// Returns whether process `pid` runs the `plurix` executable.
pub(super) fn is_plurix(pid: u32) -> bool {
    let executable = find_executable().ok().and_then(|it| it.canonicalize().ok());
    executable.is_some() && fs::read_link(format!("/proc/{pid}/exe")).ok() == executable
}

/// Returns `pid` with its CPU time in seconds, if it is a process of Plurix itself.
fn cpu_if_plurix(pid: u32) -> Option<(u32, f64)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The user time and the system time are the 12th and the 13th field after the name.
    let times = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2);
    let ticks: f64 = times.filter_map(|it| it.parse::<f64>().ok()).sum();
    is_plurix(pid).then(|| (pid, ticks / rustix::param::clock_ticks_per_second() as f64))
}
