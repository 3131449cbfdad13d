//! When a team's memory becomes a recovery line, and what the engine knows of the one under way.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use plurix_protocol::team::{BarrierKind, CheckpointChain};
use plurix_wire::message::PageRange;
use plurix_wire::message::team_checkpoint::{CheckpointBarrier, SyncState};
use plurix_wire::{CheckpointStrategy, CommitNumber};
use tracing::debug;

use super::atomic_section::CheckpointPhases;
use super::checkpoint_client::Mailbox;

/// When recovery lines are taken, and whether workers wait for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointPolicy {
    /// From one line to the next, at least: a line is taken at the end of a phase.
    pub interval: Duration,
    /// With [`CheckpointStrategy::Blocking`] workers wait until a line is on disk. Else they compute on.
    pub strategy: CheckpointStrategy,
}

impl CheckpointPolicy {
    /// Lines so often, for which nobody waits.
    #[must_use]
    pub fn every(every: Duration) -> Self {
        Self {
            interval: every,
            strategy: CheckpointStrategy::NonBlocking,
        }
    }

    /// Whether workers wait for lines.
    #[must_use]
    pub fn is_blocking(self) -> bool {
        self.strategy == CheckpointStrategy::Blocking
    }

    /// By another strategy.
    #[must_use]
    pub fn strategy(mut self, strategy: CheckpointStrategy) -> Self {
        self.strategy = strategy;
        self
    }
}

/// Recovery lines, as the engine sees them.
#[derive(Debug)]
pub(super) struct Checkpoints {
    policy: Option<CheckpointPolicy>,
    mailbox: Mailbox,
    /// Since when workers compute without one: since the last cut, or the end of a line that they waited for.
    interval_start: Instant,
    /// The next one shall not wait for its time.
    is_urgent: bool,
    /// The most recent checkpoint was abandoned.
    has_failed: bool,
    chain: CheckpointChain,
    /// Lines that were taken.
    pub(super) taken: u64,
    /// Pages of this station in them,
    pub(super) pages: u64,
    /// and those of these that the page server had heard pass.
    pub(super) snooped: u64,
    /// The last cut, and the last one that became a line.
    pub(super) phases: CheckpointPhases,
    /// Pages and phases of the lines that have not ended here, by their cuts. There are several if others have
    /// heard sooner that one ended.
    pending: BTreeMap<u32, (u64, u64)>,
}

impl Checkpoints {
    pub(super) fn new(policy: Option<CheckpointPolicy>, mailbox: Mailbox) -> Self {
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
            phases: CheckpointPhases::default(),
            pending: BTreeMap::new(),
        }
    }

    /// Counts on where those of the formation before have ended.
    pub(super) fn inherit_counts(&mut self, previous: &Self) {
        (self.taken, self.pages, self.snooped) = (previous.taken, previous.pages, previous.snooped);
    }

    /// The page server has named the team, which begins.
    pub(super) fn begin_epoch(&mut self, epoch: u64) {
        self.chain.begin_epoch(epoch);
    }

    /// The team goes on from a line, with this phase.
    pub(super) fn resume_from(&mut self, start: CommitNumber, phase: u64) {
        let (barrier, committed) = (phase, phase);
        self.phases = CheckpointPhases { barrier, committed };
        self.chain.restore(start);
        self.interval_start = Instant::now();
    }

    pub(super) fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    /// What the barrier is behind which this phase begins, as far as this station has a say. The first one
    /// decides; the others do not ask the clock at each barrier.
    pub(super) fn barrier_kind(&mut self, phase: u64, is_coordinator: bool) -> BarrierKind {
        let wants_checkpoint = is_coordinator && self.is_due();
        self.chain.barrier_kind(phase, wants_checkpoint)
    }

    /// Whether the next phase would begin with a line, if it began now and this station decided.
    pub(super) fn is_due(&self) -> bool {
        let is_due = |policy: CheckpointPolicy| {
            self.is_urgent || self.interval_start.elapsed() >= policy.interval
        };
        !self.chain.is_in_progress() && self.policy.is_some_and(is_due)
    }

    /// The next line shall not wait for its time, unless one is under way: a log is nearly full.
    pub(super) fn request_early(&mut self) {
        self.is_urgent |= !self.chain.is_in_progress();
    }

    /// The checkpoint interval, or `None` if the team takes no checkpoints.
    pub(super) fn interval(&self) -> Option<Duration> {
        self.policy.map(|policy| policy.interval)
    }

    /// Why an overdue checkpoint is not complete.
    pub(super) fn overdue_reason(&self) -> &'static str {
        if self.has_failed {
            "the last attempt was abandoned; check the page server's disk space and its connections"
        } else if self.chain.is_in_progress() {
            "waiting for the page server to receive and store the pages"
        } else {
            "waiting for all workers to reach a barrier at which a checkpoint can be taken"
        }
    }

    /// Whether workers are to wait for the line under way.
    pub(super) fn blocks_workers(&self) -> bool {
        self.chain.is_in_progress() && self.policy.is_some_and(CheckpointPolicy::is_blocking)
    }

    /// Pages are wanted that the team's line has.
    pub(super) fn load(&self, range: PageRange) {
        self.mailbox.post(self.chain.load(range));
    }

    /// A barrier that is a cut has opened.
    pub(super) fn begin(
        &mut self,
        barrier: CheckpointBarrier,
        pages: u64,
        sync_state: Option<SyncState>,
    ) {
        self.interval_start = Instant::now();
        self.is_urgent = false;
        self.phases.barrier = self.chain.phase();
        self.pending
            .insert(barrier.ordinal, (pages, self.phases.barrier));
        self.mailbox.post(self.chain.begin(barrier, sync_state));
    }

    /// The line of this cut is in the heap as this commit; or nowhere.
    pub(super) fn end(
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
            "a recovery line has ended"
        );
        if self.policy.is_some_and(CheckpointPolicy::is_blocking) {
            // Workers have waited for it. However long that took, they compute before the next one.
            self.interval_start = Instant::now();
        }
        let pending = self.pending.remove(&barrier.ordinal);
        self.pending.retain(|ordinal, _| *ordinal > barrier.ordinal);
        if let Some((pages, phase)) = pending.filter(|_| number.is_some()) {
            self.phases.committed = self.phases.committed.max(phase);
            self.taken += 1;
            self.pages += pages;
            self.snooped += snooped;
        }
    }
}
