//! Situations that need several things at once, each of which a seed draws by itself, and all of
//! them together hardly ever: some seeds are made for them. Everything that a situation does not need
//! stays as the seed has drawn it.

use plurix_protocol::Span;
use plurix_protocol::leader::CheckpointSettings;
use plurix_wire::{CheckpointStrategy, Durability};

use super::Plan;
use crate::library;
use crate::nemesis::Fault;
use crate::random::Random;
use crate::workload::ScriptKind;

/// What a seed is made for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scenario {
    /// Commits that everybody has seen are lost with the machine's power, while somebody who has
    /// seen them may be away: little syncs the log.
    LostLogTail,
    /// Stations are given up while they run activities, and know nothing of it.
    FalseSuspicion,
    /// The page server dies when answers are under way, and its successor hears the same requests
    /// again.
    ResentCommit,
    /// Power fails in the middle of writing checkpoints.
    TornCheckpoint,
    /// The newest checkpoint decays, and the log behind the one before it is in more than one segment.
    CheckpointFallback,
}

impl Scenario {
    /// The situation of a seed, if it is made for one. What its stations run decides which fit it, and is
    /// drawn before: so no situation makes some kind of program more frequent than the others.
    pub(super) fn draw(library: Option<library::Kind>, random: &mut Random) -> Option<Self> {
        match (library, random.below(100)) {
            (_, 24..30) => Some(Self::TornCheckpoint),
            (Some(library::Kind::Tasks), 0..65) => Some(Self::FalseSuspicion),
            // What has left the heap by an outbox, no new generation can take back.
            (Some(library::Kind::Outbox), 0..50) => Some(Self::LostLogTail),
            (_, 0..12) => Some(Self::LostLogTail),
            (None, 12..24) => Some(Self::ResentCommit),
            (None, 30..45) => Some(Self::CheckpointFallback),
            _ => None,
        }
    }

    /// Makes a plan that is drawn to its end fit for the situation.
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

/// The plan's checkpoints; whoever asks says how often they are taken.
fn checkpoints(plan: &mut Plan) -> &mut CheckpointSettings {
    plan.leader.checkpoint.get_or_insert(CheckpointSettings {
        strategy: CheckpointStrategy::NonBlocking,
        interval: Span(0),
        changed_bytes: u64::MAX,
    })
}

/// Half of the plans have no checkpoints, and the others fewer than there are ends of the page server.
fn thin_out_checkpoints(plan: &mut Plan, random: &mut Random) {
    if random.chance(50) {
        plan.leader.checkpoint = None;
    }
    if let Some(checkpoint) = &mut plan.leader.checkpoint {
        checkpoint.interval = Span::from_millis(random.within(200..2_000));
        checkpoint.changed_bytes = u64::MAX;
    }
    // A leader that may keep few pages in memory takes checkpoints to be rid of them.
    plan.leader.resident_pages_max = usize::MAX;
}

/// Only a leader in memory mode shows what is not on disk. Whoever starts on a log syncs what is left
/// of it, and so does a checkpoint, so that there must be none of either between showing and losing.
fn lost_log_tail(plan: &mut Plan, random: &mut Random) {
    plan.leader.durability = Durability::Memory;
    plan.sync_percent = 0;
    thin_out_checkpoints(plan, random);
    if random.chance(50) {
        plan.faults.clear();
    }
    let mean = Span::from_millis(random.within(50..300));
    plan.set_fault(Fault::PowerCut, mean);
    if random.chance(50) {
        // Whoever is away then comes back when others have used the lost numbers again.
        plan.set_fault(Fault::PartitionLeader, Span(mean.0 / 2));
    }
}

/// Activities compute for longer than silence is borne, so that a station which is given up meanwhile
/// may begin a new life before it comes to their end. A freeze lasts at most twice as long as silence
/// is borne, so the leader must not wait much longer for who comes back; and there must be somebody to
/// take over.
fn false_suspicion(plan: &mut Plan, random: &mut Random) {
    let timeout = plan.leader.failure_timeout;
    plan.stations = plan.stations.clamp(2, 8);
    plan.leader.resume_timeout = Span(timeout.0 / random.within(4..20));
    plan.task_ms_max = 2 * timeout.as_millis();
    if random.chance(50) {
        plan.faults.clear();
    }
    let unresponsive = [
        Fault::FreezeStation,
        Fault::PartitionLeader,
        Fault::BlackHole,
    ];
    for fault in [Fault::FreezeStation, random.pick(&unresponsive)] {
        plan.set_fault(fault, Span(timeout.0 * random.within(1..4) / 2));
    }
}

/// Outcomes must come from the log, for a checkpoint has them, too; and what is asked again must not be
/// refused for its own writes, as it is where it has read what it wrote.
fn resent_commit(plan: &mut Plan, random: &mut Random) {
    thin_out_checkpoints(plan, random);
    plan.network.delay_us = random.pick(&[20..500, 100..3_000]);
    // A history needs values that are unique.
    if !plan.workload.aligned {
        plan.workload.scripts.push((ScriptKind::BlindLines, 4));
    }
    if random.chance(50) {
        plan.faults.clear();
    }
    plan.set_fault(Fault::LoseReply, Span::from_millis(random.within(20..100)));
    plan.set_fault(Fault::KillLeader, Span::from_millis(random.within(50..200)));
}

/// A process that is killed leaves what it wrote, synced or not; it is lost if power fails before the
/// next one starts. Both happen so often that some of it was part of a checkpoint.
fn torn_checkpoint(plan: &mut Plan, random: &mut Random) {
    let checkpoint = checkpoints(plan);
    checkpoint.interval = Span::from_micros(random.log_uniform(500..8_000));
    plan.disk.job_us = random.pick(&[5..20, 50..200]);
    plan.faults.clear();
    let mean = Span::from_millis(random.within(10..40));
    plan.set_fault(Fault::KillLeaderWriting, mean);
    plan.set_fault(Fault::PowerCut, mean);
}

/// What is behind the older of two checkpoints must be read when the newer one has decayed. That it is
/// in more than one segment takes small segments, and so many commits that one is full between two
/// checkpoints: quick stations on a quick network.
fn checkpoint_fallback(plan: &mut Plan, random: &mut Random) {
    let checkpoint = checkpoints(plan);
    checkpoint.interval = Span::from_millis(random.within(20..60));
    checkpoint.changed_bytes = u64::MAX;
    plan.leader.resident_pages_max = usize::MAX;
    plan.disk.segment_bytes = plan.disk.segment_bytes_min();
    plan.disk.checkpoints_kept = 2;
    plan.disk.job_us = random.pick(&[5..20, 50..200]);
    plan.network.delay_us = 10..50;
    plan.workload.backoff_us = 0..1;
    plan.workload.think_us = 1..100;
    plan.faults.clear();
    plan.set_fault(Fault::FlipBits, Span::from_millis(random.within(20..100)));
}
