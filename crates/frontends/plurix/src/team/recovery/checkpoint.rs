//! Team checkpoints: the policy that schedules them, and the engine's state of those in progress.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use plurix_protocol::team::{BarrierKind, CheckpointChain};
use plurix_wire::message::PageRange;
use plurix_wire::message::team_checkpoint::{CheckpointBarrier, SyncState};
use plurix_wire::{CheckpointStrategy, CommitNumber};
use tracing::debug;

use super::checkpoint_client::Mailbox;

/// How often a team takes checkpoints, and whether its workers wait for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointPolicy {
    /// Minimum time between two checkpoints. Checkpoints are taken only at the end of a phase.
    pub interval: Duration,
    /// With [`CheckpointStrategy::Blocking`], workers wait until the checkpoint is on disk. With
    /// [`CheckpointStrategy::NonBlocking`], they continue to compute. Teams support no others.
    pub strategy: CheckpointStrategy,
}

impl CheckpointPolicy {
    /// Creates a policy that takes non-blocking checkpoints at the given interval.
    #[must_use]
    pub fn every(every: Duration) -> Self {
        Self {
            interval: every,
            strategy: CheckpointStrategy::NonBlocking,
        }
    }

    /// Returns whether workers wait for checkpoints to complete.
    #[must_use]
    pub fn is_blocking(self) -> bool {
        self.strategy == CheckpointStrategy::Blocking
    }

    /// Sets the checkpoint strategy.
    #[must_use]
    pub fn strategy(mut self, strategy: CheckpointStrategy) -> Self {
        self.strategy = strategy;
        self
    }
}

/// The engine's checkpoint state.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    policy: Option<CheckpointPolicy>,
    mailbox: Mailbox,
    /// Start of the current interval: the last checkpoint barrier, or the end of the last blocking
    /// checkpoint.
    interval_start: Instant,
    /// Set if the next checkpoint should not wait for the interval to expire.
    is_urgent: bool,
    /// The most recent checkpoint was abandoned.
    has_failed: bool,
    chain: CheckpointChain,
    /// Number of committed checkpoints.
    pub(crate) taken: u64,
    /// Pages that this station contributed to committed checkpoints.
    pub(crate) pages: u64,
    /// Number of contributed pages that the page server had already snooped.
    pub(crate) snooped: u64,
    /// The phase that follows the last committed checkpoint.
    pub(crate) committed_phase: u64,
    /// Page count and phase of each unfinished checkpoint, by barrier ordinal. Several can be
    /// pending if rank 0 learned of a result before this station did.
    pending: BTreeMap<u32, (u64, u64)>,
}

impl Checkpoints {
    pub(crate) fn new(policy: Option<CheckpointPolicy>, mailbox: Mailbox) -> Self {
        Self {
            policy,
            mailbox,
            interval_start: Instant::now(),
            is_urgent: false,
            has_failed: false,
            chain: CheckpointChain::default(),
            taken: 0,
            pages: 0,
            snooped: 0,
            committed_phase: 0,
            pending: BTreeMap::new(),
        }
    }

    /// Takes over the counters of the previous epoch.
    pub(crate) fn inherit_counts(&mut self, previous: &Self) {
        (self.taken, self.pages, self.snooped) = (previous.taken, previous.pages, previous.snooped);
    }

    /// Starts an epoch, with the number that the page server assigned to it.
    pub(crate) fn begin_epoch(&mut self, epoch: u64) {
        self.chain.begin_epoch(epoch);
    }

    /// Resumes at `phase` from the checkpoint that was committed as `start`.
    pub(crate) fn resume_from(&mut self, start: CommitNumber, phase: u64) {
        self.committed_phase = phase;
        self.chain.restore(start);
        self.interval_start = Instant::now();
    }

    pub(crate) fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    /// Returns the kind of barrier that this station proposes before `phase`. Only the coordinator
    /// (rank 0) initiates checkpoints, so the other stations do not read the clock.
    pub(crate) fn barrier_kind(&mut self, phase: u64, is_coordinator: bool) -> BarrierKind {
        let wants_checkpoint = is_coordinator && self.is_due();
        self.chain.barrier_kind(phase, wants_checkpoint)
    }

    /// Returns whether a checkpoint is due and none is in progress.
    pub(crate) fn is_due(&self) -> bool {
        let is_due = |policy: CheckpointPolicy| {
            self.is_urgent || self.interval_start.elapsed() >= policy.interval
        };
        !self.chain.is_in_progress() && self.policy.is_some_and(is_due)
    }

    /// Requests a checkpoint before the interval expires, unless one is in progress. Used when a
    /// message log is nearly full.
    pub(crate) fn request_early(&mut self) {
        self.is_urgent |= !self.chain.is_in_progress();
    }

    /// The checkpoint interval, or `None` if the team takes no checkpoints.
    pub(crate) fn interval(&self) -> Option<Duration> {
        self.policy.map(|policy| policy.interval)
    }

    /// Describes why an overdue checkpoint has not completed.
    pub(crate) fn overdue_reason(&self) -> &'static str {
        if self.has_failed {
            "the last attempt was abandoned; check the page server's disk space and its connections"
        } else if self.chain.is_in_progress() {
            "waiting for the page server to receive and store the pages"
        } else {
            "waiting for all workers to reach a barrier at which a checkpoint can be taken"
        }
    }

    /// Returns whether a blocking checkpoint is in progress.
    pub(crate) fn blocks_workers(&self) -> bool {
        self.chain.is_in_progress() && self.policy.is_some_and(CheckpointPolicy::is_blocking)
    }

    /// Requests pages from the checkpoint that the team resumed from.
    pub(crate) fn load(&self, range: PageRange) {
        self.mailbox.post(self.chain.load(range));
    }

    /// Starts a checkpoint after its barrier has been released.
    pub(crate) fn begin(
        &mut self,
        barrier: CheckpointBarrier,
        pages: u64,
        sync_state: Option<SyncState>,
    ) {
        self.interval_start = Instant::now();
        self.is_urgent = false;
        self.pending
            .insert(barrier.ordinal, (pages, self.chain.phase()));
        self.mailbox.post(self.chain.begin(barrier, sync_state));
    }

    /// Records the result of a checkpoint: its commit number, or `None` if it was aborted.
    pub(crate) fn end(
        &mut self,
        barrier: CheckpointBarrier,
        number: Option<CommitNumber>,
        snooped: u64,
    ) {
        self.chain.finish(barrier, number);
        self.has_failed = number.is_none();
        debug!(
            target: "plurix::team",
            ordinal = barrier.ordinal,
            commit = number.map(|number| number.0),
            "checkpoint ended"
        );
        if self.policy.is_some_and(CheckpointPolicy::is_blocking) {
            // Restart the interval, so that workers compute between blocking checkpoints however
            // long those take.
            self.interval_start = Instant::now();
        }
        let pending = self.pending.remove(&barrier.ordinal);
        self.pending.retain(|ordinal, _| *ordinal > barrier.ordinal);
        if let Some((pages, phase)) = pending.filter(|_| number.is_some()) {
            self.committed_phase = self.committed_phase.max(phase);
            self.taken += 1;
            self.pages += pages;
            self.snooped += snooped;
        }
    }
}
