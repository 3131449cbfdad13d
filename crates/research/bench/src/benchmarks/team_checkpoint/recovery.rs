//! Time from killing one of two stations until the team, with a replacement, runs at full speed.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Result, ensure};
use plurix_store::SHARDS_DIRECTORY;

use super::cost::{describe, large_bytes};
use super::station::{Changes, PhaseTimes};
use super::{QUIET_TIME, Team, on_request};
use crate::disk;
use crate::measurement::{Measurement, Target, format_median, pair_rounds};
use crate::process::{Affinity, Process};
use crate::timing::{Plan, monotonic_ns, ms_between};

/// A phase runs at full speed if it takes at most this multiple of the usual time.
const FULL_SPEED_FACTOR: f64 = 1.2;
/// Number of slower phases after which the benchmark fails.
const MAX_SLOW_PHASES: usize = 100;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let bytes = large_bytes(plan);
    let mut team = Team::start(bytes, Changes::All, Some(on_request()))?;
    team.checkpoint()?;
    let restored_phase = team.timeline.checkpoints[0].next_phase;
    let (mut resumed_ms, mut full_speed_ms) = (Vec::new(), Vec::new());
    for _ in 0..plan.pairs {
        disk::drop_from_page_cache(&shard_files(team.directory.path())?)?;
        let timeline = &mut team.timeline;
        timeline.run_for(QUIET_TIME)?;
        let last = timeline.phases.len() - 1;
        let limit_ms = FULL_SPEED_FACTOR * timeline.usual_ms_before(last);
        let killed_ns = monotonic_ns();
        team.other.kill()?;
        team.other = Process::spawn_role(&team.other_role, Affinity::Any)?;
        let is_restored = |phase: &PhaseTimes| phase.number == restored_phase;
        timeline.read_until(|it| it.phases[last + 1..].iter().any(is_restored))?;
        let resumed = timeline.phases.len() - 1;
        let is_fast =
            |pair: &[PhaseTimes]| ms_between(pair[0].start_ns, pair[1].start_ns) <= limit_ms;
        while !timeline.phases[resumed..].windows(2).any(is_fast) {
            let count = timeline.phases.len();
            timeline.read_until(|it| it.phases.len() > count)?;
            ensure!(
                count - resumed < MAX_SLOW_PHASES,
                "the team has not returned to full speed: its phases take {:.1} ms on average, \
                 and the limit is {limit_ms:.1} ms",
                timeline.mean_ms_since(resumed + 1)
            );
        }
        let since_kill = |index: usize| ms_between(killed_ns, timeline.phases[index].start_ns);
        resumed_ms.push(since_kill(resumed));
        full_speed_ms.push(since_kill(timeline.phases.len() - 2));
    }
    // Both stations have changed all of their pages, so they restore the whole checkpoint.
    let directory = team.stop();
    let files = shard_files(directory.path())?;
    let read_ms = |_| -> Result<f64> {
        let started = Instant::now();
        let is_whole = disk::read_direct(&files)? / bytes == 1;
        ensure!(is_whole, "the shard files are not one whole checkpoint");
        Ok(started.elapsed().as_secs_f64() * 1e3)
    };
    let read_ms: Vec<_> = (0..plan.pairs).map(read_ms).collect::<Result<_>>()?;
    let workload = describe(bytes);
    let description =
        format!("from killing a station until a phase starts at full speed, {workload}");
    let baseline = "O_DIRECT reads of the shard files, 1 MiB each";
    let rounds = pair_rounds(&full_speed_ms, &read_ms);
    let result = Measurement::with_baseline("team-recovery", description, "ms", baseline, &rounds);
    let note = format!("the workers resumed after {} ms", format_median(resumed_ms));
    Ok(vec![result.target(Target::RatioAtMost(1.5)).note(note)])
}

/// Lists the shard files of the page server that was started in `directory`.
fn shard_files(directory: &Path) -> Result<Vec<PathBuf>> {
    disk::list_files(&directory.join("heap").join(SHARDS_DIRECTORY))
}
