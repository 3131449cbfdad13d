//! The engine's state of a team's checkpoints: when the next one is due, and which are in progress.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use plurix_checkpoint::{Attempt, CheckpointPolicy, Mailbox, Scheduler};
use plurix_protocol::Span;
use plurix_protocol::team::{BufferLimits, CheckpointChain, CheckpointRequest};
use plurix_wire::message::introspection::CheckpointTiming;
use plurix_wire::message::team_checkpoint::{CheckpointBarrier, SyncState};
use plurix_wire::{CommitNumber, PAGE_BYTES};
use tracing::debug;

use super::load::Loads;
use crate::checkpoint::MemoryBudget;
use crate::team::statistics::costs::LostTime;

/// Time for which a full copy-on-write buffer may block the workers while a shard store accepts
/// no pages. The checkpoint is then abandoned.
const STALL_TIMEOUT: Span = Span::from_millis(3_000);
/// Size of a copy-on-write buffer that is permitted regardless of the available memory.
const BUFFER_BYTES_MIN: u64 = 16 << 20;

/// A checkpoint whose result is not known yet.
#[derive(Debug)]
struct Pending {
    attempt: Attempt,
    /// The phase that follows the checkpoint barrier.
    phase: u64,
}

#[derive(Debug)]
pub(crate) struct Checkpoints {
    policy: Option<CheckpointPolicy>,
    pub(crate) mailbox: Mailbox,
    pub(crate) scheduler: Scheduler,
    /// Time that the workers took to save their external state for the latest checkpoint.
    save_time: Duration,
    /// The most recent checkpoint was abandoned.
    has_failed: bool,
    pub(crate) chain: CheckpointChain,
    /// The last checkpoint that has committed, or else the one that the team resumed from.
    pub(crate) latest: Option<CommitNumber>,
    pub(crate) loads: Loads,
    /// Number of committed checkpoints.
    pub(crate) taken: u64,
    /// Pages that this station contributed to committed checkpoints.
    pub(crate) pages: u64,
    /// Number of contributed pages that the page server had already snooped.
    pub(crate) snooped: u64,
    pub(crate) lost: LostTime,
    /// When the protocol was last given input that can open a barrier.
    last_input: Instant,
    /// The phase that follows the last committed checkpoint.
    pub(crate) committed_phase: u64,
    /// The unfinished checkpoints by barrier ordinal. There are several if rank 0 learned of a
    /// result before this station did.
    pending: BTreeMap<u32, Pending>,
}

impl Checkpoints {
    pub(crate) fn new(policy: Option<CheckpointPolicy>, mailbox: Mailbox) -> Self {
        Self {
            policy,
            mailbox,
            scheduler: Scheduler::new(policy),
            save_time: Duration::ZERO,
            has_failed: false,
            chain: CheckpointChain::default(),
            latest: None,
            loads: Loads::default(),
            taken: 0,
            pages: 0,
            snooped: 0,
            lost: LostTime::default(),
            last_input: Instant::now(),
            committed_phase: 0,
            pending: BTreeMap::new(),
        }
    }

    /// Takes over the counters of the previous epoch.
    pub(crate) fn inherit_counts(&mut self, previous: &Self) {
        (self.taken, self.pages, self.snooped) = (previous.taken, previous.pages, previous.snooped);
        self.lost = LostTime {
            loading: Duration::ZERO,
            ..previous.lost
        };
    }

    /// Must be called before the protocol gets input that can open a barrier, in order to measure
    /// how long it takes to start a checkpoint.
    pub(crate) fn before_input(&mut self) {
        if self.policy.is_some() {
            self.last_input = Instant::now();
        }
    }

    /// Returns whether a checkpoint has started in this epoch, which has write-protected pages.
    pub(crate) fn has_started(&self) -> bool {
        self.taken > 0 || self.has_failed || self.chain.is_in_progress()
    }

    /// Resumes at `phase` from the checkpoint that was committed as `start`.
    pub(crate) fn resume_from(&mut self, start: CommitNumber, phase: u64) {
        (self.committed_phase, self.latest) = (phase, Some(start));
        self.chain.restore(start);
        self.scheduler.postpone();
    }

