//! Time from killing one of two stations until the team, with a replacement, runs at full speed.

use anyhow::{Result, ensure};
use plurix_store::SHARDS_DIRECTORY;

use super::cost::{describe, large_bytes};
use super::station::{Changes, PhaseTimes};
use super::{QUIET_TIME, Team, on_request};
use crate::disk;
use crate::measurement::{Measurement, Target, pair_rounds};
use crate::timing::{Plan, monotonic_ns, ms_between};

/// A phase runs at full speed if it takes at most this multiple of the usual time.
const FULL_SPEED_FACTOR: f64 = 1.2;
/// Number of slower phases after which a round ends anyway. Its time is then many times the target.
/// A virtual machine causes that in single rounds, if its memory bandwidth drops for seconds.
const MAX_SLOW_PHASES: usize = 100;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let (bytes, pairs) = (large_bytes(plan), plan.required_pairs);
    let (mut full_speed_ms, mut read_ms) = (Vec::new(), Vec::new());
    for _ in 0..pairs {
        let mut team = Team::start(bytes, Changes::All, Some(on_request()))?;
        team.checkpoint()?;
        let shards = team.directory.path().join("heap").join(SHARDS_DIRECTORY);
        disk::drop_from_page_cache(&shards)?;
        full_speed_ms.push(time_recovery(&mut team)?);

        // Both stations have changed all of their pages, so they restore the whole checkpoint.
        let _directory = team.stop();
        let (read, seconds) = disk::time_direct_read(&shards)?;
        ensure!(read / bytes == 1, "the shards are not one checkpoint");
        read_ms.push(seconds * 1e3);
    }
    let workload = describe(bytes);
    let description =
        format!("from killing a station until a phase starts at full speed, {workload}");
    let baseline = "O_DIRECT reads of the shard files, 1 MiB each";
    let rounds = pair_rounds(&full_speed_ms, &read_ms);
    let result = Measurement::with_baseline("team-recovery", description, "ms", baseline, &rounds);
    Ok(vec![
        result
            .requirement(Target::RatioAtMost(2.0))
            .goal(Target::RatioAtMost(1.2)),
    ])
}

/// Replaces one station of a `team` that has a checkpoint. Returns the milliseconds from the kill
/// until the first phase at full speed starts.
fn time_recovery(team: &mut Team) -> Result<f64> {
    let timeline = &mut team.timeline;
    let restored_phase = timeline.checkpoints[0].next_phase;
    timeline.run_for(QUIET_TIME)?;
    let last = timeline.phases.len() - 1;
    let limit_ms = FULL_SPEED_FACTOR * timeline.usual_ms_before(last);

    let killed_ns = monotonic_ns();
    team.other.kill();
    team.other = team.other_role.spawn()?;
    let is_restored = |phase: &PhaseTimes| phase.number == restored_phase;
    timeline.read_until(|it| it.phases[last + 1..].iter().any(is_restored))?;

    let resumed = timeline.phases.len() - 1;
    let is_fast = |pair: &[PhaseTimes]| ms_between(pair[0].start_ns, pair[1].start_ns) <= limit_ms;
    while !timeline.phases[resumed..].windows(2).any(is_fast) {
        let count = timeline.phases.len();
        timeline.read_until(|it| it.phases.len() > count)?;
        if count - resumed >= MAX_SLOW_PHASES {
            eprintln!(
                "the team has not returned to full speed: its phases take {:.1} ms on average, \
                 and the limit is {limit_ms:.1} ms",
                timeline.mean_ms_since(resumed + 1)
            );
            break;
        }
    }
    let fast_phase = timeline.phases[timeline.phases.len() - 2];
    Ok(ms_between(killed_ns, fast_phase.start_ns))
}
