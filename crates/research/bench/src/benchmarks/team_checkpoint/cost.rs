//! The run time and the memory that checkpoints cost a team of two stations.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use plurix::team::CheckpointPolicy;

use super::station::{Changes, SPARSE_PHASE_TIME};
use super::{QUIET_TIME, Team, on_request};
use crate::disk::{self, DIRECT_WRITE};
use crate::machine::peak_pss_mb;
use crate::measurement::{Measurement, Target};
use crate::timing::{Plan, ms_between, repeat};

/// Minimum number of checkpoints over which the slowdown and the peak memory are measured.
const CHECKPOINTS: usize = 3;

/// Measures the slowdown with default settings. The team has 256 MiB at the default scale.
pub(crate) fn slowdown_small(plan: &Plan) -> Result<Vec<Measurement>> {
    slowdown(
        plan,
        "team-checkpoint-slowdown-small",
        2 * plan.heap_bytes(),
    )
}

/// Measures the slowdown with default settings. The team has 2 GiB at the default scale.
pub(crate) fn slowdown_large(plan: &Plan) -> Result<Vec<Measurement>> {
    slowdown(plan, "team-checkpoint-slowdown-large", large_bytes(plan))
}

/// Returns the size of the largest team: 16 times the heap size of `plan`, but at most 2 GiB.
pub(super) fn large_bytes(plan: &Plan) -> u64 {
    (16 * plan.heap_bytes()).min(2 << 30)
}

/// Measures the slowdown in two ways. The excess of the affected phases is precise. The comparison
/// with separate runs is noisy, but includes any cost that persists between checkpoints.
fn slowdown(plan: &Plan, name: &str, bytes: u64) -> Result<Vec<Measurement>> {
    let without_checkpoints = || {
        let mut team = Team::start(bytes, Changes::All, None)?;
        (team.timeline).mean_ms_over(plan.scale.choose(1, 5, 30) * QUIET_TIME)
    };
    let before_ms = without_checkpoints()?;
    let mut team = Team::start(bytes, Changes::All, Some(CheckpointPolicy::default()))?;
    // The interval depends on an assumed cost until the first checkpoint, so take that one early.
    let mut previous_ns = team.checkpoint()?.barrier_ns;
    let (first, mut intervals) = (team.timeline.phases.len() - 1, Vec::new());
    for _ in 0..CHECKPOINTS {
        let cost = team.timeline.next_cost()?;
        let interval_ms = ms_between(previous_ns, cost.barrier_ns);
        intervals.push((interval_ms, interval_ms - cost.added_ms));
        previous_ns = cost.barrier_ns;
    }
    let phase_ms = team.timeline.mean_ms_since(first);
    drop(team);
    let after_ms = without_checkpoints()?;
    let workload = format!("default settings, {}", describe(bytes));
    let description = format!("time between two checkpoints, {workload}");
    let baseline = "the same minus the time that the checkpoint adds";
    let direct = Measurement::with_baseline(name, description, "ms", baseline, &intervals);
    let name = format!("{name}-runs");
    let description = format!("mean phase over {CHECKPOINTS} checkpoints, {workload}");
    let baseline = "runs without checkpoints, before and after";
    let rounds = [(phase_ms, f64::midpoint(before_ms, after_ms))];
    let separate = Measurement::with_baseline(name, description, "ms", baseline, &rounds);
    let target = Target::RatioAtMost(1.03);
    Ok(vec![direct.goal(target), separate.goal(target)])
}

/// Measures the added run time and the time until a checkpoint is safe, with the default buffer.
pub(crate) fn default_buffer(plan: &Plan) -> Result<Vec<Measurement>> {
    let bytes = 4 * plan.heap_bytes();
    let (mut added, mut safe) = (Vec::new(), Vec::new());
    let mut team = Team::start(bytes, Changes::All, Some(on_request()))?;
    // The first checkpoint also opens connections and has no predecessor to delete.
    team.checkpoint()?;
    let costs = repeat(plan.pairs, || team.checkpoint())?;
    drop(team);
    for cost in costs {
        let write_ms = direct_write_ms(tempfile::tempdir()?.path(), bytes)?;
        added.push((cost.added_ms, write_ms));
        safe.push((cost.safe_ms, write_ms));
    }
    let measurement = |name, what, rounds: &[(f64, f64)], limit| {
        let description = format!("{what}, {}", describe(bytes));
        Measurement::with_baseline(name, description, "ms", DIRECT_WRITE, rounds)
            .goal(Target::RatioAtMost(limit))
    };
    let until_safe = "from the barrier until the checkpoint is safe, while workers compute";
    let added_time = "run time added by one checkpoint";
    Ok(vec![
        measurement("team-checkpoint-added", added_time, &added, 1.2),
        measurement("team-checkpoint-safe", until_safe, &safe, 1.5),
    ])
}

