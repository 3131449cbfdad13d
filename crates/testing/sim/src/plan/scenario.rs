//! Targeted scenarios. Each needs a combination of parameters that independent random choices
//! rarely produce, so some seeds are adjusted to it. All other parameters keep their drawn values.

use plurix_protocol::Span;
use plurix_protocol::leader::CheckpointSettings;
use plurix_wire::{CheckpointStrategy, Durability};

use super::Plan;
use crate::library;
use crate::nemesis::Fault;
use crate::random::Random;
use crate::workload::ScriptKind;

/// A rare failure scenario that a plan is biased toward.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scenario {
    /// The log is rarely synced, so a power failure loses commits that stations have observed,
    /// possibly while one of those stations is disconnected.
    LostLogTail,
    /// Stations are declared failed while they run tasks, without being aware of it.
    FalseSuspicion,
    /// The page server crashes while commit replies are in flight, and its successor receives the
    /// same requests again.
    ResentCommit,
    /// Power fails while checkpoints are being written.
    TornCheckpoint,
    /// The latest checkpoint is corrupted, and the log after the previous one spans several
    /// segments.
    CheckpointFallback,
}

impl Scenario {
    /// Draws the scenario of a seed, if any. The stations' program is drawn first and determines
    /// the eligible scenarios, so scenarios do not skew the distribution of programs.
    pub(super) fn draw(library: Option<library::Kind>, random: &mut Random) -> Option<Self> {
        match (library, random.below(100)) {
            (_, 24..30) => Some(Self::TornCheckpoint),
            (Some(library::Kind::Tasks), 0..65) => Some(Self::FalseSuspicion),
            // Outbox runs lose the log tail more often, because a rollback cannot undo a delivery.
            (Some(library::Kind::Outbox), 0..50) => Some(Self::LostLogTail),
            (_, 0..12) => Some(Self::LostLogTail),
            (None, 12..24) => Some(Self::ResentCommit),
            (None, 30..45) => Some(Self::CheckpointFallback),
            _ => None,
        }
    }

    /// Adjusts a complete plan for this scenario.
    pub(super) fn apply(self, plan: &mut Plan, random: &mut Random) {
        match self {
            Self::LostLogTail => lost_log_tail(plan, random),
            Self::FalseSuspicion => false_suspicion(plan, random),
            Self::ResentCommit => resent_commit(plan, random),
            Self::TornCheckpoint => torn_checkpoint(plan, random),
            Self::CheckpointFallback => checkpoint_fallback(plan, random),
        }
    }
}

/// Enables checkpoints if necessary and returns their settings. The caller must set the interval.
fn checkpoints(plan: &mut Plan) -> &mut CheckpointSettings {
    plan.leader.checkpoint.get_or_insert(CheckpointSettings {
        strategy: CheckpointStrategy::NonBlocking,
        interval: Span(0),
        changed_bytes: u64::MAX,
    })
}

/// Disables checkpoints in half of the plans, and otherwise makes them rarer than server crashes.
fn thin_out_checkpoints(plan: &mut Plan, random: &mut Random) {
    if random.chance(50) {
        plan.leader.checkpoint = None;
    }
    if let Some(checkpoint) = &mut plan.leader.checkpoint {
        checkpoint.interval = Span::from_millis(random.within(200..2_000));
        checkpoint.changed_bytes = u64::MAX;
    }
    // A limit on resident pages would trigger additional checkpoints.
    plan.leader.resident_pages_max = usize::MAX;
}

/// Adjusts `plan` for [`Scenario::LostLogTail`]. Only a leader in memory mode exposes unsynced
/// commits. A restart and a checkpoint both sync the log, so neither may occur between exposing the
/// commits and losing them.
fn lost_log_tail(plan: &mut Plan, random: &mut Random) {
    plan.leader.durability = Durability::Memory;
    plan.sync_percent = 0;
    thin_out_checkpoints(plan, random);
    if random.chance(50) {
        plan.faults.clear();
    }
    let mean = Span::from_millis(random.within(50..300));
    plan.set_fault(Fault::PowerFailure, mean);
    if random.chance(50) {
        // Add partitions, so that a station may reconnect after the lost commit numbers were
        // reused.
        plan.set_fault(Fault::PartitionLeader, Span(mean.0 / 2));
    }
}

