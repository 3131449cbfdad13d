//! Checkpoints of jobs with many processes. `trees.c` documents the workload.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::{Workload, disk_bytes, process_tree, pss_kibibytes};
use crate::measurement::{Measurement, Target};
use crate::timing::Plan;

const READERS: usize = 8;

fn compile() -> Result<Workload> {
    Workload::compile_source(include_str!("trees.c"), "-Wall")
}

/// Measures whether copy-on-write pages are stored once, and are shared again after a restore.
pub(crate) fn sharing(plan: &Plan) -> Result<Vec<Measurement>> {
    let (workload, mebibytes) = (compile()?, plan.scale.choose(16, 1024, 1024));
    let options = Some("--dir heap --checkpoint-interval 1h");
    let arguments = format!("{mebibytes} {READERS} 3600");
    let mut run = workload.start(options, &arguments)?;
    run.next("ready").context("the workload did not start")?;
    kill_process(Pid::from_child(&run.child), Signal::TERM)?;
    ensure!(run.child.wait()?.code() == Some(85), "no final checkpoint");
    let size = disk_bytes(&workload.directory.path().join("heap/shards")) >> 10;

    let mut run = workload.start(options, &arguments)?;
    run.next("plurix: restored").context("no restore")?;
    fs::write(workload.directory.path().join("read"), "")?;
    for _ in 0..=READERS {
        ensure!(
            run.next("verified") == Some(vec![1.0]),
            "the data has changed"
        );
    }
    let pss = process_tree(run.child.id())
        .into_iter()
        .filter_map(pss_kibibytes)
        .sum();
    let result = |name, what, kibibytes: u64| {
        let description = format!("{what}, {mebibytes} MiB shared by {READERS} forked readers");
        let rounds = [(kibibytes as f64 / 1024.0, f64::from(mebibytes))];
        Measurement::with_baseline(name, description, "MiB", "the program's data", &rounds)
            .target(Target::RatioAtMost(1.1))
    };
    Ok(vec![
        result("native-sharing-size", "size of a checkpoint", size),
        result(
            "native-sharing-memory",
            "PSS of all processes after a restore",
            pss,
        ),
    ])
}

/// Measures the longest standstill of a tree of small processes.
pub(crate) fn pause(plan: &Plan) -> Result<Vec<Measurement>> {
    let (workload, seconds) = (compile()?, plan.scale.choose(0.3, 3.0, 5.0));
    let options = Some("--require-checkpoints --checkpoint-interval 500ms");
    let pause = |_| {
        workload
            .start(options, &format!("1 31 {seconds}"))?
            .finish()
    };
    let rounds: Result<_> = (0..plan.scale.choose(1, 3, 7)).map(pause).collect();
    let description = "longest standstill, 32 small processes, a checkpoint every 0.5 s";
    let result = Measurement::new("native-tree-pause", description, "ms", rounds?);
    Ok(vec![result.target(Target::ValueAtMost(30.0))])
}