    /// Returns the limits of the copy-on-write buffer for a checkpoint of `pages`. All `stations`
    /// may be on this host, and half of its spare memory is left for the program to grow.
    pub(crate) fn buffer_limits(&self, pages: u64, stations: usize) -> BufferLimits {
        let mut bytes = BUFFER_BYTES_MIN;
        if pages * PAGE_BYTES as u64 > bytes {
            let resident = pages * (PAGE_BYTES * stations) as u64;
            let spare =
                MemoryBudget::measure(CheckpointPolicy::default(), resident, resident).bytes;
            bytes = bytes.max(spare / 2 / stations.max(1) as u64);
        }
        let bytes = bytes.min(u64::from(self.policy.unwrap_or_default().buffer_kib) << 10);
        BufferLimits {
            pages: bytes / PAGE_BYTES as u64,
            stall_timeout: STALL_TIMEOUT,
        }
    }

    /// Returns whether a checkpoint of `dirty_pages` is due and none is in progress.
    pub(crate) fn is_due(&self, dirty_pages: u64) -> bool {
        !self.chain.is_in_progress() && self.scheduler.is_due(self.expected_pages(dirty_pages))
    }

    /// Requests a checkpoint before the interval expires, unless one is in progress. Used when a
    /// message log is nearly full.
    pub(crate) fn request_early(&mut self) {
        if !self.chain.is_in_progress() {
            self.scheduler.expedite();
        }
    }

    /// Makes the next barrier a checkpoint barrier, even if the saved pages have lengthened the
    /// interval. The `time` that saving took counts toward the cost of the checkpoint.
    pub(crate) fn on_external_state_saved(&mut self, time: Duration) {
        self.scheduler.expedite();
        self.save_time = time;
        self.lost.checkpointing += time;
    }

    /// The current checkpoint interval, or `None` if the team takes no checkpoints.
    pub(crate) fn interval(&self, dirty_pages: u64) -> Option<Duration> {
        self.scheduler.interval(self.expected_pages(dirty_pages))
    }

    /// The figures that `plurix cluster status` shows, or `None` if the team takes no checkpoints.
    pub(crate) fn timing(&self, dirty_pages: u64) -> Option<CheckpointTiming> {
        self.scheduler.timing(self.expected_pages(dirty_pages))
    }

    /// The size of the checkpoint in progress or of the next one, whichever is larger.
    fn expected_pages(&self, dirty_pages: u64) -> u64 {
        let pending = self.pending.values().map(|it| it.attempt.pages);
        pending.fold(dirty_pages, u64::max)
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

    /// Starts a checkpoint after its barrier has been released.
    pub(crate) fn begin(
        &mut self,
        barrier: CheckpointBarrier,
        pages: u64,
        sync_state: Option<SyncState>,
    ) {
        self.lost.at_barriers += self.last_input.elapsed();
        let mut attempt = self.scheduler.begin(pages);
        let phase = self.chain.phase();
        attempt.preparation = self.save_time;
        let pending = Pending { attempt, phase };
        self.pending.insert(barrier.ordinal, pending);
        self.mailbox.post(self.chain.begin(barrier, sync_state));
    }

    /// Abandons the stalled upload of a checkpoint.
    pub(crate) fn abandon(&self, barrier: CheckpointBarrier) {
        self.mailbox.post(CheckpointRequest::Abandon(barrier));
    }

    /// Records the result of a checkpoint: its commit number, or `None` if it was aborted.
    pub(crate) fn end(
        &mut self,
        barrier: CheckpointBarrier,
        number: Option<CommitNumber>,
        snooped: u64,
    ) {
        self.chain.finish(barrier, number);
        (self.has_failed, self.latest) = (number.is_none(), number.or(self.latest));
        debug!(
            target: "plurix::team",
            ordinal = barrier.ordinal,
            next_phase = self.pending.get(&barrier.ordinal).map(|it| it.phase),
            commit = number.map(|number| number.0),
            "checkpoint ended"
        );
        let pending = self.pending.remove(&barrier.ordinal);
        self.pending.retain(|ordinal, _| *ordinal > barrier.ordinal);
        let Some(pending) = pending else { return };
        self.scheduler.end(&pending.attempt, number.is_some());
        if let Some(warning) = self.scheduler.take_warning() {
            tracing::warn!(target: "plurix::team", "{warning}");
        }
        if number.is_some() {
            self.committed_phase = self.committed_phase.max(pending.phase);
            self.taken += 1;
            self.pages += pending.attempt.pages;
            self.snooped += snooped;
        }
    }
}
