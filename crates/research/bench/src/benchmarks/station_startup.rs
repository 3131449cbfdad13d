//! Time from spawning a station process to its first commit, which is the cost of starting a
//! replacement for a failed station.

use anyhow::{Context, Result, bail, ensure};
use plurix_memory::HeapMemory;

use crate::measurement::{Measurement, Target, format_median};
use crate::process::{self, Affinity, Server, ServerConfig};
use crate::roles::{FirstCommit, Role};
use crate::timing::{Plan, monotonic_ns, ms_between};

/// Description of the baseline for measurements that include a process start.
pub(super) const PROCESS_START_BASELINE: &str = "process startup, from spawn to main";

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), ServerConfig::default())?;
    let first_commit = Role::FirstCommit(FirstCommit {
        join: server.address.to_string(),
        ..FirstCommit::default()
    });
    let mut rounds = Vec::new();
    let (mut exec, mut join, mut commit) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..plan.process_starts {
        let baseline = process_start_ms()?;
        let (spawn, timestamps) = run_for_timestamps(&first_commit)?;
        let [started, joined, committed] = timestamps[..] else {
            bail!("expected three timestamps from the station");
        };
        rounds.push((ms_between(spawn, committed), baseline));
        exec.push(ms_between(spawn, started));
        join.push(ms_between(started, joined));
        commit.push(ms_between(joined, committed));
    }
    let description = "station process, from spawn to its first commit, shared memory, p50";
    let note = format!(
        "exec {} ms, join {} ms, commit {} ms; the join includes {} ms to reserve the heap",
        format_median(exec),
        format_median(join),
        format_median(commit),
        format_median(heap_reservation_ms(plan)?),
    );
    let (name, baseline) = ("station-startup", PROCESS_START_BASELINE);
    let result = Measurement::with_baseline(name, description, "ms", baseline, &rounds);
    Ok(vec![result.target(Target::ValueAtMost(5.0)).note(note)])
}

/// Returns the time from spawning this executable until its `main` runs, in milliseconds.
pub(super) fn process_start_ms() -> Result<f64> {
    let (spawned, timestamps) = run_for_timestamps(&Role::Noop)?;
    let [main] = timestamps[..] else {
        bail!("expected one timestamp from the helper process");
    };
    Ok(ms_between(spawned, main))
}

/// Runs `role` to completion. Returns its spawn time and the timestamps that it prints.
fn run_for_timestamps(role: &Role) -> Result<(u64, Vec<u64>)> {
    let mut command = process::role_command(role, Affinity::Any)?;
    let spawned = monotonic_ns();
    let output = command.output().context("cannot start a process")?;
    ensure!(output.status.success(), "helper process failed: {role:?}");
    let text = String::from_utf8(output.stdout)?;
    let times: Result<Vec<u64>, _> = text.split_whitespace().map(str::parse).collect();
    Ok((spawned, times?))
}

/// Returns samples of the time to reserve address space for a 1 TiB heap, in milliseconds.
fn heap_reservation_ms(plan: &Plan) -> Result<Vec<f64>> {
    let reserve = |_| {
        let before = monotonic_ns();
        let _heap = HeapMemory::reserve(1 << 40)?;
        Ok(ms_between(before, monotonic_ns()))
    };
    (0..plan.process_starts).map(reserve).collect()
}