/// Adjusts `plan` for [`Scenario::FalseSuspicion`]. Tasks run longer than the failure timeout, so a
/// station that is declared failed may start a new incarnation before its task ends. A freeze lasts
/// at most twice the failure timeout, so the resume timeout must be short. A second station is
/// needed to take over the task.
fn false_suspicion(plan: &mut Plan, random: &mut Random) {
    let timeout = plan.leader.failure_timeout;
    plan.stations = plan.stations.clamp(2, 8);
    plan.leader.resume_timeout = Span(timeout.0 / random.within(4..20));
    plan.task_ms_max = 2 * timeout.as_millis();
    if random.chance(50) {
        plan.faults.clear();
    }
    use Fault::{BlackHole, FreezeStation, PartitionLeader};
    let unresponsive = [FreezeStation, PartitionLeader, BlackHole];
    for fault in [FreezeStation, random.pick(&unresponsive)] {
        plan.set_fault(fault, Span(timeout.0 * random.within(1..4) / 2));
    }
}

/// Adjusts `plan` for [`Scenario::ResentCommit`]. Checkpoints are made rare, so that commit
/// outcomes must be recovered from the log. Blind writes are added, because a resent commit that
/// also reads would conflict with its own writes.
fn resent_commit(plan: &mut Plan, random: &mut Random) {
    thin_out_checkpoints(plan, random);
    plan.network.delay_us = random.pick(&[20..500, 100..3_000]);
    // Add blind writes only if the run collects no history for the black-box checker, which
    // requires every written value to be unique.
    if !plan.workload.aligned {
        plan.workload.scripts.push((ScriptKind::BlindLines, 4));
    }
    if random.chance(50) {
        plan.faults.clear();
    }
    plan.set_fault(Fault::LoseReply, Span::from_millis(random.within(20..100)));
    plan.set_fault(Fault::KillLeader, Span::from_millis(random.within(50..200)));
}

/// Makes process kills and power failures frequent enough to interrupt checkpoints. The unsynced
/// writes of a killed process survive, unless power fails before the next process starts.
fn torn_checkpoint(plan: &mut Plan, random: &mut Random) {
    checkpoints(plan).interval = Span::from_micros(random.log_uniform(500..8_000));
    plan.disk.job_us = random.pick(&[5..20, 50..200]);
    plan.faults.clear();
    let mean = Span::from_millis(random.within(10..40));
    plan.set_fault(Fault::KillLeaderWriting, mean);
    plan.set_fault(Fault::PowerFailure, mean);
}

/// When the newer of two checkpoints is corrupted, recovery replays the log from the older one. For
/// that log to span several segments, segments must be small, and stations and network must be fast
/// enough to fill one between two checkpoints.
fn checkpoint_fallback(plan: &mut Plan, random: &mut Random) {
    let checkpoint = checkpoints(plan);
    checkpoint.interval = Span::from_millis(random.within(20..60));
    checkpoint.changed_bytes = u64::MAX;
    plan.leader.resident_pages_max = usize::MAX;
    plan.disk.segment_bytes = super::segment_bytes(plan.disk.commit_bytes_max, 1);
    plan.disk.checkpoints_kept = 2;
    plan.disk.job_us = random.pick(&[5..20, 50..200]);
    plan.network.delay_us = 10..50;
    plan.workload.backoff_us = 0..1;
    plan.workload.think_us = 1..100;
    plan.faults.clear();
    plan.set_fault(Fault::FlipBits, Span::from_millis(random.within(20..100)));
}