/// Measures the peak memory of the stations and the page server together.
pub(crate) fn memory(plan: &Plan) -> Result<Vec<Measurement>> {
    let (bytes, mut policy) = (large_bytes(plan), on_request());
    // By default, the buffers grow into the spare memory.
    policy.buffer_kib = 64 << 10;
    let mut team = Team::start(bytes, Changes::All, Some(policy))?;
    let processes = [&team.timeline.station, &team.other, &team.server.process].map(|it| it.id());
    let checkpoints = || repeat(CHECKPOINTS, || team.checkpoint());
    let peak_mb = peak_pss_mb(|| processes.to_vec(), checkpoints)?;
    let data_mb = bytes as f64 / 1e6;
    ensure!(peak_mb >= data_mb, "{peak_mb} MB is less than the data");
    let workload = describe(bytes);
    let description = format!(
        "peak PSS of all processes in {CHECKPOINTS} checkpoints, 64 MiB buffers, {workload}"
    );
    let name = "team-checkpoint-memory";
    let baseline = "the team's data";
    let result =
        Measurement::with_baseline(name, description, "MB", baseline, &[(peak_mb, data_mb)]);
    let target = Target::ValueAtMost(1.15 * data_mb + 300.0);
    Ok(vec![result.goal(target)])
}

/// Measures the run time that a small checkpoint adds if one is due at every barrier.
pub(crate) fn every_barrier(plan: &Plan) -> Result<Vec<Measurement>> {
    let bytes: u64 = plan.scale.choose(25, 100, 100) << 20;
    let policy = CheckpointPolicy::every(Duration::from_nanos(1));
    let rounds = repeat(plan.pairs, || {
        let mut team = Team::start(bytes, Changes::OnePercent, None)?;
        let plain_ms = team.timeline.mean_ms_over(QUIET_TIME)?;
        drop(team);
        let mut team = Team::start(bytes, Changes::OnePercent, Some(policy))?;
        let timeline = &mut team.timeline;
        // Skip the first checkpoint, which has all pages, and the second, which catches up.
        timeline.read_until(|it| it.checkpoints.len() > 2)?;
        let (phases, checkpoints) = (timeline.phases.len(), timeline.checkpoints.len());
        let phase_ms = timeline.mean_ms_over(plan.scale.choose(1, 4, 10) * QUIET_TIME)?;
        // A barrier takes no checkpoint while the previous one is in progress.
        let share = (timeline.checkpoints.len() - checkpoints) as f64
            / (timeline.phases.len() - phases) as f64;
        ensure!(share > 0.0, "the team has stopped taking checkpoints");
        let write_ms = direct_write_ms(team.stop().path(), bytes / 100)?;
        Ok(((phase_ms - plain_ms) / share, write_ms))
    })?;
    let description = format!(
        "run time added by a checkpoint at every barrier, {} MiB, 2 stations, 1% changed in each \
         phase of {} ms",
        bytes >> 20,
        SPARSE_PHASE_TIME.as_millis()
    );
    let name = "team-checkpoint-every-barrier";
    let baseline = "O_DIRECT write + fdatasync of the changed pages";
    let result = Measurement::with_baseline(name, description, "ms", baseline, &rounds);
    Ok(vec![result.goal(Target::ValueAtMost(2.0))])
}

fn direct_write_ms(directory: &Path, bytes: u64) -> Result<f64> {
    Ok(disk::time_direct_write(directory, bytes)? * 1e3)
}

/// Describes a team with `bytes` of memory and [`Changes::All`].
pub(super) fn describe(bytes: u64) -> String {
    format!("{} MiB, 2 stations, all pages changing", bytes >> 20)
}
