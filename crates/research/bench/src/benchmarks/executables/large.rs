//! A program with much memory, all of which changes between two checkpoints.

use anyhow::Result;
use rustix::process::Signal;

use super::{DATA, NATIVE_PAUSE, Workload, disk_bytes};
use crate::disk::{DIRECT_WRITE, time_direct_write};
use crate::measurement::{Measurement, Target};
use crate::timing::{Plan, repeat, seconds_of};

/// Measures the longest pause, the time to stop, and the size of `--dir` after the job.
pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let workload = Workload::compile_source(include_str!("workload.c"), "-DALWAYS_TIMED")?;
    let (mebibytes, seconds) = plan.scale.choose((32_u64, 0.3), (4096, 20.0), (4096, 40.0));
    let directory = workload.directory.path();
    let arguments = workload.lasting(&format!("{mebibytes} 100 1"), seconds)?;
    let interval_ms = seconds as u64 * 500 + 100;
    let options = format!("--dir finished --checkpoint-interval {interval_ms}ms");
    let pauses = [workload.pauses(&options, &arguments)?];
    let left_mb = disk_bytes(&directory.join("finished")) as f64 / 1e6;
    let left = [(left_mb, (mebibytes << 20) as f64 / 1e6)];
    let stops = repeat(plan.scale.choose(1, 3, 5), || {
        let options = Some("--dir stopped --checkpoint-interval 1h");
        let mut run = workload.start_ready(options, &format!("{mebibytes} 100 1 {}", u32::MAX))?;
        let time = seconds_of(|| {
            run.signal(Signal::TERM)?;
            run.messages.by_ref().for_each(drop);
            run.wait_for_final_checkpoint()
        })?;
        std::fs::remove_dir_all(directory.join("stopped"))?;
        Ok((time, time_direct_write(directory, mebibytes << 20)?))
    })?;
    let result = |name, what, unit, baseline, rounds: &[(f64, f64)]| {
        let name = format!("executable-large-{name}");
        let description = format!("{what}, {mebibytes} MiB, all pages changing");
        Measurement::with_baseline(name, description, unit, baseline, rounds)
    };
    let pause = result("pause", "longest standstill", "ms", NATIVE_PAUSE, &pauses);
    let until_exit = "from SIGTERM until the exit";
    let stop = result("stop", until_exit, "s", DIRECT_WRITE, &stops);
    let dir = result("dir", "size of `--dir` after the job", "MB", DATA, &left);
    Ok(vec![
        pause.goal(Target::ValueAtMost(50.0)),
        stop.goal(Target::RatioAtMost(1.1)),
        dir.goal(Target::ValueAtMost(10.0)),
    ])
}
