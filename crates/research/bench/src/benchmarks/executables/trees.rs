//! Checkpoints of jobs with many processes. `trees.c` documents the workload.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use super::{DATA, Workload, disk_bytes, process_tree};
use crate::machine::pss_bytes;
use crate::measurement::{Measurement, Target};
use crate::timing::{Plan, repeat};

const READERS: usize = 8;

fn compile() -> Result<Workload> {
    Workload::compile_source(include_str!("trees.c"), "-Wall")
}

/// Measures whether copy-on-write pages are stored once, and are shared again after a restore.
pub(crate) fn sharing(plan: &Plan) -> Result<Vec<Measurement>> {
    let (workload, mebibytes) = (compile()?, plan.scale.choose(16, 1024, 1024));
    let options = Some("--dir heap --checkpoint-interval 1h");
    let arguments = format!("{mebibytes} {READERS} 3600");
    let mut run = workload.start_ready(options, &arguments)?;
    run.signal(Signal::TERM)?;
    run.wait_for_final_checkpoint()?;
    let size = disk_bytes(&workload.directory.path().join("heap/shards")) >> 10;

    let mut run = workload.start(options, &arguments)?;
    run.next("plurix: restored").context("no restore")?;
    fs::write(workload.directory.path().join("read"), "")?;
    for _ in 0..=READERS {
        let is_intact = run.next("verified") == Some(vec![1.0]);
        ensure!(is_intact, "the data has changed");
    }
    let pss = pss_bytes(&process_tree(run.child.id())) >> 10;
    let result = |name, what, kibibytes: u64| {
        let description = format!("{what}, {mebibytes} MiB shared by {READERS} forked readers");
        let rounds = [(kibibytes as f64 / 1024.0, f64::from(mebibytes))];
        let measurement = Measurement::with_baseline(name, description, "MiB", DATA, &rounds);
        measurement.goal(Target::RatioAtMost(1.1))
    };
    let restored = "PSS of all processes after a restore";
    Ok(vec![
        result("executable-sharing-size", "size of a checkpoint", size),
        result("executable-sharing-memory", restored, pss),
    ])
}

/// Measures the longest standstill of a tree of small processes.
pub(crate) fn pause(plan: &Plan) -> Result<Vec<Measurement>> {
    let (workload, seconds) = (compile()?, plan.scale.choose(0.3, 3.0, 5.0));
    let options = Some("--require-checkpoints --checkpoint-interval 500ms");
    let arguments = format!("1 31 {seconds}");
    let pause = || workload.start(options, &arguments)?.finish();
    let rounds = repeat(plan.scale.choose(1, 3, 7), pause)?;
    let description = "longest standstill, 32 small processes, a checkpoint every 0.5 s";
    let result = Measurement::new("executable-tree-pause", description, "ms", rounds);
    Ok(vec![result.goal(Target::ValueAtMost(30.0))])
}
