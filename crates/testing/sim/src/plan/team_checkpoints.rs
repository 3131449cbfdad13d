//! The checkpoint parameters of a team run: whether and how often the team checkpoints, how fast
//! shards are uploaded, the page server's settings, and the faults that hit checkpoints.

use std::ops::Range;

use plurix_protocol::Span;
use plurix_protocol::leader::CheckpointSettings;
use plurix_protocol::team::BufferLimits;
use plurix_wire::CheckpointStrategy::{Log, NonBlocking};
use plurix_wire::message::PageRange;

use super::Plan;
use crate::nemesis::Fault;
use crate::random::Random;

/// The checkpoint parameters of a team.
#[derive(Debug, Clone, Default)]
pub(crate) struct TeamCheckpointPlan {
    /// For each interval, whether its barrier ends a phase.
    pub(crate) phase_ends: Vec<bool>,
    /// Percentage of phase ends at which a checkpoint is requested.
    pub(crate) request_percent: u64,
    /// Number of pages collected per batch.
    pub(crate) pages_per_batch: usize,
    /// Time between two batches of collected pages, in microseconds.
    pub(crate) collect_us: Range<u64>,
    /// Whether workers wait until a checkpoint is on disk.
    pub(crate) is_blocking: bool,
    /// The limits of each station's copy-on-write buffer, or `None` if it is unbounded.
    pub(crate) buffer: Option<BufferLimits>,
    /// The pages that each checkpoint also writes to the heap.
    pub(crate) published: Vec<PageRange>,
    /// Remaining number of shards whose completion reaches the leader only in the next epoch.
    pub(crate) late_shards: u32,
    /// Faults to inject after the checkpoint clients have sent a given number of messages, in
    /// ascending order.
    pub(crate) triggers: Vec<(u64, Fault)>,
}

/// The failure scenario that a plan is biased toward.
#[derive(Debug, Clone, Copy)]
enum Scenario {
    /// No bias.
    Any,
    /// Shards are still in flight when the same incarnations start the next membership epoch.
    SlowShards,
    /// The page server loses power while checkpoints are being written to disk.
    PowerFailure,
}

/// The faults to inject around checkpoint uploads, where most failure cases arise.
const CHECKPOINT_FAULTS: [Fault; 10] = [
    Fault::PowerFailure,
    Fault::CrashStation,
    Fault::CrashStation,
    Fault::KillLeader,
    Fault::KillLeader,
    Fault::BreakCheckpointLink,
    Fault::BreakCheckpointLink,
    Fault::BreakTeamLink,
    Fault::BreakTeamLink,
    Fault::DiskFull,
];

impl Plan {
    /// Decides whether the team takes checkpoints, and draws the related parameters.
    pub(super) fn draw_team_checkpoints(&mut self, random: &mut Random) {
        use Fault::{BreakTeamLink, CrashStation, KillLeader, PowerFailure};
        let power_faults = [CrashStation, KillLeader, PowerFailure, PowerFailure];
        // Each scenario has its possible numbers and its kinds of faults during uploads.
        let (scenario, counts, kinds): (_, &[usize], &[Fault]) = match random.below(100) {
            0..55 => (Scenario::Any, &[0, 1, 3, 8], &CHECKPOINT_FAULTS),
            55..63 => (Scenario::SlowShards, &[1, 3, 8], &[BreakTeamLink]),
            63..71 => (Scenario::PowerFailure, &[3, 8, 16], &power_faults),
            _ => return,
        };
        let ends_percent = random.pick(&[50, 100, 100]);
        // Count only the barriers before the final read-back interval, because the team never
        // resumes from a checkpoint after that interval.
        let barriers = self.team.intervals + random.pick(&[0, 2, 6]);
        self.leader.checkpoint = random.chance(75).then(|| CheckpointSettings {
            strategy: random.pick(&[NonBlocking, NonBlocking, Log]),
            interval: Span::from_micros(random.log_uniform(50..50_000)),
            changed_bytes: random.pick(&[4096, 1 << 20]),
        });
        self.leader.resident_pages_max = random.pick(&[usize::MAX, usize::MAX, 3]);
        self.disk.job_us = random.pick(&[1..50, 20..2_000]);
        self.disk.pages_per_iteration = random.pick(&[1, 4, 100]);
        self.disk.segment_bytes = random.pick(&[64 << 10, 1 << 20]);
        self.network.delay_us = random.pick(&[1..5, 5..100, 50..2_000]);
        let count = random.pick(counts);
        let trigger = |_| (random.log_uniform(1..150), random.pick(kinds));
        let mut triggers: Vec<_> = (0..count).map(trigger).collect();
        triggers.sort_by_key(|(messages, _)| *messages);
        self.team.checkpoints = TeamCheckpointPlan {
            phase_ends: (0..barriers).map(|_| random.chance(ends_percent)).collect(),
            request_percent: random.pick(&[30, 100, 100]),
            pages_per_batch: random.pick(&[1, 2, 64]),
            collect_us: random.pick(&[1..5, 10..200, 100..3_000]),
            is_blocking: random.chance(25),
            triggers,
            ..TeamCheckpointPlan::default()
        };
        let count = random.pick(&[0, 1, 2, 4]);
        let timed_fault = |_| {
            let span = Span::from_micros(random.log_uniform(1_000..400_000));
            (span, random.pick(&CHECKPOINT_FAULTS))
        };
        let timed_faults = (0..count).map(timed_fault);
        self.team.timed_faults.extend(timed_faults);
        scenario.apply(self);
        self.team.intervals = self.team.checkpoints.phase_ends.len();
    }
}

impl TeamCheckpointPlan {
    /// Draws a copy-on-write buffer that is small enough to fill.
    pub(super) fn draw_buffer(&mut self, random: &mut Random) {
        self.buffer = random.chance(50).then(|| BufferLimits {
            pages: random.pick(&[1, 2, 4]),
            stall_timeout: Span::from_micros(random.pick(&[300, 10_000, 100_000])),
        });
    }
}

impl Scenario {
    /// Adjusts a complete plan for this scenario.
    fn apply(self, plan: &mut Plan) {
        let checkpoints = &mut plan.team.checkpoints;
        match self {
            Self::Any => return,
            Self::SlowShards => {
                (plan.network.delay_us, checkpoints.late_shards) = (1_000..8_000, 6)
            }
            Self::PowerFailure => {
                (plan.disk.job_us, plan.disk.pages_per_iteration) = (2_000..20_000, 4);
                checkpoints.is_blocking = false;
                checkpoints.phase_ends.extend([true; 4]);
            }
        }
        (checkpoints.request_percent, checkpoints.pages_per_batch) = (100, 64);
        checkpoints.phase_ends.fill(true);
    }
}
