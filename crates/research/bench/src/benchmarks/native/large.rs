//! A program with much memory, all of which changes between two checkpoints.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::{Workload, disk_bytes};
use crate::disk::time_direct_write;
use crate::measurement::{Measurement, Target};
use crate::timing::Plan;

/// Measures the longest pause, the time to stop, and the size of `--dir` after the job.
pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let workload = Workload::compile_source(include_str!("workload.c"), "-DALWAYS_TIMED")?;
    let (mebibytes, seconds) = plan.scale.choose((32_u64, 0.3), (4096, 20.0), (4096, 40.0));
    let (directory, setup) = (
        workload.directory.path(),
        format!("{mebibytes} MiB, all pages changing"),
    );
    let arguments = workload.lasting(&format!("{mebibytes} 100 1"), seconds)?;
    let options = format!(
        "--dir finished --checkpoint-interval {}ms",
        seconds as u64 * 500 + 100
    );
    let pause = |options| workload.start(options, &arguments)?.finish();
    let pauses = [(pause(Some(&options))?, pause(None)?.max(2.0))];
    let left = [(
        disk_bytes(&directory.join("finished")) as f64 / 1e6,
        (mebibytes << 20) as f64 / 1e6,
    )];
    let mut stops = Vec::new();
    for _ in 0..plan.scale.choose(1, 3, 5) {
        let options = Some("--dir stopped --checkpoint-interval 1h");
        let mut run = workload.start(options, &format!("{mebibytes} 100 1 {}", u32::MAX))?;
        run.next("ready").context("the workload did not start")?;
        let start = Instant::now();
        kill_process(Pid::from_child(&run.child), Signal::TERM)?;
        run.messages.by_ref().for_each(drop);
        ensure!(run.child.wait()?.code() == Some(85), "no final checkpoint");
        let time = start.elapsed().as_secs_f64();
        std::fs::remove_dir_all(directory.join("stopped"))?;
        stops.push((time, time_direct_write(directory, mebibytes << 20)?));
    }
    let result = |name, what, unit, baseline, rounds: &[(f64, f64)]| {
        let name = format!("native-large-{name}");
        Measurement::with_baseline(name, format!("{what}, {setup}"), unit, baseline, rounds)
    };
    let direct = "O_DIRECT writes of 1 MiB + fdatasync, same size";
    Ok(vec![
        result(
            "pause",
            "longest standstill",
            "ms",
            "native, at least 2 ms",
            &pauses,
        )
        .target(Target::ValueAtMost(50.0)),
        result("stop", "from SIGTERM until the exit", "s", direct, &stops)
            .target(Target::RatioAtMost(1.1)),
        result(
            "dir",
            "size of `--dir` after the job",
            "MB",
            "the program's data",
            &left,
        )
        .target(Target::ValueAtMost(10.0)),
    ])
}
