//! Time for which workers pause at a checkpoint barrier in addition to a normal barrier, and the
//! cost of their first writes after the checkpoint.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::cycles::{PASSES, PHASES};
use super::{Workload, read_value, spawn_team, start_server};
use crate::measurement::{Measurement, Percentiles, Target};
use crate::process::Process;
use crate::timing::{Plan, ms_between};

/// Checkpoint interval for 1 GiB of memory. It scales with the memory size.
const INTERVAL: Duration = Duration::from_millis(1500);
const MIN_INTERVAL: Duration = Duration::from_millis(200);
/// Limit on the number of checkpoints, because they are seconds apart.
const MAX_CHECKPOINTS: usize = 21;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let mut measurements = Vec::new();
    for (workload, limit_ms) in [(Workload::Contiguous, 8.0), (Workload::Scattered, 15.0)] {
        measurements.extend(measure(plan, workload, limit_ms)?);
    }
    Ok(measurements)
}

fn measure(plan: &Plan, workload: Workload, limit_ms: f64) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let server = start_server(directory.path())?;
    let share = plan.heap_pages as f64 / f64::from(1 << 18);
    let interval = INTERVAL.mul_f64(share).max(MIN_INTERVAL);
    let checkpoints = plan.pairs.min(MAX_CHECKPOINTS) as u64;
    let mut stations = spawn_team(&server, workload, plan.heap_pages, interval, checkpoints)?;
    let mut phases = Vec::new();
    for station in &mut stations {
        let completed = read_value(station, "checkpoints")?;
        ensure!(
            completed == checkpoints + 2,
            "got {completed} checkpoints, expected {}: a checkpoint took longer than {interval:?}",
            checkpoints + 2
        );
        phases.push(PhaseTimes::read(station, (checkpoints + 1) * PHASES + 2)?);
    }
    stations
        .into_iter()
        .try_for_each(|it| it.shutdown().map(drop))?;
    let [one, other] = &phases[..] else {
        unreachable!("there are two stations");
    };
    let rounds = (1..=checkpoints).map(|cycle| Cycle::from_phases([one, other], cycle));
    Ok(measurements(
        plan,
        workload,
        limit_ms,
        &rounds.collect::<Vec<_>>(),
    ))
}

/// Start and end time of each phase on one station.
struct PhaseTimes(Vec<(u64, u64)>);

impl PhaseTimes {
    fn read(station: &mut Process, count: u64) -> Result<Self> {
        let read_phase = |_| {
            let line = station.read_line()?;
            let words = line.split_once(' ').map(|(_, timestamps)| timestamps);
            let timestamps = words.and_then(|timestamps| timestamps.split_once(' '));
            let (begin, end) =
                timestamps.with_context(|| format!("invalid output from a station: {line}"))?;
            Ok((begin.parse()?, end.parse()?))
        };
        (0..count).map(read_phase).collect::<Result<_>>().map(Self)
    }

    fn duration_ms(&self, phase: u64) -> f64 {
        let (begin, end) = self.0[phase as usize];
        ms_between(begin, end)
    }
}

/// Timings of one checkpoint cycle, in milliseconds.
struct Cycle {
    checkpoint_barrier: f64,
    /// Median duration of the barriers without a checkpoint.
    plain_barrier: f64,
    /// Duration of the first write pass, averaged over both workers.
    first_pass: f64,
    second_pass: f64,
}

impl Cycle {
    fn from_phases(stations: [&PhaseTimes; 2], cycle: u64) -> Self {
        // A barrier lasts from the last arrival to the last departure.
        let barrier = |phase_index: u64| {
            let arrivals = stations
                .iter()
                .map(|phases| phases.0[phase_index as usize].1);
            let departures = stations
                .iter()
                .map(|phases| phases.0[phase_index as usize + 1].0);
            ms_between(arrivals.max().unwrap_or(0), departures.max().unwrap_or(0))
        };
        let mean = |phase| {
            stations
                .iter()
                .map(|phases| phases.duration_ms(phase))
                .sum::<f64>()
                / 2.0
        };
        let (first, last) = (1 + cycle * PHASES, (1 + cycle) * PHASES);
        Self {
            checkpoint_barrier: barrier(last),
            plain_barrier: Percentiles::from_samples((first + PASSES..last).map(barrier).collect())
                .median,
            first_pass: mean(first),
            second_pass: mean(first + 1),
        }
    }
}

fn measurements(
    plan: &Plan,
    workload: Workload,
    limit_ms: f64,
    cycles: &[Cycle],
) -> Vec<Measurement> {
    let (name, pattern) = match workload {
        Workload::Scattered => ("scattered", "single pages"),
        _ => ("contiguous", "extents of 64 pages"),
    };
    let pauses = cycles
        .iter()
        .map(|cycle| cycle.checkpoint_barrier - cycle.plain_barrier);
    let longest = pauses.clone().fold(0.0, f64::max);
    let heap = plan.heap_size_label();
    // Each of the two stations changes a fifth of its half of the pages.
    let pages = plan.heap_pages as f64 / 10.0;
    let pass = |cycle: &Cycle| {
        let per_page = |ms: f64| ms * 1e3 / pages;
        (per_page(cycle.first_pass), per_page(cycle.second_pass))
    };
    let description = format!(
        "longest pause in {} checkpoints, {heap}, two stations, 20% changed, {pattern}",
        cycles.len()
    );
    let max_pause = Measurement::new(
        format!("team-checkpoint-pause-{name}-max"),
        description,
        "ms",
        vec![longest],
    );
    let description = "pause per checkpoint: checkpoint barrier minus the median normal barrier";
    let all = Measurement::new(
        format!("team-checkpoint-pause-{name}"),
        description,
        "ms",
        pauses.collect(),
    );
    let description = format!("first writes after a checkpoint, {pattern}, per page");
    let passes: Vec<_> = cycles.iter().map(pass).collect();
    let (name, baseline) = (
        format!("team-checkpoint-first-write-{name}"),
        "second write pass",
    );
    let stores = Measurement::with_baseline(name, description, "µs", baseline, &passes);
    vec![max_pause.target(Target::ValueAtMost(limit_ms)), all, stores]
}
